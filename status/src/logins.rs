//! The report in which a node lists the ways to log in that SCRAM's APIs do not show.
//!
//! Each entry of the report's `settings` has a user as its name, a [`LoginKind`] as its source, and
//! a listener as its value.

/// An ApiVersions request with this `client_software_name` requests the report.
pub const REQUEST_NAME: &str = "millrace-logins";

/// What an entry of the report says about its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum LoginKind {
    /// The listener has a PLAIN password for the user.
    Plain,
    /// The user owns a delegation token. The entry has no listener.
    DelegationToken,
    /// The listener accepts every user of an identity provider. The entry has no user.
    Bearer,
    /// The node itself logs in to the listener of other nodes as this SCRAM user.
    OwnScram,
}

impl LoginKind {
    /// Returns the name in the report.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Plain => "PLAIN",
            Self::DelegationToken => "delegation token",
            Self::Bearer => "OAUTHBEARER",
            Self::OwnScram => "node",
        }
    }
}
