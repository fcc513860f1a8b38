//! Shows the compressed segments in a listing as their `.log` files.

use millrace_engine::segment::log_name;
use millrace_io::DirEntry;

use crate::CompressedName;
use crate::name::RESTORING_SUFFIX;

/// What [`translate`] has taken out of a listing.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Hidden {
    /// The compressed segments, with the lengths of their files.
    pub compressed: Vec<(CompressedName, u64)>,
    /// The files that an interrupted change has left. They must go before their segment changes.
    pub obsolete: Vec<String>,
}

/// An obsolete file gets this suffix if it may hold the only intact copy of some records.
pub const DUPLICATE_SUFFIX: &str = ".duplicate";

impl Hidden {
    /// Returns the compressed file that must begin with the `.log` file's bytes, if this obsolete
    /// file is to be removed. A temporary file needs no comparison.
    pub fn compared_for(&self, obsolete: &str) -> Option<CompressedName> {
        let mut kept = self.compressed.iter().map(|(name, _)| *name);
        CompressedName::parse(obsolete)
            .or_else(|| kept.find(|name| log_name(name.base) == obsolete))
    }
}

/// Translates a sorted listing.
///
/// A crash can leave both forms of a segment. The `.log` file then counts, unless it is shorter,
/// which means that the truncation for which it was restored has not completed.
pub fn translate(entries: &mut Vec<DirEntry>) -> Hidden {
    let mut hidden = Hidden::default();
    let mut found = Vec::new();
    entries.retain(|entry| {
        if let Some(name) = CompressedName::parse(&entry.name) {
            found.push((name, entry.length));
        } else if entry.name.ends_with(RESTORING_SUFFIX) {
            hidden.obsolete.push(entry.name.clone());
        } else {
            return true;
        }
        false
    });

    let sorted_count = entries.len();
    for copies in found.chunk_by(|a, b| a.0.base == b.0.base) {
        // Only an operator who merges directories creates several copies.
        let newest = copies.iter().max_by_key(|(name, _)| name.modified_ms);
        let &(name, stored_bytes) = newest.expect("a chunk is not empty");
        let others = copies.iter().filter(|(other, _)| *other != name);
        hidden.obsolete.extend(others.map(|(other, _)| other.to_string()));

        let original = DirEntry {
            name: log_name(name.base),
            length: name.original_bytes.into(),
            modified_ms: name.modified_ms,
            is_dir: false,
        };
        match entries[..sorted_count].binary_search_by(|entry| entry.name.cmp(&original.name)) {
            Ok(index) if entries[index].length >= original.length => {
                hidden.obsolete.push(name.to_string());
                continue;
            }
            Ok(index) => {
                hidden.obsolete.push(std::mem::replace(&mut entries[index], original).name);
            }
            Err(_) => entries.push(original),
        }
        hidden.compressed.push((name, stored_bytes));
    }

    if entries.len() > sorted_count {
        entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    }
    hidden
}

#[cfg(test)]
mod tests {
    use millrace_engine::Offset;

    use super::*;

    #[test]
    fn the_log_file_counts_unless_it_is_missing_or_shorter() {
        let name = CompressedName::new(Offset(7), 100, 5);
        let entry =
            |name, length, modified_ms| DirEntry { name, length, modified_ms, is_dir: false };
        let plain = log_name(name.base);

        for (plain_bytes, modified_ms, compressed, obsolete) in [
            (None, 5, vec![(name, 10)], vec![]),
            (Some(99), 5, vec![(name, 10)], vec![plain.clone()]),
            (Some(100), 9, vec![], vec![name.to_string()]),
        ] {
            let mut entries = vec![entry(name.to_string(), 10, 8)];
            entries.extend(plain_bytes.map(|bytes| entry(plain.clone(), bytes, 9)));

            assert_eq!(translate(&mut entries), Hidden { compressed, obsolete });
            assert_eq!(entries, [entry(plain.clone(), 100, modified_ms)]);
        }
    }
}
