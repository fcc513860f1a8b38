//! The check of the settings that enable tiered storage.

use millrace_store::{Location, URL};

use super::key::FlagKey;
use super::layers::ConfigError;
use super::view::View;
use crate::setting;

/// Checks the settings that enable tiered storage.
pub(crate) fn check(view: &View<'_>) -> Result<(), ConfigError> {
    const SWITCH: FlagKey = setting!("remote.log.storage.system.enable");
    match view.text_not_empty(setting!(URL)) {
        Some(_) if view.statics.get(SWITCH.name()).is_some() && !view.flag(SWITCH) => {
            Err(ConfigError::Invalid(format!(
                "{URL} is set, but {SWITCH} is false; remove one of them"
            )))
        }
        Some(url) => {
            Location::parse(&url).map(drop).map_err(|error| ConfigError::Invalid(error.to_string()))
        }
        None if view.flag(SWITCH) => Err(ConfigError::Invalid(format!(
            "{SWITCH} needs {URL}; Millrace cannot read what a Kafka plug-in has tiered"
        ))),
        None => Ok(()),
    }
}
