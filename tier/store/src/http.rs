//! The HTTP client for S3 and for the sources of credentials.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use millrace_tls::keystore::{Passwords, SYSTEM_STORES, read_trusted};
use ureq::http::{HeaderMap, Request};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Proxy, SendBody};
use xmlparser::{ElementEnd, Reference, Stream, Token, Tokenizer};

use crate::Lookup;
use crate::error::{ConfigError, FileError, HttpError};

pub(crate) const PROXY: &str = "millrace.tier.s3.proxy";
/// It includes the TLS handshake, whose packets may queue after those of other transfers.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest silence. A transfer has no time limit while its bytes move.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const LOOKUP_TIMEOUT: Duration = Duration::from_mins(1);
const CONNECTIONS_MAX: usize = 64;
/// A server may close a pooled connection at any time, so a request is repeated this often.
const RECONNECTS_MAX: usize = 3;
const BODY_BYTES_MAX: u64 = 1 << 31;
/// The most memory that is reserved before a body has arrived.
const RESERVED_BYTES_MAX: usize = 16 << 20;

#[derive(Clone)]
pub(crate) struct Http(Agent);

pub(crate) struct Response {
    pub status: u16,
    headers: HeaderMap,
    pub body: Bytes,
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap_or_default()
    }

    /// Returns the XML document without its declaration. During a slow request, a store sends
    /// blanks before or after a declaration, and the document that follows may have another.
    pub(crate) fn xml(&self) -> &str {
        let mut text = self.text();
        loop {
            text = text.trim_start_matches([' ', '\t', '\r', '\n', '\u{feff}']);
            match text.strip_prefix("<?xml").and_then(|rest| rest.split_once("?>")) {
                Some((_, rest)) => text = rest,
                None => return text,
            }
        }
    }

    /// Like [`Self::elements`], with the entities decoded.
    pub(crate) fn values(&self, name: &'static str) -> impl Iterator<Item = String> {
        self.elements(name).map(unescape)
    }

    /// Returns the text of all XML elements with this name. Entities are not decoded.
    pub(crate) fn elements(&self, name: &'static str) -> impl Iterator<Item = &str> {
        let mut is_inside = false;
        Tokenizer::from(self.xml()).map_while(Result::ok).filter_map(move |token| {
            if let Token::ElementStart { local, .. } = token {
                is_inside = local.as_str() == name;
            } else if let Token::ElementEnd { end, .. } = token {
                // `Open` is the end of a start tag, after which the element's text follows.
                is_inside &= end == ElementEnd::Open;
            } else if let Token::Text { text } = token
                && is_inside
            {
                return Some(text.as_str().trim());
            }
            None
        })
    }

    /// Returns the error code. The rest of an error's body can quote the signed request.
    pub(crate) fn code(&self) -> Option<&str> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        self.elements("Code").next().filter(|code| code.len() < 128 && code.bytes().all(is_plain))
    }

    /// Describes a failure, without anything that could be secret.
    pub(crate) fn failure(&self) -> String {
        format!("HTTP {} {}", self.status, self.code().unwrap_or_default()).trim_end().to_owned()
    }
}

impl Http {
    /// Creates a client that trusts the system's authorities and those in the file `authority`.
    pub(crate) fn new(authority: Option<&str>, proxy: Option<Proxy>) -> Result<Self, FileError> {
        let read = |path: &str| {
            let bytes = std::fs::read(path).map_err(|error| FileError::new(path, error))?;
            read_trusted(&bytes, Passwords::default()).map_err(|error| FileError::new(path, error))
        };
        let mut trusted = authority.map(read).transpose()?.unwrap_or_default();
        if let Some(path) = SYSTEM_STORES.into_iter().find(|path| Path::new(path).exists()) {
            trusted.extend(read(path).unwrap_or_default());
        }
        let trusted = trusted.iter().map(|der| Certificate::from_der(der).to_owned()).collect();

        let tls = TlsConfig::builder()
            .root_certs(RootCerts::Specific(Arc::new(trusted)))
            .unversioned_rustls_crypto_provider(millrace_tls::crypto_provider());
        let config = Agent::config_builder()
            .tls_config(tls.build())
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(proxy)
            .user_agent("millrace")
            .max_idle_connections(CONNECTIONS_MAX)
            .max_idle_connections_per_host(CONNECTIONS_MAX)
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(IDLE_TIMEOUT))
            .timeout_per_write(Some(IDLE_TIMEOUT))
            .timeout_resolve(Some(LOOKUP_TIMEOUT));
        Ok(Self(config.build().into()))
    }

    /// Sends a request and reads the whole response. The error never contains the URL.
    pub(crate) fn send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, String)],
        body: &[Bytes],
    ) -> Result<Response, HttpError> {
        let mut reconnects = 0;
        loop {
            match self.exchange(method, url, headers, body) {
                Err(error) if is_closed(&error) && reconnects < RECONNECTS_MAX => reconnects += 1,
                result => return result.map_err(HttpError::from),
            }
        }
    }

    fn exchange(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, String)],
        body: &[Bytes],
    ) -> Result<Response, ureq::Error> {
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in headers {
            request = request.header(*name, value);
        }

        let response = if matches!(method, "PUT" | "POST") {
            let request =
                request.header("content-length", body.iter().map(Bytes::len).sum::<usize>());
            self.0.run(request.body(SendBody::from_reader(&mut Buffers(body.to_vec())))?)?
        } else {
            self.0.run(request.body(())?)?
        };

        let (head, body) = response.into_parts();
        let length =
            body.content_length().and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(0);
        let mut bytes = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
        body.into_with_config().limit(BODY_BYTES_MAX).reader().read_to_end(&mut bytes)?;
        Ok(Response { status: head.status.as_u16(), headers: head.headers, body: bytes.into() })
    }
}

/// Returns the configured proxy. The error does not quote its URL, which may contain a password.
pub(crate) fn proxy(setting: Lookup<'_>) -> Result<Option<Proxy>, ConfigError> {
    let Some(url) = setting(PROXY) else { return Ok(None) };
    let is_http = url::Url::parse(&url).is_ok_and(|url| ["http", "https"].contains(&url.scheme()));
    match tunnel(&url) {
        Ok(proxy) if is_http => Ok(Some(proxy)),
        _ => Err(ConfigError::InvalidProxy),
    }
}

/// Returns a proxy that gets a CONNECT request for plain HTTP too. A proxy that forwards requests
/// may change their signed headers, and its own responses would look like those of the store.
fn tunnel(url: &str) -> Result<Proxy, ureq::Error> {
    let parsed = Proxy::new(url)?;
    let mut builder = Proxy::builder(parsed.protocol())
        .host(parsed.host())
        .port(parsed.port())
        .force_tunnel(true);

    if let Some(username) = parsed.username() {
        builder = builder.username(username);
    }
    if let Some(password) = parsed.password() {
        builder = builder.password(password);
    }
    builder.build()
}

/// Decodes the predefined entities and the character references. Anything else stays as it is.
fn unescape(text: &str) -> String {
    let mut decoded = String::new();
    let mut rest = text;
    while let Some(start) = rest.find('&') {
        decoded.push_str(&rest[..start]);

        let mut stream = Stream::from(&rest[start..]);
        let (character, length) = match stream.consume_reference() {
            Ok(Reference::Char(character)) => (character, stream.pos()),
            _ => ('&', 1),
        };
        decoded.push(character);
        rest = &rest[start + length..];
    }
    decoded + rest
}

fn is_closed(error: &ureq::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    let ureq::Error::Io(error) = error else { return false };
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

/// Reads several buffers as one stream.
struct Buffers(Vec<Bytes>);

impl Read for Buffers {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0
            .iter_mut()
            .find(|buffer| !buffer.is_empty())
            .map_or(Ok(0), |buffer| buffer.reader().read(into))
    }
}
