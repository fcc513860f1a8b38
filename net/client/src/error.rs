//! The error type of the client.

use std::{fmt, io};

use millrace_net::ErrorCode;

/// A failed connection or request. The message names the broker's address.
#[derive(Debug)]
pub struct Error {
    /// The category of the failure.
    pub kind: ErrorKind,
    message: String,
}

/// The categories of [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// No TCP connection could be established.
    Connect(io::ErrorKind),
    /// The TLS handshake failed.
    Tls,
    /// The peer closed or reset the connection.
    Closed(io::ErrorKind),
    /// Another I/O operation failed or timed out.
    Io(io::ErrorKind),
    /// The peer sent something that is not a valid response.
    Protocol,
    /// The broker does not support the API in any version that this client supports, or the
    /// protocol cannot represent the request.
    Unsupported,
    /// The broker returned this error code.
    Broker(i16),
}

impl Error {
    pub(crate) const fn new(kind: ErrorKind, message: String) -> Self {
        Self { kind, message }
    }

    /// Describes an error code that a broker returned for `subject`, with the broker's own message.
    pub fn broker(subject: impl fmt::Display, code: i16, message: Option<&str>) -> Self {
        let name = error_name(code);
        let message = match message.filter(|message| !message.is_empty()) {
            Some(message) => format!("{subject}: {name}: {message}"),
            None => format!("{subject}: {name}"),
        };
        Self::new(ErrorKind::Broker(code), message)
    }

    /// Returns [`Self::broker`] as an error unless `code` is `NONE`.
    pub fn check(subject: impl fmt::Display, code: i16, message: Option<&str>) -> Result<(), Self> {
        if code == ErrorCode::None.code() {
            Ok(())
        } else {
            Err(Self::broker(subject, code, message))
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

/// Returns the name of a Kafka error code, or its number if the code is unknown.
pub fn error_name(code: i16) -> String {
    ErrorCode::from_code(code)
        .map_or_else(|| format!("error {code}"), |code| code.name().to_owned())
}
