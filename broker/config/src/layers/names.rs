//! Decides what a name means that no table has.
//!
//! Refusing every such name would refuse the files of older versions of Kafka and of its vendors.
//! Ignoring every one would let a typo remove a password or shorten the retention. A name therefore
//! stops the start only if it is in Millrace's own namespace or a near miss of a known name.
//!
//! An unknown name may be a line of a pasted key, so it is neither stored nor repeated.

use millrace_replication::controller::OWN_PREFIX;
use millrace_text::{misspelled, nearest};

use super::{ConfigError, LISTENER_PREFIX, Origin, any_key};
use crate::env;
use crate::tables::{AUTHORIZER, BROKER, group_synonym, topic_synonym};

const PROVIDER_PREFIX: &str = "config.providers.";

/// The settings of a config provider, which follow its name.
const PROVIDER_SETTINGS: [&str; 4] =
    ["class", "param.allowed.paths", "param.allowlist.pattern", "param.millrace.quote"];

/// The settings of Kafka's plug-ins for tiered storage, which have no effect.
const PLUG_INS: [&str; 2] = ["rlmm.config.*", "rsm.config.*"];

/// Settings that Kafka has removed but that are still common in configuration files.
const REMOVED: [&str; 25] = [
    "advertised.host.name",
    "advertised.port",
    "broker.id.generation.enable",
    "control.plane.listener.name",
    "controlled.shutdown.max.retries",
    "controlled.shutdown.retry.backoff.ms",
    "delegation.token.master.key",
    "host.name",
    "inter.broker.protocol.version",
    "internal.metadata.max.fetch.size.in.bytes",
    "leader.imbalance.per.broker.percentage",
    "log.delete.delay.ms",
    "log.message.downconversion.enable",
    "log.message.format.version",
    "log.message.timestamp.difference.max.ms",
    "password.encoder.secret",
    "port",
    "reserved.broker.max.id",
    "zookeeper.clientCnxnSocket",
    "zookeeper.connect",
    "zookeeper.connection.timeout.ms",
    "zookeeper.max.in.flight.requests",
    "zookeeper.metadata.migration.enable",
    "zookeeper.session.timeout.ms",
    "zookeeper.set.acl",
];

/// Settings of clients, topics and vendors that only resemble those of a broker.
const LOOKALIKES: [&str; 9] = [
    "fetch.min.bytes",
    "max.message.bytes",
    "metadata.max.idle.ms",
    "sasl.enabled",
    "sasl.mechanisms",
    "sasl.protocol",
    "ssl.enabled",
    "tls.client.auth",
    "transaction.timeout.ms",
];

const TIME_UNITS: [&str; 10] =
    ["ms", "secs", "seconds", "mins", "minutes", "hrs", "hours", "day", "days", "weeks"];

/// A variable with a shorter name is more often unrelated than misspelled, as `KAFKA_NODE_IP` is.
const VARIABLE_LENGTH_MIN: usize = 11;

fn known_names() -> impl Iterator<Item = &'static str> {
    BROKER.iter().chain(AUTHORIZER).map(|key| key.name)
}

/// Returns the name under which a setting is stored, or `None` if it is unknown.
pub(crate) fn stored_name(name: &str) -> Option<&str> {
    let is_of_provider = name.strip_prefix(PROVIDER_PREFIX).is_some_and(|rest| {
        PROVIDER_SETTINGS
            .iter()
            .filter_map(|end| rest.strip_suffix(end))
            .any(|provider| provider.ends_with('.'))
    });
    if is_of_provider || any_key(name).is_some() {
        return Some(name);
    }
    PLUG_INS.into_iter().find(|pattern| name.starts_with(pattern.trim_end_matches('*')))
}

/// The unknown names of the file and the environment, by where they were set.
#[derive(Debug, Default)]
pub(super) struct UnknownNames {
    mistakes: Vec<String>,
    warnings: Vec<String>,
    /// The first and last line of each run of lines that resemble no setting.
    lines: Vec<(usize, usize)>,
}

impl UnknownNames {
    pub(super) fn record(&mut self, name: &str, origin: &Origin) {
        if REMOVED.contains(&name) {
            self.warnings.push(format!("{name} ({origin}) is ignored: Kafka 4 no longer has it"));
            return;
        }

        let (place, meant, is_own) = match origin {
            // A shell has other variables with the prefix `MILLRACE_`, but none with both prefixes.
            Origin::Environment { variable } => (
                format!("environment variable {}", shown_variable(variable)),
                near_miss(name, typo_in_variable),
                name.starts_with(OWN_PREFIX) && variable.starts_with("KAFKA_"),
            ),
            Origin::File { .. } | Origin::Local | Origin::Flag => {
                let name = env::config_name(name).unwrap_or_else(|| name.to_ascii_lowercase());
                (origin.to_string(), near_miss(&name, mistake_in_file), name.contains(OWN_PREFIX))
            }
        };

        match (meant.or_else(|| suggestion(name)), origin) {
            (hint, _) if is_own || meant.is_some() => self.mistakes.push(unknown(&place, hint)),
            (None, Origin::File { line }) => match self.lines.last_mut() {
                Some((_, last)) if *last + 1 == *line => *last = *line,
                _ => self.lines.push((*line, *line)),
            },
            (hint, _) => self.warnings.push(unknown(&place, hint)),
        }
    }

    /// Returns the warnings, or one error for all names that stop the start.
    pub(super) fn finish(mut self) -> Result<Vec<String>, ConfigError> {
        if !self.mistakes.is_empty() {
            return Err(ConfigError::Invalid(self.mistakes.join(" ")));
        }

        let describe = |(first, last): &(usize, usize)| {
            if first == last { format!("line {first}") } else { format!("lines {first} to {last}") }
        };
        if !self.lines.is_empty() {
            let lines: Vec<String> = self.lines.iter().map(describe).collect();
            self.warnings.push(format!(
                "{} of the file: unknown settings are ignored; if a value continues there, end \
                 each of its earlier lines with a backslash",
                lines.join(", ")
            ));
        }
        Ok(self.warnings)
    }
}

/// Returns the error for an unknown name in `--set`. A flag has no line number, so without a
/// suggestion the error shows as much as has the form of a name.
pub(super) fn unknown_flag(name: &str) -> ConfigError {
    let meant = near_miss(name, mistake_in_file).or_else(|| suggestion(name));
    let place = match meant {
        Some(_) => "--set".to_owned(),
        None => format!("--set {}", millrace_text::redact::name(name)),
    };
    ConfigError::Invalid(unknown(&place, meant))
}

fn unknown(place: &str, meant: Option<&str>) -> String {
    match meant {
        Some(meant) => format!("{place}: unknown setting; did you mean {meant}?"),
        None => format!("{place}: unknown setting."),
    }
}

/// Leaves out a value that has become part of a variable's name, as in `NAME: VALUE=`.
fn shown_variable(variable: &str) -> &str {
    let is_foreign = |c: char| !c.is_ascii_uppercase() && !c.is_ascii_digit() && c != '_';
    variable.split(is_foreign).next().unwrap_or_default()
}

/// Returns a setting that may have been meant. For a topic or group setting, that is the broker
/// setting that supplies its default.
fn suggestion(name: &str) -> Option<&'static str> {
    let synonym = topic_synonym(name).or_else(|| group_synonym(name));
    synonym.or_else(|| nearest(name, known_names()))
}

/// Returns the setting that was certainly meant. `find` gets the name without its prefixes.
fn near_miss(name: &str, find: fn(&str) -> Option<&'static str>) -> Option<&'static str> {
    if let Some(rest) = name.strip_prefix(PROVIDER_PREFIX) {
        return misspelled(rest.split_once('.')?.1, PROVIDER_SETTINGS.into_iter());
    }
    let find = |name: &str| if LOOKALIKES.contains(&name) { None } else { find(name) };

    let parts: Vec<&str> = name.splitn(4, '.').collect();
    let [first, second, _listener, rest] = parts[..] else { return find(name) };
    let prefix = format!("{first}.{second}.");
    if misspelled(&prefix, [LISTENER_PREFIX].into_iter()).is_none() {
        return find(name);
    }
    if prefix != LISTENER_PREFIX {
        return Some("listener.name.LISTENER.SETTING");
    }

    // A SASL mechanism may precede the setting.
    find(rest).or_else(|| find(rest.split_once('.')?.1))
}

/// Finds a name that differs by a character or two, by its unit of time or by a final `.name`.
fn typo(name: &str) -> Option<&'static str> {
    // The common prefix would make a short name seem long enough for two wrong characters.
    if let Some(rest) = name.strip_prefix(OWN_PREFIX) {
        let own_names = known_names().filter_map(|known| known.strip_prefix(OWN_PREFIX));
        if let Some(meant) = misspelled(rest, own_names) {
            return known_names().find(|known| known.strip_prefix(OWN_PREFIX) == Some(meant));
        }
    } else if let Some(meant) = misspelled(name, known_names()) {
        return Some(meant);
    }

    let stem = without_time_unit(name);
    known_names().find(|known| {
        known.strip_suffix(".name") == Some(name)
            || (stem.is_some() && without_time_unit(known) == stem)
    })
}

fn without_time_unit(name: &str) -> Option<&str> {
    let (stem, unit) = name.rsplit_once('.')?;
    TIME_UNITS.contains(&unit).then_some(stem)
}

/// Other programs share the environment. They number their variables, and have their own timeouts.
fn typo_in_variable(name: &str) -> Option<&'static str> {
    if name.len() < VARIABLE_LENGTH_MIN || name.ends_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    typo(name).filter(|meant| !meant.starts_with("request."))
}

/// A file is meant for the broker alone, so a lost word or a lost `=` is a mistake too.
fn mistake_in_file(name: &str) -> Option<&'static str> {
    let has_lost_separator = |known: &&str| {
        name.strip_prefix(*known).is_some_and(|rest| !rest.starts_with(['.', '_', '-']))
    };
    typo(name)
        .or_else(|| known_names().find(|known| lacks_one_word(name, known)))
        .or_else(|| known_names().filter(has_lost_separator).max_by_key(|known| known.len()))
}

/// Without its first word, a name is usually that of a client's setting, as `session.timeout.ms` is.
fn lacks_one_word(name: &str, known: &str) -> bool {
    if !name.contains('.') {
        return false;
    }
    if ["log.", OWN_PREFIX].iter().any(|prefix| known.strip_prefix(prefix) == Some(name)) {
        return true;
    }

    (1..known.split('.').count()).any(|lost| {
        let words = known.split('.').enumerate().filter(|(index, _)| *index != lost);
        words.map(|(_, word)| word).eq(name.split('.'))
    })
}
