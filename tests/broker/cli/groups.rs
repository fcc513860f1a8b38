//! `millrace group` against a broker.

use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;
use millrace_net::messages::join_group::{
    JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse,
};
use millrace_net::messages::leave_group::LeaveGroupRequest;
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupRequestAssignment};
use millrace_requests as requests;
use serde_json::json;

use super::broker::{CliBroker, text};
use crate::support::{Connection, wait_until, with_settings};

/// Commits an offset as a consumer with manual assignment does.
pub(super) fn commit(broker: &CliBroker, group: &str, topic: &str, committed_offset: i64) {
    let mut connection = broker.connect();
    let find = requests::find_coordinator(requests::GROUP_KEY, group);
    let request = requests::commit_offset(group, topic, 0, committed_offset);

    // The first request creates the offsets topic, and gets a retriable error until it exists.
    wait_until("the offset is committed", || {
        connection.request(&find, 2).unwrap();
        let response = connection.request(&request, 2).unwrap();
        let error = ErrorCode::from_code(response.topics[0].partitions[0].error_code).unwrap();
        assert!(error.is_none() || error.is_retriable(), "commit: {error:?}");
        error.is_none()
    });
}

#[test]
fn lag_counts_no_deleted_records() {
    let arguments = ["--shards", "1", "--set", "millrace.group.metrics.interval.ms=100"];
    let broker = CliBroker::start_with(&arguments);
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n2\n3\n4\n5\n");
    commit(&broker, "readers", "t", 1);

    let delete = requests::delete_records("t", 0, 3, 10_000);
    let deleted = broker.connect().request(&delete, 1).unwrap();
    assert_eq!(deleted.topics[0].partitions[0].low_watermark, 3);

    let offsets = &broker.json(&["group", "describe", "readers"])[0]["offsets"][0];
    assert_eq!((&offsets["committed"], &offsets["lag"]), (&json!(1), &json!(2)));
    let lag = r#"millrace_consumer_group_lag{group="readers",topic="t",partition="0"}"#;
    broker.await_metric(lag, Some(2.0));
}

#[test]
fn a_command_on_several_groups_handles_the_valid_ones_and_names_the_invalid_one() {
    let broker = CliBroker::start();
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n");
    commit(&broker, "a", "t", 1);
    commit(&broker, "b", "t", 1);

    let output = broker.run(&["group", "describe", "a", "no", "b"], b"");
    assert_eq!(output.status.code(), Some(1));
    let stdout = text(&output.stdout);
    assert!(stdout.contains("group a  Empty") && stdout.contains("group b  Empty"), "{stdout}");
    let stderr = text(&output.stderr);
    assert!(stderr.contains("Consumer group 'no' does not exist."), "{stderr}");

    let arguments = ["group", "reset", "no", "b", "--all-topics", "--to-earliest", "--export"];
    let output = broker.run(&arguments, b"");
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(1), "b,t,0,0\n"));
    assert!(text(&output.stderr).contains("group no has no"), "{}", text(&output.stderr));

    let output = broker.run(&["group", "delete", "a", "no", "b"], b"");
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(1), "deleted a, b\n"));
    assert!(text(&output.stderr).contains("group no"), "{}", text(&output.stderr));
}

#[test]
fn assignments_are_shown_for_both_protocols() {
    let delay = "group.initial.rebalance.delay.ms=0";
    let broker = CliBroker::start_with(&["--shards", "1", "--set", delay]);
    broker.ok(&["topic", "create", "t", "-p", "2"], b"");
    broker.ok(&["produce", "t", "--partition", "1"], b"1\n2\n");
    commit(&broker, "old", "t", 0);

    let (mut connection, joined) = join(&broker, "old");
    // Version 0, topic "t" with partition 1, no user data.
    let assignment = b"\0\0\0\0\0\x01\0\x01t\0\0\0\x01\0\0\0\x01\xff\xff\xff\xff";
    let sync = SyncGroupRequest {
        group_id: "old".to_owned(),
        generation_id: joined.generation_id,
        member_id: joined.member_id.clone(),
        assignments: vec![SyncGroupRequestAssignment {
            member_id: joined.member_id.clone(),
            assignment: assignment[..].into(),
        }],
        ..Default::default()
    };
    assert_eq!(connection.request(&sync, 2).unwrap().error_code, ErrorCode::None.code());

    let heartbeat = ConsumerGroupHeartbeatRequest {
        group_id: "new".to_owned(),
        member_id: "member-of-new".to_owned(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["t".to_owned()]),
        topic_partitions: Some(Vec::new()),
        ..Default::default()
    };
    wait_until("the member joins", || connection.request(&heartbeat, 1).unwrap().error_code == 0);

    for (group, member, partitions) in
        [("old", joined.member_id.as_str(), 1), ("new", "member-of-new", 2)]
    {
        let described = &broker.json(&["group", "describe", group])[0]["members"][0];
        assert_eq!(
            (&described["member"], &described["host"]),
            (&json!(member), &json!("/127.0.0.1"))
        );
        let assigned = described["partitions"].as_array().unwrap();
        assert_eq!(assigned.len(), partitions, "{described}");
        let last = json!({
            "topic": "t", "partition": 1, "committed": null, "high_watermark": 2, "lag": null
        });
        assert_eq!(assigned[partitions - 1], last);

        let table = broker.ok(&["group", "describe", group], b"");
        let row = table.lines().find(|line| line.starts_with(" t ") && line.contains(" 1 "));
        assert!(row.unwrap_or_default().contains(member), "{table}");
        let members = broker.ok(&["group", "describe", group, "--members"], b"");
        assert!(members.contains("t(") && !members.contains("HIGH"), "{members}");
    }
}

#[test]
fn a_groups_offsets_and_lag_are_shown_until_it_is_deleted() {
    let broker = CliBroker::start();
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n2\n3\n");
    assert_eq!(broker.ok(&["group", "list"], b""), "no groups\n");

    commit(&broker, "readers", "t", 1);
    let list = broker.json(&["group", "list"]);
    assert_eq!((&list[0]["group"], &list[0]["state"]), (&json!("readers"), &json!("Empty")));

    let described = broker.json(&["group", "describe", "readers"]);
    assert_eq!(described[0]["members"], json!([]));
    let offsets = json!([
        {"topic": "t", "partition": 0, "committed": 1, "high_watermark": 3, "lag": 2,
         "member": null, "host": null, "client": null, "deleted_unread": 0}
    ]);
    assert_eq!(described[0]["offsets"], offsets);
    assert!(broker.ok(&["group", "describe", "readers"], b"").contains("group readers  Empty"));

    assert_eq!(broker.ok(&["group", "delete", "readers"], b""), "deleted readers\n");
    let output = broker.run(&["group", "describe", "readers"], b"");
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("group list"), "{}", text(&output.stderr));
}

/// Joins a classic group. The member stays until its session times out after a minute.
pub(super) fn join(broker: &CliBroker, group: &str) -> (Connection, JoinGroupResponse) {
    let mut connection = broker.connect();
    let request = JoinGroupRequest {
        group_id: group.to_owned(),
        session_timeout_ms: 60_000,
        rebalance_timeout_ms: 60_000,
        protocol_type: "consumer".to_owned(),
        protocols: vec![JoinGroupRequestProtocol {
            name: "range".to_owned(),
            ..Default::default()
        }],
        ..Default::default()
    };

    let joined = connection.request(&request, 3).unwrap();
    assert_eq!(joined.error_code, ErrorCode::None.code());
    (connection, joined)
}

fn leave(connection: &mut Connection, group: &str, member: &str) {
    let request = LeaveGroupRequest {
        group_id: group.to_owned(),
        member_id: member.to_owned(),
        ..Default::default()
    };
    assert_eq!(connection.request(&request, 1).unwrap().error_code, ErrorCode::None.code());
}

/// The rows of a reset, as (partition, committed, new offset).
fn reset(broker: &CliBroker, arguments: &[&str]) -> Vec<(i64, Option<i64>, i64)> {
    let rows = broker.json(&[&["group", "reset", "readers"], arguments].concat());
    let row = |row: &serde_json::Value| {
        let number = |name: &str| row[name].as_i64();
        (number("partition").unwrap(), number("committed"), number("new_offset").unwrap())
    };
    rows.as_array().unwrap().iter().map(row).collect()
}

/// Returns the first committed offset of the group `readers`.
fn committed(broker: &CliBroker) -> serde_json::Value {
    broker.json(&["group", "describe", "readers"])[0]["offsets"][0]["committed"].clone()
}

#[test]
fn a_reset_is_a_dry_run_unless_it_is_executed() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t", "--partitions", "2"], b"");
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n2\n3\n4\n5\n");
    commit(&broker, "readers", "t", 2);

    let partition_0 = ["--topic", "t:0"];
    let reset_to = |arguments: &[&str]| reset(&broker, &[arguments, &partition_0].concat());
    assert_eq!(reset_to(&["--to-earliest"]), [(0, Some(2), 0)]);
    assert_eq!(reset_to(&["--to-latest"]), [(0, Some(2), 5)]);
    assert_eq!(reset_to(&["--to-current"]), [(0, Some(2), 2)]);
    assert_eq!(reset_to(&["--to-offset", "4"]), [(0, Some(2), 4)]);
    assert_eq!(reset_to(&["--to-offset", "9"]), [(0, Some(2), 5)], "no further than the end");
    assert_eq!(reset_to(&["--shift-by", "-1"]), [(0, Some(2), 1)]);
    assert_eq!(reset_to(&["--shift-by", "-3"]), [(0, Some(2), 0)], "no further than the beginning");
    assert_eq!(reset_to(&["--by-duration", "P1D"]), [(0, Some(2), 0)]);
    assert_eq!(reset_to(&["--by-duration", "PT0S"]), [(0, Some(2), 5)], "nothing is that young");
    assert_eq!(reset_to(&["--to-datetime", "2020-01-01T00:00:00.000"]), [(0, Some(2), 0)]);

    let all = reset(&broker, &["--to-latest", "--topic", "t"]);
    assert_eq!(all, [(0, Some(2), 5), (1, None, 0)]);
    assert_eq!(reset(&broker, &["--to-earliest", "--all-topics"]), [(0, Some(2), 0)]);
    assert_eq!(committed(&broker), json!(2), "nothing was executed");

    assert_eq!(reset_to(&["--to-offset", "4", "--execute"]), [(0, Some(2), 4)]);
    assert_eq!(committed(&broker), json!(4));

    let other = ["group", "reset", "others", "--to-earliest", "--topic", "t", "--execute"];
    broker.ok(&other, b"");
    let described = broker.json(&["group", "describe", "others"]);
    assert_eq!(described[0]["offsets"].as_array().map(Vec::len), Some(2), "the group is created");
}

#[test]
fn exported_offsets_can_be_imported_from_a_file() {
    let broker = CliBroker::start();
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n2\n3\n");
    commit(&broker, "readers", "t", 1);

    let arguments = ["group", "reset", "readers", "--to-latest", "--all-topics", "--export"];
    let exported = broker.ok(&arguments, b"");
    assert_eq!(exported, "t,0,3\n");

    let file = broker.data.path().with_extension("csv");
    std::fs::write(&file, &exported).unwrap();
    let path = file.to_str().unwrap();
    broker.ok(&["group", "reset", "readers", "--from-file", path, "--execute"], b"");
    std::fs::remove_file(&file).unwrap();
    assert_eq!(committed(&broker), json!(3));
}

#[test]
fn offset_file_may_have_any_line_ends_and_encoding() {
    let broker = CliBroker::start();
    broker.query("topic create t -p 2");
    let utf16 = "\u{feff}t,0,0\rt,1,0".encode_utf16().flat_map(u16::to_le_bytes).collect();

    for file in [b"t,0,0\rt,1,0\r".to_vec(), "\u{feff}t,0,0\r\nt,1,0\r\n".into(), utf16] {
        let plan = broker.ok(&["group", "reset", "g", "--from-file", "-", "--export"], &file);
        assert_eq!(plan, "t,0,0\nt,1,0\n", "{file:?}");
    }
}

#[test]
fn offset_file_resets_only_its_partitions_and_fails_if_it_selects_none() {
    let broker = CliBroker::start();
    broker.query("topic create t -p 2");
    let reset = |topic: &str, file: &str| {
        let arguments = ["group", "reset", "g", "--from-file=-", "--execute", "--export", topic];
        broker.run(&arguments, file.as_bytes())
    };

    assert_eq!(text(&reset("--topic=t", "t,1,0\n").stdout), "t,1,0\n");
    for (topic, file, cause) in [
        ("--all-topics", "\n", "it is empty"),
        ("--all-topics", "old,t,0,0\n", "other groups, such as old"),
        ("--topic=t:0", "t,1,0\n", "selected partitions of t"),
    ] {
        let output = reset(topic, file);
        assert!(!output.status.success() && text(&output.stderr).contains(cause), "{output:?}");
    }
}

#[test]
fn offsets_of_a_group_with_members_are_not_reset() {
    let broker =
        CliBroker::start_with(&["--shards", "1", "--set", "group.initial.rebalance.delay.ms=0"]);
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n2\n3\n");
    commit(&broker, "readers", "t", 1);
    let (mut connection, joined) = join(&broker, "readers");

    let arguments = ["group", "reset", "readers", "--to-latest", "--all-topics", "--execute"];
    let refused = broker.run(&arguments, b"");
    assert_eq!(refused.status.code(), Some(1));
    let stderr = text(&refused.stderr);
    assert!(stderr.contains("CompletingRebalance") && stderr.contains("no members"), "{stderr}");
    assert_eq!(committed(&broker), json!(1));

    leave(&mut connection, "readers", &joined.member_id);
    broker.ok(&arguments, b"");
    assert_eq!(committed(&broker), json!(3));
}

#[test]
fn lag_is_exported_as_a_metric() {
    // With two shards, groups, offsets and high watermarks have different owners.
    let settings = ["millrace.group.metrics.interval.ms=100", "group.initial.rebalance.delay.ms=0"];
    let broker = CliBroker::start_with(&with_settings(&["--shards", "2"], &settings));
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n2\n3\n");
    commit(&broker, "readers", "t", 1);

    let lag = r#"millrace_consumer_group_lag{group="readers",topic="t",partition="0"}"#;
    let members = r#"millrace_consumer_group_members{group="readers"}"#;
    broker.await_metric(lag, Some(2.0));
    broker.ok(&["produce", "t", "--partition", "0"], b"4\n5\n");
    broker.await_metric(lag, Some(4.0));

    let committed =
        r#"millrace_consumer_group_committed_offset{group="readers",topic="t",partition="0"}"#;
    assert_eq!(broker.metric(committed), Some(1.0));
    assert_eq!(broker.metric(members), Some(0.0));
    let empty = r#"millrace_consumer_group_state{group="readers",state="Empty"}"#;
    assert_eq!(broker.metric(empty), Some(1.0));

    let (connection, _) = join(&broker, "readers");
    broker.await_metric(members, Some(1.0));
    assert_eq!(broker.metric(empty), None, "the previous state has no series");

    drop(connection);
    broker.ok(&["topic", "delete", "t"], b"");
    broker.await_metric(lag, None);
}

#[test]
fn metrics_of_groups_are_bounded() {
    let settings = ["millrace.group.metrics.interval.ms=100", "millrace.group.metrics.max=3"];
    let broker = CliBroker::start_with(&with_settings(&["--shards", "1"], &settings));
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n");
    for group in ["a", "b", "c"] {
        commit(&broker, group, "t", 0);
    }

    // A group and its partition each count towards the limit, so one and a half groups fit.
    broker.await_metric("millrace_consumer_group_series_left_out", Some(3.0));
    let text = broker.admin_get("/metrics").1;
    let count_series = |prefix: &str| text.lines().filter(|line| line.starts_with(prefix)).count();
    assert_eq!(count_series("millrace_consumer_group_members{"), 2);
    assert_eq!(count_series("millrace_consumer_group_lag{"), 1);
}

#[test]
fn control_characters_in_a_group_id_are_escaped_in_all_output() {
    const GROUP: &str = "\x1b[31mRED\nforged\u{9b}";
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t"], b"");
    commit(&broker, GROUP, "t", 0);
    assert_eq!(broker.json(&["group", "list"])[0]["group"], GROUP);

    for arguments in [
        &["group", "list"][..],
        &["group", "describe", GROUP],
        &["group", "reset", GROUP, "--to-earliest", "--topic", "t"],
        &["group", "delete", GROUP],
        // These fail, and name the id in the error.
        &["group", "delete", GROUP],
        &["transaction", "describe", GROUP],
    ] {
        let output = broker.run(arguments, b"");
        let printed = [text(&output.stdout), text(&output.stderr)].concat();
        assert!(printed.contains(r"\x1b[31mRED\nforged\u009b"), "{arguments:?}: {printed}");
        assert!(
            !printed.contains(|character: char| character.is_control() && character != '\n'),
            "{arguments:?}: {printed}"
        );
    }

    let log = broker.log();
    assert!(!log.contains('\x1b') && !log.contains("\nforged"), "{log}");
}

#[test]
fn a_share_group_is_created_by_a_reset_and_survives_a_restart() {
    let mut broker = CliBroker::start();
    broker.ok(&["produce", "t", "--partition", "0"], b"1\n2\n3\n");
    broker.ok(
        &["group", "reset", "g", "--share", "--topic", "t", "--to-offset", "1", "--execute"],
        b"",
    );
    let offset = &broker.json(&["group", "describe", "g"])[0]["offsets"][0];
    assert_eq!((&offset["committed"], &offset["lag"]), (&json!(1), &json!(2)));

    broker.end("KILL");
    broker.start_again();
    wait_until("the groups are loaded", || broker.run(&["group", "list"], b"").status.success());
    assert_eq!(broker.json(&["group", "list"])[0]["type"], "share");

    let plan = broker.json(&["group", "reset", "g", "--all-topics", "--shift-by", "1"]);
    assert_eq!(plan[0]["new_offset"], 2);

    // A spreadsheet saves the plan with a byte order mark and CRLF.
    let arguments = ["group", "reset", "g", "--from-file", "/dev/stdin", "--export"];
    assert_eq!(broker.ok(&arguments, b"\xEF\xBB\xBFt,0,2\r\n"), "t,0,2\n");
    assert_eq!(broker.ok(&["group", "delete", "g"], b""), "deleted g\n");
}
