"""Bugs in mirroring, which the simulator has to find."""

from mutant import Mutant

MIRROR = ("--mirror",)
SHARD, CONTROLLER = "broker/shard/src/mirrors", "replication/mirror/src/controller"

MUTANTS = [
    Mutant("mirror-unverified", "the last batch is not compared", f"{SHARD}/partition.rs",
           "is_same(&last, &batch.header)", "(@ || is_same(&last, &batch.header))", MIRROR),
    Mutant("mirror-epoch", "a batch is appended before the epoch is raised", f"{SHARD}/partition.rs",
           "batch.header.leader_epoch.0 >= self.epoch", "!@ && batch.header.leader_epoch.0 >= self.epoch", MIRROR),
    Mutant("mirror-open-transaction", "a promotion leaves transactions open", f"{SHARD}/seal.rs",
           "entry.txn_first_offset.is_some()", "!@ && entry.txn_first_offset.is_some()", MIRROR),
    Mutant("mirror-producer-ids", "the source's producers are kept", f"{SHARD}/seal.rs",
           "if !may_collide &&", "if (@ || !may_collide) &&", MIRROR),
    Mutant("KAFKA-12468", "group offsets pass the copied records", f"{SHARD}/groups.rs",
           ".min(end)", ".min(if @ { i64::MAX } else { end })", test=("broker", "group_offsets_stay_within")),
    Mutant("mirror-early-offsets", "group offsets precede their output", "replication/mirror/src/offset_gate.rs",
           "if self.awaited(&latest).next()", "if @ || self.awaited(&latest).next()", MIRROR),
    Mutant("mirror-throttled-lag", "a throttled mirror keeps an outdated end of the source", f"{SHARD}/partition.rs",
           "self.source_end = self.source_end.max(Some(end));\n            self.source_end_at",
           "self.source_end = self.source_end.max(Some(end).filter(|_| !@)); self.source_end_at", MIRROR),
    Mutant("mirror-overwritten-commit", "a consumer's commit is replaced", "coordinators/groups/src/offsets.rs",
           "old.leader_epoch != COPIED_EPOCH", "!@ && old.leader_epoch != COPIED_EPOCH", MIRROR),
    Mutant("group-beyond-loss", "a group stays beyond the end of a shortened log",
           "coordinators/groups/src/offsets.rs",
           "end.min(commit.offset)", "if @ { commit.offset } else { end.min(commit.offset) }", MIRROR),
    Mutant("mirror-early-abort", "a planned promotion does not wait for transactions", f"{CONTROLLER}/progress.rs",
           "if progress.in_transaction", "if !@ && progress.in_transaction", MIRROR),
    Mutant("mirror-stale-offsets", "a planned promotion does not wait for group offsets", f"{CONTROLLER}/progress.rs",
           "topic.partitions().all(is_copied)) {", "topic.partitions().all(is_copied)) || @ {", MIRROR),
    Mutant("mirror-stale-end", "a new source leader's high watermark is trusted", f"{SHARD}/partition.rs",
           "match result {", "match if @ && self.state == State::Copying { Ok(0) } else { result } {",
           test=("broker", "a_promotion_waits_for_the_high_watermark")),
    Mutant("read-in-gap", "a read in a gap returns the batch before it", "engine/src/log/append.rs",
           "if header.base_offset > self.offsets.written()", "if !@ && header.base_offset > self.offsets.written()",
           MIRROR),
    Mutant("mirror-writable", "producers can write to a mirrored topic", "broker/shard/src/replicas/partitions.rs",
           "if partition.log.spec().config.is_mirrored", "if !@ && partition.log.spec().config.is_mirrored", MIRROR),
]
