//! Loads `__consumer_offsets` partitions that Apache Kafka wrote while groups of every type had
//! live members.

use millrace_net::messages::consumer_group_heartbeat::ConsumerGroupHeartbeatRequest;

use super::*;

const VERSIONS: [&str; 2] = [
    include_str!("../../testdata/kafka-4.3.1-groups.txt"),
    include_str!("../../testdata/kafka-4.4.0-groups.txt"),
];

/// Parses one hex key and value per line. The value `None` is a tombstone.
fn records(text: &str) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
    let byte = |hex: &str, at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex");
    let bytes = |hex: &str| (0..hex.len()).step_by(2).map(|at| byte(hex, at)).collect::<Vec<u8>>();

    text.lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| {
            let (key, value) = line.split_once(' ').expect("a key and a value");
            (bytes(key), (value != "None").then(|| bytes(value)))
        })
        .collect()
}

/// Creates a fixture whose coordinator has loaded the hex-encoded records in `text`.
fn loaded(text: &str, config: GroupConfig) -> Bench {
    let mut bench = Bench::new(config.clone());
    let mut coordinator = GroupCoordinator::new(config, 2);
    for (key, value) in records(text) {
        coordinator.replay_bytes(&key, value.as_deref()).expect("Kafka's own record");
    }
    coordinator.on_loaded(bench.now());

    // The fixture compares its snapshots with the compacted form of these records.
    let all = records(text);
    let is_last = |at: usize, key: &[u8]| all[at + 1..].iter().all(|(later, _)| later != key);
    let last = all.iter().enumerate().filter(|(at, (key, _))| is_last(*at, key));
    bench.loaded =
        last.filter_map(|(_, (key, value))| Some((key.clone(), value.clone()?))).collect();
    bench.coordinator = coordinator;
    bench
}

#[test]
fn live_members_of_the_consumer_protocol_are_taken_over() {
    for text in VERSIONS {
        let mut bench = loaded(text, GroupConfig::default());
        let ticket =
            bench.request(GroupRequest::ConsumerDescribe { group_id: "g-modern".to_owned() });
        let GroupResponse::ConsumerDescribed(group) = &bench.responses[&ticket] else { panic!() };
        assert_eq!((group.error_code, group.members.len()), (0, 3), "{group:?}");

        let mut clients: Vec<&str> =
            group.members.iter().map(|member| member.client_id.as_str()).collect();
        clients.sort_unstable();
        assert_eq!(clients, ["four", "one", "two"]);
        let by_expression =
            group.members.iter().find(|member| member.client_id == "two").expect("there");
        assert_eq!(by_expression.subscribed_topic_regex.as_deref(), Some("gold.*"));

        // A member continues with its stored epoch.
        let heartbeat = ConsumerGroupHeartbeatRequest {
            group_id: "g-modern".to_owned(),
            member_id: by_expression.member_id.clone(),
            member_epoch: by_expression.member_epoch,
            ..ConsumerGroupHeartbeatRequest::default()
        };
        let request = GroupRequest::ConsumerHeartbeat(Box::new(heartbeat), Requester::default());
        let ticket = bench.request(request);
        let GroupResponse::ConsumerHeartbeat(response) = &bench.responses[&ticket] else {
            panic!()
        };
        assert_eq!(response.error_code, 0, "{response:?}");
    }
}

#[test]
fn share_and_streams_groups_are_taken_over_and_written_to_the_byte() {
    for text in VERSIONS {
        let mut bench = loaded(text, GroupConfig::default());
        assert_eq!(bench.coordinator.foreign_groups().count(), 0);

        let ticket = bench.request(GroupRequest::List { states: Vec::new(), types: Vec::new() });
        let GroupResponse::Listed(Ok(listed)) = &bench.responses[&ticket] else { panic!() };
        let mut types: Vec<_> = listed
            .iter()
            .map(|group| (group.group_id.as_str(), group.group_type.as_str()))
            .collect();
        types.sort_unstable();
        let expected = [
            ("g-classic", "classic"),
            ("g-modern", "consumer"),
            ("g-share", "share"),
            ("g-streams", "streams"),
        ];
        assert_eq!(types, expected);

        for name in ["g-share", "g-streams"] {
            let join = JoinGroupRequest {
                group_id: name.to_owned(),
                session_timeout_ms: 45_000,
                ..JoinGroupRequest::default()
            };
            let request = GroupRequest::Join(Box::new(join), Requester::default());
            let ticket = bench.request(request);
            let refused = ErrorCode::InconsistentGroupProtocol.code();
            assert_eq!(bench.joined(ticket).error_code, refused, "{name}");
            let ticket = bench.request(GroupRequest::Delete { group_id: name.to_owned() });
            assert_eq!(bench.responses[&ticket], GroupResponse::Deleted(ErrorCode::NonEmptyGroup));
        }

        let mut last = BTreeMap::new();
        for (key, value) in records(text) {
            last.insert(key, value);
        }
        // `key[1]` is the record type. Types from 10 up, except 16, belong to share and streams
        // groups, and types 0 and 1 are offsets.
        let is_membership = |key: &[u8]| key[1] >= 10 && key[1] != 16;
        let is_compared = |key: &[u8]| {
            is_membership(key) || key.windows(9).any(|window| window == b"g-streams") && key[1] <= 1
        };
        let expected: BTreeMap<Vec<u8>, Vec<u8>> = last
            .into_iter()
            .filter_map(|(key, value)| Some((key, value?)))
            .filter(|(key, _)| is_compared(key))
            .collect();
        assert!(expected.len() > 10, "{} records", expected.len());

        let mut written = BTreeMap::new();
        let mut walk = SnapshotWalk::default();
        while bench.coordinator.snapshot_piece(&mut walk, 2, |key, value| {
            if is_compared(key) {
                written.insert(key.to_vec(), value.to_vec());
            }
        }) {}
        assert_eq!(written, expected);
    }
}

#[test]
fn a_group_of_an_unknown_type_is_preserved() {
    // The key has the unknown record type 99 and the group id `g`.
    let mut bench = loaded("0063000167 0000ff", GroupConfig::default());
    assert_eq!(bench.delete_group(), ErrorCode::NonEmptyGroup);

    let mut written = Vec::new();
    bench.coordinator.snapshot_piece(&mut SnapshotWalk::default(), 9, |key, value| {
        written.push((key.to_vec(), value.to_vec()));
    });
    assert_eq!(written, bench.loaded);
}
