//! Filters client quotas for DescribeClientQuotas. Source: KIP-546.

use std::collections::BTreeMap;

use super::{Image, QuotaEntity};

/// The names that a filter matches for one entity type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaMatch {
    /// Matches this name. `None` matches the default entity.
    Exactly(Option<String>),
    /// Matches every name and the default entity.
    Any,
}

impl Image {
    /// Returns every entity that has a quota.
    pub fn quota_entities(&self) -> Vec<QuotaEntity> {
        self.quotas().map(|(entity, _)| entity.clone()).collect()
    }

    /// Returns the quotas of the entities that match every component of the filter.
    ///
    /// If `strict` is set, entities with additional types are excluded.
    pub fn quotas_matching<'a>(
        &'a self,
        filter: &'a BTreeMap<String, QuotaMatch>,
        strict: bool,
    ) -> impl Iterator<Item = (&'a QuotaEntity, &'a BTreeMap<String, f64>)> {
        self.quotas().filter(move |(entity, _)| {
            let passes = |(kind, wanted): (&String, &QuotaMatch)| match (entity.get(kind), wanted) {
                (None, _) => false,
                (Some(_), QuotaMatch::Any) => true,
                (Some(name), QuotaMatch::Exactly(wanted)) => name == wanted,
            };
            filter.iter().all(passes) && (!strict || entity.len() == filter.len())
        })
    }
}
