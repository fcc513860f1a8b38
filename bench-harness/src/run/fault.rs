//! What is done to a target in the middle of a run. Only to one that this program has started.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

/// What is done, after a third of the seconds that count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fault {
    /// kill -9, and at once a start on the same folder.
    Kill,
    /// The process stands still.
    Halt {
        /// For so long.
        ms: u32,
    },
    /// Its logs are synced and leave the page cache.
    Cold,
    /// The disk is filled, for another third. A target that ends by it is started again afterwards.
    Full {
        /// What is left of it.
        left_mb: u32,
    },
}

/// Something that happened in a run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// From the start of the load, s.
    pub at_s: f64,
    /// What.
    pub what: Happened,
}

/// What an [`Event`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each is told in words below")]
pub enum Happened {
    Killed,
    Halted,
    GoesOn,
    Evicted,
    Filled,
    Freed,
    FoundEnded,
    Answers,
    Acknowledges,
}

impl FromStr for Fault {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (name, number) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
        Ok(match (name, number.map(str::parse)) {
            ("kill", None) => Self::Kill,
            ("cold", None) => Self::Cold,
            ("halt", Some(Ok(ms))) => Self::Halt { ms },
            ("full", Some(Ok(left_mb))) => Self::Full { left_mb },
            _ => bail!("a fault is kill, halt:MS, cold or full:MB"),
        })
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kill => f.write_str("kill"),
            Self::Cold => f.write_str("cold"),
            Self::Halt { ms } => write!(f, "halt:{ms}"),
            Self::Full { left_mb } => write!(f, "full:{left_mb}"),
        }
    }
}

impl fmt::Display for Happened {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Killed => "is killed",
            Self::Halted => "is halted",
            Self::GoesOn => "goes on",
            Self::Evicted => "has no logs in the page cache any more",
            Self::Filled => "has a disk that is nearly full",
            Self::Freed => "has room again",
            Self::FoundEnded => "has ended, and is started again",
            Self::Answers => "answers again",
            Self::Acknowledges => "acknowledges records again",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_read_as_it_is_shown() {
        for text in ["kill", "cold", "halt:100", "full:16"] {
            assert_eq!(text.parse::<Fault>().unwrap().to_string(), text);
        }
        assert!(["halt", "kill:1", "full:x", ""].iter().all(|it| it.parse::<Fault>().is_err()));
    }
}
