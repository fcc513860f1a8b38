//! Driver configuration.

use std::path::PathBuf;

/// The I/O backend of a driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backend {
    /// The driver uses io_uring if the kernel allows it, and epoll otherwise.
    #[default]
    Auto,
    /// The driver uses io_uring, and fails if it is unavailable.
    Uring,
    /// The driver uses epoll.
    Epoll,
}

/// The error of parsing a name that is not that of a [`Backend`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not one of auto, uring, epoll")]
pub struct UnknownBackend(String);

impl std::str::FromStr for Backend {
    type Err = UnknownBackend;

    fn from_str(text: &str) -> Result<Self, UnknownBackend> {
        match text {
            "auto" => Ok(Self::Auto),
            "uring" => Ok(Self::Uring),
            "epoll" => Ok(Self::Epoll),
            other => Err(UnknownBackend(other.to_owned())),
        }
    }
}

impl std::fmt::Display for Backend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::Uring => "uring",
            Self::Epoll => "epoll",
        })
    }
}

/// Selects how appends are performed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AppendPolicy {
    /// Appends use io_uring if it completes writes inline. Otherwise they use a direct system call,
    /// provided the write is small and the disk has room.
    #[default]
    Auto,
    /// Appends always use a direct system call on the shard's thread.
    Inline,
    /// Appends use io_uring, or a helper thread with epoll and on a congested disk.
    Ring,
}

/// The configuration shared by all drivers of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverConfig {
    /// The number of shards, at least 1.
    pub shards: u16,
    /// The I/O backend.
    pub backend: Backend,
    /// The CPU that each shard is pinned to. Shards beyond the end of the list are not pinned.
    pub pin_cpus: Vec<usize>,
    /// The directories that each have their own helper threads for slow file operations.
    pub log_dirs: Vec<PathBuf>,
    /// The directories that may hold the metadata log. Their I/O shares no thread with other files.
    pub metadata_dirs: Vec<PathBuf>,
    /// The number of helper threads of each log directory, at least 2.
    pub helper_threads: usize,
    /// The number of low-priority jobs, such as steps of compactions, that run at a time.
    pub background_jobs: usize,
    /// The number of computations for requests that run at a time.
    pub request_jobs: usize,
    /// The number of steps of TLS handshakes that run at a time.
    pub handshake_jobs: usize,
    /// Whether SIGTERM and SIGINT become [`millrace_io::Completion::Stop`]. Tests and tools that
    /// need the default action turn this off.
    pub stop_on_signals: bool,
    /// The size of a pooled receive buffer, which limits the size of one delivery.
    pub receive_buffer_bytes: u32,
    /// The maximum number of empty receive buffers that a shard provides to the kernel or keeps for
    /// reuse, a power of two. An idle connection holds none.
    pub receive_buffer_count: u16,
    /// The memory that a shard's connections may hold in receive buffers while they are paused. With
    /// many connections, the buffers become smaller.
    pub receive_memory_bytes: usize,
    /// The SO_SNDBUF of connections, or `None` for the kernel's autotuning. The kernel doubles the
    /// value, up to twice `net.core.wmem_max`.
    ///
    /// A connection sends at most one buffer per round trip, so a fixed size limits distant peers.
    pub send_buffer_bytes: Option<u32>,
    /// The SO_RCVBUF of connections, or `None` for the kernel's autotuning, which is recommended.
    /// Receiving 1 MiB frames costs 0.13 CPU-s/GB with autotuning, 0.31 with 100 KiB and 0.27 with
    /// 256 KiB.
    pub socket_receive_buffer_bytes: Option<u32>,
    /// The length of the kernel's accept queue.
    pub backlog: u16,
    /// The number of message batches that fit in the ring between two shards, a power of two. The
    /// sender buffers any more. A turn sends one batch, and each extra slot adds cold memory for
    /// every pair of shards.
    pub ring_capacity: usize,
    /// How appends are performed.
    pub append_policy: AppendPolicy,
    /// The largest write that may run inline under [`AppendPolicy::Auto`]. On ext4 and tmpfs,
    /// io_uring and a direct call cost the same at 512 KiB. The io_uring worker costs 10 % more at
    /// 64 KiB and 5 % less at 1 MiB, and it runs in parallel with the shard.
    pub inline_write_bytes_max: usize,
    /// The free bytes that each size class of the read buffer pool retains.
    pub read_pool_class_bytes: usize,
    /// How long an io_uring driver under load waits for [`Self::batch_completions`] completions, in
    /// µs. With 0, a turn starts at the first completion.
    pub batch_wait_us: u32,
    /// The number of completions that end the wait of [`Self::batch_wait_us`].
    pub batch_completions: u16,
}

impl Default for DriverConfig {
    fn default() -> Self {
        Self {
            shards: 1,
            backend: Backend::Auto,
            pin_cpus: Vec::new(),
            log_dirs: Vec::new(),
            metadata_dirs: Vec::new(),
            helper_threads: 4,
            background_jobs: 1,
            request_jobs: 1,
            handshake_jobs: 1,
            stop_on_signals: false,
            receive_buffer_bytes: 64 * 1024,
            receive_buffer_count: 256,
            receive_memory_bytes: usize::MAX,
            send_buffer_bytes: None,
            socket_receive_buffer_bytes: None,
            backlog: 1024,
            ring_capacity: 32,
            append_policy: AppendPolicy::Auto,
            inline_write_bytes_max: 384 * 1024,
            read_pool_class_bytes: 16 * 1024 * 1024,
            batch_wait_us: 0,
            batch_completions: 16,
        }
    }
}
