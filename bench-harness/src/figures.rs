//! The table type that suites and runs report their results in.

use serde::{Deserialize, Serialize};

/// A plain table of figures.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Figures {
    /// What it shows.
    pub title: String,
    /// Column heads.
    pub columns: Vec<String>,
    /// Rows of as many cells.
    pub rows: Vec<Vec<String>>,
}
