//! One connection to a broker: versions agreed on, requests sent, answers read.
//!
//! Blocking. Requests may be sent ahead; answers come in their order.

#![expect(clippy::disallowed_types, reason = "a person's client waits for its broker")]

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use millrace_net::messages::sasl_authenticate::SaslAuthenticateRequest;
use millrace_net::messages::sasl_handshake::SaslHandshakeRequest;
use millrace_net::{ApiKey, ErrorCode, Request};
use millrace_sasl::client::Login;

use super::credentials::Credentials;
use super::error::CliError;
use super::random;
use super::tls::{Security, Stream};

/// The name this client gives itself.
const CLIENT_ID: &str = "millrace-cli";
/// How long an answer may take beyond what a request itself may wait.
const RESPONSE_TIME_MAX: Duration = Duration::from_mins(1);
/// Letters of a login's nonce.
const NONCE_LETTERS: usize = 26;
/// The largest answer that is read, bytes.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// See the file's head.
#[derive(Debug)]
pub(crate) struct Client {
    stream: Stream,
    /// As it was asked for.
    pub(crate) address: String,
    versions: BTreeMap<i16, (i16, i16)>,
    correlation_id: i32,
    /// How long an answer may take.
    timeout: Duration,
    /// It failed once: what comes from it now would be taken for something else.
    is_lost: bool,
}

/// A request that was sent and not yet answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    correlation_id: i32,
    version: i16,
}

impl Client {
    /// Connects to `host:port`, asks what is served there, and logs in if somebody is to.
    pub(crate) fn connect(address: &str, security: &Security) -> Result<Self, CliError> {
        let refuse = |error: io::Error| {
            let mut refusal =
                CliError::unreachable(format!("cannot connect to {address}: {error}")).hint(
                    "is the broker running there? --bootstrap HOST:PORT or the environment's \
                     MILLRACE_BOOTSTRAP names another address",
                );
            refusal.is_nobody_there = error.kind() == io::ErrorKind::ConnectionRefused;
            refusal.is_unconnected = true;
            refusal
        };
        let stream = millrace_uring::connect_stream(address).map_err(refuse)?;
        let mut client = Self::greet(stream, address, security)?;
        if let Some(credentials) = &security.credentials {
            client.log_in(credentials)?;
        }
        Ok(client)
    }

    fn greet(stream: TcpStream, address: &str, security: &Security) -> Result<Self, CliError> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_matches(['[', ']']);
        let stream = stream
            .set_read_timeout(Some(RESPONSE_TIME_MAX))
            .and_then(|()| stream.set_write_timeout(Some(RESPONSE_TIME_MAX)))
            .and_then(|()| security.secure(stream, host))
            .map_err(|error| {
                CliError::unreachable(format!("{address}: {error}")).hint(
                    "does the listener speak what security.protocol says? see the broker's log",
                )
            })?;
        let address = address.to_owned();
        let (versions, timeout) = (BTreeMap::new(), RESPONSE_TIME_MAX);
        let mut client =
            Self { stream, address, versions, correlation_id: 0, timeout, is_lost: false };
        let request = ApiVersionsRequest {
            client_software_name: CLIENT_ID.to_owned(),
            client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..ApiVersionsRequest::default()
        };
        let mut version = 3;
        let response = loop {
            let sent = client.send_as(&request, version)?;
            // A broker that does not serve the version answers in version 0, with a code that
            // stands at the front in every version. Source: KIP-511.
            let frame = client.frame()?;
            let is_refused =
                frame.get(4..6) == Some(&ErrorCode::UnsupportedVersion.code().to_be_bytes());
            if is_refused && version > 0 {
                version = 0;
                continue;
            }
            break client.read::<ApiVersionsRequest>(&frame, sent)?;
        };
        client.learn(&response)?;
        Ok(client)
    }

    /// Proves who it is. Source: KIP-43, KIP-152.
    fn log_in(&mut self, credentials: &Credentials) -> Result<(), CliError> {
        let Credentials { mechanism, user, password } = credentials;
        let name = mechanism.name();
        let handshake = self.call(&SaslHandshakeRequest { mechanism: name.to_owned() })?;
        if handshake.error_code == ErrorCode::UnsupportedSaslMechanism.code() {
            let served = handshake.mechanisms.join(", ");
            return Err(CliError::refused(format!("{} does not serve {name}", self.address))
                .hint(format!("sasl.mechanism may be {served} there")));
        }
        super::error::check(&self.address, handshake.error_code, None)?;
        let nonce = random::text(NONCE_LETTERS)?;
        let (mut message, mut login) = Login::begin(*mechanism, user, password.clone(), &nonce);
        loop {
            let response = self.call(&SaslAuthenticateRequest { auth_bytes: message.into() })?;
            let place = format!("user {user} at {}", self.address);
            super::error::check(place, response.error_code, response.error_message.as_deref())?;
            match login.response(&response.auth_bytes) {
                Ok(Some(next)) => message = next,
                Ok(None) => return Ok(()),
                Err(why) => return Err(self.nonsense(why.0)),
            }
        }
    }

    fn learn(&mut self, response: &ApiVersionsResponse) -> Result<(), CliError> {
        super::error::check(&self.address, response.error_code, None)?;
        let row = |api: &millrace_net::messages::api_versions::ApiVersion| {
            (api.api_key, (api.min_version, api.max_version))
        };
        self.versions = response.api_keys.iter().map(row).collect();
        Ok(())
    }

    /// Waits no longer than this for answers from here on.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) -> Result<(), CliError> {
        self.timeout = timeout;
        let socket = match &self.stream {
            Stream::Plain(socket) => socket,
            Stream::Tls(stream) => &stream.sock,
        };
        socket.set_read_timeout(Some(timeout)).map_err(|error| self.lost(&error))
    }

    /// True if nothing more can be asked over this connection.
    pub(crate) const fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// True if the broker serves the API in a version that this client has.
    pub(crate) fn serves<R: Request>(&self) -> bool {
        self.version::<R>().is_ok()
    }

    /// The newest version of an API that both sides have.
    fn version<R: Request>(&self) -> Result<i16, CliError> {
        let name = R::KEY.name();
        let Some((min, max)) = self.versions.get(&R::KEY.code()).copied() else {
            return Err(CliError::refused(format!("{} does not serve {name}", self.address))
                .hint("this broker is older or smaller than what the command needs"));
        };
        let version = max.min(R::VERSION_MAX);
        if version >= min.max(R::VERSION_MIN) {
            return Ok(version);
        }
        Err(CliError::refused(format!(
            "{} serves {name} in versions {min} to {max}, this client has {} to {}",
            self.address,
            R::VERSION_MIN,
            R::VERSION_MAX
        )))
    }

    /// Sends a request and waits for its answer.
    pub(crate) fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, CliError> {
        let sent = self.send(request)?;
        self.receive::<R>(sent)
    }

    /// Sends a request whose answer is read later.
    pub(crate) fn send<R: Request>(&mut self, request: &R) -> Result<Sent, CliError> {
        let version = self.version::<R>()?;
        self.send_as(request, version)
    }

    fn send_as<R: Request>(&mut self, request: &R, version: i16) -> Result<Sent, CliError> {
        self.check_open()?;
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let frame = request_frame(request, version, self.correlation_id, Some(CLIENT_ID));
        let written = self.stream.write_all(&frame).and_then(|()| self.stream.flush());
        written.map_err(|error| self.lost(&error))?;
        Ok(Sent { correlation_id: self.correlation_id, version })
    }

    /// Waits for the answer to the oldest request that was sent.
    pub(crate) fn receive<R: Request>(&mut self, sent: Sent) -> Result<R::Response, CliError> {
        let frame = self.frame()?;
        self.read::<R>(&frame, sent)
    }

    fn read<R: Request>(&mut self, frame: &[u8], sent: Sent) -> Result<R::Response, CliError> {
        let name = R::KEY.name();
        let (correlation_id, response) =
            read_response::<R>(frame, sent.version).map_err(|error| {
                let version = sent.version;
                self.nonsense(&format!("its {name} {version} answer cannot be read: {error}"))
            })?;
        if correlation_id == sent.correlation_id {
            Ok(response)
        } else {
            let wanted = sent.correlation_id;
            Err(self.nonsense(&format!("it answered request {correlation_id}, not {wanted}")))
        }
    }

    fn check_open(&mut self) -> Result<(), CliError> {
        if self.is_lost { Err(self.lost(&io::ErrorKind::BrokenPipe.into())) } else { Ok(()) }
    }

    fn frame(&mut self) -> Result<Vec<u8>, CliError> {
        self.check_open()?;
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).map_err(|error| self.lost(&error))?;
        let length = usize::try_from(i32::from_be_bytes(length)).unwrap_or(usize::MAX);
        if length > RESPONSE_BYTES_MAX {
            return Err(self.nonsense("it sent something that is no answer"));
        }
        let mut frame = Vec::new();
        let limit = u64::try_from(length).unwrap_or(0);
        // Memory follows the bytes that come, not the length that was claimed.
        let read = (&mut self.stream).take(limit).read_to_end(&mut frame);
        match read {
            Ok(bytes) if bytes == length => Ok(frame),
            Ok(_) => Err(self.lost(&io::Error::from(io::ErrorKind::UnexpectedEof))),
            Err(error) => Err(self.lost(&error)),
        }
    }

    fn nonsense(&mut self, what: &str) -> CliError {
        self.is_lost = true;
        CliError::unreachable(format!("{}: {what}", self.address))
            .hint("is a Kafka-speaking broker listening there? one with TLS needs --command-config")
    }

    fn lost(&mut self, error: &io::Error) -> CliError {
        self.is_lost = true;
        let address = &self.address;
        let is = |kinds: &[io::ErrorKind]| kinds.contains(&error.kind());
        if is(&[
            io::ErrorKind::UnexpectedEof,
            io::ErrorKind::ConnectionReset,
            io::ErrorKind::BrokenPipe,
        ]) {
            CliError::unreachable(format!("{address} closed the connection")).hint(
                "is a Kafka-speaking broker listening there? one with TLS or logins needs \
                 --command-config; see its log",
            )
        } else if is(&[io::ErrorKind::WouldBlock, io::ErrorKind::TimedOut]) {
            let seconds = self.timeout.as_secs();
            CliError::unreachable(format!("{address} did not answer within {seconds} s"))
        } else {
            CliError::unreachable(format!("{address}: {error}"))
        }
    }

    /// The API versions that the broker serves, by key.
    pub(crate) fn served(&self, key: ApiKey) -> Option<(i16, i16)> {
        self.versions.get(&key.code()).copied()
    }
}
