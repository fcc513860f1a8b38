//! The table type that suites and runs report their results in.

use serde::{Deserialize, Serialize};

/// A table of formatted results.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Figures {
    /// The title.
    pub title: String,
    /// The column headings.
    pub columns: Vec<String>,
    /// The rows, each with one cell per column.
    pub rows: Vec<Vec<String>>,
}
