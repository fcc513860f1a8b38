//! The resources whose shortage makes the broker slow its clients down.

/// A resource that clients can exhaust.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// The bytes of a shard's requests that have no response yet.
    InFlightRequests,
    /// The memory into which large requests are received.
    RequestMemory,
    /// The memory of responses that clients have not read.
    ResponseMemory,
    /// The memory of long polls and fetch sessions.
    FetchMemory,
    /// The memory of group members.
    GroupMemory,
    /// The kernel's socket buffers.
    SocketMemory,
    /// The CPU time of a shard.
    Cpu,
    /// The thread that validates very large compressed batches.
    Decompression,
    /// The limits on the number and the creation rate of connections.
    Connections,
    /// The limit on open files.
    Descriptors,
    /// The bandwidth or the IOPS of a disk.
    Disk,
}

impl Resource {
    /// All resources, in the order of their discriminants.
    pub const ALL: [Self; 11] = [
        Self::InFlightRequests,
        Self::RequestMemory,
        Self::ResponseMemory,
        Self::FetchMemory,
        Self::GroupMemory,
        Self::SocketMemory,
        Self::Cpu,
        Self::Decompression,
        Self::Connections,
        Self::Descriptors,
        Self::Disk,
    ];

    /// Returns the value of the `resource` label.
    pub const fn name(self) -> &'static str {
        match self {
            Self::InFlightRequests => "in_flight_requests",
            Self::RequestMemory => "request_memory",
            Self::ResponseMemory => "response_memory",
            Self::FetchMemory => "fetch_memory",
            Self::GroupMemory => "group_memory",
            Self::SocketMemory => "socket_memory",
            Self::Cpu => "cpu",
            Self::Decompression => "decompression",
            Self::Connections => "connections",
            Self::Descriptors => "descriptors",
            Self::Disk => "disk",
        }
    }

    /// Describes the shortage for the log.
    pub(crate) const fn shortage(self) -> &'static str {
        match self {
            Self::InFlightRequests => "requests arrive faster than they are stored and replicated",
            Self::RequestMemory => "large requests wait for memory (queued.max.request.bytes)",
            Self::ResponseMemory => "unread responses fill their part of millrace.memory.bytes",
            Self::FetchMemory => "consumers' fetches fill their part of millrace.memory.bytes",
            Self::GroupMemory => "group members fill their part of millrace.memory.bytes",
            Self::SocketMemory => "socket buffers fill their part of millrace.memory.bytes",
            Self::Cpu => "requests wait for the CPU time of a shard",
            Self::Decompression => "very large compressed batches wait to be validated",
            Self::Connections => "new connections have reached a connection limit",
            Self::Descriptors => {
                "the process is near its limit on open files; raise LimitNOFILE (ulimit -n)"
            }
            Self::Disk => "a disk is slower than its producers",
        }
    }
}
