//! The process and its threads: affinity, signals, resource usage.

use std::io;

use super::{check_int, errno};

/// Pins the calling thread to a CPU.
pub fn pin_thread(cpu: usize) -> io::Result<()> {
    confine_thread(&[cpu])
}

/// Lets the calling thread, and what it starts from now on, run on these CPUs alone.
pub fn confine_thread(cpus: &[usize]) -> io::Result<()> {
    if cpus.iter().any(|cpu| *cpu >= libc::CPU_SETSIZE as usize) {
        return Err(errno(libc::EINVAL));
    }
    // SAFETY: an all-zero cpu_set_t is the empty set.
    let mut set = unsafe { std::mem::zeroed::<libc::cpu_set_t>() };
    for cpu in cpus {
        // SAFETY: `cpu` was checked against the set's size.
        unsafe { libc::CPU_SET(*cpu, &mut set) };
    }
    // SAFETY: `set` outlives the call and its size is the one passed; 0 is the calling thread.
    let response = unsafe { libc::sched_setaffinity(0, size_of_val(&set), &raw const set) };
    check_int(response).map(drop)
}

/// The CPUs that the calling thread may run on, ascending; empty if the kernel does not say.
pub fn allowed_cpus() -> Vec<usize> {
    // SAFETY: an all-zero cpu_set_t is the empty set.
    let mut set = unsafe { std::mem::zeroed::<libc::cpu_set_t>() };
    // SAFETY: `set` is valid for a write of the size that is passed; 0 is the calling thread.
    let response = unsafe { libc::sched_getaffinity(0, size_of_val(&set), &raw mut set) };
    if response < 0 {
        return Vec::new();
    }
    // SAFETY: every `cpu` lies below the set's size.
    (0..libc::CPU_SETSIZE as usize).filter(|cpu| unsafe { libc::CPU_ISSET(*cpu, &set) }).collect()
}

/// How many CPUs of the machine are online, whether or not this process may use them; 0 if unknown.
pub fn online_cpus() -> usize {
    // The C library's count may be that of the affinity mask, so the kernel's list is read.
    let list = std::fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    let count = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some((first.parse::<usize>().ok()?..=last.parse().ok()?).count())
    };
    list.trim().split(',').filter_map(count).sum()
}

/// Makes the calling thread nicer than the others: it gives way to them where they meet.
pub(crate) fn be_nice(niceness: i32) -> io::Result<()> {
    // SAFETY: a call without pointers; on Linux, 0 means the calling thread alone.
    check_int(unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, niceness) }).map(drop)
}

/// As [`be_nice`], and a thread that wakes takes this one's CPU at once and not at the end of its time slice: of two
/// threads that with the shorter slices may do so (Linux 6.12; older kernels pass the length over). The thread's share
/// of a busy CPU stays what it is.
///
/// Source: sched_setattr(2), and Documentation/scheduler/sched-eevdf.rst of the kernel.
pub(crate) fn be_patient(niceness: i32) -> io::Result<()> {
    /// Several times what others have, ns.
    const SLICE_NS: u64 = 20_000_000;
    let attributes = libc::sched_attr {
        size: u32::try_from(size_of::<libc::sched_attr>()).expect("a few bytes"),
        sched_policy: libc::SCHED_OTHER.cast_unsigned(),
        sched_flags: 0,
        sched_nice: niceness,
        sched_priority: 0,
        sched_runtime: SLICE_NS,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: `attributes` is valid for the length of the call and says how long it is; 0 is the calling thread.
    let response = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if response == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Lets the calling thread run before all ordinary ones (`SCHED_FIFO`), which takes privileges. What it starts is
/// ordinary again.
pub fn become_urgent() -> io::Result<()> {
    let param = libc::sched_param { sched_priority: 1 };
    let policy = libc::SCHED_FIFO | libc::SCHED_RESET_ON_FORK;
    // SAFETY: `param` is valid for the length of the call; 0 is the calling thread.
    check_int(unsafe { libc::sched_setscheduler(0, policy, &raw const param) }).map(drop)
}

/// Lets the calling thread run only where no other wants to, and its reads come behind those of
/// others, as far as the device's scheduler minds. It cannot be taken back without privileges.
pub fn become_idle() -> io::Result<()> {
    let param = libc::sched_param { sched_priority: 0 };
    // SAFETY: `param` is valid for the length of the call; 0 is the calling thread.
    check_int(unsafe { libc::sched_setscheduler(0, libc::SCHED_IDLE, &raw const param) })?;
    // SAFETY: a call without pointers; 0 is the calling thread. Its answer matters to nobody.
    let _hint = unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, 0, IOPRIO_IDLE) };
    Ok(())
}

/// Of `ioprio_set(2)`, which libc does not know.
const IOPRIO_WHO_PROCESS: libc::c_int = 1;
/// The class "idle".
const IOPRIO_IDLE: libc::c_int = 3 << 13;

/// CPU time of the calling thread, ns.
pub(crate) fn thread_cpu_ns() -> u64 {
    super::clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// CPU time and faults of the whole process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time in user mode, ns.
    pub user_ns: u64,
    /// CPU time in the kernel, the ring's worker threads included, ns.
    pub system_ns: u64,
    /// The most memory that was ever resident, bytes.
    pub resident_bytes_max: u64,
    /// Page faults served without the disk.
    pub minor_faults: u64,
    /// Page faults that read the disk.
    pub major_faults: u64,
    /// Times a thread gave up its CPU to wait.
    pub voluntary_switches: u64,
    /// Times a thread lost its CPU to another.
    pub involuntary_switches: u64,
}

/// What the process has used up to now.
pub fn usage() -> Usage {
    // SAFETY: an all-zero rusage is a valid value of its plain integers.
    let mut raw = unsafe { std::mem::zeroed::<libc::rusage>() };
    // SAFETY: `raw` is valid for a write of one rusage for the length of the call.
    let response = unsafe { libc::getrusage(libc::RUSAGE_SELF, &raw mut raw) };
    assert_eq!(response, 0, "RUSAGE_SELF is always known");
    let ns = |time: libc::timeval| time.tv_sec as u64 * 1_000_000_000 + time.tv_usec as u64 * 1000;
    Usage {
        user_ns: ns(raw.ru_utime),
        system_ns: ns(raw.ru_stime),
        resident_bytes_max: raw.ru_maxrss as u64 * 1024,
        minor_faults: raw.ru_minflt as u64,
        major_faults: raw.ru_majflt as u64,
        voluntary_switches: raw.ru_nvcsw as u64,
        involuntary_switches: raw.ru_nivcsw as u64,
    }
}

/// CPU time a process has used up to now, its threads, ended ones and the ring's workers included,
/// ns; exact where /proc rounds to 10 ms. A thread that runs this moment may be short of its last
/// tick.
///
/// - `pid`: 0 for this process.
///
/// The clock's number is what `clock_getcpuclockid(3)` computes.
pub fn process_cpu_ns(pid: u32) -> io::Result<u64> {
    let clock = libc::clockid_t::try_from(pid).map_or(0, |pid| (!pid << 3) | 2);
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid timespec for the length of the call.
    check_int(unsafe { libc::clock_gettime(clock, &raw mut time) })?;
    Ok(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

/// Memory of the process that is resident now, bytes; 0 if /proc does not say.
pub fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split_whitespace().nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * page_bytes() as u64
}

/// The size of a memory page, in bytes. ARM and POWER kernels may use 16 or 64 KiB.
pub fn page_bytes() -> usize {
    // SAFETY: no memory is passed. The C library returns a value that it stored at startup.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).expect("Linux always has a page size")
}

/// Whether a process is to stand still.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Halt {
    /// SIGSTOP.
    Begin,
    /// SIGCONT.
    End,
}

/// Has a child of this process stand still, or go on.
pub fn halt(child: &std::process::Child, halt: Halt) -> io::Result<()> {
    let signal = if halt == Halt::Begin { libc::SIGSTOP } else { libc::SIGCONT };
    // SAFETY: a call without pointers.
    check_int(unsafe { libc::kill(child.id().cast_signed(), signal) }).map(drop)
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

/// Holds SIGTERM and SIGINT back in the calling thread and those it starts from now on, so that
/// [`wait_stop_signal`] gets them. Call it before any thread is made.
pub fn block_stop_signals() -> io::Result<()> {
    mask_stop_signals(libc::SIG_BLOCK)
}

/// Undoes [`block_stop_signals`] in the calling thread. The signal mask survives `exec`.
pub fn unblock_stop_signals() -> io::Result<()> {
    mask_stop_signals(libc::SIG_UNBLOCK)
}

fn mask_stop_signals(how: libc::c_int) -> io::Result<()> {
    let set = stop_signals();
    // SAFETY: `set` is valid for the length of the call; the old mask is not asked for.
    let response = unsafe { libc::pthread_sigmask(how, &raw const set, std::ptr::null_mut()) };
    if response == 0 { Ok(()) } else { Err(errno(response)) }
}

/// Waits for SIGTERM or SIGINT and returns its number.
pub fn wait_stop_signal() -> io::Result<i32> {
    let set = stop_signals();
    let mut signal = 0;
    // SAFETY: both pointers are valid for the length of the call.
    let response = unsafe { libc::sigwait(&raw const set, &raw mut signal) };
    if response == 0 { Ok(signal) } else { Err(errno(response)) }
}

/// Lets writes to a closed socket fail with EPIPE instead of ending the process. `sendfile` has no
/// flag for it.
pub fn ignore_broken_pipes() {
    // SAFETY: SIG_IGN is no handler of ours, so nothing runs in signal context.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}
