//! An index from each task to the members that hold it. With it, a member's step towards its target
//! does not look at the rest of the group.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Current;
use super::tasks::{Role, Task};

/// A member's id, and the role in which it has a task or must still revoke it.
type Holder = (Arc<str>, Role);

/// The holders by subtopology and partition.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Holders(BTreeMap<String, BTreeMap<i32, Vec<Holder>>>);

impl Holders {
    pub(super) fn of(&self, task: Task<'_>) -> &[Holder] {
        let (subtopology, index) = task;
        self.0.get(subtopology).and_then(|tasks| tasks.get(&index)).map_or(&[], Vec::as_slice)
    }

    /// Replaces the current assignment of a member.
    pub(super) fn replace(
        &mut self,
        member: &Arc<str>,
        old: Option<&Current>,
        new: Option<&Current>,
    ) {
        for ((_, (subtopology, index)), _) in old.into_iter().flat_map(Current::held) {
            let Some(tasks) = self.0.get_mut(subtopology) else { continue };
            let holders = tasks.entry(index).or_default();
            holders.retain(|(id, _)| id != member);
            if holders.is_empty() {
                tasks.remove(&index);
            }
            if tasks.is_empty() {
                self.0.remove(subtopology);
            }
        }

        for ((role, (subtopology, index)), _) in new.into_iter().flat_map(Current::held) {
            let holders =
                self.0.entry(subtopology.to_owned()).or_default().entry(index).or_default();
            holders.push((Arc::clone(member), role));
            holders.sort_unstable();
        }
    }
}
