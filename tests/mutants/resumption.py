"""One planted bug for each rule that keeps a protection from costing more than its fault."""

from mutant import Mutant

HEALTH, BUDGET = "broker/shard/src/metadata/health.rs", "engine/src/disk_budget.rs"
GAPS, DELETIONS = ("sim", "incomplete_replicas_are_repaired"), ("log", "log_knows_from_where")

MUTANTS = [
    Mutant("needed-node-waits", "a node waits although a partition needs it", HEALTH,
           "if is_waiting && ", "if !@ && is_waiting && ", test=("sim", "writes_resume_when_the_disks")),
    Mutant("spare-node-returns", "a node never waits after a stall", HEALTH,
           "let is_waiting = ", "let is_waiting = @ || ", test=("sim", "node_that_can_be_spared")),
    Mutant("needless-rebuild", "any gap counts as a missed deletion", "engine/src/catch_up.rs",
           "!self.has_all_deletions {", "(@ || !self.has_all_deletions) {", test=GAPS),
    Mutant("unrecorded-expiry", "an expired tombstone is not recorded", "engine/src/compaction/passes.rs",
           "if is_due && ", "if !@ && is_due && ", test=DELETIONS),
    Mutant("outdated-expiry", "a checkpoint from before a compaction is trusted", "engine/src/compaction/state.rs",
           "if has_changed || ", "if has_changed && !@ || ", test=DELETIONS),
    Mutant("rebuild-without-room", "a rebuild ignores the free space", BUDGET,
           "let fits = bytes <=", "let fits = @ || bytes <=", test=("log", "rebuilds_are_admitted")),
    Mutant("all-rebuilds-at-once", "the number of rebuilds has no limit", BUDGET,
           ">= REBUILDS_MAX {", ">= REBUILDS_MAX && !@ {", test=("log", "rebuilds_are_admitted")),
    Mutant("forgetful-follower", "only a new leader keeps the last batches", "broker/shard/src/replicas/inherited.rs",
           "latest.epoch != next.leader_epoch", "!@ && latest.epoch != next.leader_epoch",
           test=("sim", "retry_is_recognized_after")),
    Mutant("final-listing-error", "ListGroups returns NOT_COORDINATOR", "broker/shard/src/api/handlers/group_admin.rs",
           "if error == ErrorCode::NotCoordinator", "if !@ && error == ErrorCode::NotCoordinator",
           test=("sim", "group_listing_during_a_handover")),
    Mutant("outdated-rehearsal", "a rehearsal keeps a replaced manifest", "tier/src/restore.rs",
           "|| current.is_shortened", "|| current.is_shortened || @", test=("sim", "rehearsal_continues_when")),
    Mutant("slow-registration", "a restarted broker registers a heartbeat interval late",
           "broker/shard/src/metadata/registration.rs",
           "retry_ms.min(STATE_POLL_MS)", "if @ { retry_ms } else { retry_ms.min(STATE_POLL_MS) }",
           test=("sim", "restarted_node_registers_as_soon")),
    Mutant("in-sync-after-backlog", "a new member of the ISR waits for the backlog of other partitions",
           "broker/shard/src/replicas/leading.rs", "self.followers.on_in_sync(cx, network, &mut self.deadlines, id);",
           "if !@ { self.followers.on_in_sync(cx, network, &mut self.deadlines, id); }", ("--service",)),
]
