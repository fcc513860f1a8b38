//! Checks the names of settings, converts their units, and hides their secrets.
//!
//! The cluster may be newer than this program or have plug-ins, so a doubt is only a warning, and
//! the broker decides.

use millrace_cli_base::output::warn;
use millrace_replication::ResourceType;
use millrace_replication::config_key::{ConfigKey, ConfigTables, Status, find_key};
use millrace_text::nearest;
use millrace_text::redact::{self, HIDDEN};
use millrace_text::units::{Unit, setting_number};

/// The settings that this program knows for one type of resource.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KnownSettings {
    /// This is empty for loggers, which only the broker knows.
    keys: &'static [ConfigKey],
}

impl KnownSettings {
    pub(crate) const fn of(tables: &ConfigTables, kind: ResourceType) -> Self {
        let keys = match kind {
            ResourceType::Topic => tables.topic,
            ResourceType::Broker => tables.broker,
            ResourceType::Group => tables.group,
            ResourceType::ClientMetrics => tables.client_metrics,
            ResourceType::BrokerLogger => &[],
        };
        Self { keys }
    }

    /// Replaces durations and sizes by plain numbers, and warns of settings that will not work.
    pub(crate) fn prepare(self, pairs: &mut [(String, String)]) {
        self.check_names(pairs.iter().map(|(name, _)| name));

        for (name, value) in pairs {
            let Some(key) = self.find(name) else { continue };
            if key.status == Status::Accepted {
                warn(&format!("{name} has no effect on Millrace brokers"));
            }

            match setting_number(key.name, value) {
                Some(Ok(number)) => *value = number.to_string(),
                Some(Err(error)) => warn(&format!("{name}: {error}")),
                None => {}
            }
            // Kafka takes this duration only in ISO 8601 form.
            if key.name == "share.auto.offset.reset"
                && let Some(age) = value.strip_prefix("by_duration:")
                && let Ok(seconds) = Unit::SECONDS.convert::<f64>(age)
            {
                *value = format!("by_duration:PT{seconds}S");
            }
        }
    }

    /// Warns of each unknown name, and suggests a known one.
    pub(crate) fn check_names<'a>(self, names: impl IntoIterator<Item = &'a String>) {
        for name in names.into_iter().filter(|name| self.is_unknown(name)) {
            let hint = self.suggestion(name).map(|known| format!("; did you mean {known}?"));
            let hint = hint.unwrap_or_default();
            warn(&format!("{} is not a known setting here{hint}", redact::text(name)));
        }
    }

    /// Returns the settings as they may be printed. An unknown name may be a misspelled secret.
    pub(crate) fn redacted(self, pairs: &[(String, String)]) -> Vec<(String, String)> {
        let redacted = pairs.iter().map(|(name, value)| {
            let is_secret =
                self.is_unknown(name) || self.find(name).is_some_and(ConfigKey::is_sensitive);
            (name.clone(), if is_secret { HIDDEN.to_owned() } else { redact::text(value) })
        });
        redacted.collect()
    }

    fn is_unknown(self, name: &str) -> bool {
        !self.keys.is_empty() && self.find(name).is_none()
    }

    fn find(self, name: &str) -> Option<&'static ConfigKey> {
        base_names(name).find_map(|base| find_key(self.keys, base))
    }

    /// Returns the known setting that an unknown `name` probably means, with any listener prefix
    /// kept.
    fn suggestion(self, name: &str) -> Option<String> {
        // Many topic settings differ from their broker-wide defaults only in this prefix.
        let counterpart =
            name.strip_prefix("log.").map_or_else(|| format!("log.{name}"), str::to_owned);
        if self.find(&counterpart).is_some() {
            return Some(counterpart);
        }

        base_names(name).find_map(|base| {
            let known = nearest(base, self.keys.iter().map(|key| key.name))?;
            Some(format!("{}{known}", name.strip_suffix(base)?))
        })
    }
}

/// Returns a name without its listener prefix. What follows such a prefix may be a SASL mechanism,
/// so the name is then also returned without that part.
fn base_names(name: &str) -> impl Iterator<Item = &str> {
    fn without_first_part(name: &str) -> Option<&str> {
        name.split_once('.').map(|(_, rest)| rest)
    }

    let unprefixed = name.strip_prefix("listener.name.").and_then(without_first_part);
    std::iter::once(unprefixed.unwrap_or(name)).chain(unprefixed.and_then(without_first_part))
}
