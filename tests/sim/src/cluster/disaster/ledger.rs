//! The records that were acknowledged, and the losses that the product has reported.
//!
//! A `read_committed` consumer must find each record at its offset, and no other record. Only
//! compaction and a reported loss excuse a missing one.

use std::collections::BTreeMap;

use super::{Checked, MIRRORED, Topic};

/// How a topic keeps its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    /// The bucket has none of the records.
    Local,
    Tiered,
    Compacted,
}

/// A record as its producer and its consumers see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// No two records of a run have the same id, even if they have the same offset.
    pub id: u32,
    pub offset: i64,
    pub key: u8,
    pub is_tombstone: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Stored,
    /// A reported loss includes the record. The next audit shows whether it has survived.
    Reported,
    Lost,
}

#[derive(Clone, Debug)]
struct Entry {
    record: Record,
    status: Status,
    /// Whether compaction may remove the record.
    is_obsolete: bool,
    /// Whether the last audit has missed the record.
    is_missing: bool,
    /// The first offset of the record's transaction in this topic.
    transaction_start: Option<i64>,
}

#[derive(Clone, Debug)]
struct History {
    policy: Policy,
    /// The entries by record id, which is the order in which they were written.
    entries: BTreeMap<u32, Entry>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    topics: BTreeMap<Topic, History>,
    last_id: u32,
}

impl Ledger {
    pub(super) fn add_topic(&mut self, topic: Topic, policy: Policy) {
        self.topics.insert(topic, History { policy, entries: BTreeMap::new() });
    }

    pub(super) fn topics(&self) -> Vec<Topic> {
        self.topics.keys().copied().collect()
    }

    pub(super) fn policy(&self, topic: Topic) -> Policy {
        self.topics[topic].policy
    }

    pub(super) const fn new_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) const fn last_id(&self) -> u32 {
        self.last_id
    }

    fn history(&mut self, topic: Topic) -> &mut History {
        self.topics.get_mut(topic).expect("the topic was added")
    }

    /// Adds an acknowledged batch, or the part of a committed transaction that is in one topic.
    pub(super) fn acknowledge(&mut self, topic: Topic, records: &[Record], is_transaction: bool) {
        let history = self.history(topic);
        for &record in records {
            if history.policy == Policy::Compacted {
                for earlier in history.entries.values_mut() {
                    earlier.is_obsolete |= earlier.record.key == record.key;
                }
            }

            let entry = Entry {
                record,
                status: Status::Stored,
                is_obsolete: record.is_tombstone,
                is_missing: false,
                transaction_start: is_transaction.then(|| records[0].offset),
            };
            history.entries.insert(record.id, entry);
        }
    }

    /// Permits the loss of the records from `offset` on.
    pub(super) fn report_loss(&mut self, topic: Topic, offset: i64) {
        for entry in self.history(topic).entries.values_mut() {
            if entry.status == Status::Stored && entry.record.offset >= offset {
                entry.status = Status::Reported;
            }
        }
    }

    /// Requires the records again whose loss was reported, because they are copied from a source.
    pub(super) fn expect_recovery(&mut self, topic: Topic) {
        for entry in self.history(topic).entries.values_mut() {
            if entry.status == Status::Reported {
                entry.status = Status::Stored;
            }
        }
    }

    /// Returns the start of the last committed transaction that begins below `offset`.
    pub(super) fn transaction_before(&self, topic: Topic, offset: i64) -> Option<i64> {
        self.stored(topic)
            .filter_map(|entry| entry.transaction_start)
            .filter(|start| *start < offset)
            .last()
    }

    fn stored(&self, topic: Topic) -> impl Iterator<Item = &Entry> {
        self.topics[topic].entries.values().filter(|entry| entry.status == Status::Stored)
    }

    /// Returns the records that every consumer must get.
    pub(super) fn required(&self, topic: Topic) -> impl Iterator<Item = Record> {
        self.stored(topic).filter(|entry| !entry.is_obsolete).map(|entry| entry.record)
    }

    /// Returns the offset after the last record that is not lost.
    pub(super) fn end(&self, topic: Topic) -> i64 {
        self.stored(topic).last().map_or(0, |entry| entry.record.offset + 1)
    }

    /// Compares everything that a consumer has found in a topic with what was acknowledged.
    /// Marks each record of a reported loss as lost or stored, depending on whether it was served.
    pub(super) fn audit(&mut self, topic: Topic, served: &[Record]) -> Checked {
        let history = self.history(topic);
        for record in served {
            match history.entries.get(&record.id) {
                None => return Err(format!("{topic} serves {record:?}, which was aborted")),
                Some(entry) if entry.record != *record => {
                    return Err(format!("{topic} serves {record:?} for {:?}", entry.record));
                }
                Some(entry) if entry.status == Status::Lost && !entry.is_obsolete => {
                    return Err(format!("{topic} serves {record:?} again after losing it"));
                }
                Some(_) => {}
            }
        }

        // A mirror never gets a record that its source has compacted away. If the newer value is
        // then lost, the mirror may serve an older one, so such keys are exempt below.
        let lost = history.entries.values().filter(|entry| {
            topic == MIRRORED && entry.status != Status::Stored && !served.contains(&entry.record)
        });
        let last_lost: BTreeMap<_, _> =
            lost.map(|entry| (entry.record.key, entry.record.id)).collect();

        for entry in history.entries.values_mut() {
            let record = entry.record;
            entry.is_missing = !served.contains(&record);
            if entry.status == Status::Reported {
                entry.status = if entry.is_missing { Status::Lost } else { Status::Stored };
            }
            if entry.status == Status::Lost || !entry.is_missing {
                continue;
            }

            if !entry.is_obsolete {
                return Err(format!("{topic} has lost {record:?} without a report"));
            }
            // Compaction has removed the record, so no older value of its key may be the latest.
            if last_lost.get(&record.key).is_some_and(|id| *id > record.id) {
                continue;
            }
            let latest = served.iter().rfind(|other| other.key == record.key);
            if let Some(stale) =
                latest.filter(|latest| latest.id < record.id && !latest.is_tombstone)
            {
                return Err(format!("{topic} serves {stale:?} instead of {record:?}"));
            }
        }
        Ok(())
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.topics.values().flat_map(|history| history.entries.values())
    }

    pub(super) fn acknowledged_count(&self) -> u64 {
        self.entries().count() as u64
    }

    pub(super) fn lost_count(&self) -> usize {
        self.entries().filter(|entry| entry.status == Status::Lost).count()
    }

    pub(super) fn readable_count(&self) -> usize {
        self.entries().filter(|entry| !entry.is_missing).count()
    }

    pub(super) fn compacted_count(&self) -> u64 {
        self.entries().filter(|entry| entry.is_missing && entry.status == Status::Stored).count()
            as u64
    }
}
