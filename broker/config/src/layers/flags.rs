//! Applies the command-line flags to the static settings.

use millrace_properties::split_list;

use super::names::{stored_name, unknown_flag};
use super::{ConfigError, Origin, Statics};

/// The values of the command-line flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Flags {
    /// `--listen HOST:PORT`.
    pub listen: Option<String>,
    /// `--advertise HOST:PORT`.
    pub advertise: Option<String>,
    /// `--data-dir DIR`.
    pub data_dir: Option<String>,
    /// `--join HOST:PORT`.
    pub join: Option<String>,
    /// `--admin HOST:PORT`.
    pub admin: Option<String>,
    /// `--shards N`.
    pub shards: Option<String>,
    /// `--io-backend B`.
    pub io_backend: Option<String>,
    /// `--set key=value`, in order.
    pub set: Vec<(String, String)>,
}

/// Applies all flags except `--advertise`.
pub(super) fn apply_flags(statics: &mut Statics, flags: &Flags) -> Result<(), ConfigError> {
    if let Some(listen) = &flags.listen {
        set_listeners(statics, listen);
    }

    for (name, value) in [
        ("log.dirs", &flags.data_dir),
        ("millrace.join", &flags.join),
        ("millrace.admin.listener", &flags.admin),
        ("millrace.shards", &flags.shards),
        ("millrace.io.backend", &flags.io_backend),
    ] {
        if let Some(value) = value {
            statics.set(name, value, Origin::Flag);
        }
    }

    for (name, value) in &flags.set {
        let name = stored_name(name).ok_or_else(|| unknown_flag(name))?;
        statics.set(name, value, Origin::Flag);
    }
    Ok(())
}

/// Applies `--listen`, which is `HOST:PORT` or a list in the syntax of `listeners`.
fn set_listeners(statics: &mut Statics, listen: &str) {
    const PLAINTEXT: &str = "PLAINTEXT://";
    let endpoints =
        split_list(listen).into_iter().map(|endpoint| match endpoint.split_once("://") {
            Some(_) => endpoint.to_owned(),
            None => format!("{PLAINTEXT}{endpoint}"),
        });
    let endpoints: Vec<String> = endpoints.collect();

    // These settings describe the file's listeners and would not match the new ones.
    for name in ["advertised.listeners", "inter.broker.listener.name"] {
        statics.settings.remove(name);
    }
    if endpoints.iter().all(|endpoint| endpoint.starts_with(PLAINTEXT)) {
        statics.settings.remove("listener.security.protocol.map");
    }

    statics.set("listeners", &endpoints.join(","), Origin::Flag);
}

/// Applies `--advertise` to the first client listener.
pub(super) fn advertise(statics: &mut Statics, flags: &Flags) {
    const NAME: &str = "advertised.listeners";
    if let Some(address) = &flags.advertise
        && flags.set.iter().all(|(name, _)| name != NAME)
    {
        let name = first_client_listener(statics);
        statics.set(NAME, &format!("{name}://{address}"), Origin::Flag);
    }
}

/// Returns the name of the first listener that is not a controller listener.
fn first_client_listener(statics: &Statics) -> String {
    let controllers = split_list(statics.get("controller.listener.names").unwrap_or_default());
    split_list(statics.get("listeners").unwrap_or_default())
        .into_iter()
        .filter_map(|endpoint| endpoint.split_once("://"))
        .map(|(name, _)| name)
        .find(|name| controllers.iter().all(|other| !other.eq_ignore_ascii_case(name)))
        .unwrap_or("PLAINTEXT")
        .to_owned()
}
