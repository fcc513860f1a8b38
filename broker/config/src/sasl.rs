//! The `sasl.*` settings of one listener: its mechanisms and users.
//!
//! Names and rules are Kafka's. PLAIN users are the `user_NAME` options of the login module in
//! `listener.name.LISTENER.plain.sasl.jaas.config`; SCRAM users are in the cluster metadata. The
//! unprefixed `sasl.jaas.config` also applies and, like a JAAS file, may hold several modules. The
//! JAAS file in `KAFKA_OPTS` ranks between the two settings, because Kafka ignores the unprefixed
//! one.

use std::collections::BTreeMap;

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_sasl::jaas::{self, Entry};
use millrace_sasl::{Mechanism, Secret};

use super::bearer::{BearerConfig, check_handler};
use super::jaas_file::JaasConfigError;
use super::key::{ListKey, SettingKey, TextKey};
use super::layers::ConfigError;
use super::view::View;
use crate::setting;

const PLAIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule";
const SCRAM_MODULE: &str = "org.apache.kafka.common.security.scram.ScramLoginModule";
const BEARER_MODULE: &str = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule";
/// The login modules that a JAAS configuration may name.
pub(super) const MODULES: [&str; 3] = [PLAIN_MODULE, SCRAM_MODULE, BEARER_MODULE];
/// The prefix of the PLAIN module's options that define users.
const USER: &str = "user_";

/// The SASL settings of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SaslConfig {
    /// `sasl.enabled.mechanisms`, in the configured order. There is at least one.
    pub mechanisms: Vec<Mechanism>,
    /// The PLAIN users and their passwords.
    pub users: BTreeMap<String, Secret>,
    /// The token settings, if OAUTHBEARER is enabled.
    pub bearer: Option<BearerConfig>,
    /// `sasl.server.max.receive.size`: the maximum size of a frame before authentication.
    pub frame_bytes_max: usize,
    /// `connections.max.reauth.ms` for each mechanism. Sessions of a mechanism without an entry
    /// never expire.
    pub lifetimes_ms: BTreeMap<Mechanism, u64>,
    /// `connection.failed.authentication.delay.ms`.
    pub failure_delay_ms: u64,
}

impl SaslConfig {
    /// Reads and validates the settings of a listener.
    pub fn resolve(view: &View<'_>, listener: &str) -> Result<Self, ConfigError> {
        let mechanisms = mechanisms(view, listener)?;
        let mut users = BTreeMap::new();
        let mut bearer = None;
        let mut lifetimes_ms = BTreeMap::new();

        for mechanism in &mechanisms {
            check_handler(view, listener, *mechanism)?;
            let entries = entries(view, listener, *mechanism)?;
            if *mechanism == Mechanism::Bearer {
                bearer = Some(BearerConfig::resolve(view, listener, &entries)?);
            }
            if *mechanism == Mechanism::Plain {
                users = plain_users(&entries);
                if users.is_empty() {
                    return Err(no_users(listener));
                }
            }

            let lifetime =
                at_mechanism(view, listener, *mechanism, setting!("connections.max.reauth.ms"));
            let lifetime = lifetime.and_then(|text| text.trim().parse().ok()).unwrap_or(0);
            if lifetime > 0 {
                lifetimes_ms.insert(*mechanism, lifetime);
            }
        }

        let number = |name| {
            let text = view.at_listener(listener, name).unwrap_or_default();
            text.trim().parse::<u64>().unwrap_or(0)
        };
        let frame_bytes_max = number(setting!("sasl.server.max.receive.size"));

        Ok(Self {
            mechanisms,
            users,
            bearer,
            frame_bytes_max: usize::try_from(frame_bytes_max).unwrap_or(usize::MAX),
            lifetimes_ms,
            failure_delay_ms: number(setting!("connection.failed.authentication.delay.ms")),
        })
    }
}

/// Returns the most specific value of a setting: that of the mechanism, the listener or the broker.
pub(super) fn at_mechanism<const TYPE: u8>(
    view: &View<'_>,
    listener: &str,
    mechanism: Mechanism,
    key: SettingKey<TYPE>,
) -> Option<String> {
    let own = format!("{}.{key}", mechanism.name().to_ascii_lowercase());
    view.of_listener(listener, &own).or_else(|| view.at_listener(listener, key))
}

fn mechanisms(view: &View<'_>, listener: &str) -> Result<Vec<Mechanism>, ConfigError> {
    const NAME: ListKey = setting!("sasl.enabled.mechanisms");
    let text = view.at_listener(listener, NAME).unwrap_or_default();
    let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
    let mechanisms: Result<Vec<_>, _> = names
        .map(|name| Mechanism::from_name(&name.to_ascii_uppercase()).ok_or(name.to_owned()))
        .collect();
    let rejected = match mechanisms {
        Ok(mechanisms) if !mechanisms.is_empty() => return Ok(mechanisms),
        Ok(_) => "nothing".to_owned(),
        Err(rejected) => rejected,
    };

    Err(ConfigError::Invalid(format!(
        "{NAME} of listener {listener} must be one or more of {}, not {rejected}{}",
        Mechanism::ALL.map(Mechanism::name).join(", "),
        if rejected == "GSSAPI" { ", which is the default: Kerberos is not supported" } else { "" }
    )))
}

/// The login modules configured for a mechanism at a listener, the mechanism's own module first.
pub(super) fn entries(
    view: &View<'_>,
    listener: &str,
    mechanism: Mechanism,
) -> Result<Vec<Entry>, ConfigError> {
    const NAME: TextKey = setting!("sasl.jaas.config");
    let is_set = |text: &String| !text.trim().is_empty();
    let text = at_mechanism(view, listener, mechanism, NAME).filter(is_set);
    let is_set_for_listener =
        [&format!("{}.{NAME}", mechanism.name().to_ascii_lowercase()), NAME.name()]
            .iter()
            .any(|name| view.of_listener(listener, name).as_ref().is_some_and(is_set));

    // The listener's own setting comes first, then the JAAS file, then the general setting.
    let mut entries = Vec::new();
    if !is_set_for_listener && let Some(file) = view.statics.jaas_file() {
        match file.entries(listener).and_then(check_modules) {
            Ok(from_file) => entries = from_file,
            // The setting for all listeners is sufficient without the file.
            Err(_) if text.is_some() => {}
            Err(error) => {
                return Err(ConfigError::Invalid(format!("{}: {error}", file.describe())));
            }
        }
    }

    if entries.is_empty()
        && let Some(text) = text
    {
        entries = check_jaas(&text).map_err(|error| {
            let mechanism = mechanism.name();
            ConfigError::Invalid(format!("{NAME} of {mechanism} at listener {listener}: {error}"))
        })?;
    }

    let own_module = match mechanism {
        Mechanism::Plain => PLAIN_MODULE,
        Mechanism::Scram(_) => SCRAM_MODULE,
        Mechanism::Bearer => BEARER_MODULE,
    };
    entries.sort_shared_by_key(|entry| entry.module != own_module);
    Ok(entries)
}

/// Parses a JAAS configuration. The error quotes nothing from it except the name of an unsupported
/// class. Unknown classes are rejected because they can have unexpected effects (CVE-2023-25194).
pub(super) fn check_jaas(text: &str) -> Result<Vec<Entry>, JaasConfigError> {
    check_modules(jaas::parse(text).map_err(JaasConfigError::Syntax)?)
}

fn check_modules(entries: Vec<Entry>) -> Result<Vec<Entry>, JaasConfigError> {
    match entries.iter().find(|entry| !MODULES.contains(&&*entry.module)) {
        None => Ok(entries),
        Some(entry) if entry.module.ends_with("LoginModule") => {
            Err(JaasConfigError::UnsupportedModule(entry.module.clone()))
        }
        // The word may be a misplaced password, so it is not quoted.
        Some(_) => Err(JaasConfigError::NoModule),
    }
}

fn plain_users(entries: &[Entry]) -> BTreeMap<String, Secret> {
    let options = entries.iter().filter(|entry| entry.module == PLAIN_MODULE);
    options
        .flat_map(|entry| &entry.options)
        .filter_map(|(key, value)| Some((key.strip_prefix(USER)?.to_owned(), value.clone())))
        .collect_tree()
}

fn no_users(listener: &str) -> ConfigError {
    let name = listener.to_ascii_lowercase();
    ConfigError::Invalid(format!(
        "listener {listener} enables PLAIN but has no users, so no client could authenticate: define them, as in \
         listener.name.{name}.plain.sasl.jaas.config={PLAIN_MODULE} required \
         user_alice=\"her password\"; or in the KafkaServer section of a JAAS file that KAFKA_OPTS names"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Statics;
    use crate::resources::check_broker_value;

    const JAAS: &str = "listener.name.app.plain.sasl.jaas.config";

    fn resolve(settings: &[(&str, &str)]) -> Result<SaslConfig, String> {
        let statics = Statics::of(settings.iter().copied());
        SaslConfig::resolve(&View::of(&statics), "APP").map_err(|error| error.to_string())
    }

    #[test]
    fn plain_users_come_from_the_login_module() {
        let text =
            format!("{PLAIN_MODULE} required\n username=\"b\" user_app=\"a;b\\\"c\" user_ops='o';");
        let config =
            resolve(&[("sasl.enabled.mechanisms", "PLAIN,SCRAM-SHA-512"), (JAAS, &text)]).unwrap();

        assert_eq!(config.mechanisms[0], Mechanism::Plain);
        assert_eq!(config.users["app"].reveal(), "a;b\"c");
        assert_eq!(config.users.keys().collect::<Vec<_>>(), ["app", "ops"]);
        assert_eq!((config.frame_bytes_max, config.failure_delay_ms), (524_288, 100));
        assert!(config.lifetimes_ms.is_empty());
    }

    #[test]
    fn one_text_may_hold_the_modules_of_all_mechanisms() {
        let text = format!("{PLAIN_MODULE} required user_a=b; {SCRAM_MODULE} required;");
        let mechanisms = ("sasl.enabled.mechanisms", "SCRAM-SHA-256,PLAIN");
        assert_eq!(resolve(&[mechanisms, ("sasl.jaas.config", &text)]).unwrap().users.len(), 1);
    }

    #[test]
    fn session_lifetime_can_be_set_per_mechanism() {
        let config = resolve(&[
            ("sasl.enabled.mechanisms", "SCRAM-SHA-256,SCRAM-SHA-512"),
            ("listener.name.app.scram-sha-512.connections.max.reauth.ms", "3000"),
        ]);
        let lifetimes: Vec<_> = config.unwrap().lifetimes_ms.into_iter().collect();
        assert_eq!(lifetimes, [(Mechanism::from_name("SCRAM-SHA-512").unwrap(), 3000)]);
    }

    /// Covers CVE-2023-25194, CVE-2025-27818 and CVE-2025-27819, in which Java login modules were
    /// loaded by name and ran code from a remote server. A known module must not make the others in
    /// the same string acceptable.
    #[test]
    fn unknown_login_modules_are_rejected() {
        let plain = ("sasl.enabled.mechanisms", "PLAIN");
        for module in ["JndiLoginModule", "LdapLoginModule", "KeyStoreLoginModule"] {
            let other = format!("com.sun.security.auth.module.{module}");
            let text = format!(
                "{PLAIN_MODULE} required user_a=b; {other} required user.provider.url=\"ldap://a\";"
            );
            assert!(resolve(&[plain, (JAAS, &text)]).unwrap_err().contains(module), "{module}");

            let statics = Statics::default();
            let requested = check_broker_value(&View::of(&statics), JAAS, &text)
                .map_err(|error| error.to_string());
            assert!(requested.unwrap_err().contains(module), "{module} by a request");
        }
    }

    #[test]
    fn unusable_settings_are_rejected_without_revealing_secrets() {
        let plain = ("sasl.enabled.mechanisms", "PLAIN");
        for (settings, part) in [
            (&[][..], "GSSAPI, which is the default"),
            (&[("sasl.enabled.mechanisms", "PLAIN,DIGEST-MD5")], "not DIGEST-MD5"),
            (&[("sasl.enabled.mechanisms", "")], "not nothing"),
            (&[plain], "user_alice="),
            (&[plain, (JAAS, "com.sun.security.auth.module.JndiLoginModule required;")], "Jndi"),
            (&[plain, (JAAS, "hunter2 required;")], "must begin with"),
            (&[plain, (JAAS, "x.PlainLoginModule required user_a=\"hunter2\"")], "end with ;"),
        ] {
            let refused = resolve(settings).unwrap_err();
            assert!(refused.contains(part) && !refused.contains("hunter2"), "{refused}");
        }
    }
}
