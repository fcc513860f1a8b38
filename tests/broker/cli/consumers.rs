//! `millrace consume` with several topics and as a member of a group.

use std::io::{BufRead as _, BufReader, Read as _};

use serde_json::{Value, json};

use super::broker::{CliBroker, column, spawn};
use crate::support::{Process, millrace, wait_until};

fn start() -> CliBroker {
    CliBroker::start_with(&[
        "--shards=1",
        "--set=group.initial.rebalance.delay.ms=0",
        "--set=group.min.session.timeout.ms=1000",
        "--set=offsets.topic.num.partitions=1",
    ])
}

/// Runs `consume` with the arguments in `line`, and returns the concatenated values.
fn consume(broker: &CliBroker, line: &str) -> String {
    broker.ok(&format!("consume --format {{value}} {line}").split(' ').collect::<Vec<_>>(), b"")
}

fn committed(broker: &CliBroker) -> Value {
    column(&broker.query("group describe g")[0]["offsets"], "committed")
}

/// A member of group `g` that follows topic `t`. It is killed when dropped.
struct Member(Process);

impl Member {
    fn start(broker: &CliBroker) -> Self {
        Self::start_with(broker, &["--property=session.timeout.ms=6000"])
    }

    fn start_with(broker: &CliBroker, options: &[&str]) -> Self {
        let consume = ["consume", "t", "-fg", "g", "-b", &broker.listen];
        Self(Process { child: spawn(&[&consume, options].concat()) })
    }

    fn stdout(&mut self) -> &mut std::process::ChildStdout {
        self.0.child.stdout.as_mut().unwrap()
    }

    /// Stops the member cleanly and returns the output that was not read yet.
    fn stop(mut self) -> String {
        self.0.signal("TERM");

        let mut output = String::new();
        self.stdout().read_to_string(&mut output).unwrap();
        assert!(self.0.wait().success());
        output
    }
}

/// Kafka's console consumer once committed past `--max-messages` (<https://github.com/apache/kafka/pull/3148>).
#[test]
fn a_group_commits_only_what_was_printed() {
    let broker = start();
    broker.ok(&["produce", "t"], b"1\n2\n3\n4\n");
    broker.ok(&["produce", "tu"], b"a\nb\n");

    assert_eq!(consume(&broker, "t tu t"), "1234ab");
    assert_eq!(consume(&broker, "--regex t"), "1234");
    assert_eq!(consume(&broker, "--regex t.? --until -1"), "123a");
    assert_eq!(consume(&broker, "t tu -g g -n 1"), "1");
    assert_eq!(consume(&broker, "t -g g --until 3"), "23");

    // With its output closed, the consumer prints nothing and so must commit nothing.
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut closed = millrace();
    closed.env_clear().args(["consume", "t", "tu", "-g", "g", "-b", &broker.listen]).stdout(writer);
    assert!(closed.status().unwrap().success());
    assert_eq!(committed(&broker), json!([3]));

    assert_eq!(consume(&broker, "t tu -g g --from end"), "4");
    broker.ok(&["produce", "tu"], b"c\n");
    assert_eq!(consume(&broker, "t tu -g g --from end"), "c");
    broker.query("group delete-offsets g --topic tu");
    broker.fails("group delete-offsets g --topic tu", 1, "there are no offsets of topic tu");
    assert_eq!(consume(&broker, "t tu -g g"), "abc");
    assert_eq!(broker.query("group describe g")[0]["state"], "Empty");

    broker.query("group reset workers --share --topic t --topic tu --to-earliest --execute");
    assert!(["1234abc", "abc1234"].contains(&&*consume(&broker, "t tu --share workers -n 7")));
    broker.query("group delete-offsets workers --topic t");
    assert_eq!(
        column(&broker.query("group describe workers")[0]["offsets"], "topic"),
        json!(["tu"])
    );
}

#[test]
fn members_share_new_partitions_and_survive_a_restart() {
    let mut broker = start();
    broker.ok(&["produce", "t"], b"1\n");
    assert_eq!(consume(&broker, "t -g g"), "1");

    let members = [(); 2].map(|()| Member::start(&broker));
    wait_until("both have joined", || {
        let group = &broker.query("group describe g")[0];
        group["state"] == "Stable" && group["members"][1].is_object()
    });

    broker.query("topic alter t -p 2");
    broker.ok(&["produce", "t", "-p", "1"], b"2\n");
    wait_until("the new partition is read", || committed(&broker) == json!([1, 1]));

    broker.end("KILL");
    broker.start_again();
    broker.ok(&["produce", "t", "-p", "0"], b"3\n");
    wait_until("they continue", || committed(&broker) == json!([2, 1]));

    let mut printed = members.map(Member::stop);
    printed.sort();
    assert_eq!(printed, ["2\n", "3\n"]);
}

#[test]
fn a_blocked_output_keeps_the_session_and_a_signal_loses_nothing() {
    let broker = start();
    let lines: String = (0..4_000).map(|number| format!("{number:0200}") + "\n").collect();
    broker.ok(&["produce", "t"], lines.as_bytes());

    let mut member = Member::start(&broker);
    let mut printed = String::new();
    // A larger buffer would swallow output that follows the first line.
    BufReader::with_capacity(1, member.stdout()).read_line(&mut printed).unwrap();

    // The pipe stays full for longer than the session timeout.
    std::thread::sleep(std::time::Duration::from_secs(7));
    printed += &member.stop();

    assert_eq!(committed(&broker), json!([printed.lines().count()]));
    assert!(printed + &broker.ok(&["consume", "t", "-g", "g"], b"") == lines);
}

#[test]
fn an_offline_partition_does_not_hold_up_the_others() {
    let [first, _second, mut third] = CliBroker::cluster(&[
        "--set=group.initial.rebalance.delay.ms=0",
        "--set=offsets.topic.num.partitions=1",
    ]);
    first.query("topic create t -p 2 --replication-factor 1");
    for (index, node) in [("0", 3), ("1", 1)] {
        first.query(&format!("partition move t:{index} --to {node} --execute"));
        first.ok(&["produce", "t", "-p", index], index.as_bytes());
    }
    // This creates the group and commits offset 0 for both partitions.
    assert_eq!(consume(&first, "t -g g --from 0 --until 0"), "");

    third.end("TERM");
    let member = Member::start_with(&first, &[]);
    wait_until("partition 1 is read", || committed(&first) == json!([0, 1]));

    third.start_again();
    wait_until("partition 0 is read", || committed(&first) == json!([1, 1]));
    assert_eq!(member.stop(), "1\n0\n");
}
