//! Background computations that panic: each fails alone and later ones run, but a process whose threads
//! keep dying aborts.

use std::os::unix::process::ExitStatusExt as _;

use millrace_io::{Completion, Op, Token, Work};
use millrace_uring::{Backend, Driver, DriverConfig, Mesh};

/// The number of panics that a process survives.
const PANICS_MAX: usize = 32;

pub(crate) fn a_panic_fails_only_its_own_computation() {
    for backend in [Backend::Uring, Backend::Epoll] {
        if crate::support::can_run_on(backend) {
            let expected: Vec<_> =
                (1..=20).map(|number| (number % 3 != 0).then_some(number)).collect();
            assert_eq!(results(backend, 20, 3), expected, "{backend:?}");
        }
    }
}

pub(crate) fn too_many_panics_abort_the_process() {
    let output = crate::child("panic_repeatedly").output().expect("runs");
    let panics = String::from_utf8_lossy(&output.stderr).matches("it was asked to").count();
    assert_eq!((output.status.signal(), panics), (Some(libc::SIGABRT), PANICS_MAX + 1));
}

pub(crate) fn panic_repeatedly() {
    results(Backend::Epoll, PANICS_MAX + 1, 1);
}

/// Returns the results of `count` computations, of which each multiple of `panic_every` panics.
/// The driver's shutdown afterwards shows that it does not wait for dead threads.
fn results(backend: Backend, count: usize, panic_every: usize) -> Vec<Option<usize>> {
    let config = DriverConfig { backend, ..DriverConfig::default() };
    let mut mesh = Mesh::<()>::new(&config).expect("a mesh");
    let mut driver: Driver<()> =
        mesh.take_shard_resources().remove(0).into_driver().expect("a driver");

    let mut ops: Vec<Op<()>> = Vec::new();
    for number in 1..=count {
        let compute = |(number, panic_every): (usize, usize)| {
            assert!(!number.is_multiple_of(panic_every), "it was asked to");
            number
        };
        let token = Token { owner: 1, seq: u32::try_from(number).expect("few") };
        ops.push(Op::Compute { token, work: Work::new((number, panic_every), compute) });
    }

    let mut completions = Vec::new();
    let mut reported = Vec::new();
    while reported.len() < count {
        driver.turn(&mut ops, None, &mut completions);
        for completion in completions.drain(..) {
            let Completion::Computed { token, result } = completion else {
                panic!("{completion:?}");
            };
            reported.push((
                token.seq,
                result.ok().map(|output| output.take::<usize>().expect("a number")),
            ));
        }
    }

    // A replacement thread may deliver its result before the panicking thread does.
    reported.sort_by_key(|(seq, _)| *seq);
    reported.into_iter().map(|(_, number)| number).collect()
}
