//! Outgoing connections. Each is made by a thread of its own, which resolves the name and races its
//! addresses.
//!
//! Connects are rare, and a lookup may take seconds, so they do not use the file helper threads.

mod names;

use std::sync::Arc;
use std::thread;

use millrace_io::{IoError, Token};
use millrace_tcp::{SocketBuffers, race_with_retries};

use self::names::NAMES;
use crate::connection::{Connection, NO_LISTENER};
use crate::sys;
use crate::waker::{Inbox, JobResult, Outcome};

/// Starts connecting. The result is delivered to `inbox`.
pub(crate) fn connect(
    inbox: &Arc<Inbox>,
    token: Token,
    host: String,
    port: u16,
    buffers: SocketBuffers,
) {
    let destination = Arc::clone(inbox);
    let work = move || {
        let result = connect_to(&host, port, buffers);
        destination.deliver(JobResult { token, outcome: Outcome::Connected(result) });
    };

    if let Err(error) = thread::Builder::new().name("millrace-connect".to_owned()).spawn(work) {
        let outcome = Outcome::Connected(Err(sys::io_error(&error)));
        inbox.deliver(JobResult { token, outcome });
    }
}

fn connect_to(host: &str, port: u16, buffers: SocketBuffers) -> Result<Connection, IoError> {
    let resolve = || NAMES.resolve(host, port);
    let connected = race_with_retries(resolve()?, || resolve().unwrap_or_default(), buffers)
        .and_then(|socket| Connection::new(socket.into(), NO_LISTENER));
    connected.map_err(|error| sys::io_error(&error))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::Duration;

    use millrace_tcp::connect_stream;
    use socket2::SockRef;

    use super::*;

    #[test]
    fn a_failed_lookup_names_its_cause() {
        // A NUL byte fails before any query is sent.
        let error = connect_to("a\0", 1, SocketBuffers::default()).unwrap_err();
        assert!(error.to_string().contains("cannot be resolved"), "{error}");
    }

    #[test]
    fn both_ends_of_a_connection_have_keepalive() {
        let (listener, address) = sys::listen(([127, 0, 0, 1], 0).into(), 1, None, None).unwrap();
        let listener = TcpListener::from(listener);
        listener.set_nonblocking(false).unwrap();
        for stream in [connect_stream(address).unwrap(), listener.accept().unwrap().0] {
            let socket = SockRef::from(&stream);
            assert!(socket.keepalive().unwrap());
            assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_mins(1));
        }
    }
}
