//! File I/O on hosts that differ from this one. Seccomp filters imitate the older kernels.

use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;

use bytes::Bytes;
use millrace_io::{Chunk, FileRef, Op, OpenMode};
use millrace_uring::{AppendPolicy, Backend, DriverConfig, handle, sys};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::refused::replace_call;
use crate::rig::{Rig, config, pattern};
use crate::support::can_run_on;

const SYS_CACHESTAT: libc::c_long = 451;
const LENGTH: u32 = 40_000;

fn rigs() -> impl Iterator<Item = Rig> {
    [Backend::Epoll, Backend::Uring]
        .into_iter()
        .filter(|backend| can_run_on(*backend))
        .map(Rig::new)
}

fn content() -> Bytes {
    pattern(LENGTH as usize, 1).into()
}

/// Opens a synced and cached file that the driver has not written itself.
fn open_stored(rig: &mut Rig) -> FileRef {
    let mut stored = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a file");
    stored.write_all(&content()).expect("a write");
    stored.as_file().sync_all().expect("an fsync");
    rig.open(stored.path().to_owned(), OpenMode::ReadWrite).0
}

/// Sends the start of a file, and returns the number of jobs that this gave to helper threads.
fn helper_jobs_of_send(rig: &mut Rig, file: FileRef, length: u32) -> u64 {
    let address = rig.listen();
    let (mut client, socket) = rig.connect(address);
    let jobs_before = rig.driver.counters().helper_jobs.value();

    rig.ops.push(Op::Send { socket, chunks: vec![Chunk::File { file, position: 0, length }] });
    rig.sent(socket);
    let mut received = vec![0; length as usize];
    client.read_exact(&mut received).expect("the range arrives");

    assert!(content().starts_with(&received));
    rig.driver.counters().helper_jobs.value() - jobs_before
}

pub(crate) fn only_evicted_ranges_are_loaded_by_a_helper() {
    for mut rig in rigs() {
        // The first length is copied, and the second uses `sendfile`.
        for length in [100, LENGTH] {
            let cached = open_stored(&mut rig);
            assert_eq!(helper_jobs_of_send(&mut rig, cached, length), 0);

            let evicted = open_stored(&mut rig);
            let has_disk = handle(&evicted).fs() != sys::FsKind::Tmpfs;
            sys::advise(handle(&evicted).as_fd(), 0, 0, sys::Advice::Drop).expect("an eviction");
            assert_eq!(helper_jobs_of_send(&mut rig, evicted, length), u64::from(has_disk));
        }
    }
}

pub(crate) fn eviction_is_noticed_without_cachestat_under_seccomp() {
    replace_call(SYS_CACHESTAT, libc::ENOSYS);
    only_evicted_ranges_are_loaded_by_a_helper();
}

pub(crate) fn files_are_served_without_any_cache_check_under_seccomp() {
    replace_call(SYS_CACHESTAT, libc::EPERM);
    replace_call(libc::SYS_mincore, libc::EPERM);
    for mut rig in rigs() {
        let file = open_stored(&mut rig);
        assert_eq!(rig.read(&file, 0, LENGTH), Ok(content()));
        assert!(helper_jobs_of_send(&mut rig, file, LENGTH) <= 1);
    }
}

/// See BUGS in readv(2).
pub(crate) fn early_zero_from_preadv2_is_not_the_end_under_seccomp() {
    replace_call(libc::SYS_preadv2, 0);
    for mut rig in rigs() {
        let file = open_stored(&mut rig);
        assert_eq!(rig.read(&file, 0, LENGTH), Ok(content()));
    }
}

pub(crate) fn file_operations_succeed_at_the_thread_limit_on_io_uring() {
    const UNPRIVILEGED_USER: libc::uid_t = 65_534;
    if !can_run_on(Backend::Uring) {
        return;
    }
    let append_policy = AppendPolicy::Ring;
    let mut rig = Rig::with(&DriverConfig { append_policy, ..config(Backend::Uring) });
    let file = open_stored(&mut rig);
    sys::advise(handle(&file).as_fd(), 0, 0, sys::Advice::Drop).expect("an eviction");

    // The limit does not apply to root. For any other user, this call fails and is not needed.
    // SAFETY: no memory is passed.
    unsafe { libc::setuid(UNPRIVILEGED_USER) };
    setrlimit(Resource::Nproc, Rlimit { current: Some(1), maximum: Some(1) }).expect("a limit");
    assert!(std::thread::Builder::new().spawn(|| ()).is_err(), "the limit is not in force");

    assert_eq!(rig.read(&file, 0, LENGTH), Ok(content()));
    assert_eq!(rig.write(&file, LENGTH.into(), vec![content()]), Ok(()));
    let token = rig.token();
    rig.ops.push(Op::Sync { token, file: file.clone() });
    assert_eq!(rig.done(token), Ok(()));
    assert_eq!(rig.read(&file, LENGTH.into(), LENGTH), Ok(content()));
}
