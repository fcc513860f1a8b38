//! System calls for processes and threads: affinity, scheduling, signals and resource usage.

use std::io;
use std::os::unix::thread::JoinHandleExt as _;
use std::thread::JoinHandle;

use rustix::process::{Pid, Signal, kill_process, setpriority_process};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::{check_int, errno};

/// Pins the calling thread to a CPU.
pub fn pin_thread(cpu: usize) -> io::Result<()> {
    confine_thread(&[cpu])
}

/// Restricts the calling thread and its future children to `cpus`.
pub fn confine_thread(cpus: &[usize]) -> io::Result<()> {
    if cpus.iter().any(|cpu| *cpu >= CpuSet::MAX_CPU) {
        return Err(errno(libc::EINVAL));
    }

    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(*cpu);
    }
    Ok(sched_setaffinity(None, &set)?)
}

/// Returns the CPUs that the calling thread may use, in ascending order, or none if the call fails.
pub fn allowed_cpus() -> Vec<usize> {
    let Ok(set) = sched_getaffinity(None) else { return Vec::new() };
    (0..CpuSet::MAX_CPU).filter(|cpu| set.is_set(*cpu)).collect()
}

/// Sets the nice value of the calling thread.
pub(crate) fn set_niceness(niceness: i32) -> io::Result<()> {
    // On Linux, this affects only the calling thread.
    Ok(setpriority_process(None, niceness)?)
}

/// Like [`set_niceness`], and also requests a long time slice. A waking thread with a shorter slice
/// then preempts this one immediately. The thread's CPU share does not change. Kernels before
/// Linux 6.12 ignore the slice.
///
/// See sched_setattr(2) and the kernel's Documentation/scheduler/sched-eevdf.rst.
pub(crate) fn become_preemptible(niceness: i32, slice_ns: u64) -> io::Result<()> {
    let attributes = libc::sched_attr {
        size: u32::try_from(size_of::<libc::sched_attr>()).expect("a few bytes"),
        sched_policy: libc::SCHED_OTHER.cast_unsigned(),
        sched_flags: 0,
        sched_nice: niceness,
        sched_priority: 0,
        sched_runtime: slice_ns,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: `attributes` outlives the call and contains its own size; 0 is the calling thread.
    let result = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Gives the calling thread real-time priority (`SCHED_FIFO`), which requires privileges. Its
/// children do not inherit the priority.
pub fn become_realtime() -> io::Result<()> {
    let param = libc::sched_param { sched_priority: 1 };
    let policy = libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK;
    // SAFETY: `param` is valid for the length of the call; 0 is the calling thread.
    check_int(unsafe { libc::sched_setscheduler(0, policy, &raw const param) }).map(drop)
}

/// Gives the calling thread idle CPU priority, and idle I/O priority if the device's scheduler
/// supports it. Undoing this requires privileges.
pub fn become_idle() -> io::Result<()> {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: `param` is valid for the length of the call; 0 is the calling thread.
    check_int(unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const param) })?;
    // SAFETY: no memory is passed, and 0 is the calling thread. The call is only a hint.
    let _hint = unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_IDLE) };
    Ok(())
}

/// A constant of `ioprio_set(2)` that the libc crate lacks.
const IOPRIO_WHO_PROCESS: libc::c_int = 1;
/// The idle I/O scheduling class.
const IOPRIO_IDLE: libc::c_int = 3 << 13;

/// Returns the CPU time of the calling thread.
pub(crate) fn thread_cpu_ns() -> u64 {
    super::clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// The CPU clock of another thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThreadClock(libc::clockid_t);

impl ThreadClock {
    /// Returns `None` if the thread has exited.
    pub(crate) fn of<T>(thread: &JoinHandle<T>) -> Option<Self> {
        let mut clock = 0;
        // SAFETY: the borrowed handle keeps the thread from being joined or detached, so its id is
        // valid. `clock` is writable for the length of the call.
        let error = unsafe { libc::pthread_getcpuclockid(thread.as_pthread_t(), &raw mut clock) };
        (error == 0).then_some(Self(clock))
    }

    /// Returns `None` if the thread has exited.
    pub(crate) fn read_ns(self) -> Option<u64> {
        cpu_clock_ns(self.0).ok()
    }
}

/// The CPU time of the whole process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The CPU time in user mode.
    pub user_ns: u64,
    /// The CPU time in the kernel, including io_uring worker threads.
    pub system_ns: u64,
}

/// Returns the CPU time of this process so far.
pub fn usage() -> Usage {
    let raw = rusage(libc::RUSAGE_SELF);
    let ns = |time: libc::timeval| time.tv_sec as u64 * 1_000_000_000 + time.tv_usec as u64 * 1000;
    Usage { user_ns: ns(raw.ru_utime), system_ns: ns(raw.ru_stime) }
}

/// Returns the number of blocks that the calling thread has read from disk, including readahead.
pub(crate) fn thread_blocks_read() -> libc::c_long {
    rusage(libc::RUSAGE_THREAD).ru_inblock
}

/// Returns how often the calling thread has given up its CPU in order to wait.
pub(crate) fn thread_sleeps() -> libc::c_long {
    rusage(libc::RUSAGE_THREAD).ru_nvcsw
}

fn rusage(who: libc::c_int) -> libc::rusage {
    // SAFETY: an all-zero rusage is a valid value of its plain integers.
    let mut raw = unsafe { std::mem::zeroed::<libc::rusage>() };
    // SAFETY: `raw` is valid for a write of one rusage for the length of the call.
    let result = unsafe { libc::getrusage(who, &raw mut raw) };
    assert_eq!(result, 0, "getrusage accepts {who}");
    raw
}

/// Returns the CPU time of process `pid`, or of this process for 0. It includes exited threads and
/// io_uring workers, and is exact where /proc rounds to 10 ms. The last tick of a running thread
/// may be missing.
///
/// The clock ID is computed as in `clock_getcpuclockid(3)`.
pub fn process_cpu_ns(pid: u32) -> io::Result<u64> {
    let clock = libc::clockid_t::try_from(pid).map_or(0, |pid| (!pid << 3) | 2);
    cpu_clock_ns(clock)
}

fn cpu_clock_ns(clock: libc::clockid_t) -> io::Result<u64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec for the length of the call.
    check_int(unsafe { libc::clock_gettime(clock, &raw mut time) })?;
    Ok(super::nanoseconds(time))
}

/// The size of a memory page, in bytes. ARM and POWER kernels may use 16 or 64 KiB.
pub fn page_bytes() -> usize {
    // `rustix` would need `prctl` or /proc for this, which a sandbox may deny.
    // SAFETY: no memory is passed. The C library returns a value that it stored at startup.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).expect("Linux always has a page size")
}

/// Suspends a child process.
pub fn suspend(child: &std::process::Child) -> io::Result<()> {
    Ok(kill_process(Pid::from_child(child), Signal::STOP)?)
}

/// Resumes a suspended child process.
pub fn resume(child: &std::process::Child) -> io::Result<()> {
    Ok(kill_process(Pid::from_child(child), Signal::CONT)?)
}

fn stop_signals() -> libc::sigset_t {
    // SAFETY: sigemptyset below makes it a valid set; zero is one on Linux already.
    let mut set = unsafe { std::mem::zeroed::<libc::sigset_t>() };
    // SAFETY: `set` is valid for the length of the call.
    unsafe { libc::sigemptyset(&raw mut set) };
    for signal in [libc::SIGTERM, libc::SIGINT] {
        // SAFETY: `set` is valid for the length of the call and the signal is a known one.
        unsafe { libc::sigaddset(&raw mut set, signal) };
    }
    set
}

/// Blocks SIGTERM and SIGINT in the calling thread and its future children, so that
/// [`wait_stop_signal`] receives them. Call this before starting any thread.
pub fn block_stop_signals() -> io::Result<()> {
    mask_stop_signals(libc::SIG_BLOCK)
}

/// Undoes [`block_stop_signals`] in the calling thread. The signal mask survives `exec`.
pub fn unblock_stop_signals() -> io::Result<()> {
    mask_stop_signals(libc::SIG_UNBLOCK)
}

/// Returns whether this process ignores SIGHUP, as under `nohup`. A handler would end that.
pub fn is_hangup_ignored() -> bool {
    let status = millrace_host::Process::own().status();
    status.is_some_and(|status| status.sigign & (1 << (libc::SIGHUP - 1)) != 0)
}

fn mask_stop_signals(how: libc::c_int) -> io::Result<()> {
    let set = stop_signals();
    // SAFETY: `set` is valid for the length of the call; the old mask is not asked for.
    let result = unsafe { libc::pthread_sigmask(how, &raw const set, std::ptr::null_mut()) };
    if result == 0 { Ok(()) } else { Err(errno(result)) }
}

/// Waits for SIGTERM or SIGINT and returns its number.
pub fn wait_stop_signal() -> io::Result<i32> {
    let set = stop_signals();
    let mut signal = 0;
    // SAFETY: both pointers are valid for the length of the call.
    let result = unsafe { libc::sigwait(&raw const set, &raw mut signal) };
    if result == 0 { Ok(signal) } else { Err(errno(result)) }
}

/// Ignores SIGPIPE, so that a write to a closed socket fails with EPIPE. `sendfile` has no
/// MSG_NOSIGNAL flag.
pub fn ignore_broken_pipes() {
    // SAFETY: SIG_IGN installs no handler, so no code runs in signal context.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}
