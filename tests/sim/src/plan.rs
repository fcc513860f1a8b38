//! Derives a run's plan from a seed: the machine, topics, clients and fault schedule.

use millrace_engine::Codec;
use millrace_world::{FailingOp, Faults, Rng};

use crate::admin::TopicSpec;
use crate::oracle::{Contract, Guarantee};
use crate::{compression, consumer, groups, producer, transactional};

/// One millisecond of simulated time, in ns.
pub const MS: u64 = 1_000_000;

/// The setting that selects the durability contract of a broker or a topic.
pub const DURABILITY: &str = "millrace.durability";

/// A bug that is planted deliberately, to test that the checkers find it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Plant {
    /// No bug is planted.
    #[default]
    None,
    /// Writes are reported as complete before they are.
    AckBeforeWrite,
    /// Fsyncs are reported as complete but are not performed.
    LazySync,
    /// After a kill, one byte of a segment is corrupted in a way that only a checksum detects.
    CorruptedByte,
    /// A restart finds segments shorter than they were.
    ShortRecovery,
    /// The broker does not verify the CRC of produced batches.
    SkippedCrc,
    /// Like `SkippedCrc`, but producers ignore that a corrupt batch was accepted, so consumers must
    /// detect it.
    SkippedCrcUnminded,
    /// Offset commits are accepted regardless of their generation.
    OldGeneration,
    /// After a protocol change, SyncGroup lets members keep their previous partitions.
    StaleShare,
    /// Deleted offsets are removed from memory but not from the log.
    LostDeletion,
    /// Committed offsets expire too early.
    HastyExpiry,
    /// A group snapshot is loaded although it contains records that the log has lost.
    NewerSnapshot,
    /// Offset commits are reported as written before they are.
    EarlyCommit,
    /// The next compaction removes tombstones regardless of their retention time.
    HastyTombstones,
    /// Sealed segments of the compacted topic have lost their last batch, as if compaction had
    /// dropped it.
    DroppedBatch,
    /// Part of a transaction's records is visible regardless of its outcome.
    TornTransaction,
    /// Transactional writes from a fenced producer are accepted.
    ZombieWrite,
    /// A transactional offset commit takes effect regardless of the transaction's outcome.
    LooseOffset,
    /// Abort markers in the offsets topic are written as commit markers.
    TurnedMarker,
    /// Records in the write-ahead log are acknowledged before its fsync completes.
    AckBeforeWalSync,
    /// The write-ahead log's header claims that its logs have synced one more generation than they
    /// have.
    HastyHead,
    /// Torn groups in the write-ahead log are accepted as valid.
    TornGroup,
    /// A compressed file replaces its segment without an fsync.
    UnsyncedBlocks,
    /// A segment is removed before the name of its compressed file is durable.
    UnsyncedReplacement,
    /// A compressed file with a corrupt write replaces its segment, as if it had not been read back.
    UnverifiedBlocks,
    /// The default durability contract is `page-cache`.
    UnsyncedDefault,
}

impl Plant {
    /// All variants.
    pub const ALL: [Self; 26] = [
        Self::None,
        Self::AckBeforeWrite,
        Self::LazySync,
        Self::CorruptedByte,
        Self::ShortRecovery,
        Self::SkippedCrc,
        Self::SkippedCrcUnminded,
        Self::OldGeneration,
        Self::StaleShare,
        Self::LostDeletion,
        Self::HastyExpiry,
        Self::NewerSnapshot,
        Self::EarlyCommit,
        Self::HastyTombstones,
        Self::DroppedBatch,
        Self::TornTransaction,
        Self::ZombieWrite,
        Self::LooseOffset,
        Self::TurnedMarker,
        Self::AckBeforeWalSync,
        Self::HastyHead,
        Self::TornGroup,
        Self::UnsyncedBlocks,
        Self::UnsyncedReplacement,
        Self::UnverifiedBlocks,
        Self::UnsyncedDefault,
    ];
}

/// A scheduled fault or action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The process is killed and starts again.
    Kill,
    /// The process is asked to stop, ends, and starts again.
    Stop,
    /// The machine loses its power and starts again.
    LosePower,
    /// The disk has only this many bytes free.
    FillDisk(u64),
    /// The disk has free space again.
    FreeDisk,
    /// One operation of this kind fails with EIO in one of the broker's directories.
    Break(FailingOp),
    /// An operator restarts the broker after an I/O error.
    Repair,
    /// The wall clock jumps by this many ms.
    JumpClock(i64),
    /// A client's connection breaks.
    Reset,
    /// Records are deleted from a random partition.
    DeleteRecords,
    /// Offsets are listed and checked against the oracle.
    List,
    /// A temporary topic is created.
    CreateTopic,
    /// A temporary topic is deleted.
    DeleteTopic,
    /// Random partitions are moved to a random log directory.
    Move,
    /// Segment compression is switched on or off for each topic, with a new lag.
    SwitchCompression,
}

/// The plan of a run, which is fixed before the run starts.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The seed that the plan was derived from.
    pub seed: u64,
    /// The number of broker shards.
    pub shards: u16,
    /// The machine's fault rates until `faults_end`.
    pub faults: Faults,
    /// The topics that exist for the whole run.
    pub topics: Vec<TopicSpec>,
    /// The producers, each of which writes to all those topics.
    pub producers: Vec<producer::Profile>,
    /// The consumers, each of which reads all those topics.
    pub consumers: Vec<consumer::Profile>,
    /// The scheduled events in time order.
    pub events: Vec<(u64, Event)>,
    /// When fault injection stops, in ns of simulated time.
    pub faults_end: u64,
    /// The broker settings for the group workload, if the run has one.
    pub settings: Vec<(&'static str, String)>,
    /// The number of bytes by which a group coordinator's log grows between snapshots.
    pub snapshot_bytes: u64,
    /// The size of each write-ahead log in bytes, or 0 to disable it.
    pub wal_bytes: u64,
    /// The settings of the transactional producers, if the run has any.
    pub transactions: Option<transactional::Profile>,
    /// The size of the segments, if the run compresses them.
    pub compressed_segment_bytes: Option<u64>,
    /// Whether the run omits groups and the compacted topic.
    pub is_plain: bool,
    /// Whether clients use TLS.
    pub uses_tls: bool,
    /// The planted bug, if any.
    pub plant: Plant,
}

/// Returns the number of shards, if the seed is one of the few that simulate a large machine.
///
/// This takes no random number, and no seed that a test names has one of these residues, so those
/// seeds keep their runs. The modulus is a prime, which makes it independent of the other choices.
pub const fn many_shards(seed: u64) -> Option<u16> {
    match seed % 113 {
        69 | 78 | 84 => Some(8),
        91 => Some(64),
        _ => None,
    }
}

/// Whether neither the broker nor any topic has a durability setting, as in a third of the seeds.
///
/// Like [`many_shards`], this leaves the runs of the seeds that tests name as they are.
pub const fn has_default_durability(seed: u64) -> bool {
    matches!(
        seed % 67,
        6 | 7 | 10 | 11 | 13 | 16 | 17 | 22 | 25 | 26 | 30 | 32 | 33 | 35 | 36 | 38 | 40..=44 | 48
    )
}

/// Returns `millrace.merge.ms` for the seeds that merge batches, which are about a third.
pub const fn merge_ms(seed: u64) -> Option<u64> {
    match seed % 17 {
        2 | 5 => Some(5),
        7 | 11 => Some(30),
        13 | 15 => Some(100),
        _ => None,
    }
}

/// Adds the settings for merging, if the seed has it. The worker thread compresses at level 13.
fn with_merging(seed: u64, mut topic: TopicSpec) -> TopicSpec {
    if let Some(window_ms) = merge_ms(seed) {
        let codec = ["producer", "lz4", "zstd"][Rng::new(!seed).index(3)];
        let window_ms = window_ms.to_string();
        let settings = [
            ("millrace.merge.ms", &*window_ms),
            ("compression.type", codec),
            ("compression.zstd.level", "13"),
        ];
        topic.configs.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    topic
}

/// Makes a topic compress each segment as soon as it closes.
pub fn compress_topic(topic: &mut TopicSpec, segment_bytes: u64) {
    let bytes = segment_bytes.to_string();
    let settings = [
        (compression::CODEC, "zstd"),
        (compression::LAG_MS, "0"),
        ("internal.segment.bytes", &bytes),
    ];
    topic.configs.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
}

/// Makes a producer's batches fit into a segment. Most producers also get values that compress.
pub fn fit_producer(producer: &mut producer::Profile, segment_bytes: u64, rng: &mut Rng) {
    producer.record_bytes_max =
        producer.record_bytes_max.min(segment_bytes / (producer.records_max + 2));
    producer.is_compressible = rng.chance_per_mille(850);
}

impl Plan {
    /// Returns the default plan for a seed.
    pub fn of_seed(seed: u64) -> Self {
        Self::uncompressed(seed).with_compression(seed)
    }

    fn uncompressed(seed: u64) -> Self {
        let rng = &mut Rng::new(seed);
        let few_shards = [1, 1, 2, 3][rng.index(4)];
        let count = 1 + rng.index(3);
        let topics = (0..count)
            .map(|number| with_merging(seed, topic(seed, rng, &format!("topic-{number}"))))
            .collect();
        let producers = (0..=rng.index(4)).map(|_| producer_profile(rng)).collect();
        let consumers = (0..=rng.index(3)).map(|_| consumer_profile(rng)).collect();
        let faults_end = rng.between(500, 6_000) * MS;
        let groups = groups::Profile::of_seed(seed);

        Self {
            seed,
            shards: many_shards(seed).unwrap_or(few_shards),
            // This takes no random number, so that the other draws of existing seeds stay the same.
            faults: Faults { worker_panic: if seed % 16 == 9 { 10 } else { 0 }, ..faults(rng) },
            topics,
            producers,
            consumers,
            events: events(rng, faults_end, groups.is_some()),
            faults_end,
            snapshot_bytes: match (&groups, transactional::Profile::of_seed(seed)) {
                (Some(groups), _) => groups.snapshot_bytes,
                (None, Some(transactional)) => transactional.snapshot_bytes,
                (None, None) => u64::MAX,
            },
            settings: groups.map_or_default(|groups| groups.settings),
            uses_tls: seed % 16 == 11,
            // A small write-ahead log is full most of the time.
            wal_bytes: [0, 4 << 10, 16 << 10, 64 << 10, 256 << 10][rng.index(5)],
            transactions: transactional::Profile::of_seed(seed),
            compressed_segment_bytes: None,
            is_plain: false,
            plant: Plant::None,
        }
    }

    /// Adds segment compression, if the seed has it.
    fn with_compression(mut self, seed: u64) -> Self {
        if !compression::is_enabled(seed) {
            return self;
        }

        // Only the largest records fill a segment of several blocks. A short run needs tiny ones.
        let rng = &mut Rng::new(seed ^ 0x7A73_7464);
        let has_large = self.producers.iter().any(|producer| producer.record_bytes_max > 10_000);
        let segment_bytes = if has_large && rng.chance_per_mille(300) {
            3 << 19
        } else {
            rng.between(1_000, 1_000 + 6 * self.faults_end / MS)
        };
        self.compressed_segment_bytes = Some(segment_bytes);
        for topic in &mut self.topics {
            compress_topic(topic, segment_bytes);
        }
        for producer in &mut self.producers {
            fit_producer(producer, segment_bytes, rng);
        }

        // A change of settings also makes the broker check its segments, which a short run needs.
        for _ in 0..rng.between(3, 8) {
            self.events.push((rng.below(self.faults_end), Event::SwitchCompression));
        }
        self.events.sort_by_key(|&(at, _)| at);
        self
    }

    /// Whether the machine has a second disk, to which partitions are moved.
    pub fn has_moves(&self) -> bool {
        self.events.iter().any(|(_, event)| *event == Event::Move)
    }

    /// Returns a plan for a short run with repeated power losses. Unless all topics have the default
    /// contract, it has at least one `group-commit` topic and one `page-cache` topic.
    pub fn of_power_losses(seed: u64) -> Self {
        let rng = &mut Rng::new(seed ^ 0x70_6F77_6572);
        let faults_end = rng.between(200, 900) * MS;
        let has_groups = false;
        let mut plan = Self {
            events: events(rng, faults_end, has_groups),
            faults_end,
            settings: Vec::new(),
            wal_bytes: rng.between(2, 128) << 10,
            transactions: None,
            is_plain: true,
            uses_tls: false,
            ..Self::uncompressed(seed)
        };
        // The delays shrink to fit the short run.
        plan.faults.spike_ms_max = plan.faults.spike_ms_max.div_ceil(30);
        plan.faults.stall_ms_max = plan.faults.stall_ms_max.div_ceil(10);

        plan.topics.truncate(1);
        for (name, durability) in [("synced", "group-commit"), ("cached", "page-cache")] {
            plan.topics
                .push(with_merging(seed, topic_with_durability(seed, rng, name, durability)));
        }
        if has_default_durability(seed) {
            plan.stress_default_durability(rng);
        }
        for producer in &mut plan.producers {
            producer.pause_max /= 3;
        }

        for _ in 0..rng.between(1, 3) {
            plan.events.push((rng.between(faults_end / 3, faults_end), Event::LosePower));
        }
        plan.events.sort_by_key(|&(at, _)| at);
        plan.with_compression(seed)
    }

    /// Adds what the default contract finds hardest: records that need no fsync between those that
    /// do, frequent rolls, and retries of batches that a killed process has left in the page cache.
    fn stress_default_durability(&mut self, rng: &mut Rng) {
        for (guarantee, acks) in [(Guarantee::OnceInOrder, -1), (Guarantee::Any, 1)] {
            if rng.chance_per_mille(750) {
                self.producers.push(producer::Profile { guarantee, acks, ..producer_profile(rng) });
            }
        }

        for topic in &mut self.topics {
            if rng.chance_per_mille(400) {
                topic.configs.push(("segment.ms".to_owned(), rng.between(10, 200).to_string()));
            }
        }

        if rng.chance_per_mille(600) {
            let killed_at = rng.between(self.faults_end / 4, self.faults_end / 2);
            self.events.push((killed_at, Event::Kill));
            self.events.push((killed_at + rng.below(self.faults_end / 2), Event::LosePower));
        }
    }

    /// Returns a plan for a short run with transactions, groups and compaction.
    pub fn of_transactions(seed: u64) -> Self {
        let rng = &mut Rng::new(seed ^ 0x74_786E);
        let wants_offsets = rng.chance_per_mille(700);
        // The workloads are derived from a seed, so this searches for one that has both.
        let (inner_seed, profile) = loop {
            let seed = rng.word();
            let profile = transactional::Profile::of_seed(seed);
            if let Some(profile) = profile.filter(|profile| profile.has_offsets() == wants_offsets)
                && groups::Profile::of_seed(seed).is_some()
            {
                break (seed, profile);
            }
        };

        let faults_end = rng.between(150, 600) * MS;
        let has_groups = true;
        let mut plan = Self {
            events: events(rng, faults_end, has_groups),
            faults_end,
            transactions: Some(profile.with_short_timeouts(rng)),
            uses_tls: false,
            producers: Vec::new(),
            consumers: Vec::new(),
            ..Self::uncompressed(inner_seed)
        };
        // The delays shrink to fit the short run.
        plan.faults.spike_ms_max = plan.faults.spike_ms_max.div_ceil(100);
        plan.faults.stall_ms_max = plan.faults.stall_ms_max.div_ceil(30);
        plan.faults.open_exhausted = if rng.chance_per_mille(100) { 5 } else { 0 };
        plan.topics.truncate(1);
        plan.wal_bytes = plan.wal_bytes.min(32 << 10);

        let cleanup_interval = "transaction.abort.timed.out.transaction.cleanup.interval.ms";
        plan.settings.push((cleanup_interval, rng.between(5, 100).to_string()));
        plan.with_compression(seed)
    }
}

/// Draws the machine's fault rates. The wall clock stays within a day of the true time, beyond which
/// the broker would rightly delete segments.
fn faults(rng: &mut Rng) -> Faults {
    let mut faults = Faults::swarm(rng);
    faults.clock_jump_ms_max = faults.clock_jump_ms_max.min(60_000);
    faults
}

/// Returns a topic with a random partition count and contract.
pub fn topic(seed: u64, rng: &mut Rng, name: &str) -> TopicSpec {
    let durability = ["group-commit", "every-batch", "page-cache", "auto"][rng.index(4)];
    topic_with_durability(seed, rng, name, durability)
}

/// Returns a topic with this contract, unless the seed has the default one.
fn topic_with_durability(seed: u64, rng: &mut Rng, name: &str, durability: &str) -> TopicSpec {
    let contract = match durability {
        _ if has_default_durability(seed) => Contract::Auto,
        "auto" => Contract::Auto,
        "page-cache" => Contract::PageCache,
        _ => Contract::Durable,
    };

    let mut configs = Vec::new();
    if !has_default_durability(seed) {
        configs.push((DURABILITY.to_owned(), durability.to_owned()));
    }
    if rng.chance_per_mille(700) {
        // This is the minimum. Most bugs of a log occur when it rolls a segment.
        configs.push(("segment.bytes".to_owned(), (1 << 20).to_string()));
    }
    if rng.chance_per_mille(500) {
        let bytes = rng.between(0, 2048).to_string();
        configs.push(("index.interval.bytes".to_owned(), bytes));
    }

    TopicSpec { name: name.to_owned(), partitions: 1 + rng.index(3), contract, configs }
}

/// Returns random producer settings.
pub fn producer_profile(rng: &mut Rng) -> producer::Profile {
    let guarantee = match rng.below(4) {
        0 | 1 => Guarantee::OnceInOrder,
        2 => Guarantee::Once,
        _ => Guarantee::Any,
    };
    // Idempotence needs `acks=all`, and only a producer that never retries uses `acks=0`.
    let acks = match (guarantee, rng.below(4)) {
        (Guarantee::OnceInOrder, _) | (Guarantee::Any, 0..=2) | (_, 0 | 1) => -1,
        (Guarantee::Once, 3) => 0,
        (Guarantee::Once | Guarantee::Any, _) => 1,
    };
    let record_bytes_max = match rng.below(8) {
        0 => 60_000,
        1 | 2 => 6_000,
        _ => 300,
    };

    producer::Profile {
        guarantee,
        acks,
        version: i16::try_from(rng.between(3, 13)).expect("small"),
        in_flight_max: 1 + rng.index(5),
        records_max: rng.between(1, 8),
        record_bytes_max,
        is_compressible: false,
        codec: if rng.chance_per_mille(200) { Codec::Lz4 } else { Codec::None },
        pause_max: rng.between(1, 60) * MS,
        corruption_rate: if rng.chance_per_mille(300) { 30 } else { 0 },
    }
}

/// Returns random consumer settings.
pub fn consumer_profile(rng: &mut Rng) -> consumer::Profile {
    let session = [consumer::Session::No, consumer::Session::Incremental][rng.index(2)];
    let partition_bytes_max = match rng.below(3) {
        0 => rng.between(1, 1000),
        1 => rng.between(1000, 100_000),
        _ => 1 << 20,
    };

    consumer::Profile {
        version: i16::try_from(rng.between(4, 18)).expect("small"),
        session,
        wait_ms: i32::try_from(rng.between(0, 500)).expect("small"),
        // If this exceeded what a fetch may return, each fetch would wait for its whole timeout.
        bytes_min: i32::try_from(rng.between(0, 2000).min(partition_bytes_max)).expect("small"),
        partition_bytes_max: i32::try_from(partition_bytes_max).expect("at most a million"),
        pause_max: rng.between(1, 50) * MS,
    }
}

/// Schedules the events before `faults_end`. A run with groups may get clock jumps that expire offsets.
fn events(rng: &mut Rng, faults_end: u64, has_groups: bool) -> Vec<(u64, Event)> {
    let mut events = Vec::new();

    // Each kind occurs in half of the runs, at most this often.
    let kinds: [(Event, u64); 8] = [
        (Event::Kill, 3),
        (Event::Stop, 2),
        (Event::LosePower, 3),
        (Event::JumpClock(0), 3),
        (Event::Reset, 6),
        (Event::DeleteRecords, 6),
        (Event::List, 8),
        (Event::CreateTopic, 4),
    ];
    for (kind, count_max) in kinds {
        if rng.chance_per_mille(500) {
            continue;
        }
        for _ in 0..rng.between(1, count_max) {
            let at = rng.below(faults_end);
            let event = match kind {
                Event::JumpClock(_) => {
                    // The clock jumps by up to an hour in either direction.
                    Event::JumpClock(rng.between(0, 7_200_000) as i64 - 3_600_000)
                }
                Event::CreateTopic => {
                    let later = at + rng.between(1, 2000) * MS;
                    if later < faults_end {
                        events.push((later, Event::DeleteTopic));
                    }
                    kind
                }
                Event::Kill
                | Event::Stop
                | Event::LosePower
                | Event::FillDisk(_)
                | Event::FreeDisk
                | Event::Break(_)
                | Event::Repair
                | Event::Reset
                | Event::DeleteRecords
                | Event::List
                | Event::Move
                | Event::SwitchCompression
                | Event::DeleteTopic => kind,
            };
            events.push((at, event));
        }
    }

    if rng.chance_per_mille(250) {
        let at = rng.below(faults_end);
        events.push((at, Event::FillDisk(rng.between(0, 100_000))));
        events.push((at + rng.between(10, 2000) * MS, Event::FreeDisk));
    }

    if has_groups && rng.chance_per_mille(400) {
        for _ in 0..rng.between(1, 3) {
            let ms = rng.between(60_000, 3_600_000) as i64;
            events.push((rng.below(faults_end), Event::JumpClock(ms)));
        }
    }

    if rng.chance_per_mille(250) {
        for _ in 0..rng.between(1, 3) {
            let operations = [
                FailingOp::Read,
                FailingOp::Write,
                FailingOp::Sync,
                FailingOp::Open,
                FailingOp::Name,
            ];
            events.push((
                rng.below(faults_end),
                Event::Break(operations[rng.index(operations.len())]),
            ));
        }
    }

    events.sort_by_key(|&(at, _)| at);
    events
}
