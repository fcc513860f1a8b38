//! How many shards and helper threads a broker has, and which CPUs its shards are pinned to.

use std::net::Shutdown;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use millrace_collections::SharedSort as _;
use millrace_config::Loaded;
use millrace_engine::validate::DECOMPRESSED_BYTES_MAX;
use millrace_host::{Host, Topology};
use millrace_io::ticket::SHARDS_MAX;
use millrace_uring::sys;

/// Returns the number of shards. Without `millrace.shards` it follows the machine, whereas an explicit
/// 0 means one less than the number of CPUs.
pub(super) fn shards_of(loaded: &Loaded, cpus: usize) -> u16 {
    if loaded.config.shards.is_none() && loaded.statics.get("millrace.shards").is_none() {
        return Topology::read(&Host::here(), &sys::allowed_cpus()).default_shards(cpus);
    }
    shard_count(loaded.config.shards, cpus)
}

/// Returns the requested number of shards, or else one less than the number of CPUs.
///
/// The last CPU is left to the kernel's network stack, writeback, compaction and other programs. On two
/// CPUs, a second shard slowed down a broker whose clients ran on the same machine.
fn shard_count(requested: Option<u16>, cpus: usize) -> u16 {
    let fitting = u16::try_from(cpus.saturating_sub(1)).unwrap_or(SHARDS_MAX);
    requested.unwrap_or(fitting).clamp(1, SHARDS_MAX)
}

/// The file helper threads of each log directory: two for each shard and two more. Half of them may do
/// cold reads, so each shard can have a read and a sync in flight.
pub(super) fn helper_threads(shards: u16, log_dirs: usize) -> usize {
    /// The limit for all directories together. More threads would only contend for the queues.
    const THREADS_MAX: usize = 256;
    /// Concurrent fsyncs share a journal commit, which a slow disk needs even with one shard.
    const THREADS_MIN: usize = 8;
    (2 * (usize::from(shards) + 1)).max(THREADS_MIN).min(THREADS_MAX / log_dirs.max(1)).max(2)
}

/// The number of TLS handshakes that are computed at a time: one for every two CPUs.
pub(super) fn handshake_jobs(cpus: usize) -> usize {
    (cpus / 2).clamp(1, 32)
}

/// The number of compaction steps that run at a time, and also of computations for requests: one for
/// every four CPUs. Each may decompress a batch of the largest size, which must fit in `memory_bytes`.
pub(super) fn decompression_jobs(cpus: usize, memory_bytes: usize) -> usize {
    let affordable = memory_bytes / (2 * DECOMPRESSED_BYTES_MAX);
    (cpus / 4).min(affordable).clamp(1, 16)
}

/// The CPUs that this broker's shards are pinned to. No other broker pins to them while this value lives.
///
/// A claim is a bound abstract Unix socket: it needs no file or permission, and the kernel releases it when
/// the process dies.
#[derive(Debug, Default)]
pub(super) struct PinnedCpus {
    claims: Vec<(usize, UnixDatagram)>,
}

impl PinnedCpus {
    /// Claims a CPU for every shard, or none at all. `cpus` is the number of CPUs whose time the process
    /// may use.
    pub(super) fn claim(shards: u16, cpus: usize) -> Self {
        let allowed = sys::allowed_cpus();
        // Claims are not visible across network namespaces, so a container pins only within a cpuset.
        if is_in_container() && allowed.len() >= Host::here().online_cpus().len() {
            return Self::default();
        }
        Self::claim_among("millrace", shards, &candidates(&Host::here(), shards, cpus, &allowed))
    }

    /// Claims the first `shards` free candidates, or none. Only claims with one `prefix` conflict.
    fn claim_among(prefix: &str, shards: u16, candidates: &[usize]) -> Self {
        // A claim is a bound abstract socket, so it fails if another process has claimed the CPU.
        let claim = |cpu: &usize| {
            let name = SocketAddr::from_abstract_name(format!("{prefix}-cpu-{cpu}")).ok()?;
            let socket = UnixDatagram::bind_addr(&name).ok()?;
            socket.shutdown(Shutdown::Read).ok()?;
            Some((*cpu, socket))
        };

        let shards = usize::from(shards);
        let mut claims: Vec<_> = candidates.iter().filter_map(claim).take(shards).collect();
        claims.sort_shared_by_key(|(cpu, _)| *cpu);
        if claims.len() == shards { Self { claims } } else { Self::default() }
    }

    /// The CPU of each shard; empty if the shards are not pinned.
    pub(super) fn cpus(&self) -> Vec<usize> {
        self.claims.iter().map(|(cpu, _)| *cpu).collect()
    }
}

/// The CPUs that shards may be pinned to, starting with the best. One allowed CPU is always left out:
/// without a spare one, other work takes a shard's CPU for milliseconds and a pinned shard cannot move. There
/// are none for a single shard, or under a CPU quota, which implies that the CPUs are shared.
fn candidates(host: &Host, shards: u16, cpus: usize, allowed: &[usize]) -> Vec<usize> {
    if shards <= 1 || allowed.len() != cpus {
        return Vec::new();
    }
    Topology::read(host, allowed).shard_cpus()
}

/// Whether the process is outside the host's PID namespace.
fn is_in_container() -> bool {
    /// The kernel's `PROC_PID_INIT_INO`.
    const HOST_NAMESPACE: u64 = 0xefff_fffc;
    std::fs::metadata("/proc/self/ns/pid").is_ok_and(|namespace| namespace.ino() != HOST_NAMESPACE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_count_leaves_one_cpu_free() {
        let counts = [1, 2, 3, 16].map(|cpus| shard_count(None, cpus));
        assert_eq!(counts, [1, 1, 2, 15]);
        assert_eq!(shard_count(Some(4), 2), 4, "as many as were requested");
    }

    #[test]
    fn helper_threads_grow_with_shards_up_to_a_total() {
        // The last two cases reach the limit of 256 threads for all directories together.
        let counts =
            [(1, 1), (8, 1), (8, 32), (200, 1)].map(|(shards, dirs)| helper_threads(shards, dirs));
        assert_eq!(counts, [8, 18, 8, 256]);
    }

    #[test]
    fn concurrent_jobs_grow_with_the_cpus_as_far_as_memory_allows() {
        let cpus = [1, 2, 8, 16, 96];
        assert_eq!(cpus.map(handshake_jobs), [1, 1, 4, 8, 32]);
        assert_eq!(cpus.map(|cpus| decompression_jobs(cpus, 16 << 30)), [1, 1, 2, 4, 16]);
        assert_eq!([128 << 20, 512 << 20].map(|bytes| decompression_jobs(96, bytes)), [1, 2]);
    }

    #[test]
    fn two_brokers_never_claim_the_same_cpu() {
        let prefix = format!("millrace-test-brokers-{}", std::process::id());
        let claim = |shards| PinnedCpus::claim_among(&prefix, shards, &[5, 4, 3, 2, 1]);

        let first = claim(3);
        assert_eq!(first.cpus(), [3, 4, 5]);
        assert!(claim(3).cpus().is_empty(), "too few are left");

        let second = claim(2);
        assert_eq!(second.cpus(), [1, 2]);

        drop(first);
        assert_eq!(claim(2).cpus(), [4, 5]);
    }

    fn shard_cpus(shards: u16, cpus: usize, allowed: &[usize]) -> Vec<usize> {
        let prefix = format!("millrace-test-{}", std::process::id());
        let candidates = candidates(&Host::at("/nonexistent"), shards, cpus, allowed);
        PinnedCpus::claim_among(&prefix, shards, &candidates).cpus()
    }

    #[test]
    fn shards_are_pinned_only_with_a_spare_cpu_and_no_quota() {
        assert_eq!(shard_cpus(2, 4, &[0, 1, 2, 3]), [2, 3]);
        assert_eq!(shard_cpus(2, 3, &[3, 5, 7]), [5, 7]);
        assert!(shard_cpus(2, 2, &[5, 7]).is_empty(), "none is left for others");
        assert!(shard_cpus(1, 4, &[0, 1, 2, 3]).is_empty(), "one goes where there is room");
        assert!(shard_cpus(3, 2, &[0, 1]).is_empty(), "more shards than CPUs");
        assert!(shard_cpus(2, 3, &[0, 1, 2, 3]).is_empty(), "the time of three CPUs on four");
        assert!(shard_cpus(2, 2, &[]).is_empty(), "unknown");
    }
}
