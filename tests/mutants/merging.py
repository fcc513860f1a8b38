"""Mistakes in who waits in a merge window, and in the order of those that do not."""

from mutant import Mutant

MERGING = "broker/shard/src/replicas/merging.rs"
PACING = "broker/shard/src/network/merge_pacing.rs"
PRODUCE = "broker/shard/src/api/handlers/produce/merging.rs"
ORDER = ("sim", "connection_keeps_its_order_as_it_starts_to_pass")
OTHER_TOPIC = ("sim", "connection_passes_while_its_other_topic")

MUTANTS = [
    Mutant("held-sender", "a sender that waits for its responses stays in the windows", PRODUCE,
           "!pacing.is_passing()", "(@ || !pacing.is_passing())", test=("sim", "waiting_senders_keep_their_rate")),
    Mutant("futile-pass", "a sender passes although it gains nothing", PACING,
           "now > pass.end()", "now > (if @ { pass.latest_end } else { pass.end() })",
           test=("millrace_shard", "sender_with_its_own_schedule")),
    Mutant("delayed-topic", "a window delays a topic without merging", PRODUCE,
           "!self.writes_unmerged(to.client)", "(@ || !self.writes_unmerged(to.client))", test=OTHER_TOPIC),
    Mutant("never-merged", "a connection misses that its other topic now merges", PRODUCE,
           "info.merge_ms == 0", "@ || info.merge_ms == 0", test=OTHER_TOPIC),
    Mutant("endless-bypass", "one write to another topic ends a connection's merging for good", PACING,
           "now < self.expires", "@ || now < self.expires", test=("sim", "connection_merges_once_it_has_left")),
    Mutant("foreign-close", "another connection's batch ends a window", MERGING,
           "Some(lane) = merger.lane_of(sender)", "Some(lane) = merger.lane_of(sender).or(@.then_some(Lane::Waiting))",
           test=("sim", "idempotent_and_large_batches_pass")),
    Mutant("overtaken-window", "a batch overtakes its connection's window", MERGING,
           "*earlier != lane", "!@ && *earlier != lane", test=ORDER),
    Mutant("overtaken-queue", "a batch overtakes its connection's compression", MERGING,
           "self.queue.iter().any(", "!@ && self.queue.iter().any(", test=ORDER),
]
