//! The batches that were rejected for good, refused topics and failed logins, by topic, client and error.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use millrace_collections::SharedSort as _;
use millrace_io::Mono;

use crate::metrics::counters::Counters;

/// A node has at most this many findings of rejections, and one for all others.
const FINDINGS_MAX: usize = 20;
/// Fewer failed logins of a client may be typing errors. A shipper retries without end.
const FAILED_LOGINS_MIN: u64 = 5;

/// What was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionKind {
    /// A batch of a Produce request.
    Batch,
    /// A topic of a Metadata request.
    Topic,
    /// A SASL login.
    Login,
    /// A TLS handshake.
    Handshake,
}

/// What a series of rejections has in common. All fields are empty for those beyond a shard's limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RejectionKey {
    /// The topic, which is empty if the request could not be read.
    pub topic: String,
    /// The `client.id` of the request.
    pub client_id: String,
    /// The name of the error code.
    pub error: &'static str,
}

/// A series of rejections, with the details of the latest one.
#[derive(Clone, Debug, Default)]
pub struct RejectionSeries {
    /// The number of rejections.
    pub count: u64,
    /// The time of the latest one.
    pub latest_at: Mono,
    /// The client's address, unless its connection had closed.
    pub host: Option<IpAddr>,
    /// The error message of the latest one.
    pub cause: String,
}

/// The recent rejections of a shard or a node.
pub(crate) type Rejections = BTreeMap<RejectionKey, RejectionSeries>;

/// Combines the rejections of all shards.
pub fn of_node(shards: &[&Counters], kind: RejectionKind) -> Rejections {
    let mut combined = Rejections::new();
    for shard in shards {
        let published = match kind {
            RejectionKind::Batch => &shard.rejected,
            RejectionKind::Topic => &shard.refused_topics,
            RejectionKind::Login => &shard.failed_logins,
            RejectionKind::Handshake => &shard.failed_handshakes,
        };
        for (key, series) in published.read().iter() {
            let sum = combined.entry(key.clone()).or_default();
            let count = sum.count + series.count;
            if series.latest_at >= sum.latest_at {
                sum.clone_from(series);
            }
            sum.count = count;
        }
    }
    combined
}

/// Returns a summary of each series, beginning with the longest.
pub(super) fn summaries(shards: &[&Counters], kind: RejectionKind) -> Vec<String> {
    let mut rejected = of_node(shards, kind);
    if matches!(kind, RejectionKind::Login | RejectionKind::Handshake) {
        rejected.retain(|_, series| series.count >= FAILED_LOGINS_MIN);
    }

    let unnamed = rejected.remove(&RejectionKey::default());
    let mut ranked: Vec<_> = rejected.into_iter().collect();
    ranked.sort_shared_by_key(|(_, series)| Reverse(series.count));

    let omitted = ranked.iter().skip(FINDINGS_MAX).map(|(_, series)| series).chain(&unnamed);
    let omitted: u64 = omitted.map(|series| series.count).sum();

    let subject = match kind {
        RejectionKind::Batch => "rejected batches",
        RejectionKind::Topic => "refused metadata requests",
        RejectionKind::Login => "failed logins",
        RejectionKind::Handshake => "failed TLS handshakes",
    };
    let named = ranked.iter().take(FINDINGS_MAX).map(|(key, series)| {
        let RejectionKey { topic, client_id, error } = key;
        let RejectionSeries { count, host, cause, .. } = series;
        if kind == RejectionKind::Handshake {
            return format!("{subject} ({count}) from {client_id} {cause}");
        }

        let topic = if topic.is_empty() { String::new() } else { format!(" for topic {topic}") };
        let host = host.map_or_default(|host| format!(" at {host}"));
        format!("{subject} ({count}){topic} from client {client_id:?}{host}: {error}: {cause}")
    });
    let others = (omitted > 0).then(|| format!("further {subject} ({omitted})"));
    named.chain(others).collect()
}
