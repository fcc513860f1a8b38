//! Brokers with different files derive the same values.

use std::sync::Arc;

use millrace_replication::ImageDraft;
use millrace_replication::record::RegisterBrokerRecord;
use millrace_wire::Uuid;

use super::*;
use crate::Statics;
use crate::tables::{TOPIC, broker_key, topic_synonym};

const RETENTION: &str = "log.retention.ms";
const HOURS: &str = "log.retention.hours";
const HOUR: &str = "3600000";
const WEEK: &str = "604800000";
const MONTH: &str = "2592000000";

/// Brokers that register one after the other. Broker `n` has `files[n]`.
#[derive(Default)]
struct Cluster {
    image: Arc<Image>,
    files: Vec<Statics>,
}

impl Cluster {
    /// Starts a broker for each value of the setting. The empty value leaves it out.
    fn with(name: &str, values: &[&str]) -> Self {
        let mut cluster = Self::default();
        for (id, value) in values.iter().enumerate() {
            cluster.start(id, name, value);
        }
        cluster
    }

    fn start(&mut self, id: usize, name: &str, value: &str) {
        self.files.resize_with(self.files.len().max(id + 1), Statics::default);
        self.files[id] = Statics::of(Some((name, value)).filter(|(_, value)| !value.is_empty()));

        self.replay(&Record::RegisterBroker(RegisterBrokerRecord {
            broker_id: BrokerId(i32::try_from(id).unwrap()),
            is_migrating_zk_broker: false,
            incarnation_id: Uuid::ZERO,
            broker_epoch: 0,
            end_points: Vec::new(),
            features: declarations(&self.view(id)),
            rack: None,
            fenced: false,
            in_controlled_shutdown: false,
            log_dirs: Vec::new(),
            cordoned_log_dirs: None,
        }));
    }

    fn set(&mut self, broker: &str, name: &str, value: &str) {
        self.replay(&Record::Config(ConfigRecord {
            resource_type: ResourceType::Broker.id(),
            resource_name: broker.to_owned(),
            name: name.to_owned(),
            value: Some(value.to_owned()),
        }));
    }

    fn replay(&mut self, record: &Record) {
        let mut draft = ImageDraft::new(&self.image);
        draft.replay(self.image.offset() + 1, record).unwrap();
        self.image = draft.finish().0;
    }

    fn view(&self, id: usize) -> View<'_> {
        let own_id = BrokerId(i32::try_from(id).unwrap());
        View::in_cluster(&self.files[id], &self.image, own_id, true)
    }

    /// Returns the value on which all brokers agree.
    fn value(&self, name: &'static str) -> String {
        let values: Vec<_> =
            (0..self.files.len()).map(|id| self.view(id).all(name).remove(0).value).collect();
        assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
        values[0].clone()
    }
}

#[test]
fn the_table_is_sorted_and_has_every_default_for_topics() {
    assert!(SHARED.is_sorted_by_key(|(name, _)| name));
    assert!(SHARED.iter().all(|(name, _)| broker_key(name).is_some()));
    for name in TOPIC.iter().filter_map(|key| topic_synonym(key.name)) {
        assert!(SHARED.iter().any(|(shared, _)| *shared == name), "{name}");
    }
}

#[test]
fn the_value_that_deletes_least_applies() {
    for (name, values, expected) in [
        (RETENTION, [MONTH, HOUR, MONTH], MONTH),
        (RETENTION, [HOUR, "-1", MONTH], "-1"),
        ("millrace.retention.disk.percent", ["80", "8", "80"], "80"),
        ("millrace.retention.disk.percent", ["80", "0", "80"], "0"),
        ("millrace.durability", ["page-cache", "group-commit", "auto"], "group-commit"),
        ("log.cleanup.policy", ["compact,delete", "delete", "delete"], "delete"),
        ("log.cleanup.policy", ["compact", "delete", "delete"], ""),
        ("unclean.leader.election.enable", ["true", "false", "true"], "false"),
    ] {
        let cluster = Cluster::with(name, &values);
        assert_eq!(cluster.value(name), expected, "{name} {values:?}");
        assert_eq!(disagreements(&cluster.view(0)).len(), 1, "{name} {values:?}");
    }
}

#[test]
fn added_brokers_without_the_setting_change_nothing() {
    for (hours, expected) in [("720", MONTH), ("1", HOUR)] {
        let mut cluster = Cluster::with(HOURS, &[hours, "", "", ""]);
        cluster.start(0, HOURS, hours);

        assert_eq!(cluster.value(RETENTION), expected);
        assert!(disagreements(&cluster.view(1)).is_empty());
    }
}

#[test]
fn a_value_that_deletes_more_than_the_default_needs_most_brokers() {
    let mut cluster = Cluster::with(HOURS, &["", "1", ""]);
    assert_eq!(cluster.value(RETENTION), WEEK);
    assert_eq!(
        disagreements(&cluster.view(0)),
        ["log.retention.ms: '3600000' on node 1; '604800000' applies until most brokers set it"]
    );

    cluster.start(2, HOURS, "1");
    assert_eq!(cluster.value(RETENTION), HOUR);
}

#[test]
fn editing_all_files_changes_the_value_with_the_last_restart() {
    let mut cluster = Cluster::with(HOURS, &["720"; 3]);
    for (hours, before, after) in [("1", MONTH, HOUR), ("", HOUR, WEEK)] {
        for id in 0..3 {
            assert_eq!(cluster.value(RETENTION), before);
            cluster.start(id, HOURS, hours);
        }
        assert_eq!(cluster.value(RETENTION), after);
    }
}

#[test]
fn only_a_dynamic_value_for_all_brokers_overrides_the_files() {
    let mut cluster = Cluster::with(HOURS, &["720"; 3]);
    cluster.set("1", RETENTION, "1000");
    assert_eq!(cluster.value(RETENTION), MONTH);

    cluster.set("", RETENTION, HOUR);
    assert_eq!(cluster.value(RETENTION), HOUR);
}

#[test]
fn the_last_broker_with_a_protective_value_leaves_it_behind() {
    let records = |hours| keep_values_of(&Cluster::with(HOURS, hours).view(1), BrokerId(0));

    let kept = records(&["720", "", ""]);
    assert!(matches!(&kept[..], [Record::Config(kept)] if kept.value.as_deref() == Some(MONTH)));
    assert!(records(&["720", "", "720"]).is_empty());
    assert!(records(&["1", "", ""]).is_empty());
}
