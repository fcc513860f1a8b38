//! The authenticated identity of a client. TLS or SASL establishes it, and ACLs, quotas and log
//! messages refer to it.

use std::sync::Arc;

/// A principal, `Type:Name`. The type is nearly always `User`. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Principal {
    /// The principal in Kafka's `Type:Name` form. A type contains no colon, so comparing this text
    /// compares both type and name.
    text: Arc<str>,
    name_at: usize,
}

impl Principal {
    /// The principal type of all authenticated clients.
    pub const USER: &str = "User";
    /// The principal name of unauthenticated clients.
    pub const ANONYMOUS: &str = "ANONYMOUS";

    /// Returns the principal `User:name`.
    pub fn user(name: &str) -> Self {
        Self { text: format!("{}:{name}", Self::USER).into(), name_at: Self::USER.len() + 1 }
    }

    /// Returns `User:ANONYMOUS`, the principal of unauthenticated clients.
    pub fn anonymous() -> Self {
        Self::user(Self::ANONYMOUS)
    }

    /// Parses `Type:Name`. Returns `None` if the type is missing.
    pub fn parse(text: &str) -> Option<Self> {
        let colon = text.find(':').filter(|colon| *colon > 0)?;
        Some(Self { text: text.into(), name_at: colon + 1 })
    }

    /// Returns the type, which is the text before the first colon.
    pub fn kind(&self) -> &str {
        &self.text[..self.name_at - 1]
    }

    /// Returns the name, which is the text after the first colon.
    pub fn name(&self) -> &str {
        &self.text[self.name_at..]
    }

    /// Returns the principal as `Type:Name`.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl std::fmt::Display for Principal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_hold_colons_and_a_type_may_not() {
        let principal = Principal::parse("User:CN=a:b,O=c").unwrap();
        assert_eq!((principal.kind(), principal.name()), ("User", "CN=a:b,O=c"));
        assert_eq!(principal, Principal::user("CN=a:b,O=c"));
        assert_eq!(Principal::anonymous().as_str(), "User:ANONYMOUS");
        assert_eq!(Principal::parse("alice"), None);
        assert_eq!(Principal::parse(":alice"), None);
    }
}
