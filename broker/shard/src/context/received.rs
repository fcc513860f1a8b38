//! Counts the batches that a shard receives from producers, by topic, and samples their senders.
//!
//! The owner of a partition cannot count them, because validation may have recompressed a batch.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use millrace_status::rules::SMALL_BATCH_BYTES;
use millrace_wire::Uuid;

use crate::metrics::counters::Counter;
use crate::metrics::slowest::CLIENT_ID_CHARS_MAX;
use crate::metrics::topics::{SenderSample, Volume};

/// The first sample of a topic after a tally is taken after this many batches.
const GAP_MIN: u64 = 16;
/// A gap grows by this fraction of the batches before it, so the samples grow only logarithmically.
const GAP_DIVISOR: u64 = 8;
/// A shard keeps at most this many samples between two tallies.
const SAMPLES_MAX: usize = 2_048;

/// What one shard has received for one topic since the last tally.
#[derive(Debug, Default)]
pub(crate) struct TopicCounts {
    batches: Counter,
    records: Counter,
    bytes: Counter,
    /// The value of `batches` at the previous sample, and at the next one.
    sampled_at: Counter,
    sample_due_at: Counter,
}

impl TopicCounts {
    /// Counts a batch. If this returns true, the caller passes it to [`Received::sample`].
    #[inline]
    pub(crate) fn add(&self, records: u64, bytes: usize) -> bool {
        let batches = self.batches.get() + 1;
        self.batches.set(batches);
        self.records.add(records);
        self.bytes.add(bytes as u64);
        batches >= self.sample_due_at.get()
    }

    fn take(&self) -> Volume {
        let Self { batches, records, bytes, sampled_at, sample_due_at } = self;
        let volume = Volume { batches: batches.get(), records: records.get(), bytes: bytes.get() };
        for counter in [batches, records, bytes, sampled_at, sample_due_at] {
            counter.set(0);
        }
        volume
    }
}

/// The topics that have received batches since the last tally.
///
/// The counts are part of a topic's cached configuration, so a request needs no search for them.
/// A topic whose metadata has changed therefore occurs more than once.
#[derive(Debug, Default)]
pub(crate) struct Received {
    topics: Vec<(Uuid, Arc<TopicCounts>)>,
    samples: Vec<(Uuid, SenderSample)>,
}

/// The volume and the sampled senders of each topic.
pub(crate) type ReceivedByTopic = BTreeMap<Uuid, (Volume, Vec<SenderSample>)>;

impl Received {
    /// Registers a topic at its first batch, and later records the sender of a small batch.
    /// `sender` has the client id and the address, unless the connection has closed.
    pub(crate) fn sample(
        &mut self,
        topic: Uuid,
        counts: &Arc<TopicCounts>,
        bytes: usize,
        sender: Option<(&str, IpAddr)>,
    ) {
        let count = counts.batches.get();
        let batches = count - counts.sampled_at.get();
        counts.sampled_at.set(count);
        counts.sample_due_at.set(count + GAP_MIN + count / GAP_DIVISOR);

        if count == 1 {
            self.topics.push((topic, Arc::clone(counts)));
        } else if let Some((id, host)) = sender
            && (bytes as u64) < SMALL_BATCH_BYTES
            && self.samples.len() < SAMPLES_MAX
        {
            let client_id = id[..id.floor_char_boundary(CLIENT_ID_CHARS_MAX)].into();
            self.samples.push((topic, SenderSample { client_id, host, batches }));
        }
    }

    /// Returns the counts and the samples, and resets them.
    pub(crate) fn take(&mut self) -> ReceivedByTopic {
        let Self { topics, samples } = std::mem::take(self);

        let mut by_topic = ReceivedByTopic::new();
        for (topic, counts) in topics {
            by_topic.entry(topic).or_default().0 += counts.take();
        }
        for (topic, sample) in samples {
            by_topic.entry(topic).or_default().1.push(sample);
        }
        by_topic
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(received: &mut Received, counts: &Arc<TopicCounts>, batches: u64, bytes: usize) {
        for _ in 0..batches {
            if counts.add(2, bytes) {
                received.sample(Uuid(1), counts, bytes, Some(("agent", [10, 0, 0, 1].into())));
            }
        }
    }

    #[test]
    fn received_counts_are_exact_and_samples_are_bounded() {
        let mut received = Received::default();
        let counts = Arc::default();
        receive(&mut received, &counts, 100_000, 10);
        let (volume, samples) = &received.take()[&Uuid(1)];
        assert_eq!(*volume, Volume { batches: 100_000, records: 200_000, bytes: 1_000_000 });
        assert!((40..80).contains(&samples.len()), "{}", samples.len());
        assert!(received.take().is_empty());

        // The sender of large batches is not sampled.
        receive(&mut received, &counts, 100, 16_000);
        let (volume, samples) = &received.take()[&Uuid(1)];
        assert_eq!((volume.batches, samples.len()), (100, 0));

        for _ in 0..1_000 {
            receive(&mut received, &Arc::default(), 100, 10);
        }
        let (volume, samples) = &received.take()[&Uuid(1)];
        assert_eq!((volume.batches, samples.len()), (100_000, SAMPLES_MAX));
    }
}
