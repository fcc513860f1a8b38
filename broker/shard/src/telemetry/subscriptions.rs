//! Matches clients against the `CLIENT_METRICS` resources.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_config::resources::CLIENT_FIELDS;
use millrace_engine::crc::crc32c;
use millrace_logging::target;
use millrace_properties::split_list;
use millrace_replication::image::Overrides;
use millrace_replication::{Image, ResourceType};
use millrace_text::pattern::compile_anchored;
use millrace_wire::Uuid;
use regex::Regex;
use tracing::warn;

/// The default push interval, which is also the longest that a client gets.
const INTERVAL_MS: u64 = 300_000;
const ALL: &str = "*";
/// The size limit of a compiled pattern.
const PATTERN_BYTES_MAX: usize = 1 << 20;

/// A client instance as its first request showed it.
#[derive(Debug, Default)]
pub struct Identity {
    /// The client instance id of KIP-714.
    pub instance: Uuid,
    /// The values of [`CLIENT_FIELDS`].
    pub fields: [String; CLIENT_FIELDS.len()],
    /// The name of the principal.
    pub user: String,
}

/// The union of the resources that match one client.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subscription {
    pub id: i32,
    /// The prefixes of the requested metrics' names.
    pub metrics: Vec<Arc<str>>,
    pub interval_ms: u64,
}

#[derive(Debug)]
struct Resource {
    metrics: Vec<Arc<str>>,
    interval_ms: u64,
    /// The patterns by the index of their field. All must match.
    patterns: BTreeMap<usize, Regex>,
}

#[derive(Debug, Default)]
pub(super) struct Subscriptions(Vec<Resource>);

impl Subscriptions {
    pub(super) fn of(image: &Image) -> Self {
        let all = image.configs().filter(|(resource, settings)| {
            resource.kind == ResourceType::ClientMetrics && !settings.is_empty()
        });

        let parsed = all.filter_map(|(resource, settings)| {
            let report = |(selector, reason): &(&str, String)| {
                warn!(
                    target: target::CONFIG,
                    "client metrics subscription {} matches no client, because of '{selector}': \
                     {reason}",
                    resource.name
                );
            };
            Resource::parse(settings).inspect_err(report).ok()
        });
        Self(parsed.collect())
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Merges the subscriptions that match a client: all their metrics, at the shortest interval.
    pub(super) fn of_client(&self, client: &Identity) -> Subscription {
        let mut metrics = Vec::new();
        let mut seen = BTreeSet::new();
        let mut interval_ms = INTERVAL_MS;
        for resource in self.0.iter().filter(|resource| resource.matches(client)) {
            metrics
                .extend(resource.metrics.iter().filter(|metric| seen.insert(&***metric)).cloned());
            interval_ms = interval_ms.min(resource.interval_ms);
        }
        if seen.contains(ALL) {
            metrics = vec![ALL.into()];
        }

        // The id equals Kafka's, so that a client can push to any broker of a mixed cluster.
        sort_as_java_hash_set(&mut metrics);
        let checksum = crc32c(format!("[{}]{interval_ms}", metrics.join(", ")).as_bytes());
        let instance = client.instance.0.to_be_bytes();
        let (words, _) = instance.as_chunks();
        let id = words.iter().fold(checksum, |id, word| id ^ u32::from_be_bytes(*word));
        Subscription { id: id.cast_signed(), metrics, interval_ms }
    }
}

impl Resource {
    fn matches(&self, client: &Identity) -> bool {
        self.patterns.iter().all(|(field, pattern)| pattern.is_match(&client.fields[*field]))
    }

    /// The error has the selector that cannot be compiled.
    fn parse(settings: &Overrides) -> Result<Self, (&str, String)> {
        let list =
            |name: &str| split_list(settings.get(name).map_or("", String::as_str)).into_iter();
        let selectors = list("match").filter(|selector| !selector.is_empty());
        let interval_ms = settings.get("interval.ms").and_then(|text| text.trim().parse().ok());
        Ok(Self {
            metrics: list("metrics").map(Arc::from).collect(),
            interval_ms: interval_ms.unwrap_or(INTERVAL_MS).max(1),
            patterns: selectors
                .map(|selector| compile(selector).map_err(|reason| (selector, reason)))
                .collect::<Result<_, _>>()?,
        })
    }
}

/// Compiles `FIELD=PATTERN`. The pattern must match the whole value.
/// Returns the field's index in [`CLIENT_FIELDS`] with the pattern.
fn compile(selector: &str) -> Result<(usize, Regex), String> {
    let (field, pattern) = selector.split_once('=').ok_or("it is not FIELD=PATTERN")?;
    let index = CLIENT_FIELDS.iter().position(|name| *name == field.trim());
    let pattern = compile_anchored(pattern.trim(), PATTERN_BYTES_MAX);
    Ok((index.ok_or("the field is unknown")?, pattern.map_err(|error| error.to_string())?))
}

/// Sorts strings into the order in which a `java.util.HashSet` iterates over them.
fn sort_as_java_hash_set(items: &mut [Arc<str>]) {
    // The set has at least 16 buckets, and doubles them when it is more than three quarters full.
    let buckets = (items.len() * 4).div_ceil(3).next_power_of_two().max(16);
    items.sort_by_cached_key(|item| {
        // This is `String.hashCode`, whose upper half the set then mixes into the lower one.
        let hash = item
            .encode_utf16()
            .fold(0_u32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()));
        (hash ^ hash >> 16) as usize % buckets
    });
}
