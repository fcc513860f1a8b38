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
use millrace_net::ErrorCode;

use super::broker::{Broker, Topic};
use crate::security::Security;

/// The current leaders and the thread that refreshes them.
#[derive(Debug)]
pub struct Leaders {
    known: Arc<Known>,
    doubts: SyncSender<()>,
}

/// A snapshot of the leaders.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Map {
    /// The addresses of all brokers that have been leaders. Their indices are stable.
    pub brokers: Vec<String>,
    /// The index of each partition's leader, or of its previous leader while it has none.
    pub leaders: Vec<usize>,
    /// How many maps there were before it.
    moves: u64,
}

#[derive(Debug)]
struct Known {
    map: Mutex<Arc<Map>>,
    /// The map's, to be read without the lock.
    moves: AtomicU64,
}

/// The least time between two questions to the cluster. Kafka: `retry.backoff.ms`.
const BACKOFF: Duration = Duration::from_millis(100);

/// The ListOffsets timestamp of a log's start.
pub(super) const EARLIEST: i64 = -2;
/// The ListOffsets timestamp of a log's end.
pub(super) const LATEST: i64 = -1;

impl Leaders {
    /// Starts tracking `topic`, whose partitions must all have leaders. The thread exits when this
    /// is dropped.
    pub fn follow(name: &str, topic: &Topic, security: &Security) -> Result<Self> {
        let mut map = Map { leaders: vec![0; topic.leaders.len()], ..Map::default() };
        map.learn(topic);
        let known = Arc::new(Known { map: Mutex::new(Arc::new(map)), moves: AtomicU64::new(0) });
        let (doubts, doubted) = sync_channel(1);
        let (own, brokers) = (Arc::clone(&known), topic.brokers.clone());
        let (name, security) = (name.to_owned(), security.clone());
        std::thread::Builder::new()
            .name("leaders".to_owned())
            .spawn(move || own.look_into(&doubted, &name, brokers, &security))?;
        Ok(Self { known, doubts })
    }

    /// Returns the latest snapshot.
    pub fn map(&self) -> Arc<Map> {
        Arc::clone(&self.known.map())
    }

    /// Returns the latest snapshot if a leader has changed since `old`.
    pub fn newer_than(&self, old: &Map) -> Option<Arc<Map>> {
        (self.known.moves.load(Ordering::Acquire) != old.moves).then(|| self.map())
    }

    /// Triggers a refresh if a partition's error code indicates a leader change.
    pub fn on_error(&self, code: i16) {
        let elsewhere = [
            ErrorCode::NotLeaderOrFollower,
            ErrorCode::LeaderNotAvailable,
            ErrorCode::UnknownTopicOrPartition,
            ErrorCode::KafkaStorageError,
        ];
        if elsewhere.iter().any(|it| it.code() == code) {
            self.doubt();
        }
    }

    /// Reports that the broker with index `broker` is unreachable.
    pub fn on_unreachable(&self, broker: usize) {
        if self.map().leaders.contains(&broker) {
            self.doubt();
        }
    }

    fn doubt(&self) {
        // One that waits already stands for this one, too.
        let _waits = self.doubts.try_send(());
    }
}

impl Known {
    fn look_into(
        &self,
        doubts: &Receiver<()>,
        name: &str,
        mut brokers: Vec<String>,
        security: &Security,
    ) {
        while doubts.recv().is_ok() {
            // In turn, because the one that was asked last may be cut off from the others.
            let turn = brokers.len().min(1);
            brokers.rotate_left(turn);
            let requested = Broker::connect(&brokers.join(","), security);
            if let Ok(Some(topic)) = requested.and_then(|mut broker| broker.topic(name)) {
                let new: Vec<_> = topic.brokers.iter().filter(|it| !brokers.contains(it)).collect();
                brokers.extend(new.into_iter().cloned());
                self.learn(&topic);
            }
            std::thread::sleep(BACKOFF);
        }
    }

    fn learn(&self, topic: &Topic) {
        let mut old = self.map();
        let mut map = Map::clone(&old);
        map.learn(topic);
        if map != **old {
            map.moves += 1;
            self.moves.store(map.moves, Ordering::Release);
            *old = Arc::new(map);
        }
    }

    fn map(&self) -> MutexGuard<'_, Arc<Map>> {
        self.map.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Map {
    /// Returns the [`EARLIEST`] or [`LATEST`] offset of each partition.
    pub(super) fn offsets(&self, topic: &str, at: i64, security: &Security) -> Result<Vec<i64>> {
        let mut offsets = vec![0; self.leaders.len()];
        for (index, address) in self.brokers.iter().enumerate() {
            let led = (0..).zip(&self.leaders).filter(|(_, leader)| **leader == index);
            let led: Vec<i32> = led.map(|(partition, _)| partition).collect();
            if led.is_empty() {
                continue;
            }
            let mut leader = Broker::connect(address, security).context(
                "cannot connect to a partition leader; check that its advertised address is reachable",
            )?;
            for (partition, offset) in leader.offsets(topic, &led, at)? {
                let place = offsets.get_mut(partition as usize);
                *place.context("the response names an unknown partition")? = offset;
            }
        }
        Ok(offsets)
    }

    /// Partitions that were added since the run began are not of it.
    fn learn(&mut self, topic: &Topic) {
        for (leader, address) in self.leaders.iter_mut().zip(&topic.leaders) {
            let Some(address) = address else { continue };
            *leader = self.brokers.iter().position(|it| it == address).unwrap_or_else(|| {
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
            leaders: leaders.iter().map(|it| it.map(str::to_owned)).collect(),
            brokers: Vec::new(),
        };
        let first = topic(&[Some("a"), Some("b")]);
        let leaders = Leaders::follow("t", &first, &Security::default()).expect("a thread");
        let old = leaders.map();
        leaders.known.learn(&first);
        assert_eq!(leaders.newer_than(&old), None);
        leaders.known.learn(&topic(&[Some("c"), None, Some("d")]));
        let new = leaders.newer_than(&old).expect("one has moved");
        assert_eq!((new.brokers.join(" "), &new.leaders[..]), ("a b c".to_owned(), &[2, 1][..]));
    }
}
