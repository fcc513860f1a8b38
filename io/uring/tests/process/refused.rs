//! The driver falls back to epoll where a seccomp filter forbids io_uring, as in most containers.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread;

use millrace_io::{Chunk, Completion, Op};
use millrace_uring::{Backend, Driver, DriverConfig, Mesh, probe};

fn instruction(code: u32, jump_true: u8, jump_false: u8, k: u32) -> libc::sock_filter {
    libc::sock_filter {
        code: u16::try_from(code).expect("codes are small"),
        jt: jump_true,
        jf: jump_false,
        k,
    }
}

/// Makes a system call fail with `errno` in this process, or return 0 if that is 0.
pub(crate) fn replace_call(call: libc::c_long, errno: i32) {
    let call = u32::try_from(call).expect("small");
    let fail = libc::SECCOMP_RET_ERRNO | u32::try_from(errno).expect("positive");
    let mut filter = [
        // The system call number is the first field of the filter's input.
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 0, 1, call),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0, fail),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: 4, filter: filter.as_mut_ptr() };

    // SAFETY: no memory is passed.
    let result = unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) };
    assert_eq!(result, 0, "no new privileges");
    // SAFETY: the program and its instructions outlive the call, which copies them.
    let result =
        unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) };
    assert_eq!(result, 0, "the filter is in force");
}

pub(crate) fn epoll_serves_when_io_uring_is_missing() {
    replace_call(libc::SYS_io_uring_setup, libc::ENOSYS);
    serves("ENOSYS");
}

pub(crate) fn epoll_serves_when_io_uring_is_forbidden() {
    replace_call(libc::SYS_io_uring_setup, libc::EPERM);
    serves("EPERM");
}

/// Checks that the probe names the error, and that the default driver echoes data with epoll.
fn serves(errno_name: &str) {
    let report = probe(Backend::Auto);
    assert_eq!(report.backend, Backend::Epoll);
    assert!(report.is_available && report.reason.contains(errno_name), "{}", report.reason);

    let forced = probe(Backend::Uring);
    assert!(!forced.is_available && forced.reason.contains(errno_name), "{}", forced.reason);
    let config = DriverConfig { backend: Backend::Uring, ..DriverConfig::default() };
    assert!(Mesh::<()>::new(&config).is_err(), "what was asked for by name is not replaced");

    let mut mesh = Mesh::<()>::new(&DriverConfig::default()).expect("a mesh");
    let mut driver: Driver<()> =
        mesh.take_shard_resources().remove(0).into_driver().expect("a driver");
    assert_eq!(driver.backend_name(), "epoll");

    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let (_, addr) = driver.listen(any).expect("listens");
    let client = thread::spawn(move || {
        let mut client = TcpStream::connect(addr).expect("connects");
        client.write_all(b"hello").expect("sends");
        let mut echoed = [0; 5];
        client.read_exact(&mut echoed).expect("is answered");
        assert_eq!(&echoed, b"hello");
    });

    let mut ops = Vec::new();
    let mut completions = Vec::new();
    let mut is_closed = false;
    while !is_closed {
        driver.turn(&mut ops, None, &mut completions);
        for completion in completions.drain(..) {
            if let Completion::Accepted { socket, .. } = completion {
                ops.push(Op::Receive { socket });
            } else if let Completion::Received { socket, data } = completion {
                ops.push(Op::Send { socket, chunks: vec![Chunk::Bytes(data)] });
            } else if let Completion::Closed { .. } = completion {
                is_closed = true;
            }
        }
    }
    client.join().expect("the client does not panic");
}
