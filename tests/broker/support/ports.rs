//! Keeps concurrent tests from using each other's ports.
//!
//! A port is reserved by a socket with `SO_REUSEADDR` that is bound but does not listen. Linux then
//! gives the port neither to an outgoing connection nor to a socket that binds port 0. Connections
//! to it are refused, and a server that names the port can still listen on it.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};

/// A loopback address whose port the kernel chooses.
pub(crate) const ANY_PORT: &str = "127.0.0.1:0";

/// How long the listening socket of a process may outlive it, because its ring closes asynchronously.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// The ports that one test holds until it ends.
#[derive(Clone, Default)]
pub(super) struct Reservations(Arc<Mutex<Vec<Socket>>>);

impl Reservations {
    pub(super) fn of_current_test() -> Self {
        thread_local! {
            static RESERVATIONS: Reservations = Reservations::default();
        }
        RESERVATIONS.with(Self::clone)
    }

    /// Reserves a port and returns its address. Fails while a server listens there.
    fn reserve(&self, address: SocketAddr) -> std::io::Result<SocketAddr> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;

        let bound = socket.local_addr()?.as_socket().unwrap();
        self.0.lock().unwrap().push(socket);
        Ok(bound)
    }

    /// Reserves the ports of a process that has exited, as soon as the kernel releases them. A port
    /// that stays in use is skipped, since the test has restarted its server.
    pub(super) fn take_over(&self, mut addresses: Vec<SocketAddr>) {
        let started = Instant::now();
        while !addresses.is_empty() && started.elapsed() < RELEASE_TIMEOUT {
            addresses.retain(|address| self.reserve(*address).is_err());
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Returns an address that refuses connections until this test starts a server on it.
pub(crate) fn reserve_address() -> SocketAddr {
    Reservations::of_current_test().reserve(ANY_PORT.parse().unwrap()).unwrap()
}

#[test]
fn a_reserved_address_refuses_connections_unless_a_server_listens_on_it() {
    let address = reserve_address();
    assert!(TcpStream::connect(address).is_err());

    let _server = TcpListener::bind(address).unwrap();
    assert!(TcpStream::connect(address).is_ok());
}
