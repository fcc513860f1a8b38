//! Tests each validation rule of the controller against the error code that Apache Kafka 4.3.1
//! returned for the same request.

#[cfg(test)]
mod tests {
    use millrace_replication::config_key::{
        ConfigKey, ConfigKind, ConfigTables, Rule, Status, UpdateMode,
    };
    use millrace_replication::controller::*;
    use millrace_replication::placement::FullDirs;
    use millrace_replication::record::{FeatureLevelRecord, RegisterControllerRecord};
    use millrace_replication::{BrokerId, ConfigResource, Image, ImageDraft, Record, ResourceType};
    use millrace_wire::Uuid;

    const fn key(
        name: &'static str,
        kind: ConfigKind,
        default: &'static str,
        rule: Rule,
        update: UpdateMode,
    ) -> ConfigKey {
        ConfigKey {
            name,
            kind,
            default: Some(default),
            rule,
            update,
            status: Status::Used,
            doc: ".",
        }
    }

    const TOPIC: &[ConfigKey] = &[
        key(
            "cleanup.policy",
            ConfigKind::List,
            "delete",
            Rule::Set(&["compact", "delete"]),
            UpdateMode::ClusterWide,
        ),
        key(
            "max.compaction.lag.ms",
            ConfigKind::Long,
            "100",
            Rule::AtLeast(1),
            UpdateMode::ClusterWide,
        ),
        key(
            "min.compaction.lag.ms",
            ConfigKind::Long,
            "0",
            Rule::AtLeast(0),
            UpdateMode::ClusterWide,
        ),
        ConfigKey {
            status: Status::Unsupported("keep older data in remote storage"),
            ..key(
                "remote.storage.enable",
                ConfigKind::Boolean,
                "false",
                Rule::Any,
                UpdateMode::ClusterWide,
            )
        },
        key("retention.ms", ConfigKind::Long, "1", Rule::AtLeast(-1), UpdateMode::ClusterWide),
    ];
    const BROKER: &[ConfigKey] = &[
        key("broker.own", ConfigKind::Int, "1", Rule::Any, UpdateMode::PerBroker),
        key("log.cleaner.threads", ConfigKind::Int, "1", Rule::AtLeast(0), UpdateMode::ClusterWide),
        key("num.partitions", ConfigKind::Int, "1", Rule::AtLeast(1), UpdateMode::ReadOnly),
        key("ssl.keystore.location", ConfigKind::String, "", Rule::Any, UpdateMode::PerBroker),
    ];
    const TABLES: ConfigTables =
        ConfigTables { topic: TOPIC, broker: BROKER, group: &[], client_metrics: &[] };

    fn context(image: &Image) -> Context<'_> {
        static NONE_FULL: FullDirs = FullDirs::new();
        Context {
            image,
            full_dirs: &NONE_FULL,
            tables: &TABLES,
            topic_defaults: &[],
            partitions_default: 3,
            replication_factor_default: 1,
        }
    }

    fn replay(image: &Image, records: &[Record]) -> Image {
        let mut draft = ImageDraft::new(image);
        for (record, offset) in records.iter().zip(image.offset() + 1..) {
            draft.replay(offset, record).unwrap();
        }
        Image::clone(&draft.finish().0)
    }

    fn one_broker() -> Image {
        let empty = Image::empty();
        let image = replay(&empty, &bootstrap(&empty, None, Some("1")));
        let request = BrokerRegistrationRequest {
            id: BrokerId(1),
            incarnation_id: Uuid(9),
            endpoints: Vec::new(),
            rack: None,
            log_dirs: vec![Uuid(77)],
        };
        replay(&image, &register_broker(&image, &request, image.offset() + 1))
    }

    fn new_topic(name: &str, partitions: i32, replication_factor: i16) -> NewTopic {
        let id = name.bytes().fold(1_u128, |id, byte| id.wrapping_mul(31) ^ u128::from(byte));
        NewTopic {
            name: name.to_owned(),
            id: Uuid(id),
            partitions,
            replication_factor,
            assignments: Vec::new(),
            configs: Vec::new(),
        }
    }

    fn assigned(name: &str, assignments: &[(i32, &[i32])]) -> NewTopic {
        let ids = |ids: &[i32]| ids.iter().map(|id| BrokerId(*id)).collect();
        NewTopic {
            assignments: assignments.iter().map(|(index, all)| (*index, ids(all))).collect(),
            ..new_topic(name, -1, -1)
        }
    }

    fn configured(name: &str, configs: &[(&str, Option<&str>)]) -> NewTopic {
        let owned =
            |(name, value): &(&str, Option<&str>)| ((*name).to_owned(), value.map(str::to_owned));
        NewTopic { configs: configs.iter().map(owned).collect(), ..new_topic(name, 1, 1) }
    }

    fn create(image: &Image, topics: &[NewTopic]) -> Image {
        let decision = create_topics(&context(image), topics, Mode::Apply, &mut |_| true);
        assert!(decision.responses.iter().all(Result::is_ok), "{:?}", decision.responses);
        replay(image, &decision.records)
    }

    fn create_code(image: &Image, topic: NewTopic) -> i16 {
        let decision = create_topics(&context(image), &[topic], Mode::Apply, &mut |_| true);
        match &decision.responses[0] {
            Ok(_) => 0,
            Err(refusal) => {
                assert!(decision.records.is_empty(), "a refused topic gives no records");
                refusal.code()
            }
        }
    }

    #[test]
    fn a_registered_broker_is_live_with_its_records_offset_as_epoch() {
        let image = one_broker();
        let broker = image.broker(BrokerId(1)).unwrap();
        assert!(!broker.fenced);
        assert_eq!(broker.epoch, 6, "six feature levels stand before it");
        assert_eq!(image.feature_level(METADATA_VERSION), METADATA_VERSION_LEVEL);
        assert_eq!(image.live_brokers().count(), 1);
    }

    #[test]
    fn a_created_topic_has_leaders_directories_and_its_configuration() {
        let mut topic = configured("logs", &[("retention.ms", Some("5"))]);
        topic.partitions = -1;
        topic.replication_factor = -1;
        let image = create(&one_broker(), &[topic]);

        let topic = image.topic("logs").unwrap();
        assert_eq!(topic.partition_count(), 3, "num.partitions is 3");
        for partition in topic.partitions() {
            assert_eq!(partition.leader, BrokerId(1));
            assert_eq!((partition.leader_epoch, partition.partition_epoch), (0, 0));
            assert_eq!(partition.directories, [Uuid(77)]);
        }
        assert_eq!(image.topic_config("logs").unwrap()["retention.ms"], "5");
    }

    #[test]
    fn create_topics_refuses_what_kafka_refuses_with_its_codes() {
        let image = create(&one_broker(), &[new_topic("alpha", 2, 1), new_topic("a.b", 1, 1)]);
        for (name, partitions, factor, code) in [
            ("alpha", 2, 1, 36),
            ("a_b", 1, 1, 17),
            ("", 1, 1, 17),
            (".", 1, 1, 17),
            ("..", 1, 1, 17),
            ("bad name", 1, 1, 17),
            (&"x".repeat(250), 1, 1, 17),
            (&"x".repeat(249), 1, 1, 0),
            ("z", 0, 1, 37),
            ("z", -2, 1, 37),
            ("z", 1, 0, 38),
            ("z", 1, 2, 38),
            ("z", 1, -2, 38),
            ("z", 20_000, 1, 44),
            ("__cluster_metadata", 1, 1, 42),
            ("z", -1, -1, 0),
        ] {
            assert_eq!(create_code(&image, new_topic(name, partitions, factor)), code, "{name}");
        }
    }

    #[test]
    fn assignments_are_refused_as_kafka_refuses_them() {
        let image = one_broker();
        for (assignments, code) in [
            (&[(0, &[1][..]), (2, &[1])][..], 39),
            (&[(0, &[5])], 39),
            (&[(0, &[1, 1])], 39),
            (&[(0, &[])], 39),
            (&[(1, &[1])], 39),
            (&[(0, &[1]), (0, &[1])], 39),
            (&[(0, &[1]), (1, &[1])], 0),
        ] {
            assert_eq!(create_code(&image, assigned("m", assignments)), code, "{assignments:?}");
        }

        let both = NewTopic { partitions: 1, ..assigned("m", &[(0, &[1])]) };
        assert_eq!(create_code(&image, both), 42);
    }

    #[test]
    fn configurations_of_new_topics_are_checked_one_by_one_and_together() {
        let image = one_broker();
        // In the test's table, `max.compaction.lag.ms` is 100, and remote storage is unsupported.
        for (configs, code) in [
            (&[("retention.ms", Some("x"))][..], 40),
            (&[("nope", Some("x"))], 40),
            (&[("min.compaction.lag.ms", Some("101"))], 40),
            (&[("cleanup.policy", Some(""))], 0),
            (&[("cleanup.policy", Some("delete,delete"))], 0),
            (&[("remote.storage.enable", Some("true"))], 40),
            (&[("retention.ms", None)], 40),
            (&[("retention.ms", Some("1")), ("retention.ms", Some("1"))], 42),
        ] {
            assert_eq!(create_code(&image, configured("c", configs)), code, "{configs:?}");
        }
    }

    #[test]
    fn one_request_may_not_repeat_or_collide_within_itself() {
        let image = one_broker();
        let topics = ["a", "a", "b.c", "b_c", "d"].map(|name| new_topic(name, 1, 1));
        let decision = create_topics(&context(&image), &topics, Mode::Apply, &mut |_| true);

        let codes: Vec<_> = decision
            .responses
            .iter()
            .map(|response| response.as_ref().map_or_else(Refusal::code, |_| 0))
            .collect();
        assert_eq!(codes, [42, 42, 0, 17, 0]);
        assert_eq!(replay(&image, &decision.records).topic_count(), 2);
    }

    #[test]
    fn validate_only_gives_the_same_results_and_no_records() {
        let image = one_broker();
        let topics = [new_topic("a", 4, 1), new_topic("b", 1, 9)];
        let real = create_topics(&context(&image), &topics, Mode::Apply, &mut |_| true);
        let dry = create_topics(&context(&image), &topics, Mode::Validate, &mut |_| true);

        assert_eq!(real.responses, dry.responses);
        assert!(dry.records.is_empty());
        assert_eq!(dry.responses[0].as_ref().unwrap().partitions, 4);
    }

    #[test]
    fn deleting_a_topic_removes_its_configuration() {
        let image = create(
            &one_broker(),
            &[configured("a", &[("retention.ms", Some("5"))]), new_topic("b", 1, 1)],
        );
        let id = image.topic("a").unwrap().id;

        let decision = delete_topics(
            &image,
            &[
                TopicRef::Id(id),
                TopicRef::Name("missing".into()),
                TopicRef::Id(Uuid(5)),
                TopicRef::Name("b".into()),
                TopicRef::Name("b".into()),
            ],
            &mut |_| true,
        );

        let codes: Vec<_> = decision
            .responses
            .iter()
            .map(|response| response.as_ref().map_or_else(Refusal::code, |_| 0))
            .collect();
        assert_eq!(codes, [0, 3, 100, 42, 42]);

        let mut draft = ImageDraft::new(&image);
        for record in &decision.records {
            draft.replay(image.offset() + 1, record).unwrap();
        }
        let (after, delta) = draft.finish();
        assert!(after.topic("a").is_none() && after.topic_by_id(id).is_none());
        assert!(after.topic_config("a").is_none());
        assert_eq!(delta.deleted_topics.len(), 1);
        assert_eq!(delta.configs, [ConfigResource::topic("a")]);
    }

    #[test]
    fn partitions_only_grow() {
        let image = create(&one_broker(), &[new_topic("a", 2, 1)]);
        let grow = |total, assignments: Option<&[&[i32]]>| {
            let assignments = assignments.map(|all| {
                all.iter().map(|ids| ids.iter().map(|id| BrokerId(*id)).collect()).collect()
            });
            let request = NewPartitions { topic: "a".to_owned(), total, assignments };
            create_partitions(&context(&image), &[request], Mode::Apply, &mut |_| true)
        };

        for (total, assignments, code) in [
            (2, None, 37),
            (1, None, 37),
            (0, None, 37),
            (-1, None, 37),
            (4, Some(&[&[1][..]][..]), 39),
            (3, Some(&[&[7][..]][..]), 39),
            (3, Some(&[&[1, 1][..]][..]), 39),
            (20_000, None, 44),
        ] {
            let decision = grow(total, assignments);
            assert_eq!(decision.responses[0].as_ref().unwrap_err().code(), code, "{total}");
        }

        let decision = grow(4, None);
        let mut draft = ImageDraft::new(&image);
        for record in &decision.records {
            draft.replay(image.offset() + 1, record).unwrap();
        }
        let (after, delta) = draft.finish();
        assert_eq!(after.topic("a").unwrap().partition_count(), 4);
        let created: Vec<_> = delta.created_partitions.iter().map(|(_, index)| *index).collect();
        assert_eq!(created, [2, 3]);
        assert!(delta.created_topics.is_empty());

        let unknown = NewPartitions { topic: "b".into(), total: 9, assignments: None };
        let decision = create_partitions(&context(&image), &[unknown], Mode::Apply, &mut |_| true);
        assert_eq!(decision.responses[0].as_ref().unwrap_err().code(), 3);
    }

    /// Runs IncrementalAlterConfigs on one resource. The text `null` stands for a null value.
    fn alter(
        image: &Image,
        resource: ConfigResource,
        changes: &[(AlterOp, &str, &str)],
    ) -> Decision<()> {
        let changes = changes
            .iter()
            .map(|(op, name, value)| AlterConfig {
                name: (*name).to_owned(),
                op: *op,
                value: (*value != "null").then(|| (*value).to_owned()),
            })
            .collect();
        incremental_alter_configs(
            &context(image),
            &[AlterResource { resource, changes }],
            Mode::Apply,
        )
    }

    fn alter_code(image: &Image, resource: ConfigResource, change: (AlterOp, &str, &str)) -> i16 {
        alter(image, resource, &[change]).responses[0].as_ref().map_or_else(Refusal::code, |()| 0)
    }

    #[test]
    fn incremental_changes_are_refused_with_kafkas_codes() {
        use AlterOp::{Append, Delete, Set};
        let image = create(&one_broker(), &[new_topic("a", 1, 1)]);
        for (change, code) in [
            ((Set, "retention.ms", "5000"), 0),
            ((Set, "nope", "1"), 40),
            ((Set, "retention.ms", "x"), 40),
            ((Append, "retention.ms", "1"), 40),
            ((Delete, "nope", "null"), 0),
            ((Set, "retention.ms", "null"), 42),
            ((Set, "min.compaction.lag.ms", "101"), 40),
        ] {
            assert_eq!(alter_code(&image, ConfigResource::topic("a"), change), code, "{change:?}");
        }

        let set = (Set, "retention.ms", "1");
        assert_eq!(alter_code(&image, ConfigResource::topic("missing"), set), 3);
        assert_eq!(alter_code(&image, ConfigResource::topic(""), set), 42);
        assert_eq!(alter_code(&image, ConfigResource::topic("bad name"), set), 17);
    }

    #[test]
    fn broker_config_changes_respect_the_update_mode() {
        use AlterOp::Set;
        let image = one_broker();
        let one = ConfigResource::broker(BrokerId(1));
        let all = ConfigResource::cluster_default();
        // `num.partitions` is read-only, `broker.own` is per broker, and `my.own` is unknown.
        for (resource, change, code) in [
            (&one, (Set, "num.partitions", "7"), 42),
            (&all, (Set, "num.partitions", "7"), 42),
            (&one, (Set, "log.cleaner.threads", "2"), 0),
            (&all, (Set, "log.cleaner.threads", "2"), 0),
            (&one, (Set, "log.cleaner.threads", "x"), 42),
            (&one, (Set, "broker.own", "2"), 0),
            (&all, (Set, "broker.own", "2"), 42),
            (&all, (Set, "ssl.keystore.location", "/x"), 42),
            (&one, (Set, "my.own", "1"), 0),
            (&one, (AlterOp::Delete, "num.partitions", "null"), 0),
        ] {
            assert_eq!(alter_code(&image, resource.clone(), change), code, "{change:?}");
        }

        let set = (Set, "log.cleaner.threads", "2");
        assert_eq!(alter_code(&image, ConfigResource::broker(BrokerId(9)), set), 102);
        let word = ConfigResource { kind: ResourceType::Broker, name: "x".into() };
        assert_eq!(alter_code(&image, word, set), 42);
    }

    #[test]
    fn lists_grow_and_shrink_from_their_default() {
        use AlterOp::{Append, Subtract};
        let image = create(&one_broker(), &[new_topic("a", 1, 1)]);
        let step = |image: &Image, op, value| {
            let decision =
                alter(image, ConfigResource::topic("a"), &[(op, "cleanup.policy", value)]);
            replay(image, &decision.records)
        };
        let policy =
            |image: &Image| image.topic_config("a").map(|all| all["cleanup.policy"].clone());

        let image = step(&image, Append, "compact");
        assert_eq!(policy(&image).as_deref(), Some("delete,compact"));
        let image = step(&image, Append, "compact");
        assert_eq!(policy(&image).as_deref(), Some("delete,compact"));
        let image = step(&image, Subtract, "delete");
        assert_eq!(policy(&image).as_deref(), Some("compact"));
        let image = step(&image, Subtract, "compact");
        assert_eq!(policy(&image).as_deref(), Some(""));
    }

    #[test]
    fn an_unchanged_value_gives_no_record_for_a_topic_and_one_for_a_broker() {
        let image = create(&one_broker(), &[configured("a", &[("retention.ms", Some("5"))])]);
        let same =
            alter(&image, ConfigResource::topic("a"), &[(AlterOp::Set, "retention.ms", "5")]);
        assert!(same.records.is_empty());

        let change = [(AlterOp::Set, "log.cleaner.threads", "2")];
        let first = alter(&image, ConfigResource::cluster_default(), &change);
        let image = replay(&image, &first.records);
        assert_eq!(alter(&image, ConfigResource::cluster_default(), &change).records.len(), 1);
    }

    #[test]
    fn alter_configs_removes_omitted_overrides() {
        let image = create(
            &one_broker(),
            &[configured("a", &[("retention.ms", Some("5")), ("cleanup.policy", Some("compact"))])],
        );
        let change = |name: &str, value: &str| AlterConfig {
            name: name.to_owned(),
            op: AlterOp::Set,
            value: Some(value.to_owned()),
        };
        let request = AlterResource {
            resource: ConfigResource::topic("a"),
            changes: vec![change("retention.ms", "6")],
        };

        let decision = alter_configs(&context(&image), std::slice::from_ref(&request), Mode::Apply);
        let after = replay(&image, &decision.records);
        let all: Vec<_> = after.topic_config("a").unwrap().iter().collect();
        assert_eq!(all, [(&"retention.ms".to_owned(), &"6".to_owned())]);

        let twice = alter_configs(&context(&image), &[request.clone(), request], Mode::Apply);
        assert!(twice.responses.iter().all(|response| response.as_ref().unwrap_err().code() == 42));
    }

    #[test]
    fn producer_ids_go_out_in_blocks_that_never_overlap() {
        let image = one_broker();
        let epoch = image.broker(BrokerId(1)).unwrap().epoch;
        let (first, records) = allocate_producer_ids(&image, BrokerId(1), epoch).unwrap();
        let image = replay(&image, &records);
        let (second, _) = allocate_producer_ids(&image, BrokerId(1), epoch).unwrap();
        assert_eq!((first.first, first.len), (0, 1000));
        assert_eq!(second.first, 1000);

        let stale = allocate_producer_ids(&image, BrokerId(1), epoch + 1).unwrap_err();
        assert_eq!(stale.code(), 77);
        let unknown = allocate_producer_ids(&image, BrokerId(2), 0).unwrap_err();
        assert_eq!(unknown.code(), 102);
    }

    #[test]
    fn topic_names_are_ascii_and_internal_topics_are_recognized() {
        assert!(check_topic_name("A-z_0.9").is_ok());
        assert!(check_topic_name("ä").is_err());
        assert!(is_internal_topic("__consumer_offsets") && !is_internal_topic("logs"));
    }

    fn update(name: &str, level: i16, upgrade_type: UpgradeType) -> FeatureUpdate {
        FeatureUpdate { name: name.to_owned(), level, upgrade_type }
    }

    fn new_cluster() -> Image {
        replay(&Image::empty(), &bootstrap(&Image::empty(), None, Some("1")))
    }

    fn update_all(image: &Image, updates: &[FeatureUpdate]) -> Result<FeatureDecision, Refusal> {
        update_features(image, 1, "1", updates, Mode::Apply)
    }

    #[test]
    fn feature_levels_change_together_or_not_at_all() {
        let image = new_cluster();
        let down = update("group.version", 0, UpgradeType::SafeDowngrade);
        let records = update_all(&image, std::slice::from_ref(&down)).unwrap().records;
        assert_eq!(records.len(), 1);
        assert_eq!(
            update_features(&image, 1, "1", std::slice::from_ref(&down), Mode::Validate),
            Ok(FeatureDecision::default())
        );

        let refused = update("transaction.version", 3, UpgradeType::Upgrade);
        assert_eq!(update_all(&image, &[down.clone(), refused]).unwrap_err().code(), 95);

        let image = replay(&image, &records);
        assert_eq!(image.feature_level("group.version"), 0);
        assert_eq!(update_all(&image, &[down]), Ok(FeatureDecision::default()), "no change");
    }

    #[test]
    fn all_features_of_a_release_upgrade_in_one_request() {
        // `kafka-features upgrade --release-version` requests these levels for 4.3 and 4.4.
        for (version, share) in [(30, 1), (33, 2)] {
            let levels = [
                ("eligible.leader.replicas.version", 1),
                ("group.version", 1),
                ("kraft.version", 1),
                ("metadata.version", version),
                ("share.version", share),
                ("streams.version", 1),
                ("transaction.version", 2),
            ];
            let updates = levels.map(|(name, level)| update(name, level, UpgradeType::Upgrade));

            let decision = update_all(&new_cluster(), &updates).unwrap();
            assert_eq!(decision.kraft_version, Some(1), "it is the quorum's own");
            let image = replay(&new_cluster(), &decision.records);
            for (name, level) in levels.iter().filter(|(name, _)| *name != KRAFT_VERSION) {
                assert_eq!(image.feature_level(name), *level, "{name}");
            }
        }
    }

    #[test]
    fn eligible_leader_replicas_are_on_in_a_new_cluster_and_can_be_enabled_in_an_old_one() {
        let new = new_cluster();
        assert_eq!(new.feature_level(ELR_VERSION), 1);
        assert!(
            new.cluster_config().is_none(),
            "the nodes' own min.insync.replicas stays in effect"
        );

        let off = update_all(&new, &[update(ELR_VERSION, 0, UpgradeType::SafeDowngrade)]);
        let old = replay(&new, &off.unwrap().records);
        let on = update_all(&old, &[update(ELR_VERSION, 1, UpgradeType::Upgrade)]);
        let image = replay(&old, &on.unwrap().records);
        assert_eq!(image.feature_level(ELR_VERSION), 1);
        assert_eq!(image.cluster_config().unwrap()["min.insync.replicas"], "1");
    }

    #[test]
    fn invalid_feature_update_is_rejected_with_kafkas_message() {
        use UpgradeType::{SafeDowngrade, UnsafeDowngrade, Upgrade};
        let image = new_cluster();

        // The messages come from Apache Kafka 4.3.1, except for the highest supported levels.
        for (name, level, kind, message) in [
            (
                "share.version",
                7,
                Upgrade,
                "Invalid update version 7 for feature share.version. Local controller 1 only \
                 supports versions 0-2",
            ),
            (
                "nope.version",
                1,
                Upgrade,
                "Invalid update version 1 for feature nope.version. Local controller 1 does not \
                 support this feature.",
            ),
            (
                "metadata.version",
                29,
                Upgrade,
                "Invalid update version 29 for feature metadata.version. Can't downgrade the version \
                 of this feature without setting the upgrade type to either safe or unsafe downgrade.",
            ),
            (
                "metadata.version",
                29,
                SafeDowngrade,
                "Unsupported metadata.version downgrade from 30 to 29. Refusing to perform the \
                 requested downgrade because it might delete metadata information.",
            ),
            (
                "metadata.version",
                29,
                UnsafeDowngrade,
                "Unsupported metadata.version downgrade from 30 to 29. Unsafe metadata downgrade is \
                 not supported in this version.",
            ),
        ] {
            let refusal = update_all(&image, &[update(name, level, kind)]).unwrap_err();
            let prefix =
                "The update failed for all features since the following feature had an error: ";
            assert_eq!(refusal.message.strip_prefix(prefix), Some(message));
        }
    }

    #[test]
    fn a_level_needs_every_registered_node() {
        let image = one_broker();
        let update = [update("share.version", 1, UpgradeType::Upgrade)];
        assert!(update_all(&image, &update).is_ok());

        for (max, text) in
            [(0, "does not support this feature."), (3, "only supports versions 2-3")]
        {
            let mut other = image.broker(BrokerId(1)).unwrap().features.clone();
            other.retain(|feature| feature.name != "share.version" || max > 0);
            for feature in &mut other {
                feature.min_supported_version = 2;
                feature.max_supported_version = max;
            }
            let record = RegisterControllerRecord {
                controller_id: BrokerId(7),
                incarnation_id: Uuid(7),
                zk_migration_ready: false,
                end_points: Vec::new(),
                features: other,
            };

            let image = replay(&image, &[record.into()]);
            let refusal = update_all(&image, &update).unwrap_err();
            assert!(refusal.message.ends_with(&format!("Controller 7 {text}")), "{refusal}");
        }
    }

    #[test]
    fn metadata_version_cannot_be_downgraded_past_a_record_change() {
        let image_at = |level| {
            let record =
                FeatureLevelRecord { name: METADATA_VERSION.to_owned(), feature_level: level };
            replay(&new_cluster(), &[record.into()])
        };
        let can_downgrade = |from, to| {
            let down = update(METADATA_VERSION, to, UpgradeType::SafeDowngrade);
            update_all(&image_at(from), &[down]).is_ok()
        };

        assert!(
            can_downgrade(29, 23) && !can_downgrade(29, 22),
            "4.0-IV1 has eligible leader replicas"
        );
        // Levels 32 and 33 changed the records, and level 31 did not.
        assert!(can_downgrade(31, 30) && !can_downgrade(32, 31) && !can_downgrade(33, 32));
    }

    #[test]
    fn bootstrap_uses_the_records_from_formatting() {
        let level = |name: &str, feature_level| {
            Record::from(FeatureLevelRecord { name: name.to_owned(), feature_level })
        };
        let formatted =
            vec![level(METADATA_VERSION, 24), level("eligible.leader.replicas.version", 1)];
        let records = bootstrap(&Image::empty(), Some(formatted), Some("2"));
        let image = replay(&Image::empty(), &records);

        assert_eq!(image.feature_level(METADATA_VERSION), 24);
        assert_eq!(image.feature_level(GROUP_VERSION), 0, "the bootstrap records omit it");
        assert_eq!(image.cluster_config().unwrap()["min.insync.replicas"], "2");
        assert!(bootstrap(&image, Some(Vec::new()), Some("1")).is_empty(), "it has begun");

        assert!(check_metadata_version(33).is_ok());
        assert!(check_metadata_version(34).unwrap_err().to_string().contains("newer"));
    }

    #[test]
    fn mutation_quota_is_checked_for_each_valid_topic() {
        let image = one_broker();
        let topics = [new_topic("a", 2, 1), new_topic("?", 5, 1), new_topic("b", 3, 1)];
        let mut requested = Vec::new();

        let decision = create_topics(&context(&image), &topics, Mode::Apply, &mut |count| {
            requested.push(count);
            requested.len() < 2
        });
        assert_eq!(requested, [2, 3], "what is refused anyway is not measured");
        let code =
            |index: usize| decision.responses[index].as_ref().map_or_else(Refusal::code, |_| 0);
        assert_eq!([code(0), code(1), code(2)], [0, 17, 89]);

        let image = replay(&image, &decision.records);
        let more = |total| NewPartitions { topic: "a".to_owned(), total, assignments: None };
        let mut requested = Vec::new();
        let mut refuse = |count| {
            requested.push(count);
            false
        };

        let grown = create_partitions(&context(&image), &[more(7)], Mode::Apply, &mut refuse);
        let deleted = delete_topics(&image, &[TopicRef::Name("a".to_owned())], &mut refuse);
        assert!(grown.records.is_empty() && deleted.records.is_empty());
        // Topic `a` has two partitions, so the requests would add five and delete two.
        assert_eq!(requested, [5, 2]);
    }
}
