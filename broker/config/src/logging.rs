//! The `millrace.logging.*` settings.

use millrace_logging::{Format, LogLevels, LoggingConfig, target};

use super::env;
use super::key::TextKey;
use super::layers::{ConfigError, Inputs, Origin, Statics};
use super::view::View;
use crate::setting;

const LEVEL: TextKey = setting!("millrace.logging.level");
const FORMAT: TextKey = setting!("millrace.logging.format");

pub(super) fn resolve(view: &View<'_>) -> Result<LoggingConfig, ConfigError> {
    let filter = view.text(LEVEL).unwrap_or_default();
    if LogLevels::parse(&filter).is_none() {
        let expected = format!(
            "a comma-separated list of LEVEL or LOGGER=LEVEL; the levels are off, error, warn, \
             info, debug and trace, and the loggers are {}",
            target::ALL.join(", ")
        );
        return Err(view.statics.refuse(LEVEL.name(), &expected));
    }

    let is_json = view.text(FORMAT).is_some_and(|format| format.trim() == "json");
    Ok(LoggingConfig {
        filter,
        format: if is_json { Format::Json } else { Format::Text },
        repeats_max: u32::try_from(view.int(setting!("millrace.logging.repeats.max"))).unwrap_or(0),
    })
}

/// Finds the log format in a configuration that cannot be loaded, for the line that says why.
pub fn logging_despite_errors(inputs: &Inputs<'_>) -> LoggingConfig {
    // The last value applies, so flags override the environment, which overrides the file.
    let file = millrace_properties::parse(inputs.file.unwrap_or_default()).unwrap_or_default();
    let variables = inputs.environment.iter();
    let format = file
        .into_iter()
        .map(|property| (property.key, property.value))
        .chain(
            variables
                .filter_map(|(variable, value)| Some((env::config_name(variable)?, value.clone()))),
        )
        .chain(inputs.flags.set.clone())
        .rfind(|(name, _)| name == FORMAT.name());

    let statics = Statics::of(format.iter().map(|(_, value)| (FORMAT.name(), value.as_str())));
    resolve(&View::of(&statics)).unwrap_or_default()
}

/// Uses `RUST_LOG`, or else the root level of Kafka's container image, if `millrace.logging.level`
/// is not set. The variable may be meant for another program, so an invalid directive is skipped
/// with the returned warning and does not stop startup.
pub(super) fn apply_rust_log(
    statics: &mut Statics,
    environment: &[(String, String)],
) -> Option<String> {
    let find =
        |name| environment.iter().find(|(variable, value)| variable == name && !value.is_empty());
    let (variable, filter) = find("RUST_LOG").or_else(|| find("KAFKA_LOG4J_ROOT_LOGLEVEL"))?;
    if statics.get(LEVEL.name()).is_some() {
        return None;
    }

    let (valid, invalid): (Vec<_>, Vec<_>) =
        filter.split(',').partition(|directive| LogLevels::parse(directive).is_some());
    statics.set(LEVEL.name(), &valid.join(","), Origin::Environment { variable: variable.clone() });

    if invalid.is_empty() {
        return None;
    }
    Some(format!("{variable}: skipping '{}': unknown logger or level", invalid.join(",")))
}
