//! The persistent election state, stored in Kafka's `quorum-state` file.
//!
//! The file is one JSON object. Version 0 is used with static voters, and version 1 with voters in
//! the log. Kafka reads both. Source: KIP-595, KIP-853.

use millrace_replication::BrokerId;
use millrace_wire::Uuid;
use serde_json::{Value, json};

use crate::message::VoterKey;
use crate::voters::Voters;

/// The name of the file in the metadata log directory.
pub const FILE_NAME: &str = "quorum-state";

/// Why the contents of the file are invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has its message")]
pub enum ParseError {
    #[error("{0}")]
    Json(String),
    #[error("{0} is missing or not a number")]
    MissingNumber(&'static str),
    #[error("votedDirectoryId is missing or not a valid id")]
    MissingDirectoryId,
    #[error("unsupported version {0}")]
    UnsupportedVersion(i32),
}

/// The last election that a node knows of.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ElectionState {
    /// The election's epoch.
    pub epoch: i32,
    /// The leader of the epoch, if it is known.
    pub leader: Option<BrokerId>,
    /// The candidate that this node voted for in the epoch, if any.
    pub voted: Option<VoterKey>,
}

impl ElectionState {
    /// Serializes the state as the contents of the file.
    pub fn to_json(&self, voters: &Voters) -> String {
        let leader = self.leader.map_or(-1, |id| id.0);
        let voted = self.voted.map_or(-1, |key| key.id.0);
        if voters.kraft_version == 0 {
            let ids: Vec<Value> =
                voters.all.iter().map(|voter| json!({ "voterId": voter.id.0 })).collect();
            return json!({
                "clusterId": "",
                "leaderId": leader,
                "leaderEpoch": self.epoch,
                "votedId": voted,
                "appliedOffset": 0,
                "currentVoters": ids,
                "data_version": 0,
            })
            .to_string();
        }

        let directory = self.voted.map_or(Uuid::ZERO, |key| key.directory_id);
        json!({
            "leaderId": leader,
            "leaderEpoch": self.epoch,
            "votedId": voted,
            "votedDirectoryId": directory.to_string(),
            "data_version": 1,
        })
        .to_string()
    }

    /// Parses the contents of the file.
    pub fn from_json(text: &str) -> Result<Self, ParseError> {
        let value: Value =
            serde_json::from_str(text).map_err(|error| ParseError::Json(error.to_string()))?;
        let number = |name: &'static str| {
            let number = value.get(name).and_then(Value::as_i64);
            let number = number.and_then(|number| i32::try_from(number).ok());
            number.ok_or(ParseError::MissingNumber(name))
        };

        let directory_id = match number("data_version")? {
            0 => Uuid::ZERO,
            1 => {
                let text = value.get("votedDirectoryId").and_then(Value::as_str);
                let id = text.and_then(|text| text.parse().ok());
                id.ok_or(ParseError::MissingDirectoryId)?
            }
            version => return Err(ParseError::UnsupportedVersion(version)),
        };

        let id = |number: i32| (number >= 0).then_some(BrokerId(number));
        Ok(Self {
            epoch: number("leaderEpoch")?,
            leader: id(number("leaderId")?),
            voted: id(number("votedId")?).map(|id| VoterKey { id, directory_id }),
        })
    }
}

/// The contents of the file, with what they reveal about the node's quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredElection {
    /// The last election.
    pub state: ElectionState,
    /// Whether the file has the version for voters in the log.
    pub is_dynamic: bool,
    /// The configured voters at that time, if the file lists them.
    pub static_voters: Vec<BrokerId>,
}

impl StoredElection {
    /// Parses the contents of the file. Returns `None` if they are invalid.
    pub fn from_json(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(text).ok()?;
        let listed = value["currentVoters"].as_array().into_iter().flatten();
        let ids = listed.filter_map(|voter| i32::try_from(voter["voterId"].as_i64()?).ok());
        Some(Self {
            state: ElectionState::from_json(text).ok()?,
            is_dynamic: value["data_version"] != 0,
            static_voters: ids.map(BrokerId).collect(),
        })
    }

    /// Returns every node that the file shows to be a voter, possibly more than once.
    pub fn known_voters(&self) -> impl Iterator<Item = BrokerId> {
        let candidate = self.state.voted.map(|key| key.id);
        self.static_voters.iter().copied().chain(self.state.leader).chain(candidate)
    }
}

#[cfg(test)]
mod tests {
    use millrace_replication::control::Voter;

    use super::*;

    #[test]
    fn file_format_matches_kafka() {
        // Apache Kafka 4.3.1 wrote this text.
        let version_0 = r#"{"clusterId":"","leaderId":1,"leaderEpoch":1,"votedId":-1,"appliedOffset":0,"currentVoters":[],"data_version":0}"#;
        let version_1 = r#"{"leaderId":1,"leaderEpoch":1,"votedId":-1,"votedDirectoryId":"AAAAAAAAAAAAAAAAAAAAAA","data_version":1}"#;
        let state = ElectionState { epoch: 1, leader: Some(BrokerId(1)), voted: None };

        for (text, kraft_version) in [(version_0, 0), (version_1, 1)] {
            assert_eq!(ElectionState::from_json(text), Ok(state));
            assert_eq!(state.to_json(&Voters { kraft_version, all: Vec::new() }), text);
        }
    }

    #[test]
    fn a_vote_is_remembered_with_its_directory() {
        let voted = Some(VoterKey { id: BrokerId(3), directory_id: Uuid(77) });
        let state = ElectionState { epoch: 9, leader: None, voted };
        let voter = Voter {
            id: BrokerId(3),
            directory_id: Uuid::ZERO,
            endpoints: Vec::new(),
            kraft_versions: (0, 1),
        };
        let dynamic = Voters { kraft_version: 1, all: vec![voter] };
        assert_eq!(ElectionState::from_json(&state.to_json(&dynamic)), Ok(state));

        let configured = Voters { kraft_version: 0, ..dynamic };
        let text = state.to_json(&configured);
        assert!(text.contains(r#""currentVoters":[{"voterId":3}]"#), "{text}");
        let read = ElectionState::from_json(&text).unwrap();
        assert_eq!(read.voted.map(|key| key.directory_id), Some(Uuid::ZERO));
    }

    #[test]
    fn corrupt_file_is_rejected() {
        for text in ["", "{}", r#"{"data_version":2}"#, r#"{"data_version":0,"leaderId":1}"#] {
            assert!(ElectionState::from_json(text).is_err(), "{text}");
        }
    }
}
