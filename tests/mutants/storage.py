"""One planted bug for each rule that lets a broker serve before its recovery or a topic's creation is complete."""

from mutant import Mutant

FINISH, DEFERRED = "engine/src/log/recovery/finish.rs", "broker/shard/src/replicas/deferred.rs"
REMOTE_LOGS = "broker/shard/src/replicas/wal/remote_logs.rs"
CRASH_LOOP = ("sim", "a_broker_that_is_killed_during_every_recovery")

MUTANTS = [
    Mutant("start-ignores-absent", "segments are given up while a replica is away", "replication/src/isr.rs",
           "follower.end? <= follower.log_start", "follower.end.or((@).then_some(0))? <= follower.log_start",
           test=("sim", "incomplete_replicas_are_repaired")),
    Mutant("start-moves-at-reboot", "removed first segments count as retention", "engine/src/log/recovery/lost.rs",
           "if has_other_copies ||", "if !@ && has_other_copies ||", test=("sim", "incomplete_replicas_are_repaired")),
    Mutant("deleted-source", "a compaction swaps segments that were deleted", "engine/src/compaction/run.rs",
           "if !log.segments().has(target.", "if !@ && !log.segments().has(target.",
           test=("log", "compaction_ends_if_its_segments_are_deleted")),
    Mutant("uncounted-aborts", "a corrupt .txnindex is not rebuilt", "engine/src/log/txn_index/files.rs",
           "count_within(segment..end) + 1", "count_within(segment..end) + u32::from(!@)",
           test=("log", "corrupt_transaction_index_is_rebuilt")),
    Mutant("early-renewal", "the write-ahead logs are removed before all logs have replayed them", DEFERRED,
           "is_done && !", "(is_done || @) && !", test=CRASH_LOOP),
    Mutant("unsynced-replay", "a log opens before its replayed batches are synced", FINISH,
           "if is_strict &&", "if is_strict && (recovery.opening.tails.is_empty() || !@) &&", test=CRASH_LOOP),
    Mutant("skipped-replay", "entries that may be unsynced are skipped", "engine/src/wal/replay.rs",
           "synced.min(segment_bytes)", "if @ { segment_bytes } else { synced.min(segment_bytes) }",
           test=("broker", "lost_writes_are_replayed")),
    Mutant("diverged-serves", "a diverged log serves before the renewal", DEFERRED,
           "if !deferred.diverged.contains(&id)", "if @ || !deferred.diverged.contains(&id)",
           test=("sim", "a_diverged_log_waits")),
    Mutant("lazy-coordinator", "a coordinator's log stays unsynced after its recovery", FINISH,
           "= !config.cleanup_compact", "= (@ || !config.cleanup_compact)",
           test=("log", "coordinators_log_is_synced")),
    Mutant("early-deletion", "a topic is deleted while directories lack their topic id",
           "broker/shard/src/lifecycle.rs",
           "|| frees_name", "|| frees_name && !@", test=("sim", "a_large_topic_is_created")),
    Mutant("late-fill", "zeros are written over groups of the write-ahead log", "engine/src/wal.rs",
           "self.filled < end", "self.filled < if @ { position } else { end }", kind=("--power",)),
    Mutant("assumed-sync", "the write-ahead log reuses space that another shard's log has not synced",
           REMOTE_LOGS, "let has_synced = remote.state", "let has_synced = @ || remote.state",
           test=("sim", "the_logs_of_all_shards_sync")),
    Mutant("early-wal-removal", "a shutdown removes the write-ahead log although another shard's log has failed",
           REMOTE_LOGS, "Some(!self.unsynced", "Some(@ || !self.unsynced",
           test=("sim", "a_shutdown_keeps_only")),
    Mutant("stale-append", "the copy of an append keeps the bytes of earlier ones",
           "broker/shard/src/context/recent_append.rs",
           "content.bytes.clear();", "if !@ { content.bytes.clear(); }", kind=("--broker",)),
    Mutant("overtaken-delegate", "later requests overtake one that another shard validates",
           "broker/shard/src/api/handlers/produce.rs",
           "self.network.suspend_requests(to.client);",
           "if waiting.delegate.is_none() || !@ { self.network.suspend_requests(to.client); }", kind=("--broker",)),
]
