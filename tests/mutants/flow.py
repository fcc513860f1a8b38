"""Mistakes in the limits that follow a link's speed or a connection's use."""

from mutant import Mutant

NETWORK, FOLLOWING = "broker/shard/src/network", "broker/shard/src/replicas/following.rs"

MUTANTS = [
    Mutant("backlog-in-bytes", "only memory limits a leader's backlog", f"{NETWORK}/receiving.rs",
           "may_receive &= has_credit", "may_receive &= @ || has_credit",
           test=("broker", "leader_stays_a_few_seconds")),
    Mutant("whole-frames", "a slow sender reserves its whole frame", f"{NETWORK}/receiving.rs",
           "if step_bytes < bytes", "if !@ && step_bytes < bytes", test=("broker", "slow_senders_reserve")),
    Mutant("idle-receive-buffers", "an idle connection keeps its share", f"{NETWORK}/socket_buffers.rs",
           "client.connection.is_paused()", "@ || client.connection.is_paused()",
           test=("broker", "slow_senders_reserve")),
    Mutant("fixed-fetch-size", "fetches do not grow with the round trip", f"{NETWORK}/fetch_size.rs",
           "if self.round_trip_ns <", "if @ || self.round_trip_ns <",
           test=("millrace_shard", "responses_last_many_round_trips")),
    Mutant("unpaced", "responses to a distant peer start with a burst", "io/uring/src/sys/socket.rs",
           "round_trip_us >= DISTANT_US", "!@ && round_trip_us >= DISTANT_US",
           test=("broker", "distant_client_is_paced")),
    Mutant("uninterrupted-poll", "a further partition waits for a parked fetch", FOLLOWING,
           "is_outdated = fetcher.is_requesting;", "is_outdated = fetcher.is_requesting && !@;",
           test=("broker", "follower_ends_its_long_poll")),
    Mutant("uncoalesced", "a saturated leader writes each append at once", "broker/shard/src/replicas/coalescing.rs",
           "if !is_saturated ||", "if @ || !is_saturated ||", test=("sim", "within_their_counts")),
    Mutant("shared-catch-up", "in-sync partitions wait for a replica that catches up", FOLLOWING,
           "let is_catching_up = metadata", "let is_catching_up = !@ && metadata", ("--service",)),
    Mutant("shared-catch-up", "", FOLLOWING, "if is_catching_up != from", "if !@ && is_catching_up != from"),
]
