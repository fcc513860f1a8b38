//! The quorum state that control records in the metadata log and its snapshots define.
//!
//! A node that `kafka-storage format` created with `--standalone` or `--initial-controllers` knows
//! its voters only from these records. They are kept verbatim and written to every snapshot,
//! because the node would otherwise have no voters. Source: KIP-853.

use bytes::Bytes;
use millrace_wire::WireError;

use super::ImageDraft;
use crate::control::{self, ControlRecord, ControlType};

/// The quorum state as of the last control record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quorum {
    /// The level of `kraft.version`. At level 0 the voters come from `controller.quorum.voters`.
    /// From level 1 they are stored in the log.
    pub kraft_version: i16,
    /// The encoded value of the last voters record.
    pub voters: Option<Bytes>,
}

impl Quorum {
    /// Returns the control records that follow a snapshot's header. A static quorum has none.
    pub fn records(&self) -> Vec<ControlRecord> {
        if self.kraft_version == 0 {
            return Vec::new();
        }
        let voters = self.voters.as_ref().map(|voters| control::kraft_voters_as(voters));
        [Some(control::kraft_version(self.kraft_version)), voters].into_iter().flatten().collect()
    }
}

impl ImageDraft {
    /// Applies a control record from the metadata log or a snapshot. Unknown types and types
    /// without persistent state are ignored.
    pub fn replay_control(&mut self, key: &[u8], value: &[u8]) -> Result<(), WireError> {
        match control::control_type(key)? {
            Some(ControlType::KraftVersion) => {
                self.image.quorum.kraft_version = control::read_kraft_version(value)?;
            }
            Some(ControlType::KraftVoters) => {
                self.image.quorum.voters = Some(Bytes::copy_from_slice(value));
            }
            Some(
                ControlType::LeaderChange
                | ControlType::SnapshotHeader
                | ControlType::SnapshotFooter,
            )
            | None => {}
        }
        Ok(())
    }
}
