//! A node's report about itself. `schema/node_report.txt` defines its parts.

use crate::Check;
pub use crate::records::node_report::*;

impl FindingReport {
    /// Returns a finding that names no partitions.
    pub fn new(check: Check, summary: String) -> Self {
        Self { check: check.name().to_owned(), summary, partitions: Vec::new() }
    }

    /// Returns the check that has failed. That of a newer node counts as [`Check::Incomplete`].
    pub fn failed_check(&self) -> Check {
        Check::named(&self.check).unwrap_or(Check::Incomplete)
    }
}

/// A way to log in that SCRAM's APIs do not show. The discriminants are used on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoginKind {
    /// The listener has a PLAIN password for the user.
    Plain = 0,
    /// The user owns a delegation token. The entry has no listener.
    DelegationToken = 1,
    /// The listener accepts every user of an identity provider. The entry has no user.
    Bearer = 2,
    /// The node itself logs in to the listener of other nodes as this SCRAM user.
    OwnScram = 3,
}

impl LoginKind {
    /// Returns the name that lists of users show.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::DelegationToken => "delegation token",
            Self::Bearer => "OAUTHBEARER",
            Self::OwnScram => "node",
        }
    }
}

impl LoginReport {
    /// Returns an entry of the report of logins.
    pub fn new(kind: LoginKind, user: &str, listener: &str) -> Self {
        Self { kind: kind as i8, user: user.to_owned(), listener: listener.to_owned() }
    }

    /// Whether the entry is of this kind.
    pub const fn is(&self, kind: LoginKind) -> bool {
        self.kind == kind as i8
    }
}
