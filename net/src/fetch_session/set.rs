//! The partitions of a fetch or a fetch session.
//!
//! A partition is either *active* or *idle*. A fetch examines only the active ones, so its cost does
//! not depend on the number of idle ones. A request activates the partitions that it lists. The
//! caller activates those whose logs change, and decides which become idle after a response.
//!
//! A partition that the client forgets may be *suspended*. It is then no longer in the set, but keeps
//! its slot and its state in case the client lists it again.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_wire::Uuid;

use crate::fetch_request::FetchRequestView;
use crate::messages::fetch::FetchPartition;

/// Identifies a topic: by id from Fetch version 13, and by name before that.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicKey {
    /// The topic's name.
    Name(Arc<str>),
    /// The topic's id.
    Id(Uuid),
}

/// One partition of a [`FetchSet`].
#[derive(Debug)]
pub struct Entry<T> {
    /// The partition's topic.
    pub topic: TopicKey,
    /// The parameters that the client last sent.
    pub request: FetchPartition,
    /// The caller's state.
    pub state: T,
    /// The position in the response order.
    order: u64,
    status: Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Active,
    Idle,
    Suspended,
    Removed,
}

/// A set of partitions. Each keeps its *slot* number until it is removed.
#[derive(Debug, Default)]
pub struct FetchSet<T> {
    entries: Vec<Entry<T>>,
    free: Vec<u32>,
    active: Vec<u32>,
    suspended_count: usize,
    /// The slot of each partition, even if it is suspended. The second fetch builds it.
    index: BTreeMap<(i32, TopicKey), u32>,
    order_next: u64,
}

impl<T> Entry<T> {
    const fn key(&self) -> (&TopicKey, i32) {
        (&self.topic, self.request.partition)
    }
}

impl<T: Default> FetchSet<T> {
    /// Returns the number of partitions.
    pub const fn count(&self) -> usize {
        self.entries.len() - self.free.len() - self.suspended_count
    }

    /// Returns the number of suspended partitions.
    pub const fn suspended_count(&self) -> usize {
        self.suspended_count
    }

    /// Returns the number of slots, including those of repeated and forgotten partitions.
    pub const fn slot_count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the number of partitions for which memory is allocated.
    pub const fn capacity(&self) -> usize {
        self.entries.capacity()
    }

    /// Fills an empty set from a full fetch. `topic_key` converts a topic's name and id. As in Kafka,
    /// a partition that is listed twice keeps its first position and its last parameters.
    pub fn fill(
        &mut self,
        body: &FetchRequestView<'_>,
        topic_key: impl Fn(&str, Uuid) -> TopicKey,
    ) {
        self.entries.reserve_exact(body.partition_count);
        for topic in body.topics() {
            let key = topic_key(topic.name, topic.topic_id);
            for request in topic.partitions() {
                self.insert(key.clone(), request);
            }
        }

        let Self { entries, active, free, .. } = self;
        // A strictly sorted list has no repeated partition.
        if entries.is_sorted_by(|a, b| a.key() < b.key()) {
            return;
        }

        // Sorting puts the repeats of a partition after its first slot, into which they are merged.
        active.sort_unstable_by_key(|slot| (entries[*slot as usize].key(), *slot));
        active.dedup_by(|slot, first| {
            let later = *slot as usize;
            let first = *first as usize;
            let is_repeated = entries[later].key() == entries[first].key();
            if is_repeated {
                entries[first].request = entries[later].request.clone();
                entries[later].status = Status::Removed;
                free.push(*slot);
            }
            is_repeated
        });
        // This restores the order of the request.
        active.sort_unstable();
    }

    /// Applies an incremental fetch, and passes the state of each forgotten partition to `forgotten`.
    /// The partition is suspended if that returns a state, and is removed otherwise.
    pub fn update(
        &mut self,
        body: &FetchRequestView<'_>,
        topic_key: impl Fn(&str, Uuid) -> TopicKey,
        mut forgotten: impl FnMut(T) -> Option<T>,
    ) {
        self.apply_listed(body, &topic_key, |_, _| {});

        if body.forgotten_topic_count == 0 {
            return;
        }
        for topic in body.forgotten_topics() {
            let mut key = (0, topic_key(topic.name, topic.topic_id));
            for partition in topic.partitions() {
                key.0 = partition;
                let Some(&slot) = self.index.get(&key) else { continue };
                let entry = &mut self.entries[slot as usize];
                if entry.status == Status::Suspended {
                    continue;
                }

                if let Some(state) = forgotten(std::mem::take(&mut entry.state)) {
                    entry.state = state;
                    entry.status = Status::Suspended;
                    self.suspended_count += 1;
                } else {
                    entry.status = Status::Removed;
                    self.index.remove(&key);
                    self.free.push(slot);
                }
            }
        }
        self.active.retain(|slot| self.entries[*slot as usize].status == Status::Active);
    }

    /// Removes the partition in `slot` if it is suspended and `selects` its state. Returns that state.
    pub fn remove_suspended(&mut self, slot: u32, selects: impl FnOnce(&T) -> bool) -> Option<T> {
        let entry = self.entries.get_mut(slot as usize)?;
        if entry.status != Status::Suspended || !selects(&entry.state) {
            return None;
        }

        entry.status = Status::Removed;
        self.suspended_count -= 1;
        self.index.remove(&(entry.request.partition, entry.topic.clone()));
        self.free.push(slot);
        Some(std::mem::take(&mut entry.state))
    }

    /// Removes all suspended partitions, and passes the state of each to `removed`.
    pub fn clear_suspended(&mut self, removed: impl FnMut(T)) {
        if self.suspended_count > 0 {
            let slots = (0..).take(self.entries.len());
            slots.filter_map(|slot| self.remove_suspended(slot, |_| true)).for_each(removed);
        }
    }

    /// Makes the set equal to another full fetch, with all partitions active. Those that it already
    /// has keep their slots and their state. The state of each other one is passed to `removed`.
    pub fn refill(
        &mut self,
        body: &FetchRequestView<'_>,
        topic_key: impl Fn(&str, Uuid) -> TopicKey,
        mut removed: impl FnMut(T),
    ) {
        self.clear_suspended(&mut removed);

        // Each listed partition gets a position above this, where it is first listed.
        let previous_order = self.order_next;
        self.apply_listed(body, topic_key, |order, order_next| {
            if *order <= previous_order {
                *order_next += 1;
                *order = *order_next;
            }
        });

        let Self { entries, free, active, index, .. } = self;
        index.retain(|_, slot| {
            let entry = &mut entries[*slot as usize];
            let is_listed = entry.order > previous_order;
            if !is_listed {
                entry.status = Status::Removed;
                removed(std::mem::take(&mut entry.state));
                free.push(*slot);
            }
            is_listed
        });
        active.retain(|slot| entries[*slot as usize].status == Status::Active);
    }

    /// Adds or activates the partitions that a request lists. `reorder` gets the position of each that
    /// was already in the set, and the latest position that was assigned.
    #[inline]
    fn apply_listed(
        &mut self,
        body: &FetchRequestView<'_>,
        topic_key: impl Fn(&str, Uuid) -> TopicKey,
        reorder: impl Fn(&mut u64, &mut u64),
    ) {
        // The first fetch needs no index, so the second builds it.
        if self.index.is_empty() {
            let present =
                self.entries.iter().zip(0..).filter(|(entry, _)| entry.status != Status::Removed);
            self.index = present
                .map(|(entry, slot)| ((entry.request.partition, entry.topic.clone()), slot))
                .collect();
        }

        for topic in body.topics() {
            // One key is reused, so that a lookup does not clone the topic's name.
            let mut key = (0, topic_key(topic.name, topic.topic_id));
            for request in topic.partitions() {
                key.0 = request.partition;
                let slot = self.index.get(&key).copied();
                let mut order_next = self.order_next;
                if let Some(entry) = slot.and_then(|slot| self.activate(slot)) {
                    entry.request = request;
                    reorder(&mut entry.order, &mut order_next);
                    self.order_next = order_next;
                } else if let Some(slot) = slot {
                    self.resume(slot, request);
                } else {
                    let slot = self.insert(key.1.clone(), request);
                    self.index.insert(key.clone(), slot);
                }
            }
        }
    }

    /// Makes a suspended partition active, at the end of the response order like a new one.
    fn resume(&mut self, slot: u32, request: FetchPartition) {
        let entry = &mut self.entries[slot as usize];
        entry.request = request;
        entry.status = Status::Active;

        self.suspended_count -= 1;
        self.active.push(slot);
        self.move_to_end(slot);
    }

    /// Adds an active partition at the end of the response order, and returns its slot.
    fn insert(&mut self, topic: TopicKey, request: FetchPartition) -> u32 {
        self.order_next += 1;
        let entry = Entry {
            topic,
            request,
            state: T::default(),
            order: self.order_next,
            status: Status::Active,
        };

        let slot = if let Some(slot) = self.free.pop() {
            self.entries[slot as usize] = entry;
            slot
        } else {
            self.entries.push(entry);
            // Memory runs out long before the slot numbers do.
            u32::try_from(self.entries.len() - 1).unwrap_or(u32::MAX)
        };
        self.active.push(slot);
        slot
    }

    /// Empties the set and keeps its memory. `removed` sees the state of each slot.
    pub fn clear(&mut self, removed: impl FnMut(&T)) {
        self.entries.iter().map(|entry| &entry.state).for_each(removed);
        self.entries.clear();
        self.free.clear();
        self.active.clear();
        self.suspended_count = 0;
        self.index.clear();
    }

    /// Activates and returns the partition in `slot`, if there is one.
    pub fn activate(&mut self, slot: u32) -> Option<&mut Entry<T>> {
        let is_in_set =
            |entry: &&mut Entry<T>| matches!(entry.status, Status::Active | Status::Idle);
        let entry = self.entries.get_mut(slot as usize).filter(is_in_set)?;
        if std::mem::replace(&mut entry.status, Status::Active) == Status::Idle {
            self.active.push(slot);
        }
        Some(entry)
    }

    /// Activates every partition.
    pub fn activate_all(&mut self) {
        for slot in (0..).take(self.entries.len()) {
            self.activate(slot);
        }
    }

    /// Iterates over the active partitions and their slots.
    pub fn active(&self) -> impl ExactSizeIterator<Item = (u32, &Entry<T>)> {
        self.active.iter().map(|slot| (*slot, &self[*slot]))
    }

    /// Passes each active partition and its slot to `visit`.
    pub fn for_each_active(&mut self, mut visit: impl FnMut(u32, &mut Entry<T>)) {
        for slot in &self.active {
            visit(*slot, &mut self.entries[*slot as usize]);
        }
    }

    /// Makes the active partitions for which `keep` returns false idle.
    pub fn retain_active(&mut self, mut keep: impl FnMut(&mut T) -> bool) {
        self.active.retain(|slot| {
            let entry = &mut self.entries[*slot as usize];
            if !keep(&mut entry.state) {
                entry.status = Status::Idle;
            }
            entry.status == Status::Active
        });
    }

    /// Sorts the active partitions into response order.
    pub fn sort_active(&mut self) {
        self.active.sort_unstable_by_key(|slot| self.entries[*slot as usize].order);
    }

    /// Moves a partition to the end of the response order, so that the others get the first share
    /// of the next response's size limit.
    pub fn move_to_end(&mut self, slot: u32) {
        self.order_next += 1;
        self.entries[slot as usize].order = self.order_next;
    }

    /// Asserts, in debug builds, that the slot lists and the index agree with the entries.
    pub fn check_invariants(&self) {
        for (slots, status) in [(&self.active, Status::Active), (&self.free, Status::Removed)] {
            let entries = self.entries.iter().filter(|entry| entry.status == status);
            debug_assert_eq!(slots.len(), entries.count(), "{status:?}");
            debug_assert!(slots.iter().all(|slot| self[*slot].status == status), "{status:?}");
        }

        let suspended = self.entries.iter().filter(|entry| entry.status == Status::Suspended);
        debug_assert_eq!(self.suspended_count, suspended.count());

        let indexed_count = self.count() + self.suspended_count;
        debug_assert!(self.index.is_empty() || self.index.len() == indexed_count);
        for ((partition, topic), slot) in &self.index {
            debug_assert_eq!(self[*slot].key(), (topic, *partition));
        }
    }
}

impl<T> std::ops::Index<u32> for FetchSet<T> {
    type Output = Entry<T>;

    fn index(&self, slot: u32) -> &Entry<T> {
        &self.entries[slot as usize]
    }
}

#[cfg(test)]
mod tests {
    use millrace_wire::{Reader, Writer};

    use super::*;
    use crate::messages::fetch::{FetchRequest, FetchTopic, ForgottenTopic};

    /// Applies a request with these partitions and offsets, and returns the active ones in order.
    fn apply(set: &mut FetchSet<()>, listed: &[(i32, i64)], forgotten: &[i32]) -> Vec<(i32, i64)> {
        let writer = encode(listed, forgotten);
        let body = FetchRequestView::decode(&mut Reader::new(writer.as_slice()), 13).unwrap();
        if set.count() == 0 {
            set.fill(&body, |_, id| TopicKey::Id(id));
        } else {
            set.update(&body, |_, id| TopicKey::Id(id), |()| None);
        }
        active_in_order(set)
    }

    fn encode(listed: &[(i32, i64)], forgotten: &[i32]) -> Writer {
        let topic = |&(partition, fetch_offset): &(i32, i64)| FetchTopic {
            partitions: vec![FetchPartition { partition, fetch_offset, ..Default::default() }],
            ..Default::default()
        };
        let forgotten = ForgottenTopic { partitions: forgotten.to_vec(), ..Default::default() };
        let request = FetchRequest {
            topics: listed.iter().map(topic).collect(),
            forgotten_topics_data: vec![forgotten],
            ..Default::default()
        };
        let mut writer = Writer::new();
        request.encode(&mut writer, 13);
        writer
    }

    fn active_in_order<T: Default>(set: &mut FetchSet<T>) -> Vec<(i32, i64)> {
        set.check_invariants();
        set.sort_active();
        set.active()
            .map(|(_, entry)| (entry.request.partition, entry.request.fetch_offset))
            .collect()
    }

    #[test]
    fn a_repeated_partition_keeps_its_first_position_and_its_last_offset() {
        let mut set = FetchSet::default();
        assert_eq!(apply(&mut set, &[(1, 5), (0, 6), (1, 7), (1, 8)], &[]), [(1, 8), (0, 6)]);
        assert_eq!(apply(&mut set, &[(2, 1), (1, 9), (2, 3)], &[]), [(1, 9), (0, 6), (2, 3)]);
        assert_eq!(set.count(), 3);
    }

    #[test]
    fn a_refill_takes_the_order_of_the_request_and_keeps_the_state_of_listed_partitions() {
        let mut set = FetchSet::<i32>::default();
        let mut refill = |listed: &[(i32, i64)]| {
            let writer = encode(listed, &[]);
            let body = FetchRequestView::decode(&mut Reader::new(writer.as_slice()), 13).unwrap();
            let mut removed = Vec::new();
            set.refill(&body, |_, id| TopicKey::Id(id), |fetches| removed.push(fetches));

            // The state counts the fetches that have listed the partition.
            set.for_each_active(|_, entry| entry.state += 1);
            (active_in_order(&mut set), removed)
        };

        assert_eq!(refill(&[(0, 5), (1, 6), (2, 7)]), (vec![(0, 5), (1, 6), (2, 7)], vec![]));
        let listed = [(2, 8), (3, 1), (0, 5), (2, 9)];
        assert_eq!(refill(&listed), (vec![(2, 9), (3, 1), (0, 5)], vec![1]));
        assert_eq!(refill(&[(1, 0)]), (vec![(1, 0)], vec![2, 2, 1]));
    }

    #[test]
    fn suspended_partition_is_outside_the_set_and_returns_last_with_its_state() {
        let mut set = FetchSet::<i32>::default();
        let update = |set: &mut FetchSet<i32>, listed: &[(i32, i64)], forgotten: &[i32]| {
            let writer = encode(listed, forgotten);
            let body = FetchRequestView::decode(&mut Reader::new(writer.as_slice()), 13).unwrap();
            // The state counts the suspensions.
            set.update(&body, |_, id| TopicKey::Id(id), |count| Some(count + 1));
            set.activate_all();
            active_in_order(set)
        };
        update(&mut set, &[(0, 5), (1, 6), (2, 7), (3, 8)], &[]);

        assert_eq!(update(&mut set, &[], &[0, 1, 1, 2]), [(3, 8)]);
        assert_eq!((set.count(), set.suspended_count()), (1, 3));
        assert_eq!(set.remove_suspended(3, |_| true), None);
        assert_eq!(set.remove_suspended(1, |_| false), None);
        assert_eq!(set.remove_suspended(1, |_| true), Some(1));

        assert_eq!(update(&mut set, &[(0, 9), (1, 9)], &[]), [(3, 8), (0, 9), (1, 9)]);
        assert_eq!((set[0].state, set[1].state), (1, 0));

        let mut removed = Vec::new();
        set.clear_suspended(|state| removed.push(state));
        set.check_invariants();
        assert_eq!((removed, set.count()), (vec![1], 3));
    }

    #[test]
    fn an_idle_partition_keeps_its_offset_and_its_position() {
        let mut set = FetchSet::default();
        apply(&mut set, &[(0, 5), (1, 6), (2, 7), (3, 8)], &[]);
        set.move_to_end(0);
        set.retain_active(|()| false);

        // The request activates partitions 2 and 3, and then forgets 3 and the unknown 4.
        assert_eq!(apply(&mut set, &[(2, 9), (3, 9)], &[3, 4]), [(2, 9)]);
        set.activate_all();
        assert_eq!(apply(&mut set, &[], &[]), [(1, 6), (2, 9), (0, 5)]);
    }
}
