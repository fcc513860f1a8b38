//! Bootstrap lists whose first address accepts connections and never responds.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use super::broker::{CliBroker, spawn};
use crate::support::{ANY_PORT, wait_until};

#[test]
fn the_second_address_is_used_while_the_first_hangs() {
    let broker = CliBroker::start();
    let hung = TcpListener::bind(ANY_PORT).unwrap();
    let list = format!("{},{}", hung.local_addr().unwrap(), broker.listen);

    let mut producer = spawn(&["produce", "t", "--bootstrap", &list]);
    producer.stdin.as_mut().unwrap().write_all(b"line\n").unwrap();
    wait_until("the line is stored", || broker.run(&["consume", "t"], b"").stdout == b"line\n");

    // The first connection is still open, so the command has not waited for its timeout.
    let (mut first, _) = hung.accept().unwrap();
    first.set_nonblocking(true).unwrap();
    assert!(first.read_to_end(&mut Vec::new()).is_err());
    assert!(producer.wait().unwrap().success());
}
