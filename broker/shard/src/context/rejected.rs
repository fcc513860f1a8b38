//! Tracks the produced batches that are rejected for good, refused topics and failed logins, in
//! bounded memory and log volume.
//!
//! Clients choose the names, so their number and length are limited. Only a rejection costs anything.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_io::Mono;
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_replication::{Image, ImageDelta};
use millrace_wire::Uuid;
use tracing::warn;

use crate::context::{Context, PartitionId};
use crate::metrics::published::Published;
use crate::metrics::rejected::{RejectionKey, RejectionSeries, Rejections};
use crate::metrics::slowest::CLIENT_ID_CHARS_MAX;

/// A shard tracks this many series by name. Further rejections share one series without names.
const SERIES_MAX: usize = 128;
/// A series is forgotten this long after its latest rejection.
const RETENTION_MS: u64 = 15 * 60_000;
/// In each interval, a shard logs a series at most once, and at most [`LINES_MAX`] series.
const LOG_INTERVAL_MS: u64 = 60_000;
const LINES_MAX: usize = 20;
/// A node's metadata can be this far behind that from which a client has learned of a new partition.
const METADATA_LAG_MS: u64 = 3_000;
/// A longer topic name or cause is shortened. No valid topic name is that long.
const TEXT_BYTES_MAX: usize = 400;

/// The cause of a rejection for an unknown topic or partition.
pub(crate) const MISSING_PARTITION: &str = "the topic or the partition does not exist";

/// A batch, an unreadable request, the lookup of a topic or a login that was rejected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rejection<'a> {
    /// The topic, or an empty string if it is unknown.
    pub topic: &'a str,
    /// The client id and the address, unless the connection has closed.
    pub sender: Option<(&'a str, IpAddr)>,
    pub error: ErrorCode,
    pub cause: &'a str,
}

#[derive(Debug, Default)]
struct Tracked {
    series: RejectionSeries,
    /// The count of the series at its latest log line.
    logged_count: u64,
    next_line_at: Mono,
}

/// The recent rejections of one shard.
#[derive(Debug, Default)]
pub(super) struct RecentRejections {
    tracked: BTreeMap<RejectionKey, Tracked>,
    /// The rejections for missing partitions that may yet appear. Beyond [`SERIES_MAX`] they are dropped.
    unconfirmed: Vec<Unconfirmed>,
    /// Refused topics and failed logins have none, because they are logged where they occur.
    log_limit: Option<LogLimit>,
    /// Whether the series differ from the published ones.
    is_changed: bool,
}

#[derive(Debug)]
struct Unconfirmed {
    at: Mono,
    topic: String,
    /// The id is zero if the request has named the topic.
    partition: PartitionId,
    sender: Option<(String, IpAddr)>,
    error: ErrorCode,
    cause: String,
}

#[derive(Debug, Default)]
struct LogLimit {
    interval_end: Mono,
    lines: usize,
}

impl LogLimit {
    /// Logs the rejections of a series since its previous line, unless a limit postpones that.
    fn log(&mut self, now: Mono, key: &RejectionKey, tracked: &mut Tracked) {
        if now >= self.interval_end {
            *self = Self { interval_end: now.plus_ms(LOG_INTERVAL_MS), lines: 0 };
        }
        let batches = tracked.series.count - tracked.logged_count;
        if batches == 0 || now < tracked.next_line_at || self.lines == LINES_MAX {
            return;
        }

        self.lines += 1;
        tracked.logged_count = tracked.series.count;
        tracked.next_line_at = now.plus_ms(LOG_INTERVAL_MS);
        warn!(
            target: target::REQUESTS,
            event = "records_rejected",
            topic = key.topic,
            client_id = key.client_id,
            host = tracked.series.host.map(tracing::field::display),
            error = key.error,
            batches,
            "rejected records: {}",
            tracked.series.cause
        );
    }
}

impl RecentRejections {
    /// Returns an empty table that also logs its series.
    pub(super) fn logged() -> Self {
        Self { log_limit: Some(LogLimit::default()), ..Self::default() }
    }

    fn add(&mut self, now: Mono, rejection: Rejection<'_>) {
        let Rejection { topic, sender, error, mut cause } = rejection;
        let client_id = sender.map_or("", |(client_id, _)| client_id);
        let mut host = sender.map(|(_, host)| host.to_canonical());
        let mut key = RejectionKey {
            topic: shortened(topic, TEXT_BYTES_MAX).to_owned(),
            client_id: shortened(client_id, CLIENT_ID_CHARS_MAX).to_owned(),
            error: error.name(),
        };
        if self.tracked.len() >= SERIES_MAX && !self.tracked.contains_key(&key) {
            key = RejectionKey::default();
            host = None;
            cause = "there are too many topics and clients to name";
        }

        let tracked = self.tracked.entry(key.clone()).or_default();
        tracked.series.count += 1;
        tracked.series.latest_at = now;
        tracked.series.host = host;
        shortened(cause, TEXT_BYTES_MAX).clone_into(&mut tracked.series.cause);

        self.is_changed = true;
        if let Some(log_limit) = &mut self.log_limit {
            log_limit.log(now, &key, tracked);
        }
    }

    /// Keeps a rejection until [`Self::confirm_missing`] checks its partition.
    fn add_unconfirmed(&mut self, now: Mono, rejection: Rejection<'_>, partition: PartitionId) {
        let Rejection { topic, sender, error, cause } = rejection;
        if self.unconfirmed.len() < SERIES_MAX {
            self.unconfirmed.push(Unconfirmed {
                at: now,
                topic: shortened(topic, TEXT_BYTES_MAX).to_owned(),
                partition,
                sender: sender
                    .map(|(id, host)| (shortened(id, CLIENT_ID_CHARS_MAX).to_owned(), host)),
                error,
                cause: cause.to_owned(),
            });
        }
    }

    /// Adds the rejections whose partitions have not appeared in time, and returns their number.
    fn confirm_missing(&mut self, now: Mono, image: &Image) -> u64 {
        let is_due = |unconfirmed: &mut Unconfirmed| unconfirmed.at.plus_ms(METADATA_LAG_MS) <= now;
        let due: Vec<_> = self.unconfirmed.extract_if(.., is_due).collect();

        let mut confirmed = 0;
        for Unconfirmed { topic, partition, sender, error, cause, .. } in due {
            // A new topic with the name of a deleted one does not accept the old id.
            let known = if partition.topic.is_zero() {
                image.topic(&topic)
            } else {
                image.topic_by_id(partition.topic)
            };
            if known.and_then(|known| known.partition(partition.index)).is_none() {
                let sender = sender.as_ref().map(|(client_id, host)| (client_id.as_str(), *host));
                self.add(now, Rejection { topic: &topic, sender, error, cause: &cause });
                confirmed += 1;
            }
        }
        confirmed
    }

    fn publish(&mut self, now: Mono, published: &Published<Rejections>) {
        self.maintain(now);
        if !self.is_changed {
            return;
        }

        let series =
            self.tracked.iter().map(|(key, tracked)| (key.clone(), tracked.series.clone()));
        // If a reader holds the lock right now, the next call publishes them.
        self.is_changed = !published.publish(Arc::new(series.collect_tree()));
    }

    /// Writes the postponed log lines, and forgets old series.
    fn maintain(&mut self, now: Mono) {
        if let Some(log_limit) = &mut self.log_limit {
            // The series that has waited longest for a line comes first, so that none is starved.
            let mut by_wait: Vec<_> = self.tracked.iter_mut().collect();
            by_wait.sort_shared_by_key(|(_, tracked)| tracked.next_line_at);
            for (key, tracked) in by_wait {
                log_limit.log(now, key, tracked);
            }
        }

        let count = self.tracked.len();
        self.tracked.retain(|_, tracked| now < tracked.series.latest_at.plus_ms(RETENTION_MS));

        // A full table drops its older half, so that a burst of names does not hide later ones.
        if self.tracked.len() >= SERIES_MAX {
            let mut by_age: Vec<_> = std::mem::take(&mut self.tracked).into_iter().collect();
            by_age.sort_shared_by_key(|(_, tracked)| tracked.series.latest_at);
            self.tracked.extend(by_age.into_iter().skip(SERIES_MAX / 2));
        }
        self.is_changed |= self.tracked.len() != count;
    }
}

/// The names of the latest [`SERIES_MAX`] deleted topics, because producers send only their ids.
#[derive(Debug, Default)]
pub(crate) struct DeletedTopics(VecDeque<(Uuid, Arc<str>)>);

impl DeletedTopics {
    pub(crate) fn apply(&mut self, delta: &ImageDelta) {
        for topic in &delta.deleted_topics {
            self.0.truncate(SERIES_MAX - 1);
            self.0.push_front((topic.id, Arc::clone(&topic.name)));
        }
    }

    /// Returns the name that a topic had, or else its id as text.
    pub(crate) fn name_of(&self, id: Uuid) -> String {
        let deleted = self.0.iter().find(|(deleted_id, _)| *deleted_id == id);
        deleted.map_or_else(|| id.to_string(), |(_, name)| name.to_string())
    }
}

fn shortened(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

impl Context {
    /// Counts and logs a rejection that the producer will not repair by a retry.
    #[cold]
    pub(crate) fn report_rejection(&mut self, rejection: Rejection<'_>) {
        self.counters.produce_rejections.add(1);
        self.rejected.add(self.now.mono, rejection);
    }

    /// Reports a rejection later, if its partition is still missing then. The producer retries, which
    /// succeeds if the partition is new, and ends in a timeout if it was deleted or never existed.
    #[cold]
    pub(crate) fn report_missing_partition(
        &mut self,
        rejection: Rejection<'_>,
        partition: PartitionId,
    ) {
        let rejection = Rejection { cause: MISSING_PARTITION, ..rejection };
        self.rejected.add_unconfirmed(self.now.mono, rejection, partition);
    }

    /// Counts a topic that a Metadata response refuses. A missing one counts if it stays missing.
    #[cold]
    pub(crate) fn report_refused_topic(&mut self, refusal: Rejection<'_>) {
        if refusal.error == ErrorCode::UnknownTopicOrPartition {
            let first_partition = PartitionId::new(Uuid::ZERO, 0);
            self.refused_topics.add_unconfirmed(self.now.mono, refusal, first_partition);
        } else {
            self.refused_topics.add(self.now.mono, refusal);
        }
    }

    /// Counts a failed login by its client.
    #[cold]
    pub(crate) fn report_failed_login(&mut self, failure: Rejection<'_>) {
        self.failed_logins.add(self.now.mono, failure);
    }

    /// Counts a failed TLS handshake. The client has sent no id yet, so its address names the series.
    #[cold]
    pub(crate) fn report_failed_handshake(&mut self, host: IpAddr, cause: &str) {
        let address = host.to_canonical().to_string();
        let sender = Some((address.as_str(), host));
        let failure = Rejection { topic: "", sender, error: ErrorCode::NetworkException, cause };
        self.failed_handshakes.add(self.now.mono, failure);
    }

    /// Publishes the recent rejections. It is called once in each checkpoint interval.
    pub(crate) fn publish_rejections(&mut self) {
        let now = self.now.mono;
        let confirmed = self.rejected.confirm_missing(now, &self.image);
        self.counters.produce_rejections.add(confirmed);
        self.rejected.publish(now, &self.counters.rejected);

        self.refused_topics.confirm_missing(now, &self.image);
        self.refused_topics.publish(now, &self.counters.refused_topics);
        self.failed_logins.publish(now, &self.counters.failed_logins);
        self.failed_handshakes.publish(now, &self.counters.failed_handshakes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reject(recent: &mut RecentRejections, at_ms: u64, topic: &str) {
        let error = ErrorCode::InvalidRecord;
        recent.add(Mono(0).plus_ms(at_ms), Rejection { topic, sender: None, error, cause: topic });
    }

    fn logged(recent: &RecentRejections) -> u64 {
        recent.tracked.values().map(|tracked| tracked.logged_count).sum()
    }

    #[test]
    fn a_series_is_logged_at_once_then_summarized_and_finally_forgotten() {
        let mut recent = RecentRejections::logged();
        for at_ms in 0..100 {
            reject(&mut recent, at_ms, "logs");
        }
        recent.maintain(Mono(0).plus_ms(LOG_INTERVAL_MS - 1));
        assert_eq!(logged(&recent), 1);

        recent.maintain(Mono(0).plus_ms(LOG_INTERVAL_MS));
        assert_eq!(logged(&recent), 100);

        recent.maintain(Mono(0).plus_ms(100 + RETENTION_MS));
        assert!(recent.tracked.is_empty());
    }

    #[test]
    fn a_flood_of_names_is_bounded_and_does_not_hide_a_later_one() {
        let mut recent = RecentRejections::logged();
        for number in 0..5_000 {
            reject(&mut recent, number, &format!("{number}{}", "é".repeat(1_000)));
        }
        assert_eq!(recent.tracked.len(), SERIES_MAX + 1);
        assert_eq!(recent.tracked.values().map(|tracked| tracked.series.count).sum::<u64>(), 5_000);
        assert!(recent.tracked.keys().all(|key| key.topic.len() <= TEXT_BYTES_MAX));
        assert_eq!(logged(&recent), LINES_MAX as u64);

        recent.maintain(Mono(0).plus_ms(5_000));
        reject(&mut recent, 5_001, "later");
        assert!(recent.tracked.keys().any(|key| key.topic == "later"));
    }
}
