//! The faults that can be injected during a run, and the events that they cause.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

/// A fault that is injected after a third of the measured time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// The server is killed with SIGKILL and immediately restarted on the same directory.
    Kill,
    /// The process is paused.
    Halt {
        /// The duration of the pause.
        ms: u32,
    },
    /// The logs are flushed and evicted from the page cache.
    Cold,
    /// The disk is filled for the next third of the run. A server that exits meanwhile is restarted
    /// afterwards.
    Full {
        /// The space that is left free.
        left_mb: u32,
    },
    /// One consumer of each group leaves it for the next third of the run.
    Rebalance,
}

/// An event during a run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The time since the start of the load.
    pub at_s: f64,
    /// The kind of event.
    #[serde(rename = "what")]
    pub kind: EventKind,
}

/// The kind of event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the Display implementation describes each variant")]
pub enum EventKind {
    Killed,
    Halted,
    #[serde(rename = "GoesOn")]
    Resumed,
    Evicted,
    Filled,
    Freed,
    #[serde(rename = "FoundEnded")]
    Exited,
    #[serde(rename = "Answers")]
    Responds,
    Acknowledges,
    ConsumerLeft,
    ConsumerReturned,
}

impl FromStr for Fault {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (name, number) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
        Ok(match (name, number.map(str::parse)) {
            ("kill", None) => Self::Kill,
            ("rebalance", None) => Self::Rebalance,
            ("cold", None) => Self::Cold,
            ("halt", Some(Ok(ms))) => Self::Halt { ms },
            ("full", Some(Ok(left_mb))) => Self::Full { left_mb },
            _ => bail!("expected kill, halt:MS, cold, full:MB or rebalance"),
        })
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill => f.write_str("kill"),
            Self::Rebalance => f.write_str("rebalance"),
            Self::Cold => f.write_str("cold"),
            Self::Halt { ms } => write!(f, "halt:{ms}"),
            Self::Full { left_mb } => write!(f, "full:{left_mb}"),
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Killed => "is killed",
            Self::Halted => "is paused",
            Self::Resumed => "resumes",
            Self::Evicted => "has its logs evicted from the page cache",
            Self::Filled => "has a nearly full disk",
            Self::Freed => "has free disk space again",
            Self::Exited => "has exited and is restarted",
            Self::Responds => "responds again",
            Self::Acknowledges => "acknowledges records again",
            Self::ConsumerLeft => "loses a consumer",
            Self::ConsumerReturned => "regains a consumer",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_round_trips_through_its_text() {
        for text in ["kill", "cold", "halt:100", "full:16", "rebalance"] {
            assert_eq!(text.parse::<Fault>().unwrap().to_string(), text);
        }
        assert!(["halt", "kill:1", "full:x", ""].iter().all(|text| text.parse::<Fault>().is_err()));
    }
}
