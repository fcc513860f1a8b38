//! Detects which I/O backend this machine supports.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;

use io_uring::{IoUring, Probe, cqueue, opcode, squeue, types};

use crate::config::Backend;
use crate::counters::Counters;
use crate::uring::{ProvidedBuffers, build};

/// The selected backend and the reason for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProbeReport {
    /// The backend, which is never `Auto`.
    pub backend: Backend,
    /// A one-line explanation for the log.
    pub reason: String,
    /// This is false if `backend` was explicitly requested and is unavailable.
    pub is_available: bool,
}

/// Tests whether `wanted` works. It creates a ring with the driver's flags, checks each required
/// operation, and runs a multishot receive with provided buffers. It never panics.
pub fn probe(wanted: Backend) -> ProbeReport {
    if wanted == Backend::Epoll {
        let reason = "epoll, as configured".to_owned();
        return ProbeReport { backend: Backend::Epoll, reason, is_available: true };
    }

    match try_uring() {
        Ok(flags) => {
            let reason = format!("io_uring ({flags})");
            ProbeReport { backend: Backend::Uring, reason, is_available: true }
        }
        Err(reason) if wanted == Backend::Auto => {
            let reason = format!("epoll, because io_uring is not usable here: {reason}");
            ProbeReport { backend: Backend::Epoll, reason, is_available: true }
        }
        Err(reason) => {
            let reason = format!("io_uring was requested but is not usable here: {reason}");
            ProbeReport { backend: Backend::Uring, reason, is_available: false }
        }
    }
}

/// Why io_uring cannot be used.
#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error("{}", refusal(.0))]
    Refused(#[from] io::Error),
    #[error("the kernel is too old (it may drop completions)")]
    OldKernel,
    #[error("the kernel has no {0} operation")]
    MissingOperation(&'static str),
    #[error("no provided buffer rings: {}", refusal(.0))]
    NoBufferRings(io::Error),
    #[error(transparent)]
    QueueFull(#[from] squeue::PushError),
    #[error("multishot receive does not work: {}", refusal(.0))]
    NoMultishot(io::Error),
    #[error("multishot receive got {0} bytes of 1")]
    WrongLength(usize),
}

/// Returns a description of the ring's flags if everything that the driver needs works.
fn try_uring() -> Result<&'static str, Unusable> {
    let (mut io, flags) = build()?;
    if !io.params().is_feature_nodrop() || !io.params().is_feature_ext_arg() {
        return Err(Unusable::OldKernel);
    }

    let mut operations = Probe::new();
    io.submitter().register_probe(&mut operations)?;
    for (name, code) in NEEDED {
        if !operations.is_supported(code) {
            return Err(Unusable::MissingOperation(name));
        }
    }

    let buffer_count = 2;
    let buffer_bytes = 4096;
    let mut buffers =
        ProvidedBuffers::new(&io, buffer_count, buffer_bytes).map_err(Unusable::NoBufferRings)?;
    let received = try_multishot(&mut io, &mut buffers);
    // The ring must be closed before its buffers are freed.
    drop(io);
    drop(buffers);
    received.map(|()| flags)
}

/// The io_uring operations that the driver requires, with their names in the kernel's
/// documentation.
const NEEDED: [(&str, u8); 10] = [
    ("ACCEPT", opcode::Accept::CODE),
    ("RECV", opcode::Recv::CODE),
    ("SEND", opcode::Send::CODE),
    ("POLL_ADD", opcode::PollAdd::CODE),
    ("READ", opcode::Read::CODE),
    ("WRITEV", opcode::Writev::CODE),
    ("FSYNC", opcode::Fsync::CODE),
    ("ASYNC_CANCEL", opcode::AsyncCancel::CODE),
    ("MSG_RING", opcode::MsgRingData::CODE),
    ("TIMEOUT", opcode::Timeout::CODE),
];

/// Receives one byte in the same way as the driver.
fn try_multishot(io: &mut IoUring, buffers: &mut ProvidedBuffers) -> Result<(), Unusable> {
    use std::io::Write as _;

    let (mut near, far) = UnixStream::pair()?;
    near.write_all(b"?")?;
    let far = OwnedFd::from(far);

    let buffer_group = 0;
    let receive = opcode::RecvMulti::new(types::Fd(far.as_raw_fd()), buffer_group).build();
    // SAFETY: the entry points to no memory. `far` outlives the operation, because its last
    // completion is awaited below.
    unsafe { io.submission().push(&receive) }?;

    let mut bytes = 0;
    io.submit_and_wait(1)?;
    // Closing this end terminates the multishot receive.
    drop(near);
    loop {
        let entries: Vec<cqueue::Entry> = io.completion().collect();
        for entry in entries {
            let result = entry.result();
            if result < 0 {
                return Err(Unusable::NoMultishot(io::Error::from_raw_os_error(-result)));
            }

            bytes += buffers.received(&entry, &Counters::default()).map_or(0, |data| data.len());
            if !cqueue::more(entry.flags()) {
                return if bytes == 1 { Ok(()) } else { Err(Unusable::WrongLength(bytes)) };
            }
        }
        io.submit_and_wait(1)?;
    }
}

/// Describes an io_uring error together with its usual cause.
fn refusal(error: &io::Error) -> String {
    let hint = match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            "EPERM: forbidden by a seccomp profile (containers) or by kernel.io_uring_disabled"
        }
        Some(libc::ENOSYS) => {
            "ENOSYS: hidden by a seccomp profile (containers), or this kernel has no io_uring"
        }
        Some(libc::ENOMEM) => "ENOMEM: the locked-memory limit is too low",
        _ => return error.to_string(),
    };
    hint.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoll_is_always_available() {
        let report = probe(Backend::Epoll);
        assert_eq!((report.backend, report.is_available), (Backend::Epoll, true));
    }

    #[test]
    fn auto_always_selects_a_backend() {
        let report = probe(Backend::Auto);
        assert!(report.is_available);
        assert_ne!(report.backend, Backend::Auto);
        assert!(!report.reason.contains('\n'), "one line");
    }

    #[test]
    fn refusals_are_explained() {
        for (errno, word) in [(libc::EPERM, "seccomp"), (libc::ENOSYS, "no io_uring")] {
            assert!(refusal(&io::Error::from_raw_os_error(errno)).contains(word));
        }
    }
}
