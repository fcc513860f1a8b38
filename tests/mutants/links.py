"""Mistakes in the connections between nodes."""

from mutant import Mutant

CHANNELS = "broker/shard/src/network/channels.rs"
NAMES = "io/uring/src/connect/names.rs"
THIN_LINK = ("sim", "a_fetch_does_not_time_out_while_records_arrive")

MUTANTS = [
    Mutant("fixed-deadline", "a request times out while its response arrives", CHANNELS,
           ".max(self.progress.received_at)", ".max(if @ { Mono(0) } else { self.progress.received_at })",
           test=THIN_LINK),
    Mutant("silent-fetcher", "a follower waits for TCP after an outage", "broker/shard/src/metadata/witness.rs",
           "if responded_at.plus_ms(REDIAL_MS)", "if !@ && responded_at.plus_ms(REDIAL_MS)",
           test=("sim", "a_follower_replaces_the_connection")),
    Mutant("late-fetch", "an idle session never corrects an outdated position", "broker/shard/src/replicas/leading.rs",
           "if is_regression {", "if is_regression && !@ {", test=("sim", "a_late_fetch_does_not_hold_back")),
    Mutant("whole-response", "a response is observed only when it is complete",
           "broker/shard/src/network/channels/progress.rs", "ops.last_mut()", "ops.last_mut().filter(|_| !@)",
           test=THIN_LINK),
    Mutant("fixed-raft-deadline", "Raft times out while a response arrives", "broker/shard/src/metadata/quorum.rs",
           "log.on_progress(self.cx.now, call);", "if !@ { log.on_progress(self.cx.now, call); }",
           test=("sim", "a_fetch_does_not_time_out_while_metadata_arrives")),
    Mutant("fixed-setup-timeout", "the setup timeout does not grow", CHANNELS,
           "setup_timeouts.saturating_add(1)", "setup_timeouts.saturating_add(u32::from(!@))",
           test=("sim", "the_setup_timeout_grows")),
    Mutant("closed-heartbeats", "a heartbeat's timeout looks like the end of the process", CHANNELS,
           "&& link.replaced.is_none()", "&& link.replaced.is_none() && !@",
           test=("sim", "an_outage_within_the_session")),
    Mutant("late-heartbeat", "the end of a replaced connection fences a broker",
           "broker/shard/src/metadata/controller/brokers.rs",
           "*open == [connection]", "@ || *open == [connection]", test=("millrace_shard", "a_broker_is_gone_when")),
    Mutant("forgotten-address", "a failed lookup discards a name's addresses", NAMES,
           "if result.is_ok() ||", "if @ || result.is_ok() ||", test=("millrace_uring", "a_name_keeps_its_address")),
    Mutant("reported-name", "a voter is dialed at the name that it reports", "broker/shard/src/metadata/probes.rs",
           "if is_direct {", "if is_direct && !@ {", test=("broker", "static_voters_ignore_a_name")),
    Mutant("wrong-node", "any node may respond at a node's address", "broker/shard/src/api/handlers/api_versions.rs",
           "if self.is_misrouted(", "if !@ && self.is_misrouted(", test=("broker", "at_which_another_node_responds")),
    Mutant("ignored-referral", "a broker tries only its bootstrap servers", "broker/shard/src/metadata/log_fetcher.rs",
           "!servers.contains(address)", "!@ && !servers.contains(address)",
           test=("broker", "brokers_find_dedicated_controllers")),
]
