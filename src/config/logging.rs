//! The `millrace.logging.*` settings.

use super::layers::{ConfigError, Origin, Statics};
use super::view::View;
use crate::logging::{Format, LogLevels, LoggingConfig, target};

const LEVEL: &str = "millrace.logging.level";

pub(super) fn resolve(view: &View<'_>) -> Result<LoggingConfig, ConfigError> {
    let filter = view.text(LEVEL).unwrap_or_default();
    if LogLevels::parse(&filter).is_none() {
        let expected = format!(
            "a comma-separated list of LEVEL or LOGGER=LEVEL; the levels are off, error, warn, \
             info, debug and trace, and the loggers are {}",
            target::ALL.join(", ")
        );
        return Err(view.statics.refuse(LEVEL, &expected));
    }
    let is_json = view.text("millrace.logging.format").is_some_and(|it| it.trim() == "json");
    Ok(LoggingConfig {
        filter,
        format: if is_json { Format::Json } else { Format::Text },
        repeats_max: u32::try_from(view.int("millrace.logging.repeats.max")).unwrap_or(0),
    })
}

/// Uses `RUST_LOG` if `millrace.logging.level` is not set. The variable may be meant for another
/// program, so an invalid directive is skipped with the returned warning and does not stop startup.
pub(super) fn apply_rust_log(
    statics: &mut Statics,
    environment: &[(String, String)],
) -> Option<String> {
    let (variable, filter) = environment.iter().find(|(name, _)| name == "RUST_LOG")?;
    if statics.get(LEVEL).is_some() {
        return None;
    }
    let (valid, invalid): (Vec<_>, Vec<_>) =
        filter.split(',').partition(|directive| LogLevels::parse(directive).is_some());
    statics.set(LEVEL, &valid.join(","), Origin::Environment { variable: variable.clone() });
    (!invalid.is_empty())
        .then(|| format!("RUST_LOG: skipping '{}': unknown logger or level", invalid.join(",")))
}
