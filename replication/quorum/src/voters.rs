//! The voter set and its history in the log.
//!
//! The latest voters record takes effect as soon as it is appended, even before it is committed,
//! and truncation reverts it. Below `kraft.version` 1, the voters are configured statically and
//! have no directory ids. Source: KIP-853.

use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

use crate::message::{Control, VoterKey};

/// A voter set and its KRaft version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// The level of `kraft.version`. Level 0 has static voters, and level 1 stores them in the log.
    pub kraft_version: i16,
    /// The voters. Each node id appears once.
    pub all: Vec<Voter>,
}

impl Voters {
    /// The voter with this id.
    pub fn by_id(&self, id: BrokerId) -> Option<&Voter> {
        self.all.iter().find(|voter| voter.id == id)
    }

    /// Returns the voter that matches `key`. A static voter is matched by its node id alone.
    pub fn find(&self, key: VoterKey) -> Option<&Voter> {
        self.by_id(key.id).filter(|voter| {
            voter.directory_id == Uuid::ZERO || voter.directory_id == key.directory_id
        })
    }

    /// Returns the key under which a node is tracked: its key in the voter set if it is a voter,
    /// otherwise `key`.
    pub(crate) fn key_of(&self, key: VoterKey) -> VoterKey {
        self.find(key).map_or(key, key_of)
    }

    /// Returns the number of voters that form a majority.
    pub fn majority(&self) -> usize {
        self.all.len() / 2 + 1
    }

    /// Returns the voters other than `id`.
    pub(crate) fn without(&self, id: BrokerId) -> Vec<Voter> {
        self.all.iter().filter(|voter| voter.id != id).cloned().collect()
    }
}

/// A voter's key.
pub(crate) const fn key_of(voter: &Voter) -> VoterKey {
    VoterKey { id: voter.id, directory_id: voter.directory_id }
}

/// The voter set as of one batch in the log.
#[derive(Clone, Debug)]
struct Version {
    base_offset: i64,
    next_offset: i64,
    voters: Voters,
}

/// The voter sets from the start of the log to its end.
#[derive(Clone, Debug)]
pub struct History {
    configured: Voters,
    /// The voter set before the log's first record.
    first: Voters,
    /// The offset of the snapshot that `first` came from. It is 0 if `first` came from the
    /// configuration or from the bootstrap snapshot.
    first_offset: i64,
    versions: Vec<Version>,
}

impl History {
    /// Creates the history of an empty log, with the configured voters.
    pub fn new(configured: Voters) -> Self {
        Self { first: configured.clone(), configured, first_offset: 0, versions: Vec::new() }
    }

    /// Resets the history to a snapshot that ends at `offset` and has these control records.
    pub fn restart(&mut self, offset: i64, controls: &[Control]) {
        self.versions.clear();
        self.first = self.configured.clone();
        self.first_offset = 0;

        // The records are read like a batch, and any resulting voter set becomes the first one.
        self.read(offset, offset, controls);
        if let Some(version) = self.versions.pop() {
            self.first = version.voters;
            self.first_offset = offset;
        }
    }

    /// Applies the control records of a batch. Batches without control records may be skipped.
    pub fn read(&mut self, base_offset: i64, next_offset: i64, controls: &[Control]) {
        let mut voters = self.latest().clone();
        let mut is_new = false;
        for control in controls {
            match control {
                Control::LeaderChange { .. } => {}
                Control::KraftVersion(level) => {
                    voters.kraft_version = *level;
                    is_new = true;
                }
                Control::Voters(all) => {
                    voters.all.clone_from(all);
                    is_new = true;
                }
            }
        }

        if is_new {
            self.versions.push(Version { base_offset, next_offset, voters });
        }
    }

    /// Returns the current voter set.
    pub fn latest(&self) -> &Voters {
        self.versions.last().map_or(&self.first, |version| &version.voters)
    }

    /// Returns the offset after the last voter set change in the log, or 0 if there is none.
    pub(crate) fn changed_at(&self) -> i64 {
        self.versions.last().map_or(0, |version| version.next_offset)
    }

    /// Whether no record that other nodes can fetch contains the voter set.
    pub(crate) const fn is_unwritten(&self) -> bool {
        self.versions.is_empty() && self.first_offset == 0
    }

    pub(crate) fn truncate(&mut self, end: i64) {
        self.versions.retain(|version| version.base_offset < end);
    }

    /// Advances the log start, keeping only the last voter set before it.
    pub(crate) fn begin_at(&mut self, start: i64) {
        while let Some(version) = self.versions.first()
            && version.next_offset <= start
        {
            self.first = self.versions.remove(0).voters;
            self.first_offset = start;
        }
    }

    /// Whether the latest voter with this key's id, since the start of the log, had this key.
    pub(crate) fn was_last(&self, key: VoterKey) -> bool {
        let newest_first = self.versions.iter().rev().map(|version| &version.voters);
        let last = newest_first.chain([&self.first]).find_map(|voters| voters.by_id(key.id));
        last.is_some_and(|voter| key_of(voter) == key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(id: i32, directory: u128) -> Voter {
        Voter {
            id: BrokerId(id),
            directory_id: Uuid(directory),
            endpoints: Vec::new(),
            kraft_versions: (0, 1),
        }
    }

    #[test]
    fn truncation_reverts_the_voter_set() {
        let mut history = History::new(Voters { kraft_version: 0, all: vec![voter(1, 0)] });
        let grown = vec![voter(1, 7), voter(2, 8)];
        history.read(3, 5, &[Control::KraftVersion(1), Control::Voters(grown)]);
        assert_eq!((history.latest().all.len(), history.latest().majority()), (2, 2));
        assert_eq!(history.changed_at(), 5);

        history.truncate(5);
        assert_eq!(history.latest().kraft_version, 1);
        history.truncate(3);
        assert_eq!(history.latest().all, [voter(1, 0)]);
    }

    #[test]
    fn a_snapshot_that_names_no_voters_leaves_them_unwritten() {
        let own = Voters { kraft_version: 1, all: vec![voter(1, 7)] };
        let mut history = History::new(own.clone());
        history.restart(40, &[]);
        assert!(history.is_unwritten(), "the next leader must write the voters");
        assert_eq!(*history.latest(), own);

        history.restart(40, &[Control::KraftVersion(1), Control::Voters(own.all)]);
        assert!(!history.is_unwritten());
    }

    #[test]
    fn new_directory_id_matches_only_a_static_voter() {
        let key = |directory| VoterKey { id: BrokerId(1), directory_id: Uuid(directory) };
        let dynamic = Voters { kraft_version: 1, all: vec![voter(1, 7)] };
        assert!(dynamic.find(key(7)).is_some());
        assert!(dynamic.find(key(9)).is_none());

        let configured = Voters { kraft_version: 0, all: vec![voter(1, 0)] };
        assert!(configured.find(key(9)).is_some());
        assert_eq!(configured.key_of(key(9)), key(0));
    }
}
