//! The HTTP client for S3 and for the sources of credentials.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use millrace_client::SYSTEM_STORES;
use millrace_tls::keystore::{Passwords, read_trusted};
use ureq::http::{HeaderMap, Request};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Proxy, SendBody};
use xmlparser::{ElementEnd, Token, Tokenizer};

use crate::Lookup;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest silence. A slow transfer may take longer, up to [`REQUEST_TIMEOUT`].
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_mins(5);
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

    /// Returns the text of all XML elements with this name. Entities are not decoded.
    pub(crate) fn elements(&self, name: &'static str) -> impl Iterator<Item = &str> {
        let mut is_inside = false;
        Tokenizer::from(self.text()).map_while(Result::ok).filter_map(move |token| {
            if let Token::ElementStart { local, .. } = token {
                is_inside = local.as_str() == name;
            } else if let Token::ElementEnd { end, .. } = token {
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
    pub(crate) fn new(authority: Option<&str>, proxy: Option<Proxy>) -> Result<Self, String> {
        let read = |path: &str| {
            let bytes = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
            read_trusted(&bytes, Passwords::default()).map_err(|error| format!("{path}: {error}"))
        };
        let system = SYSTEM_STORES.into_iter().find(|path| Path::new(path).exists());
        let trusted =
            authority.map(read).transpose()?.into_iter().chain(system.and_then(|it| read(it).ok()));
        let trusted = trusted.flatten().map(|der| Certificate::from_der(&der).to_owned()).collect();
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
            .timeout_global(Some(REQUEST_TIMEOUT));
        Ok(Self(config.build().into()))
    }

    /// Sends a request and reads the whole response. The error never contains the URL.
    pub(crate) fn send(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, String)],
        body: &[Bytes],
    ) -> Result<Response, String> {
        let exchange = || self.exchange(method, url, headers, body);
        let early =
            (0..RECONNECTS_MAX).map(|_| exchange()).find(|it| !it.as_ref().is_err_and(is_closed));
        early.unwrap_or_else(exchange).map_err(|error| {
            let text = error.to_string();
            if text.contains("://") || text.contains("X-Amz-") {
                "the URL is invalid".to_owned()
            } else {
                text
            }
        })
    }

    fn exchange(
        &self,
        method: &str,
        url: &str,
        headers: &[(&str, String)],
        body: &[Bytes],
    ) -> Result<Response, ureq::Error> {
        let request = Request::builder().method(method).uri(url);
        let request =
            headers.iter().fold(request, |request, (name, value)| request.header(*name, value));
        let response = if matches!(method, "PUT" | "POST") {
            let request =
                request.header("content-length", body.iter().map(Bytes::len).sum::<usize>());
            self.0.run(request.body(SendBody::from_reader(&mut Buffers(body.to_vec())))?)?
        } else {
            self.0.run(request.body(())?)?
        };
        let (head, body) = response.into_parts();
        let length = body.content_length().and_then(|it| usize::try_from(it).ok()).unwrap_or(0);
        let mut bytes = Vec::with_capacity(length.min(RESERVED_BYTES_MAX));
        body.into_with_config().limit(BODY_BYTES_MAX).reader().read_to_end(&mut bytes)?;
        Ok(Response { status: head.status.as_u16(), headers: head.headers, body: bytes.into() })
    }
}

/// Returns the configured proxy. The error does not quote its URL, which may contain a password.
pub(crate) fn proxy(setting: Lookup<'_>) -> Result<Option<Proxy>, String> {
    const PROXY: &str = "millrace.tier.s3.proxy";

    let Some(url) = setting(PROXY) else { return Ok(None) };
    let is_http = url::Url::parse(&url).is_ok_and(|url| ["http", "https"].contains(&url.scheme()));
    match Proxy::new(&url) {
        Ok(proxy) if is_http => Ok(Some(proxy)),
        _ => Err(format!("{PROXY} must be http[s]://[USER:PASSWORD@]HOST[:PORT]")),
    }
}

fn is_closed(error: &ureq::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error, ureq::Error::Io(it) if [BrokenPipe, ConnectionReset, UnexpectedEof].contains(&it.kind()))
}

struct Buffers(Vec<Bytes>);

impl Read for Buffers {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.iter_mut().find(|it| !it.is_empty()).map_or(Ok(0), |it| it.reader().read(into))
    }
}
