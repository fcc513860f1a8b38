//! Divides partitions among the members of a classic group, for the member that leads it.

use std::collections::BTreeMap;

use millrace_net::subscription::Subscription;

use super::PartitionCounts;

const RANGE: &str = "range";
const COOPERATIVE: &str = "cooperative-sticky";
/// The supported assignors in order of preference. A group needs one that all its members support.
pub(super) const NAMES: [&str; 3] = [RANGE, "roundrobin", COOPERATIVE];

/// Returns the partitions of each member, by topic.
///
/// The cooperative assignment is round-robin, so it is not sticky. As KIP-429 requires, a partition stays
/// unassigned until its previous owner has revoked it and rejoined.
pub(super) fn assign<'a>(
    assignor: &str,
    members: &'a BTreeMap<&str, Subscription>,
    counts: &PartitionCounts,
) -> BTreeMap<&'a str, Vec<(&'a str, Vec<i32>)>> {
    let mut subscribers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut assigned = BTreeMap::new();
    let mut owners = BTreeMap::new();
    for (id, member) in members {
        assigned.insert(*id, Vec::new());
        for topic in &member.topics {
            subscribers.entry(topic).or_default().push(id);
        }
        if assignor == COOPERATIVE {
            for (topic, partitions) in &member.owned {
                owners.extend(partitions.iter().map(|index| ((topic.as_str(), *index), *id)));
            }
        }
    }

    let mut dealt = 0;
    for (topic, mut ids) in subscribers {
        let partition_count = counts.get(topic).copied().unwrap_or(0);
        let member_count = ids.len();
        if assignor != RANGE {
            // Round-robin continues with the member after the one that got the last partition.
            ids.rotate_left(dealt % member_count);
        }
        dealt += partition_count;

        let mut unassigned = 0..;
        for (position, id) in ids.into_iter().enumerate() {
            let share = partition_count / member_count
                + usize::from(position < partition_count % member_count);
            let mut partitions: Vec<i32> = if assignor == RANGE {
                unassigned.by_ref().take(share).collect()
            } else {
                (0..).skip(position).step_by(member_count).take(share).collect()
            };

            partitions
                .retain(|index| owners.get(&(topic, *index)).is_none_or(|owner| *owner == id));
            if !partitions.is_empty() {
                assigned.entry(id).or_default().push((topic, partitions));
            }
        }
    }
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_partition_has_two_owners() {
        let new =
            Subscription { topics: vec!["t".to_owned(), "u".to_owned()], ..Default::default() };
        let old = Subscription { owned: vec![("t".to_owned(), vec![0, 1, 2])], ..new.clone() };
        let members = [("a", old), ("b", new)].into();
        let counts = [("t".to_owned(), 3), ("u".to_owned(), 1)].into();

        // The rows are range, round-robin and cooperative. The last withholds partition 1 of `t`,
        // which `a` still owns.
        assert_eq!(
            NAMES.map(|name| format!("{:?}", assign(name, &members, &counts))),
            [
                r#"{"a": [("t", [0, 1]), ("u", [0])], "b": [("t", [2])]}"#,
                r#"{"a": [("t", [0, 2])], "b": [("t", [1]), ("u", [0])]}"#,
                r#"{"a": [("t", [0, 2])], "b": [("u", [0])]}"#,
            ]
        );
    }
}
