//! The permissions that share groups and streams groups need.

use millrace_net::messages::{
    alter_share_group_offsets as alter, delete_share_group_offsets as delete,
    describe_share_group_offsets as describe, share_group_heartbeat as share,
    streams_group_describe, streams_group_heartbeat as streams,
};

use super::*;

#[test]
fn share_group_requests_need_permissions_on_the_group_and_the_topic() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");
    admin.create_topic("t", 1, &[]);

    let group = || "g".to_owned();
    let topic = || "t".to_owned();
    let partitions = vec![alter::AlterShareGroupOffsetsRequestPartition::default()];
    let topics =
        vec![alter::AlterShareGroupOffsetsRequestTopic { topic_name: topic(), partitions }];
    let alter = alter::AlterShareGroupOffsetsRequest { group_id: group(), topics };

    let topics = vec![delete::DeleteShareGroupOffsetsRequestTopic { topic_name: topic() }];
    let delete = delete::DeleteShareGroupOffsetsRequest { group_id: group(), topics };

    let topics = Some(vec![describe::DescribeShareGroupOffsetsRequestTopic {
        topic_name: topic(),
        partitions: vec![0],
    }]);
    let groups =
        vec![describe::DescribeShareGroupOffsetsRequestGroup { group_id: group(), topics }];
    let describe = describe::DescribeShareGroupOffsetsRequest { groups };

    let join = share::ShareGroupHeartbeatRequest {
        group_id: group(),
        member_id: "m".to_owned(),
        subscribed_topic_names: Some(vec![topic()]),
        ..Default::default()
    };

    let mut codes = || {
        let altered = user.request(&alter, 0).unwrap();
        let described = user.request(&describe, 1).unwrap().groups.remove(0);
        let deleted = user.request(&delete, 0).unwrap();
        [
            altered
                .responses
                .first()
                .map_or(altered.error_code, |topic| topic.partitions[0].error_code),
            described
                .topics
                .first()
                .map_or(described.error_code, |topic| topic.partitions[0].error_code),
            deleted.responses.first().map_or(deleted.error_code, |topic| topic.error_code),
            user.request(&join, 1).unwrap().error_code,
        ]
    };

    assert_eq!(codes(), [GROUP_DENIED; 4]);
    allow(&mut admin, Operation::Read, ResourceKind::Group, "g");
    assert_eq!(codes(), [TOPIC_DENIED, TOPIC_DENIED, GROUP_DENIED, TOPIC_DENIED]);
    allow(&mut admin, Operation::Delete, ResourceKind::Group, "g");
    assert_eq!(codes(), [TOPIC_DENIED; 4]);
    allow(&mut admin, Operation::Read, ResourceKind::Topic, "t");
    assert_eq!(codes(), [0; 4]);
}

#[test]
fn internal_topics_are_created_with_the_permissions_of_the_streams_member() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = open(broker.address, "admin");
    let mut user = open(broker.address, "some");
    admin.create_topic("t", 1, &[]);

    // One broker cannot meet this replication factor, so even an authorized creation fails.
    let changelog =
        streams::TopicInfo { name: "c".to_owned(), replication_factor: 9, ..Default::default() };
    let subtopology = streams::Subtopology {
        source_topics: vec!["t".to_owned()],
        state_changelog_topics: vec![changelog],
        ..Default::default()
    };
    let join = streams::StreamsGroupHeartbeatRequest {
        group_id: "g".to_owned(),
        member_id: "m".to_owned(),
        rebalance_timeout_ms: 1,
        topology: Some(streams::Topology { epoch: 0, subtopologies: vec![subtopology] }),
        active_tasks: Some(Vec::new()),
        standby_tasks: Some(Vec::new()),
        warmup_tasks: Some(Vec::new()),
        ..Default::default()
    };
    let describe = streams_group_describe::StreamsGroupDescribeRequest {
        group_ids: vec!["g".to_owned()],
        ..Default::default()
    };

    assert_eq!(admin.request(&join, 1).unwrap().error_code, 0);
    for (denied, kind, name) in [
        (GROUP_DENIED, ResourceKind::Group, "g"),
        (TOPIC_DENIED, ResourceKind::Topic, "t"),
        (TOPIC_DENIED, ResourceKind::Topic, "c"),
    ] {
        assert_eq!(user.request(&join, 1).unwrap().error_code, denied);
        assert_eq!(user.request(&describe, 1).unwrap().groups[0].error_code, denied);
        allow(&mut admin, Operation::Read, kind, name);
    }

    let mut status =
        || user.request(&join, 1).unwrap().status.unwrap().pop().unwrap().status_detail;
    assert_eq!(status(), "Internal topics are missing: c; Unauthorized to CREATE on topics c.");
    allow(&mut admin, Operation::Create, ResourceKind::Topic, "c");
    assert!(status().contains("; Creation failed: c ("));
}
