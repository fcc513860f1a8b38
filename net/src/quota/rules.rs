//! Quota limits for users and client IDs, and the precedence that selects a client's limit.

use std::collections::BTreeMap;

/// A limit that is above zero, in millionths of a unit per second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit(u128);

impl Limit {
    /// Creates a limit of `units` per second. Returns `None` for NaN or less than a millionth.
    pub fn per_second(units: f64) -> Option<Self> {
        /// The cap on limits, an exabyte per second, beyond which a limit has no effect.
        const UNITS_MAX: f64 = 1e18;
        if units.is_nan() {
            return None;
        }

        let millionths = units.min(UNITS_MAX) * 1_000_000.0;
        if millionths < 1.0 {
            return None;
        }
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "at least 1 and at most 1e24; the fraction below a millionth is dropped"
        )]
        Some(Self(millionths as u128))
    }

    /// The limit, in millionths of a unit per second; never zero.
    pub(crate) const fn millionths_per_second(self) -> u128 {
        self.0
    }

    /// Returns the units that may be used in `ms` milliseconds.
    pub(crate) fn units_in(self, ms: u64) -> u64 {
        // Millionths per second times milliseconds are billionths.
        u64::try_from(self.0.saturating_mul(ms.into()) / 1_000_000_000).unwrap_or(u64::MAX)
    }
}

/// The user or client ID component of a quota entity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntityName<'a> {
    /// The entity does not have this component.
    Absent,
    /// The default, which applies to every name without its own limit.
    Default,
    /// The entity applies to this name only.
    Named(&'a str),
}

/// Limits by client id.
#[derive(Clone, Debug, Default)]
struct ByClient {
    named: BTreeMap<Box<str>, Limit>,
    default: Option<Limit>,
    /// The limit for the user as a whole, regardless of the client ID.
    absent: Option<Limit>,
}

impl ByClient {
    fn update(&mut self, client: EntityName<'_>, limit: Option<Limit>) {
        match (client, limit) {
            (EntityName::Absent, _) => self.absent = limit,
            (EntityName::Default, _) => self.default = limit,
            (EntityName::Named(name), Some(limit)) => {
                self.named.insert(name.into(), limit);
            }
            (EntityName::Named(name), None) => {
                self.named.remove(name);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.named.is_empty() && self.default.is_none() && self.absent.is_none()
    }

    /// Returns the limit for a client ID, and whether it applies to each client ID separately.
    fn find(&self, client: &str) -> Option<(Limit, bool)> {
        let per_client =
            self.named.get(client).or(self.default.as_ref()).map(|limit| (*limit, true));
        per_client.or_else(|| self.absent.map(|limit| (limit, false)))
    }
}

/// All limits of one kind.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    users: BTreeMap<Box<str>, ByClient>,
    default_user: ByClient,
    any_user: ByClient,
    has_limits: bool,
}

/// A resolved limit, and whether usage is tracked per user, per client ID or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MatchedRule {
    pub limit: Limit,
    pub by_user: bool,
    pub by_client: bool,
}

impl Rules {
    /// Returns whether no limit is set.
    pub const fn is_empty(&self) -> bool {
        !self.has_limits
    }

    /// Sets the limit of an entity. One that names neither a user nor a client limits nothing.
    pub fn set(&mut self, user: EntityName<'_>, client: EntityName<'_>, limit: Limit) {
        self.update(user, client, Some(limit));
    }

    /// Sets or removes the limit of an entity.
    pub fn update(&mut self, user: EntityName<'_>, client: EntityName<'_>, limit: Option<Limit>) {
        let by_client = match user {
            // An entity must name a user or a client id.
            EntityName::Absent if client == EntityName::Absent => return,
            EntityName::Absent => &mut self.any_user,
            EntityName::Default => &mut self.default_user,
            EntityName::Named(name) => self.users.entry(name.into()).or_default(),
        };
        by_client.update(client, limit);

        if let EntityName::Named(name) = user
            && by_client.is_empty()
        {
            self.users.remove(name);
        }
        self.has_limits =
            !(self.users.is_empty() && self.default_user.is_empty() && self.any_user.is_empty());
    }

    /// Returns the limit that applies to a client, which is the first of these that is set:
    ///
    /// ```text
    /// user + client, user + default client, user,
    /// default user + client, default user + default client, default user,
    /// client, default client
    /// ```
    pub fn limit(&self, user: &str, client: &str) -> Option<Limit> {
        self.find(user, client).map(|rule| rule.limit)
    }

    pub(super) fn find(&self, user: &str, client: &str) -> Option<MatchedRule> {
        let of_named_user = self.users.get(user).and_then(|limits| limits.find(client));
        if let Some((limit, by_client)) = of_named_user.or_else(|| self.default_user.find(client)) {
            return Some(MatchedRule { limit, by_user: true, by_client });
        }

        let (limit, by_client) = self.any_user.find(client)?;
        Some(MatchedRule { limit, by_user: false, by_client })
    }
}
