//! The events that explain rebalances.

use super::consumers::{heartbeat_request, joining};
use super::*;

impl Bench {
    /// Takes the events, and returns the causes of the rebalances among them.
    fn rebalances(&mut self) -> Vec<Cause> {
        let cause = |event: GroupEvent| {
            if let EventKind::Rebalance(trigger) = event.kind { Some(trigger.cause) } else { None }
        };
        self.events.drain(..).filter_map(cause).collect()
    }
}

#[test]
fn a_classic_rebalance_is_reported_once_with_its_first_cause() {
    let mut bench = Bench::without_delay();
    let members = bench.stable(3);
    bench.events.clear();

    bench.restart();
    assert_eq!(bench.events, []);

    bench.leave(&members[0], None);
    bench.leave(&members[1], None);
    assert_eq!(bench.rebalances(), [Cause::Left]);
}

#[test]
fn each_new_epoch_of_a_consumer_group_has_a_cause() {
    let mut bench = Bench::without_delay();
    bench.set_topic("t", 1);
    bench.consumer_heartbeat(joining("a", &["t"]));
    let epoch = bench.consumer_heartbeat(joining("a", &["t", "u"])).member_epoch;
    bench.set_topic("t", 2);
    bench.consumer_heartbeat(heartbeat_request("a", epoch));
    bench.restart();
    bench.consumer_heartbeat(heartbeat_request("a", -1));

    let expected = [Cause::Joined, Cause::MemberChanged, Cause::TopicsChanged, Cause::Left];
    assert_eq!(bench.rebalances(), expected);
}

#[test]
fn a_change_that_is_not_committed_is_not_reported() {
    let mut bench = Bench::without_delay();
    bench.consumer_heartbeat(joining("a", &["t"]));
    bench.events.clear();

    bench.holds_appends = true;
    bench.advance_ms(60_000);
    bench.fail_held(ErrorCode::NotEnoughReplicas);
    assert_eq!(bench.events, []);

    bench.advance_ms(1_000);
    bench.commit_first_held();
    assert_eq!(bench.rebalances(), [Cause::SessionTimeout]);
}
