//! The `sasl.oauthbearer.*` settings of one listener, which decide what tokens it accepts.
//!
//! Names and rules are those of Kafka 4.4: the audience and the issuer are verified unless that is
//! explicitly disabled. Unsigned tokens let a client claim any identity, so they are accepted only
//! if the unsecured handler is configured, whereas Kafka accepts them whenever no handler is. The
//! broker does not obtain tokens itself. Sources: KIP-255, KIP-768, KIP-1139.

use std::path::PathBuf;

use millrace_properties::split_list;
use millrace_replication::config_key::parse_bool;
use millrace_sasl::jaas::Entry;
use millrace_sasl::jwt::Rules;
use millrace_sasl::{Mechanism, Secret};

use super::key::{FlagKey, NumberKey, SettingKey, TextKey};
use super::layers::ConfigError;
use super::sasl::at_mechanism;
use super::view::View;
use crate::setting;

const URL: TextKey = setting!("sasl.oauthbearer.jwks.endpoint.url");
const HANDLER: TextKey = setting!("sasl.server.callback.handler.class");
/// Kafka's callback handlers that validate tokens. The second is the name before Kafka 3.4.
const VALIDATING_HANDLERS: [&str; 2] = [
    "org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallbackHandler",
    "org.apache.kafka.common.security.oauthbearer.secured.OAuthBearerValidatorCallbackHandler",
];
const UNSECURED: &str = "org.apache.kafka.common.security.oauthbearer.internals.unsecured.\
                         OAuthBearerUnsecuredValidatorCallbackHandler";
/// Kafka's built-in callback handlers for the other mechanisms.
const OTHER_HANDLERS: [&str; 2] = [
    "org.apache.kafka.common.security.plain.internals.PlainServerCallbackHandler",
    "org.apache.kafka.common.security.scram.internals.ScramServerCallbackHandler",
];

/// The keys and rules by which tokens are verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BearerConfig {
    /// The source of the signing keys. `None` if tokens are unsigned.
    pub keys: Option<KeySource>,
    /// The claims that a token must have.
    pub rules: Rules,
}

/// The location of a provider's keys, and how they are refreshed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySource {
    /// `sasl.oauthbearer.jwks.endpoint.url`.
    pub location: KeyLocation,
    /// `sasl.oauthbearer.jwks.endpoint.refresh.ms`.
    pub refresh_ms: u64,
    /// `sasl.oauthbearer.jwks.endpoint.retry.backoff.ms`.
    pub backoff_ms: u64,
    /// `sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms`.
    pub backoff_ms_max: u64,
    /// `ssl.truststore.location` and `ssl.truststore.password` of the login module, which verify
    /// the provider's certificate. Without them, the system's trusted CAs are used.
    pub truststore: Option<(PathBuf, Option<Secret>)>,
}

/// The location of a key set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyLocation {
    /// A local file.
    File(PathBuf),
    /// An `https:` or `http:` URL.
    Url(String),
}

impl std::fmt::Display for KeyLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Url(url) => f.write_str(url),
        }
    }
}

/// Rejects a custom Java callback handler for a mechanism, because it might admit different clients
/// than this broker would.
pub(super) fn check_handler(
    view: &View<'_>,
    listener: &str,
    mechanism: Mechanism,
) -> Result<(), ConfigError> {
    let Some(class) = at_mechanism(view, listener, mechanism, HANDLER) else { return Ok(()) };
    let mut built_in = VALIDATING_HANDLERS.iter().chain([&UNSECURED]).chain(&OTHER_HANDLERS);
    if class.trim().is_empty() || built_in.any(|handler| *handler == class.trim()) {
        return Ok(());
    }

    Err(ConfigError::Invalid(format!(
        "{HANDLER} of {} at listener {listener}: {class} is not supported: Millrace cannot \
             load it, so its authentication rules would not be enforced",
        mechanism.name()
    )))
}

/// Looks up the OAUTHBEARER settings of one listener.
struct ListenerSettings<'a> {
    view: &'a View<'a>,
    listener: &'a str,
    entries: &'a [Entry],
}

impl ListenerSettings<'_> {
    fn text<const TYPE: u8>(&self, key: SettingKey<TYPE>) -> Option<String> {
        let value = at_mechanism(self.view, self.listener, Mechanism::Bearer, key)?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    fn number(&self, key: NumberKey) -> u64 {
        self.text(key).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Returns an option of the listener's login modules.
    fn option(&self, name: &str) -> Option<&Secret> {
        self.entries.iter().find_map(|entry| entry.option(name))
    }

    fn refuse(&self, problem: &str) -> ConfigError {
        ConfigError::Invalid(format!("OAUTHBEARER at listener {}: {problem}", self.listener))
    }

    /// Returns the name of a setting with this listener's prefix.
    fn own_name(&self, name: &str) -> String {
        format!("listener.name.{}.oauthbearer.{name}", self.listener.to_ascii_lowercase())
    }

    /// Reads where the signing keys are and how they are refreshed. `url` is the JWKS endpoint.
    fn keys(&self, url: &str) -> Result<KeySource, ConfigError> {
        let location = match url.split_once(':') {
            Some(("file", path)) => {
                let path = path.strip_prefix("//").unwrap_or(path);
                match path.strip_prefix("localhost/") {
                    Some(relative) => KeyLocation::File(PathBuf::from("/").join(relative)),
                    None => KeyLocation::File(path.into()),
                }
            }
            Some(("http" | "https", rest)) if rest.starts_with("//") => {
                KeyLocation::Url(url.to_owned())
            }
            _ => return Err(self.refuse(&format!("{URL} must begin with https:, http: or file:"))),
        };

        let password = self.option("ssl.truststore.password").cloned();
        let truststore = self.option("ssl.truststore.location");
        Ok(KeySource {
            location,
            refresh_ms: self.number(setting!("sasl.oauthbearer.jwks.endpoint.refresh.ms")),
            backoff_ms: self.number(setting!("sasl.oauthbearer.jwks.endpoint.retry.backoff.ms")),
            backoff_ms_max: self
                .number(setting!("sasl.oauthbearer.jwks.endpoint.retry.backoff.max.ms")),
            truststore: truststore.map(|path| (path.reveal().into(), password)),
        })
    }

    /// Returns the expected values of a claim, unless its verification is disabled.
    fn expected<const TYPE: u8>(
        &self,
        name: SettingKey<TYPE>,
        opt_out: FlagKey,
    ) -> Result<Option<String>, ConfigError> {
        let expected = self.text(name);
        let allows_unverified = self.text(opt_out).and_then(|text| parse_bool(&text)) == Some(true);
        if expected.is_none() && !allows_unverified {
            return Err(self.refuse(&format!(
                "{name} is not set, so tokens that the provider issues for other services would be \
                     accepted; set it, or set {opt_out}=true to accept them"
            )));
        }
        Ok(expected)
    }

    /// Reads the rules for tokens that are verified with the keys at the JWKS endpoint `url`.
    fn signed(&self, url: &str) -> Result<BearerConfig, ConfigError> {
        const VALIDATOR: TextKey = setting!("sasl.oauthbearer.jwt.validator.class");
        const VALIDATORS: [&str; 2] = ["DefaultJwtValidator", "BrokerJwtValidator"];
        let package = "org.apache.kafka.common.security.oauthbearer.";
        let class = self.text(VALIDATOR).unwrap_or_default();
        if !VALIDATORS.iter().any(|validator| class.strip_prefix(package) == Some(validator)) {
            return Err(self.refuse(&format!("{VALIDATOR}: {class} is not supported")));
        }

        let audiences = self.expected(
            setting!("sasl.oauthbearer.expected.audience"),
            setting!("sasl.oauthbearer.allow.unverified.audience"),
        )?;
        let audiences = audiences.unwrap_or_default();

        let text = |name| self.text(name).unwrap_or_default();
        let skew_s = self.number(setting!("sasl.oauthbearer.clock.skew.seconds"));
        let rules = Rules {
            audiences: split_list(&audiences).into_iter().map(str::to_owned).collect(),
            issuer: self.expected(
                setting!("sasl.oauthbearer.expected.issuer"),
                setting!("sasl.oauthbearer.allow.unverified.issuer"),
            )?,
            subject_claim: text(setting!("sasl.oauthbearer.sub.claim.name")),
            scope_claim: text(setting!("sasl.oauthbearer.scope.claim.name")),
            scopes: Vec::new(),
            // The setting was validated as a 32-bit integer.
            skew_ms: i64::try_from(skew_s).unwrap_or(0).saturating_mul(1000),
        };
        Ok(BearerConfig { keys: Some(self.keys(url)?), rules })
    }

    /// Reads the rules for unsigned tokens from the options of the login module.
    fn unsecured(&self) -> BearerConfig {
        let option = |name: &str| self.option(name).map(Secret::reveal).map(str::trim);
        let scopes = option("unsecuredValidatorRequiredScope").unwrap_or_default();
        let skew_ms = option("unsecuredValidatorAllowableClockSkewMs");

        let rules = Rules {
            audiences: Vec::new(),
            issuer: None,
            subject_claim: option("unsecuredValidatorPrincipalClaimName")
                .unwrap_or("sub")
                .to_owned(),
            scope_claim: option("unsecuredValidatorScopeClaimName").unwrap_or("scope").to_owned(),
            scopes: scopes.split_ascii_whitespace().map(str::to_owned).collect(),
            skew_ms: skew_ms.and_then(|text| text.parse().ok()).unwrap_or(0).max(0),
        };
        BearerConfig { keys: None, rules }
    }
}

impl BearerConfig {
    /// Reads and validates the settings of a listener. `entries` are its login modules.
    pub(super) fn resolve(
        view: &View<'_>,
        listener: &str,
        entries: &[Entry],
    ) -> Result<Self, ConfigError> {
        let settings = ListenerSettings { view, listener, entries };
        let handler = settings.text(HANDLER);
        match (handler.as_deref(), settings.text(URL)) {
            (Some(UNSECURED), _) => Ok(settings.unsecured()),
            (_, Some(url)) => settings.signed(&url),
            (_, None) => Err(settings.refuse(&format!(
                "tokens must be verified with their provider's keys: set {} to the JWKS location \
                 (https:, http: or file:). Without it and without {HANDLER}, Apache Kafka accepts \
                 any unsigned token; to allow that in a test, set {}={UNSECURED}",
                settings.own_name(URL.name()),
                settings.own_name(HANDLER.name())
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SaslConfig, Statics};

    /// These settings disable the verification of the audience and of the issuer.
    const OPEN: [(&str, &str); 2] = [
        ("sasl.oauthbearer.allow.unverified.audience", "true"),
        ("sasl.oauthbearer.allow.unverified.issuer", "true"),
    ];

    fn resolve(settings: &[(&str, &str)]) -> Result<BearerConfig, String> {
        let mechanism = ("sasl.enabled.mechanisms", "OAUTHBEARER");
        let statics = Statics::of(settings.iter().copied().chain([mechanism]));
        let config = SaslConfig::resolve(&View::of(&statics), "APP");
        config.map(|config| config.bearer.unwrap()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_provider_is_described_as_for_kafka() {
        let config = resolve(&[
            (
                "listener.name.app.oauthbearer.sasl.server.callback.handler.class",
                VALIDATING_HANDLERS[0],
            ),
            ("listener.name.app.oauthbearer.sasl.oauthbearer.jwks.endpoint.url", "https://a/keys"),
            (
                "listener.name.app.oauthbearer.sasl.jaas.config",
                "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
              unsecuredLoginStringClaim_sub=\"b\" ssl.truststore.location=\"/ca.pem\";",
            ),
            ("sasl.oauthbearer.expected.audience", "kafka, other"),
            ("listener.name.app.sasl.oauthbearer.expected.issuer", "https://a"),
        ]);

        let BearerConfig { keys, rules } = config.unwrap();
        let keys = keys.unwrap();
        assert_eq!(keys.location, KeyLocation::Url("https://a/keys".to_owned()));
        // The times and the claim names are the defaults.
        assert_eq!(
            (keys.refresh_ms, keys.backoff_ms, keys.backoff_ms_max),
            (3_600_000, 100, 10_000)
        );
        assert_eq!(keys.truststore, Some(("/ca.pem".into(), None)));
        assert_eq!(rules.audiences, ["kafka", "other"]);
        assert_eq!(rules.issuer.as_deref(), Some("https://a"));
        assert_eq!((&*rules.subject_claim, &*rules.scope_claim), ("sub", "scope"));
        assert_eq!(rules.skew_ms, 30_000);
    }

    #[test]
    fn files_are_named_by_urls() {
        for url in ["file:/a/keys", "file:///a/keys", "file://localhost/a/keys"] {
            let config = resolve(&[OPEN[0], OPEN[1], (URL.name(), url)]).unwrap();
            assert_eq!(config.keys.unwrap().location, KeyLocation::File("/a/keys".into()), "{url}");
        }
        assert!(
            resolve(&[OPEN[0], OPEN[1], (URL.name(), "ftp://a")]).unwrap_err().contains("https:")
        );
    }

    /// Covers CVE-2026-33557, CVE-2026-110985 and CVE-2026-110952, in which checks were skipped
    /// unless they were configured.
    #[test]
    fn token_checks_are_skipped_only_if_explicitly_disabled() {
        let url = (URL.name(), "https://a/keys");
        for (settings, part) in [
            (&[][..], "accepts any unsigned token"),
            (&[(HANDLER.name(), VALIDATING_HANDLERS[0])], "provider's keys"),
            (&[url], "expected.audience is not set"),
            (&[url, OPEN[0]], "expected.issuer is not set"),
            (&[url, (HANDLER.name(), "com.example.Own")], "com.example.Own is not supported"),
        ] {
            let refused = resolve(settings).unwrap_err();
            assert!(refused.contains(part), "{refused}");
        }

        let config = resolve(&[(HANDLER.name(), UNSECURED)]).unwrap();
        assert_eq!((config.keys, config.rules.skew_ms), (None, 0));
        assert!(resolve(&[url, OPEN[0], OPEN[1]]).unwrap().keys.is_some());
    }
}
