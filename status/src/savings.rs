//! How a node reports the disk space that compressed segments save.

/// Returns the name of a replica's saving among the named figures of a report of health or figures.
///
/// The figures are sorted by name, and a replica that saves nothing has none.
pub fn figure_name(topic: &str, index: i32) -> String {
    format!("saved_bytes:{topic}:{index}")
}
