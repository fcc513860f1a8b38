//! The access control entries of an image, indexed by id and by the names in them.

use millrace_wire::Uuid;
use rpds::RedBlackTreeSetSync;

use super::{AccessControlEntry, SharedMap};
use crate::visits;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Acls {
    by_id: SharedMap<Uuid, AccessControlEntry>,
    by_names: RedBlackTreeSetSync<NameKey>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NameKey {
    resource: String,
    principal: String,
    host: String,
    id: Uuid,
}

impl NameKey {
    fn of(entry: &AccessControlEntry) -> Self {
        Self {
            resource: entry.resource_name.clone(),
            principal: entry.principal.clone(),
            host: entry.host.clone(),
            id: entry.id,
        }
    }
}

impl Acls {
    pub(super) fn get(&self, id: Uuid) -> Option<&AccessControlEntry> {
        self.by_id.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &AccessControlEntry> {
        self.by_id.values().inspect(visits::record)
    }

    /// Returns the entries with exactly this resource name, and this principal if one is given.
    pub(super) fn named<'a>(
        &'a self,
        resource: &str,
        principal: Option<&str>,
    ) -> impl Iterator<Item = &'a AccessControlEntry> {
        let first = NameKey {
            resource: resource.to_owned(),
            principal: principal.unwrap_or_default().to_owned(),
            host: String::new(),
            id: Uuid::ZERO,
        };
        let keys = self.by_names.range(first..).take_while(move |key| {
            key.resource == resource && principal.is_none_or(|name| key.principal == name)
        });
        keys.map(|key| &self.by_id[&key.id]).inspect(visits::record)
    }

    /// Returns the entries with the resource name, the principal and the host of `entry`.
    pub(super) fn like(
        &self,
        entry: &AccessControlEntry,
    ) -> impl Iterator<Item = &AccessControlEntry> {
        let key = |id| NameKey { id, ..NameKey::of(entry) };
        let keys = self.by_names.range(key(Uuid::ZERO)..=key(Uuid(u128::MAX)));
        keys.map(|key| &self.by_id[&key.id]).inspect(visits::record)
    }

    pub(super) fn insert(&mut self, entry: &AccessControlEntry) {
        self.remove(entry.id);
        self.by_names.insert_mut(NameKey::of(entry));
        self.by_id.insert_mut(entry.id, entry.clone());
    }

    pub(super) fn remove(&mut self, id: Uuid) {
        if let Some(entry) = self.by_id.get(&id) {
            self.by_names.remove_mut(&NameKey::of(entry));
            self.by_id.remove_mut(&id);
        }
    }
}
