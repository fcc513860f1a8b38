//! When the kernel wakes a shard for a connection (`SO_RCVLOWAT`).
//!
//! A large frame that comes more slowly than it is taken would wake the shard for each packet, and a wake-up costs
//! more than the packet's bytes. So once a receive has found the socket dry, the kernel is told how much is waited for.
//!
//! Invariant: whenever a socket is waited on, its mark is no higher than what is still missing.

use std::os::fd::BorrowedFd;

use crate::config::DriverConfig;
use crate::counters::Counters;
use crate::sys;

/// One socket's mark.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LowMark {
    bytes: usize,
    bytes_max: usize,
}

impl LowMark {
    /// That of a new socket.
    pub(crate) fn new(config: &DriverConfig) -> Self {
        // What waits for the mark takes room from the window, which a buffer of a fixed size cannot make up for.
        let quarter = config.socket_receive_buffer_bytes.map(|bytes| bytes as usize / 4);
        let bytes_max = quarter.unwrap_or(BYTES_MAX).min(BYTES_MAX);
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        Self { bytes: 1, bytes_max: if is_reliable(&release) { bytes_max } else { 1 } }
    }

    /// A receive has taken all there was, and `missing` bytes are still to come.
    pub(crate) fn raise(&mut self, fd: BorrowedFd<'_>, missing: usize, counters: &Counters) {
        let wanted = missing.min(self.bytes_max);
        if wanted >= BYTES_MIN.max(2 * self.bytes) {
            self.set(fd, wanted, counters);
        }
    }

    /// The next wait must end when `missing` bytes are there.
    pub(crate) fn limit(&mut self, fd: BorrowedFd<'_>, missing: usize, counters: &Counters) {
        if self.bytes > missing.max(1) {
            self.set(fd, if missing < BYTES_MIN { 1 } else { missing }, counters);
        }
    }

    fn set(&mut self, fd: BorrowedFd<'_>, bytes: usize, counters: &Counters) {
        counters.other_calls.bump();
        sys::set_low_mark(fd, bytes);
        self.bytes = bytes;
    }
}

/// Before Linux 5.10 a socket whose window closed below its mark could wake nobody (`tcp_epollin_ready`).
fn is_reliable(release: &str) -> bool {
    let mut numbers = release.split('.').map_while(|part| part.parse::<u32>().ok());
    numbers.next().zip(numbers.next()).is_some_and(|version| version >= (5, 10))
}

/// Less comes in a packet or two, and is not worth the calls.
const BYTES_MIN: usize = 32 << 10;
/// So much is copied in some 60 µs, which a request is later for.
const BYTES_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::is_reliable;

    #[test]
    fn old_kernels_and_unknown_ones_wake_for_each_packet() {
        let releases = ["4.18.0-553.el8_10.x86_64", "5.4.0-150", "", "5.10.0-33", "7.3.0\n"];
        assert_eq!(releases.map(is_reliable), [false, false, false, true, true]);
    }
}
