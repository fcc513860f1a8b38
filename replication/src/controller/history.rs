//! The history of a cluster's topics, settings, ACLs and quotas, by which a cluster and a backup in
//! the object store are compared.
//!
//! Metadata offsets cannot serve for that: a node on an old disk assigns them again, and `cluster
//! recover` skips ahead. Each controller therefore counts its changes under a random id, in the
//! same batch as the change.

use std::fmt;

use super::tier::{DELETED, HISTORY, STORE_ID, store_id};
use crate::image::Image;
use crate::loss;
use crate::record::{ConfigRecord, Record};
use crate::types::ResourceType;

/// The number of controllers that are remembered.
const TERMS_MAX: usize = 32;

/// The changes of one controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Term {
    controller: u64,
    /// The number of the cluster's changes up to this controller's last one.
    changes: u64,
}

/// The controllers that have changed a cluster, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History(Vec<Term>);

impl History {
    /// Returns an image's history. It is empty if only earlier versions have made changes.
    pub fn of(image: &Image) -> Self {
        let text = image.cluster_config().and_then(|settings| settings.get(HISTORY));
        let terms = text.into_iter().flat_map(|text| text.split(',')).filter_map(|term| {
            let (controller, changes) = term.split_once(':')?;
            let controller = u64::from_str_radix(controller, 16).ok()?;
            Some(Term { controller, changes: changes.parse().ok()? })
        });
        Self(terms.collect())
    }

    /// Returns whether this history is known to have every change of `other`.
    pub fn includes(&self, other: &Self) -> bool {
        other.0.last().is_none_or(|last| {
            self.0
                .iter()
                .any(|own| own.controller == last.controller && own.changes >= last.changes)
        })
    }

    /// Counts a change in the term of `controller`, which begins now unless it is the last one.
    fn count_change(&mut self, controller: u64) {
        let changes = self.0.last().map_or(0, |term| term.changes).saturating_add(1);
        self.0.pop_if(|term| term.controller == controller);
        self.0.push(Term { controller, changes });
        self.0.drain(..self.0.len().saturating_sub(TERMS_MAX));
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let terms = self.0.iter().map(|term| format!("{:x}:{}", term.controller, term.changes));
        f.write_str(&terms.collect::<Vec<_>>().join(","))
    }
}

/// Adds the new history to a decision that a restore would bring back, if the cluster has a store.
/// `controller` is a random number that no other controller has had.
pub fn annotate(image: &Image, records: &mut Vec<Record>, controller: u64) {
    let sets =
        |record: &Record, name| matches!(record, Record::Config(config) if config.name == name);
    records.retain(|record| !sets(record, HISTORY));

    let has_store =
        store_id(image).is_some() || records.iter().any(|record| sets(record, STORE_ID));
    if !has_store || !records.iter().any(is_counted) {
        return;
    }

    let mut history = History::of(image);
    history.count_change(controller);
    records.push(Record::Config(ConfigRecord {
        resource_type: ResourceType::Broker.id(),
        resource_name: String::new(),
        name: HISTORY.to_owned(),
        value: Some(history.to_string()),
    }));
}

/// Whether a record counts as a change in the history. Leaders, ISRs and registrations do not,
/// because a restore replaces them.
fn is_counted(record: &Record) -> bool {
    if let Record::Config(setting) = record {
        // The cluster writes these settings itself, to track deleted data that is still in the store
        // and records that were lost.
        return ![DELETED, loss::SETTING].iter().any(|prefix| setting.name.starts_with(prefix));
    }
    matches!(
        record,
        Record::Partition(_)
            | Record::RemoveTopic(_)
            | Record::AccessControlEntry(_)
            | Record::RemoveAccessControlEntry(_)
            | Record::ClientQuota(_)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed_by(controllers: &[u64]) -> History {
        let mut history = History::default();
        for controller in controllers {
            history.count_change(*controller);
        }
        history
    }

    #[test]
    fn history_includes_exactly_its_prefixes() {
        let changes = [1, 1, 2, 2];
        let whole = changed_by(&changes);
        for length in 0..changes.len() {
            let prefix = changed_by(&changes[..length]);
            assert!(whole.includes(&prefix) && !prefix.includes(&whole));
        }

        let longer_fork = changed_by(&[1, 1, 2, 3, 3, 3]);
        assert!(!longer_fork.includes(&whole) && !whole.includes(&longer_fork));
    }
}
