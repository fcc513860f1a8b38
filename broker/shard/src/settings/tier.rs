//! The broker's settings for tiered storage.

use millrace_collections::CollectTree as _;
use millrace_config::layers::any_key;
use millrace_config::setting;
use millrace_config::tables::TOPIC;
use millrace_config::view::{Source, View};
use millrace_replication::controller::tier::{MANAGED, VALIDATED};
use millrace_replication::{BrokerId, Image};
use millrace_store::URL;
use millrace_tier::defaults::{DELETING, Defaults};
use millrace_tier::{Quota, Settings};

use crate::setup::Setup;
use crate::shared::memory::Memory;

/// Returns the settings of each of `shards` shards, if a store is configured.
pub fn settings(view: &View<'_>, shards: u16, memory: &Memory) -> Option<Settings> {
    view.text_not_empty(setting!(URL))?;

    // The shards together run about one upload for every two copier threads.
    let uploads = view
        .unsigned(setting!("remote.log.manager.copier.thread.pool.size"))
        .div_ceil(2 * u64::from(shards));
    Some(Settings {
        chunk_bytes: millrace_tier::CHUNK_BYTES,
        part_bytes: millrace_tier::PART_BYTES,
        object_bytes: view.unsigned(setting!("millrace.tier.object.bytes")),
        provisional_bytes: 1 << 20,
        provisional_max: usize::try_from(
            view.unsigned(setting!("millrace.tier.provisional.segments.max")),
        )
        .unwrap_or(0),
        audit_interval_ms: view.unsigned(setting!("millrace.tier.audit.interval.ms")),
        page_entries: millrace_tier::PAGE_ENTRIES,
        uploads_max: usize::try_from(uploads).unwrap_or(1),
        cache_bytes: view.unsigned(setting!("millrace.tier.cache.bytes")) / u64::from(shards),
        upload_interval_ms: view.unsigned(setting!("millrace.tier.upload.interval.ms")),
        task_interval_ms: view.unsigned(setting!("remote.log.manager.task.interval.ms")),
        backoff_ms: (
            view.unsigned(setting!("remote.log.manager.task.retry.backoff.ms")),
            view.unsigned(setting!("remote.log.manager.task.retry.backoff.max.ms")),
        ),
        sweep_delay_ms: view.unsigned(setting!("millrace.tier.sweep.delay.ms")),
        backup_retention_ms: view.unsigned(setting!("millrace.tier.backup.retention.ms")),
        lookup_timeout_ms: view.unsigned(setting!("remote.list.offsets.request.timeout.ms")),
        upload_quota: Quota::default(),
        fetch_quota: Quota::default(),
        upload_memory: memory.tier_uploads.clone(),
        download_memory: memory.tier_downloads.clone(),
    })
}

/// Returns whether a dynamic broker setting must stay out of the store. As in DescribeConfigs, an
/// unknown one counts as secret.
pub(crate) fn is_secret(name: &str) -> bool {
    if let Some(key) = any_key(name) {
        return key.is_sensitive();
    }

    // The cluster keeps some of its own state as settings, which are in no table.
    let is_internal = name.starts_with(MANAGED)
        || name.starts_with(millrace_replication::loss::SETTING)
        || millrace_mirror::is_definition(name);
    !is_internal
}

/// Returns the broker's defaults against which the controller validates tiered topics.
pub(crate) fn topic_defaults(setup: &Setup, image: &Image) -> Vec<(&'static str, String)> {
    if setup.tier.is_none() {
        return Vec::new();
    }

    let view = super::topic_config::view(setup, image);
    VALIDATED
        .into_iter()
        .filter_map(|name| Some((name, view.all_of_topic(None, name).into_iter().next()?.value)))
        .collect()
}

/// Returns the settings that a restore needs besides the metadata, once the broker is registered.
/// They are those set for this broker alone, and all topic defaults that decide what is deleted.
pub(crate) fn broker_defaults(setup: &Setup, image: &Image) -> Option<Defaults> {
    const BROKER_SETTINGS: [&str; 3] =
        ["log.cleaner.enable", "offsets.retention.minutes", "producer.id.expiration.ms"];

    let broker_epoch = image.broker(BrokerId(setup.node_id))?.epoch;
    let view = super::topic_config::view(setup, image);
    let is_own = |source| matches!(source, Source::StaticBroker | Source::DynamicBroker);

    let topic = TOPIC.iter().filter_map(|key| {
        let effective = view.all_of_topic(None, key.name).into_iter().next()?;
        let is_deleting = DELETING.iter().any(|(name, _)| *name == key.name);
        (is_deleting || is_own(effective.source)).then(|| (key.name.to_owned(), effective.value))
    });
    let broker = BROKER_SETTINGS.into_iter().filter_map(|name| {
        let effective = view.all(name).into_iter().next()?;
        is_own(effective.source).then(|| (name.to_owned(), effective.value))
    });
    Some(Defaults { broker_epoch, topic: topic.collect_tree(), broker: broker.collect_tree() })
}
