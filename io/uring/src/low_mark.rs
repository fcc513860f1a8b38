//! The receive low-water mark of a socket (`SO_RCVLOWAT`).
//!
//! A large frame that arrives more slowly than it is read would wake the shard for each packet, and
//! a wake-up costs more than copying the packet. Once a receive has drained the socket, the mark
//! tells the kernel how many bytes to wait for.
//!
//! Invariant: while the driver waits on a socket, its mark is no higher than the number of missing
//! bytes.

use std::os::fd::BorrowedFd;

use millrace_host::Host;
use millrace_io::SocketLimit;

use crate::config::DriverConfig;
use crate::counters::Counters;
use crate::sys;

/// The low-water mark of one socket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LowMark {
    bytes: usize,
    bytes_max: usize,
    /// The value of `bytes_max` while the receive buffer has no limit.
    unlimited_bytes_max: usize,
}

impl LowMark {
    /// Returns the mark of a new socket. The kernel's default of 1 lets any byte wake the reader,
    /// so a maximum of 1 disables the mark.
    pub(crate) fn new(config: &DriverConfig) -> Self {
        // Bytes below the mark reduce the TCP window, and a buffer of fixed size cannot grow to
        // compensate.
        let quarter = config.socket_receive_buffer_bytes.map(|bytes| bytes as usize / 4);
        let bytes_max = quarter.unwrap_or(BYTES_MAX).min(BYTES_MAX);
        let bytes_max = if is_reliable(Host::here().kernel_version()) { bytes_max } else { 1 };
        Self { bytes: 1, bytes_max, unlimited_bytes_max: bytes_max }
    }

    /// Applies a limit to the socket, and keeps later marks well below a smaller receive buffer.
    pub(crate) fn limit_socket(&mut self, fd: BorrowedFd<'_>, limit: SocketLimit) {
        sys::limit_socket(fd, limit);
        if let SocketLimit::Receive(bytes) | SocketLimit::ReceiveAutotuned(bytes) = limit {
            self.bytes_max = self.unlimited_bytes_max.min(bytes / 8);
        }

        if let SocketLimit::ReceiveAutotuned(bytes) = limit {
            // Autotuning acts only above the earlier peak rate, which `net.core.rmem_max` may not
            // allow. A high mark makes the kernel enlarge the buffer beyond that maximum.
            sys::set_low_mark(fd, bytes / 2);
            sys::set_low_mark(fd, self.bytes);
        }
    }

    /// Raises the mark after a receive has drained the socket with `missing` bytes still to come.
    pub(crate) fn raise(&mut self, fd: BorrowedFd<'_>, missing: usize, counters: &Counters) {
        let wanted = missing.min(self.bytes_max);
        // The system call is made only if it at least doubles the mark.
        if wanted >= BYTES_MIN.max(2 * self.bytes) {
            self.set(fd, wanted, counters);
        }
    }

    /// Lowers the mark so that the next wait ends once `missing` bytes have arrived.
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

/// Returns whether the kernel is Linux 5.10 or later. In older kernels, a socket whose window
/// closed below its mark might never become readable (`tcp_epollin_ready`).
fn is_reliable(kernel_version: Option<(u32, u32)>) -> bool {
    kernel_version >= Some((5, 10))
}

/// The smallest useful mark. Less data arrives in one or two packets and does not justify the
/// system calls.
const BYTES_MIN: usize = 32 << 10;
/// The largest mark. Copying this much takes about 60 µs, which adds to the request's latency.
const BYTES_MAX: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use super::is_reliable;

    #[test]
    fn old_kernels_and_unknown_ones_wake_for_each_packet() {
        let versions = [Some((4, 18)), Some((5, 4)), None, Some((5, 10)), Some((7, 3))];
        assert_eq!(versions.map(is_reliable), [false, false, false, true, true]);
    }
}
