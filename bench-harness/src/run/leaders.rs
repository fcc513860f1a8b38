//! Tracks the partition leaders of a run's topic.
//!
//! Metadata is requested only after an error, because metadata for thousands of partitions would
//! distort the measurement. A thread that gets an error or cannot reach a leader triggers a refresh
//! on a separate thread, which may block.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use millrace_client::Security;
use millrace_net::ErrorCode;

use super::broker::{Broker, Topic};
use super::topics::Topics;

/// The current leaders and the thread that refreshes them.
#[derive(Debug)]
pub(crate) struct Leaders {
    cache: Arc<Cache>,
    refresh_requests: SyncSender<()>,
}

/// A snapshot of the leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Map {
    /// The addresses of all brokers that have been leaders. Their indices are stable.
    pub brokers: Vec<String>,
    /// The index of each partition's leader, or of its previous leader while it has none.
    pub leaders: Vec<usize>,
    /// The number of earlier snapshots.
    version: u64,
}

#[derive(Debug)]
struct Cache {
    map: Mutex<Arc<Map>>,
    /// A copy of the map's version, which can be read without the lock.
    version: AtomicU64,
}

/// The minimum time between two metadata requests, like Kafka's `retry.backoff.ms`.
const BACKOFF: Duration = Duration::from_millis(100);

/// The ListOffsets timestamp of a log's start.
pub(super) const EARLIEST: i64 = -2;
/// The ListOffsets timestamp of a log's end.
pub(super) const LATEST: i64 = -1;

impl Leaders {
    /// Starts tracking the topics `names`, whose partitions must all have leaders. The thread exits
    /// when this is dropped.
    pub(super) fn follow(names: Vec<String>, topic: &Topic, security: &Security) -> Result<Self> {
        let mut map = Map { leaders: vec![0; topic.leaders.len()], ..Map::default() };
        map.update(topic);
        let cache = Arc::new(Cache { map: Mutex::new(Arc::new(map)), version: AtomicU64::new(0) });

        // The capacity of one merges the requests that arrive during a refresh.
        let (refresh_requests, receiver) = sync_channel(1);
        let thread_cache = Arc::clone(&cache);
        let brokers = topic.brokers.clone();
        let security = security.clone();
        std::thread::Builder::new().name("leaders".to_owned()).spawn(move || {
            thread_cache.refresh_on_request(&receiver, &names, brokers, &security);
        })?;
        Ok(Self { cache, refresh_requests })
    }

    /// Returns the latest snapshot.
    pub(crate) fn map(&self) -> Arc<Map> {
        Arc::clone(&self.cache.map())
    }

    /// Returns the latest snapshot if a leader has changed since `old`.
    pub(crate) fn newer_than(&self, old: &Map) -> Option<Arc<Map>> {
        (self.cache.version.load(Ordering::Acquire) != old.version).then(|| self.map())
    }

    /// Triggers a refresh if a partition's error code indicates a leader change.
    pub(crate) fn on_error(&self, code: i16) {
        let leader_changes = [
            ErrorCode::NotLeaderOrFollower,
            ErrorCode::LeaderNotAvailable,
            ErrorCode::UnknownTopicOrPartition,
            ErrorCode::KafkaStorageError,
        ];
        if leader_changes.iter().any(|error| error.code() == code) {
            self.request_refresh();
        }
    }

    /// Triggers a refresh if the unreachable broker with index `broker` leads a partition.
    pub(crate) fn on_unreachable(&self, broker: usize) {
        if self.map().leaders.contains(&broker) {
            self.request_refresh();
        }
    }

    fn request_refresh(&self) {
        // If the channel is full, the pending request covers this one.
        let _queued = self.refresh_requests.try_send(());
    }
}

impl Cache {
    /// Fetches the metadata of the topics for each request, until the sender is dropped.
    fn refresh_on_request(
        &self,
        refresh_requests: &Receiver<()>,
        names: &[String],
        mut brokers: Vec<String>,
        security: &Security,
    ) {
        while refresh_requests.recv().is_ok() {
            // The brokers rotate, because the previous one may be partitioned from the others.
            let turn = brokers.len().min(1);
            brokers.rotate_left(turn);
            let connection = Broker::connect(&brokers.join(","), security);
            if let Ok(Some(topic)) = connection.and_then(|mut broker| broker.topics(names)) {
                let new: Vec<_> =
                    topic.brokers.iter().filter(|address| !brokers.contains(address)).collect();
                brokers.extend(new.into_iter().cloned());
                self.update(&topic);
            }
            std::thread::sleep(BACKOFF);
        }
    }

    /// Publishes a new snapshot if a leader has changed.
    fn update(&self, topic: &Topic) {
        let mut old = self.map();
        let mut map = Map::clone(&old);
        map.update(topic);
        if map != **old {
            map.version += 1;
            self.version.store(map.version, Ordering::Release);
            *old = Arc::new(map);
        }
    }

    fn map(&self) -> MutexGuard<'_, Arc<Map>> {
        self.map.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Map {
    /// Returns the [`EARLIEST`] or [`LATEST`] offset of each partition.
    pub(super) fn offsets(
        &self,
        topics: &Topics,
        timestamp: i64,
        security: &Security,
    ) -> Result<Vec<i64>> {
        let mut offsets = vec![0; self.leaders.len()];
        for (index, address) in self.brokers.iter().enumerate() {
            if !self.leaders.contains(&index) {
                continue;
            }

            let mut leader = Broker::connect(address, security).context(
                "cannot connect to a partition leader; check that its advertised address is reachable",
            )?;
            let leaders = self.leaders.chunks(topics.partitions);
            let by_topic = leaders.zip(offsets.chunks_mut(topics.partitions));
            for (name, (leaders, offsets)) in topics.names.iter().zip(by_topic) {
                let led = (0..).zip(leaders).filter(|(_, leader)| **leader == index);
                let led: Vec<i32> = led.map(|(partition, _)| partition).collect();
                if led.is_empty() {
                    continue;
                }

                for (partition, offset) in leader.offsets(name, &led, timestamp)? {
                    let slot = offsets.get_mut(partition as usize);
                    *slot.context("the response names an unknown partition")? = offset;
                }
            }
        }
        Ok(offsets)
    }

    /// Applies new metadata. Partitions that were added during the run are ignored.
    fn update(&mut self, topic: &Topic) {
        for (leader, address) in self.leaders.iter_mut().zip(&topic.leaders) {
            let Some(address) = address else { continue };
            *leader =
                self.brokers.iter().position(|broker| broker == address).unwrap_or_else(|| {
                    self.brokers.push(address.clone());
                    self.brokers.len() - 1
                });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn brokers_keep_their_numbers_and_partitions_their_last_leader() {
        let topic = |leaders: &[Option<&str>]| Topic {
            leaders: leaders.iter().map(|leader| leader.map(str::to_owned)).collect(),
            brokers: Vec::new(),
        };
        let first = topic(&[Some("a"), Some("b")]);
        let leaders =
            Leaders::follow(vec!["t".to_owned()], &first, &Security::default()).expect("a thread");
        let old = leaders.map();

        leaders.cache.update(&first);
        assert_eq!(leaders.newer_than(&old), None);

        // The third partition was added after the start, so its leader "d" is ignored.
        leaders.cache.update(&topic(&[Some("c"), None, Some("d")]));
        let new = leaders.newer_than(&old).expect("one has moved");
        assert_eq!((new.brokers.join(" "), &new.leaders[..]), ("a b c".to_owned(), &[2, 1][..]));
    }
}
