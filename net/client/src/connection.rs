//! Request framing and the SASL exchange on one socket, in API versions that the caller chooses.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use millrace_net::header::{RequestHeader, append_request, read_response};
use millrace_net::messages::sasl_authenticate::{
    SaslAuthenticateRequest, SaslAuthenticateResponse,
};
use millrace_net::messages::sasl_handshake::SaslHandshakeRequest;
use millrace_net::{ErrorCode, Request};
use millrace_sasl::client::Login;
use millrace_tls::{Certificate, Failure};
use millrace_wire::Writer;

use crate::credentials::Credentials;
use crate::error::{Error, ErrorKind};
use crate::random::random_text;
use crate::security::{Security, Stream};

/// The default timeout of reads and writes.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The length of a SASL nonce, in characters.
const NONCE_LENGTH: usize = 26;
/// A longer response is taken as a sign that the peer speaks another protocol.
const RESPONSE_BYTES_MAX: u32 = 1 << 30;
/// The most that is allocated for a response before its bytes arrive.
const PREALLOCATED_BYTES_MAX: u32 = 1 << 20;

/// A connection to one broker. Requests may be pipelined; responses arrive in request order.
#[derive(Debug)]
pub struct Connection {
    stream: Stream,
    address: String,
    pub(crate) client_id: &'static str,
    correlation_id: i32,
}

/// Identifies a request whose response has not been read yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sent {
    correlation_id: i32,
    version: i16,
}

impl Connection {
    /// Connects to `host:port` and continues as [`Self::new`].
    pub fn open(
        address: &str,
        security: &Security,
        client_id: &'static str,
    ) -> Result<Self, Error> {
        let socket = millrace_tcp::connect_stream(address).map_err(|error| {
            let message = format!("cannot connect to {address}: {error}");
            Error::new(ErrorKind::Connect(error.kind()), message)
        })?;
        Self::new(socket, address, security, client_id)
    }

    /// Takes a socket that is connected to `address`. With TLS, this sends the first handshake message
    /// and does not wait for the reply.
    pub fn new(
        socket: TcpStream,
        address: &str,
        security: &Security,
        client_id: &'static str,
    ) -> Result<Self, Error> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let stream = socket
            .set_nodelay(true)
            .and_then(|()| socket.set_read_timeout(Some(TIMEOUT)))
            .and_then(|()| socket.set_write_timeout(Some(TIMEOUT)))
            .and_then(|()| security.start(socket, host.trim_matches(['[', ']'])))
            .map_err(|error| Error::new(ErrorKind::Tls, format!("{address}: {error}")))?;
        Ok(Self { stream, address: address.to_owned(), client_id, correlation_id: 0 })
    }

    /// Completes the TLS handshake, so that a certificate problem is not reported as a failed request.
    pub(crate) fn finish_handshake(&mut self) -> Result<(), Error> {
        self.stream.finish_handshake().map_err(|error| {
            let reason = Failure::within(&error).map_or(error.to_string(), |tls| tls.reason());
            let message = format!("TLS handshake with {} failed: {reason}", self.address);
            Error::new(ErrorKind::Tls, message)
        })
    }

    /// Returns the address as the caller gave it.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the underlying socket.
    pub fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }

    pub(crate) fn certificates(&self) -> Vec<Certificate> {
        let Stream::Tls(tls) = &self.stream else { return Vec::new() };
        tls.conn.peer_certificates().into_iter().flatten().flat_map(Certificate::read).collect()
    }

    /// Gives up the framing and returns the byte stream.
    pub(crate) fn into_stream(self) -> Stream {
        self.stream
    }

    /// Sends a request and waits for its response.
    pub fn call<R: Request>(&mut self, request: &R, version: i16) -> Result<R::Response, Error> {
        let sent = self.send(request, version)?;
        self.receive::<R>(sent)
    }

    /// Sends a request without waiting for its response.
    pub fn send<R: Request>(&mut self, request: &R, version: i16) -> Result<Sent, Error> {
        self.correlation_id = self.correlation_id.wrapping_add(1);
        let header = RequestHeader {
            key: R::KEY,
            version,
            correlation_id: self.correlation_id,
            client_id: Some(self.client_id),
        };

        let mut writer = Writer::new();
        append_request(&mut writer, &header, request);
        let frame = writer.finish().map_err(|error| {
            Error::new(ErrorKind::Unsupported, format!("cannot send {}: {error}", R::KEY.name()))
        })?;

        self.send_frames(&frame)?;
        Ok(Sent { correlation_id: self.correlation_id, version })
    }

    /// Sends encoded requests, with their length prefixes, in one write.
    pub fn send_frames(&mut self, frames: &[u8]) -> Result<(), Error> {
        let written = self.stream.write_all(frames).and_then(|()| self.stream.flush());
        written.map_err(|error| self.io_error(&error))
    }

    /// Waits for the response to `sent`, which must be the oldest request without one.
    pub fn receive<R: Request>(&mut self, sent: Sent) -> Result<R::Response, Error> {
        let frame = self.read_frame()?;
        self.decode::<R>(&frame, sent)
    }

    /// Waits for the next response and returns its bytes without the length prefix.
    pub fn read_frame(&mut self) -> Result<Vec<u8>, Error> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).map_err(|error| self.io_error(&error))?;
        let length = u32::from_be_bytes(length);
        if length > RESPONSE_BYTES_MAX {
            return Err(self.protocol_error("the reply is not a Kafka response"));
        }

        let mut frame = Vec::with_capacity(length.min(PREALLOCATED_BYTES_MAX) as usize);
        match (&mut self.stream).take(length.into()).read_to_end(&mut frame) {
            Ok(bytes) if bytes == length as usize => Ok(frame),
            Ok(_) => Err(self.io_error(&io::ErrorKind::UnexpectedEof.into())),
            Err(error) => Err(self.io_error(&error)),
        }
    }

    pub(crate) fn decode<R: Request>(
        &self,
        frame: &[u8],
        sent: Sent,
    ) -> Result<R::Response, Error> {
        let Sent { correlation_id: expected, version } = sent;
        let (actual, response) = read_response::<R>(frame, version).map_err(|error| {
            let name = R::KEY.name();
            self.protocol_error(&format!("cannot decode the {name} v{version} response: {error}"))
        })?;

        if actual != expected {
            let detail = format!("the response has correlation id {actual}, expected {expected}");
            return Err(self.protocol_error(&detail));
        }
        Ok(response)
    }

    /// Runs the SASL exchange of KIP-43 and KIP-152, with `version` of SaslAuthenticate. Returns the
    /// last response, whose error code shows whether the broker accepted the credentials.
    pub fn authenticate(
        &mut self,
        credentials: &Credentials,
        version: i16,
    ) -> Result<SaslAuthenticateResponse, Error> {
        let Credentials { mechanism, user, password } = credentials;
        let name = mechanism.name();
        // After version 1 of the handshake, SASL messages travel in SaslAuthenticate requests.
        let handshake = self.call(&SaslHandshakeRequest { mechanism: name.to_owned() }, 1)?;
        if handshake.error_code == ErrorCode::UnsupportedSaslMechanism.code() {
            let enabled = handshake.mechanisms.join(", ");
            let advice = format!("{name} is not enabled; set sasl.mechanism to one of: {enabled}");
            return Err(Error::broker(&self.address, handshake.error_code, Some(&advice)));
        }
        Error::check(&self.address, handshake.error_code, None)?;

        let nonce = random_text(NONCE_LENGTH).map_err(|error| self.io_error(&error))?;
        let (mut message, mut login) = Login::begin(*mechanism, user, password.clone(), &nonce);

        loop {
            let request = SaslAuthenticateRequest { auth_bytes: message.into() };
            let response = self.call(&request, version)?;
            if response.error_code != ErrorCode::None.code() {
                return Ok(response);
            }
            match login.on_challenge(&response.auth_bytes) {
                Ok(Some(next)) => message = next,
                Ok(None) => return Ok(response),
                Err(error) => return Err(self.protocol_error(error.0)),
            }
        }
    }

    fn protocol_error(&self, detail: &str) -> Error {
        Error::new(ErrorKind::Protocol, format!("{}: {detail}", self.address))
    }

    pub(crate) fn io_error(&self, error: &io::Error) -> Error {
        use io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof, WouldBlock};
        let address = &self.address;
        let kind = error.kind();

        if matches!(kind, UnexpectedEof | ConnectionReset | BrokenPipe) {
            return Error::new(ErrorKind::Closed(kind), format!("{address} closed the connection"));
        }
        let message = if matches!(kind, WouldBlock | TimedOut) {
            let timeout = self.socket().read_timeout().ok().flatten().unwrap_or(TIMEOUT);
            format!("{address} did not respond within {} s", timeout.as_secs())
        } else {
            format!("{address}: {error}")
        };
        Error::new(ErrorKind::Io(kind), message)
    }
}
