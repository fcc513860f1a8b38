//! Driver counters. Only the shard's thread writes them, and any thread may read them.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident,)*) => {
        /// The counters of one driver since it started. An increment is a plain load and store.
        #[derive(Debug, Default)]
        #[repr(align(128))]
        pub struct Counters {
            $($(#[doc = $doc])+ pub $name: Counter,)*
        }

        /// A copy of the counter values.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct CounterValues {
            $($(#[doc = $doc])+ pub $name: u64,)*
        }

        impl Counters {
            /// Reads all counters. Each value is exact, but they are not read atomically as a set.
            pub fn values(&self) -> CounterValues {
                CounterValues { $($name: self.$name.value(),)* }
            }
        }

        impl CounterValues {
            /// Returns the increase since `earlier`.
            #[must_use]
            pub const fn since(&self, earlier: &Self) -> Self {
                Self { $($name: self.$name.wrapping_sub(earlier.$name),)* }
            }

            /// Returns the sum of these values and those of another shard.
            #[must_use]
            pub const fn plus(&self, other: &Self) -> Self {
                Self { $($name: self.$name.wrapping_add(other.$name),)* }
            }

            /// Returns the name and value of each counter, in declaration order.
            pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
                [$((stringify!($name), self.$name),)*].into_iter()
            }

            /// The name and description of each counter, in the order of [`Self::iter`].
            pub const DESCRIBED: &[(&'static str, &'static str)] =
                &[$((stringify!($name), concat!($($doc),+)),)*];
        }
    };
}

counters! {
    /// Iterations of the shard's event loop.
    turns,
    /// io_uring_enter system calls.
    enters,
    /// Submission queue entries passed to io_uring.
    sqes,
    /// Completion queue entries read from io_uring.
    cqes,
    /// epoll_wait system calls.
    epoll_waits,
    /// Direct recv system calls.
    recv_calls,
    /// Bytes received from sockets.
    recv_bytes,
    /// Receives that found no free io_uring receive buffer.
    recv_starved,
    /// Direct send and sendmsg system calls.
    send_calls,
    /// Sends submitted to io_uring.
    send_ring,
    /// Bytes sent from memory buffers.
    send_bytes,
    /// sendfile system calls.
    sendfile_calls,
    /// Bytes sent with sendfile.
    sendfile_bytes,
    /// sendfile calls that blocked the shard for more than 1 ms.
    sendfile_slow,
    /// File reads made with a direct system call.
    read_calls,
    /// File reads submitted to io_uring.
    read_ring,
    /// Bytes read from files.
    read_bytes,
    /// File writes made with a direct system call.
    write_calls,
    /// File writes submitted to io_uring.
    write_ring,
    /// File writes passed to a helper thread.
    write_helper,
    /// Bytes written to files.
    write_bytes,
    /// Direct file writes that blocked the shard for more than 1 ms.
    write_slow,
    /// io_uring reads and writes that did not complete on submission, because the kernel passed
    /// them to a worker thread or waited for a page.
    punts,
    /// fdatasync operations requested.
    syncs,
    /// Jobs passed to helper threads.
    helper_jobs,
    /// Connections accepted.
    accepted,
    /// Times that accepting was paused because file descriptors or memory ran out.
    accept_pauses,
    /// Connections closed.
    closed,
    /// Message batches sent to other shards.
    mail_posted,
    /// Message batches received from other shards.
    mail_received,
    /// Message batches that the sender buffered because the ring to the target shard was full.
    mail_overflowed,
    /// Wake-ups sent to idle shards.
    wakes_sent,
    /// Event loop iterations run inline for an idle shard instead of waking it.
    stand_in_turns,
    /// Bytes that the driver copied in user space.
    copied_bytes,
    /// All other system calls, such as accept, getpeername, close and eventfd reads and writes.
    other_calls,
}

impl CounterValues {
    /// Returns the total number of system calls made by the shard's thread.
    pub const fn syscalls(&self) -> u64 {
        self.enters
            + self.epoll_waits
            + self.recv_calls
            + self.send_calls
            + self.sendfile_calls
            + self.read_calls
            + self.write_calls
            + self.other_calls
    }
}

/// A counter with a single writer.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Adds one. Only the owning shard's thread may call this.
    #[inline]
    pub(crate) fn bump(&self) {
        self.add(1);
    }

    /// Adds `n`. Only the owning shard's thread may call this.
    #[inline]
    pub(crate) fn add(&self, n: u64) {
        let value = self.0.load(Ordering::Relaxed);
        self.0.store(value.wrapping_add(n), Ordering::Relaxed);
    }

    /// Returns the current value.
    #[inline]
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
