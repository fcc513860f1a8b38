//! The `delegation.token.*` settings, which enable delegation tokens and set their lifetimes.
//! Source: KIP-48.
//!
//! All brokers and controllers of a cluster need the same secret key. Without a key, tokens are
//! disabled.

use millrace_replication::controller::TokenLifetimes;
use millrace_sasl::Secret;
use millrace_sasl::delegation::TokenKey;

use super::view::View;
use crate::setting;

/// The delegation token settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DelegationConfig {
    /// `delegation.token.secret.key`.
    pub key: TokenKey,
    /// The expiry time and the maximum lifetime of tokens.
    pub lifetimes: TokenLifetimes,
}

impl DelegationConfig {
    /// Reads the settings. Returns `None` if tokens are disabled.
    pub fn resolve(view: &View<'_>) -> Option<Self> {
        let key = view.text_not_empty(setting!("delegation.token.secret.key"))?;
        let lifetimes = TokenLifetimes {
            lifetime_ms_max: view.number(setting!("delegation.token.max.lifetime.ms")),
            renewal_ms_max: view.number(setting!("delegation.token.expiry.time.ms")),
        };
        Some(Self { key: TokenKey::new(Secret::new(key)), lifetimes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Statics;

    #[test]
    fn secret_key_enables_tokens() {
        assert!(DelegationConfig::resolve(&View::of(&Statics::default())).is_none());
        let statics = Statics::of([("delegation.token.secret.key", "hunter2")]);
        let config = DelegationConfig::resolve(&View::of(&statics)).unwrap();
        let lifetimes = TokenLifetimes { lifetime_ms_max: 604_800_000, renewal_ms_max: 86_400_000 };
        assert_eq!(config.lifetimes, lifetimes);
        assert!(!format!("{config:?}").contains("hunter2"));
    }
}
