//! The settings of a share group that partition leaders apply, and a cache of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_config::key::NumberKey;
use millrace_config::offset_reset::OffsetReset;
use millrace_config::setting;
use millrace_replication::config_key::parse_bool;
use millrace_replication::controller::SHARE_VERSION;
use millrace_replication::{ConfigResource, ImageDelta, ResourceType};
use millrace_share::WindowConfig;

use crate::context::Context;
use crate::coordinators::Coordinators;

/// The level of `share.version` that enables dead-letter topics.
const DEAD_LETTERS_FROM: i16 = 2;
/// The cache is emptied when it has this many groups.
const GROUPS_MAX: usize = 4096;

/// A group setting, and the broker settings with its default, its minimum and its maximum.
struct SettingKeys {
    group: &'static str,
    default: NumberKey,
    min: NumberKey,
    max: NumberKey,
}

const LOCK_DURATION: SettingKeys = SettingKeys {
    group: "share.record.lock.duration.ms",
    default: setting!("group.share.record.lock.duration.ms"),
    min: setting!("group.share.min.record.lock.duration.ms"),
    max: setting!("group.share.max.record.lock.duration.ms"),
};
const DELIVERY_LIMIT: SettingKeys = SettingKeys {
    group: "share.delivery.count.limit",
    default: setting!("group.share.delivery.count.limit"),
    min: setting!("group.share.min.delivery.count.limit"),
    max: setting!("group.share.max.delivery.count.limit"),
};
const RECORD_LOCKS: SettingKeys = SettingKeys {
    group: "share.partition.max.record.locks",
    default: setting!("group.share.partition.max.record.locks"),
    min: setting!("group.share.min.partition.max.record.locks"),
    max: setting!("group.share.max.partition.max.record.locks"),
};

#[derive(Debug)]
pub(super) struct Settings {
    pub window: WindowConfig,
    pub reset: OffsetReset,
    pub read_committed: bool,
    pub dead_letter_topic: String,
    /// Whether a dead letter has the key and the value of its record.
    pub copies_records: bool,
    /// The duration of a leader's lease. It ends before the controller fences a silent broker.
    pub lease_ms: u64,
}

impl Settings {
    fn of(cx: &Context, group: &str) -> Self {
        let view = cx.view();
        let overrides =
            cx.image.config(&ConfigResource { kind: ResourceType::Group, name: group.to_owned() });
        let text = |name: &str| {
            overrides.and_then(|overrides| overrides.get(name)).map_or("", |value| value.trim())
        };
        // The broker's bounds may have changed since the group's value was set.
        let number = |names: SettingKeys| match text(names.group).parse::<i64>() {
            Ok(value) => value.min(view.number(names.max)).max(view.number(names.min)),
            Err(_) => view.number(names.default),
        };

        let dead_letter_topic = text("errors.deadletterqueue.topic.name").to_owned();
        Self {
            window: WindowConfig {
                lock_ms: number(LOCK_DURATION).unsigned_abs(),
                delivery_limit: i16::try_from(number(DELIVERY_LIMIT)).unwrap_or(5),
                width_max: number(RECORD_LOCKS),
                allows_renewal: parse_bool(text("share.renew.acknowledge.enable")).unwrap_or(true),
                has_dead_letters: !dead_letter_topic.is_empty()
                    && cx.image.feature_level(SHARE_VERSION) >= DEAD_LETTERS_FROM,
            },
            reset: OffsetReset::parse(text("share.auto.offset.reset"))
                .unwrap_or(OffsetReset::Latest),
            read_committed: text("share.isolation.level").eq_ignore_ascii_case("read_committed"),
            dead_letter_topic,
            copies_records: parse_bool(text("errors.deadletterqueue.copy.record.enable"))
                .unwrap_or(false),
            lease_ms: view.unsigned(setting!("broker.session.timeout.ms")) / 2,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Cache {
    groups: BTreeMap<Arc<str>, Arc<Settings>>,
    feature_level: i16,
}

impl Cache {
    pub(super) fn get(&mut self, cx: &Context, group: &Arc<str>) -> &Arc<Settings> {
        if self.groups.len() >= GROUPS_MAX {
            self.groups.clear();
        }
        self.groups.entry(Arc::clone(group)).or_insert_with(|| Arc::new(Settings::of(cx, group)))
    }

    /// Empties the cache and returns true if a new image may have changed any settings.
    pub(super) fn invalidate(&mut self, cx: &Context, delta: &ImageDelta) -> bool {
        let feature_level = cx.image.feature_level(SHARE_VERSION);
        let is_changed = feature_level != self.feature_level || !delta.configs.is_empty();
        if is_changed {
            *self = Self { groups: BTreeMap::new(), feature_level };
        }
        is_changed
    }
}

impl Coordinators {
    /// Returns a share group's lock duration in ms.
    pub(crate) fn share_lock_ms(&mut self, cx: &Context, group: &Arc<str>) -> i32 {
        i32::try_from(self.shares.settings.get(cx, group).window.lock_ms).unwrap_or(i32::MAX)
    }
}
