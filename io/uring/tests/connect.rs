//! Tests outgoing connections to an open port and to a closed one.

mod support;

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::thread;

use bytes::Bytes;
use millrace_io::{Chunk, Completion, IoErrorKind, Op, Token};
use millrace_uring::{Backend, Driver, DriverConfig, Mesh};

fn turn(driver: &mut Driver<()>, mut ops: Vec<Op<()>>) -> Vec<Completion<()>> {
    let mut completions = Vec::new();
    while completions.is_empty() {
        driver.turn(&mut ops, None, &mut completions);
    }
    completions
}

fn connects(backend: Backend) {
    let config = DriverConfig { backend, ..DriverConfig::default() };
    let mut mesh = Mesh::<()>::new(&config).expect("a mesh");
    let mut driver = mesh.take_shard_resources().remove(0).into_driver().expect("a driver");

    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("bound").port();
    let peer = thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("the driver connects");
        let mut message = [0; 5];
        stream.read_exact(&mut message).expect("the driver sends");
        stream.write_all(&message).expect("the driver receives");
        drop(listener);
    });

    let token = Token { owner: 3, seq: 9 };
    let connect = |port| Op::Connect { token, host: "127.0.0.1".to_owned(), port };
    let mut completions = turn(&mut driver, vec![connect(port)]);
    let Some(Completion::Connected { token: reported, result: Ok(socket) }) = completions.pop()
    else {
        panic!("not connected: {completions:?}");
    };
    assert_eq!((reported, completions.len()), (token, 0), "there is exactly one completion");

    let hello = vec![Chunk::Bytes(Bytes::from_static(b"hello"))];
    let mut ops = vec![Op::Receive { socket }, Op::Send { socket, chunks: hello }];
    let mut echoed = Vec::new();
    while echoed.len() < 5 {
        for completion in turn(&mut driver, std::mem::take(&mut ops)) {
            if let Completion::Received { data, .. } = completion {
                echoed.extend_from_slice(&data);
            }
        }
    }
    assert_eq!(echoed, b"hello");
    peer.join().expect("the peer does not panic");

    // The listener is closed, so the connection is refused.
    let completions = turn(&mut driver, vec![Op::Close { socket }, connect(port)]);
    let [Completion::Connected { result: Err(error), .. }] = &completions[..] else {
        panic!("{completions:?}");
    };
    assert_eq!(error.kind, IoErrorKind::Disconnected);
}

#[test]
fn epoll_connects_and_reports_refusals() {
    connects(Backend::Epoll);
}

#[test]
fn io_uring_connects_and_reports_refusals() {
    if support::can_run_on(Backend::Uring) {
        connects(Backend::Uring);
    }
}
