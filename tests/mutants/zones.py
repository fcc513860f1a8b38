"""One planted bug for each rule about racks, the balancer's pauses, failed disks and strays."""

from mutant import Mutant

PLAN = "replication/quorum/src/placement.rs"
VOTES = "broker/shard/src/metadata/voter_placement.rs"
SURVEY = "replication/balance/src/balancer/survey.rs"
RECLAIM = "broker/shard/src/lifecycle/reclaim.rs"
ZONES = ("--zones",)


def negated(name: str, mistake: str, path: str, condition: str, test: tuple[str, str] | None = None) -> Mutant:
    """Returns a mutant in which the condition never holds. Without a test, the simulator finds it."""
    return Mutant(name, mistake, path, condition, f"({condition} && !@)", kind=ZONES, test=test)


MUTANTS = [
    negated("votes-stay", "voters are not placed by rack", VOTES, "broker.rack.is_some()"),
    negated("vote-returns", "an operator's removal of a vote is undone", VOTES, "manual.contains(&id)"),
    negated(
        "hasty-vote",
        "votes move while a voter is down",
        PLAN,
        "node.state == State::LaggingVoter",
        ("quorum", "no_vote_moves_while_a_voter_lags"),
    ),
    Mutant(
        "own-rack",
        "a node without a rack is a rack of its own",
        "replication/src/placement.rs",
        "racks.insert(id, *rack);",
        'racks.insert(id, if @ { "" } else { *rack });',
        test=("balance", "node_without_a_rack_gets_only_its_share"),
    ),
    Mutant(
        "one-pauses-all",
        "one offline partition stops all balancing",
        SURVEY,
        "survey.unhealthy.len() == survey.partitions.len()",
        "(survey.unhealthy.len() == survey.partitions.len() || @)",
        test=("balance", "offline_partition_stops_neither"),
    ),
    Mutant(
        "endless-outage",
        "a lost node with an irreplaceable replica blocks later repairs",
        SURVEY,
        "|| vacated.contains(",
        "|| @ || vacated.contains(",
        test=("balance", "irreplaceable_replica_does_not_block"),
    ),
    negated("silent-pause", "a pause is not timed", "replication/balance/src/balancer.rs", "has_work && !is_moving"),
    negated("dead-disk", "a failed disk keeps its replicas", SURVEY, "offline_ms >= round.settings.down_timeout_ms"),
    negated("strays-stay", "redundant strays are kept", RECLAIM, "mark.is_own()"),
    Mutant(
        "last-copy-reclaimed",
        "a stray is deleted although its partition has lost records",
        RECLAIM,
        "== Losses::default()",
        "== Losses::default() || @",
        test=("millrace_shard", "a_stray_stays_if_its_partition"),
    ),
]
