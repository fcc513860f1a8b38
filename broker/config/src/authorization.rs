//! The authorization settings: `authorizer.class.name`, `super.users` and
//! `allow.everyone.if.no.acl.found`.
//!
//! As in Kafka, every request is allowed if there is no authorizer. Only Kafka's standard
//! authorizer is supported. The broker does not start with another class, or with rules that would
//! not be enforced.

use std::collections::BTreeSet;

use millrace_authorizer::AuthorizerConfig;
use millrace_replication::Principal;
use millrace_replication::config_key::parse_bool;
use millrace_status::Check;
use millrace_wire::SecurityProtocol;

use super::key::TextKey;
use super::layers::ConfigError;
use super::listeners::Listeners;
use super::security::unauthenticated_listeners;
use super::view::View;
use crate::setting;

const CLASS: TextKey = setting!("authorizer.class.name");
const STANDARD: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
const SUPER_USERS: &str = "super.users";
const ALLOW_EVERYONE: &str = "allow.everyone.if.no.acl.found";

/// Returns the authorizer's settings, if one is configured.
pub(super) fn authorizer(view: &View<'_>) -> Result<Option<AuthorizerConfig>, ConfigError> {
    let text = |name| view.statics.get(name).map_or_default(str::trim);
    let allows_if_no_entry = parse_bool(text(ALLOW_EVERYONE));
    // The shards read this setting, so it is only validated here.
    principals(view, "millrace.node.principals")?;

    match view.text_not_empty(CLASS).as_deref() {
        None => {
            let expected =
                format!("set together with {CLASS}={STANDARD}, or it would not be enforced");
            if !text(SUPER_USERS).is_empty() {
                return Err(view.statics.refuse(SUPER_USERS, &expected));
            }
            if allows_if_no_entry == Some(false) {
                return Err(view.statics.refuse(ALLOW_EVERYONE, &expected));
            }
            return Ok(None);
        }
        Some(STANDARD) => {}
        Some(_) => {
            let expected = format!(
                "{STANDARD}; Millrace cannot load another authorizer, so its rules would not be enforced"
            );
            return Err(view.statics.refuse(CLASS.name(), &expected));
        }
    }

    Ok(Some(AuthorizerConfig {
        super_users: principals(view, SUPER_USERS)?,
        allows_if_no_entry: allows_if_no_entry.unwrap_or(false),
    }))
}

/// Parses a setting that lists principals separated by semicolons.
fn principals(view: &View<'_>, name: &str) -> Result<BTreeSet<String>, ConfigError> {
    let users = view.statics.get(name).unwrap_or_default().split(';').map(str::trim);
    let parse = |user: &str| {
        Principal::parse(user).map(|principal| principal.as_str().to_owned()).ok_or_else(|| {
            view.statics
                .refuse(name, &format!("User:NAME entries separated by semicolons, not '{user}'"))
        })
    };
    users.filter(|user| !user.is_empty()).map(parse).collect()
}

/// Returns one warning that lists the PLAINTEXT listeners, if anonymous clients are super users.
pub(super) fn open_listeners(
    authorizer: Option<&AuthorizerConfig>,
    listeners: &Listeners,
) -> Vec<String> {
    let anonymous = Principal::anonymous();
    let Some(config) = authorizer else { return Vec::new() };
    let open =
        listeners.bound.iter().filter(|listener| listener.protocol == SecurityProtocol::Plaintext);
    let names: Vec<&str> = open.map(|listener| listener.name.as_str()).collect();
    if !config.super_users.contains(anonymous.as_str()) || names.is_empty() {
        return Vec::new();
    }

    vec![format!(
        "{SUPER_USERS} has {anonymous}: every client of listener {} is a super user. Apache Kafka \
         needs that entry for an unauthenticated controller listener; a single Millrace node does not",
        names.join(" and ")
    )]
}

/// Returns a warning if some listeners authenticate their clients and others do not.
pub(super) fn mixed_listeners(view: &View<'_>, listeners: &Listeners) -> Option<String> {
    let bound = listeners.bound.iter().map(|listener| (listener.name.as_str(), listener.protocol));
    let problem = unauthenticated_listeners(view, bound)?;
    Some(format!("this node has {problem}. {}", Check::UnauthenticatedListener.remedy()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Statics;

    fn resolve(settings: &[(&str, &str)]) -> Result<Option<AuthorizerConfig>, String> {
        let statics = Statics::of(settings.iter().copied());
        authorizer(&View::of(&statics)).map_err(|error| error.to_string())
    }

    #[test]
    fn super_users_are_whole_principals() {
        let config =
            resolve(&[(CLASS.name(), STANDARD), (SUPER_USERS, " User:a; User:CN=b,O=c ;")]);
        let config = config.unwrap().unwrap();
        assert_eq!(config.super_users.iter().collect::<Vec<_>>(), ["User:CN=b,O=c", "User:a"]);
        assert!(!config.allows_if_no_entry);
        assert!(resolve(&[(CLASS.name(), STANDARD), (SUPER_USERS, "admin")]).is_err());
    }

    #[test]
    fn rules_without_an_authorizer_are_rejected() {
        assert_eq!(resolve(&[]), Ok(None));
        assert_eq!(resolve(&[(ALLOW_EVERYONE, "true")]), Ok(None));
        assert!(resolve(&[(SUPER_USERS, "User:a")]).unwrap_err().contains(CLASS.name()));
        assert!(resolve(&[(ALLOW_EVERYONE, "false")]).unwrap_err().contains(CLASS.name()));
        let other = resolve(&[(CLASS.name(), "com.example.Own")]).unwrap_err();
        assert!(other.contains(STANDARD), "{other}");
    }

    #[test]
    fn anonymous_super_user_causes_a_warning() {
        // The default settings have one PLAINTEXT listener.
        let statics = Statics::default();
        let listeners = Listeners::resolve(&View::of(&statics)).unwrap();
        let config = |user: &str| AuthorizerConfig {
            super_users: BTreeSet::from([user.to_owned()]),
            ..AuthorizerConfig::default()
        };
        assert_eq!(open_listeners(Some(&config("User:ANONYMOUS")), &listeners).len(), 1);
        assert!(open_listeners(Some(&config("User:a")), &listeners).is_empty());
        assert!(open_listeners(None, &listeners).is_empty());
    }
}
