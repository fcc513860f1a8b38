//! Finds the disk that decides how long a topic is kept under retention by disk.

use std::collections::BTreeMap;
use std::fmt;

const PREFIX: &str = "disk_limit_permille:";

/// A disk that moves the start of a topic's partitions when its logs reach their limit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct DiskLimit {
    /// How much of their limit the disk's logs take.
    pub used_permille: i64,
    /// The id of its node.
    pub node: i32,
    /// The first log directory on it.
    pub dir: String,
}

impl DiskLimit {
    /// Returns the name under which a node reports [`Self::used_permille`] for one of its topics.
    pub fn figure_name(topic: &str, dir: &str) -> String {
        format!("{PREFIX}{topic}:{dir}")
    }

    /// Returns the fullest disk of each topic, from the id of a node and the name and value of its figures.
    pub fn by_topic<'a>(
        figures: impl Iterator<Item = (i32, &'a str, i64)>,
    ) -> BTreeMap<String, Self> {
        let mut fullest: BTreeMap<String, Self> = BTreeMap::new();
        for (node, name, used_permille) in figures {
            let parts = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once(':'));
            let Some((topic, dir)) = parts else { continue };

            if fullest.get(topic).is_none_or(|other| other.used_permille < used_permille) {
                fullest.insert(topic.to_owned(), Self { used_permille, node, dir: dir.to_owned() });
            }
        }
        fullest
    }
}

impl fmt::Display for DiskLimit {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { used_permille, node, dir } = self;
        let percent = used_permille / 10;
        write!(formatter, "the disk of {dir} on node {node} (logs at {percent}% of their limit)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fullest_disk_of_each_topic_decides() {
        let logs = DiskLimit::figure_name("logs", "/data:1");
        let audit = DiskLimit::figure_name("audit", "/data");
        let figures =
            [(1, &*logs, 250), (2, &logs, 995), (3, &audit, 10), (3, "saved_bytes:logs:0", 7_000)];

        let fullest = DiskLimit::by_topic(figures.into_iter());
        assert_eq!(fullest["audit"].node, 3);
        assert_eq!(
            fullest["logs"].to_string(),
            "the disk of /data:1 on node 2 (logs at 99% of their limit)"
        );
    }
}
