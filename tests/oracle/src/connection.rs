//! A blocking connection to a broker that sends and receives frames, with timeouts.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::layout::Layouts;

/// How long a reply may take before it counts as missing.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

/// The largest reply that is read.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// The result of waiting for a reply.
pub enum Reply {
    /// A frame's payload: response header and body.
    Frame(Vec<u8>),
    /// The broker closed the connection.
    Closed,
    /// No reply arrived within the timeout.
    Silence,
}

/// One connection. Dropping it closes it.
pub struct Connection {
    stream: TcpStream,
}

impl Connection {
    /// Connects to `bootstrap` (`HOST:PORT`).
    pub fn open(bootstrap: &str) -> Result<Self> {
        let stream =
            TcpStream::connect(bootstrap).with_context(|| format!("connect {bootstrap}"))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(Self { stream })
    }

    /// Writes raw bytes. If the connection is closed, the next read reports it.
    pub fn send(&mut self, bytes: &[u8]) {
        let _ = self.stream.write_all(bytes);
    }

    /// Reads one frame.
    pub fn receive(&mut self) -> Result<Reply> {
        let mut size = [0; 4];
        if let Some(failure) = self.fill(&mut size)? {
            return Ok(failure);
        }

        let size = usize::try_from(u32::from_be_bytes(size))?;
        anyhow::ensure!(size <= REPLY_BYTES_MAX, "a reply of {size} bytes");

        let mut frame = vec![0; size];
        Ok(self.fill(&mut frame)?.unwrap_or(Reply::Frame(frame)))
    }

    /// Fills `buffer`. Returns `Closed` or `Silence` if the bytes do not arrive.
    fn fill(&mut self, buffer: &mut [u8]) -> Result<Option<Reply>> {
        match self.stream.read_exact(buffer) {
            Ok(()) => Ok(None),
            Err(error) => match error.kind() {
                ErrorKind::UnexpectedEof
                | ErrorKind::ConnectionReset
                | ErrorKind::ConnectionAborted
                | ErrorKind::BrokenPipe => Ok(Some(Reply::Closed)),
                ErrorKind::WouldBlock | ErrorKind::TimedOut => Ok(Some(Reply::Silence)),
                _ => Err(error).context("read"),
            },
        }
    }
}

/// The default client ID.
pub const CLIENT: &str = "oracle";

/// Builds a request frame: the length, the header and `body`.
pub fn frame(
    layouts: &Layouts,
    api: &str,
    version: i16,
    client: &str,
    correlation: i32,
    body: &[u8],
) -> Result<Vec<u8>> {
    let request = layouts.request(api)?;

    let mut header = Vec::new();
    header.extend_from_slice(&request.key.to_be_bytes());
    header.extend_from_slice(&version.to_be_bytes());
    header.extend_from_slice(&correlation.to_be_bytes());
    header.extend_from_slice(&i16::try_from(client.len())?.to_be_bytes());
    header.extend_from_slice(client.as_bytes());
    if request.flexible.contains(version) {
        // The header has no tagged fields.
        header.push(0);
    }

    let mut frame = u32::try_from(header.len() + body.len())?.to_be_bytes().to_vec();
    frame.extend_from_slice(&header);
    frame.extend_from_slice(body);
    Ok(frame)
}
