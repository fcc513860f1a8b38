//! Defaults of the container image that apply however the container is started.

use std::fs;
use std::path::{Path, PathBuf};

use millrace::config::Loaded;

/// The file that the image's default command passes to `--config`.
const CONFIG: &str = "/etc/millrace/server.properties";
/// A copy of the image's own configuration. It exists only in the image.
const ORIGINAL_CONFIG: &str = "/usr/share/millrace/container.properties";
const VOLUME: &str = "/data";

/// Returns the configuration file if the operator has replaced the image's own.
///
/// Any flag after the image's name replaces the default command, including its `--config`. The
/// broker would then serve the same volume without the file's authentication.
pub(crate) fn mounted_config() -> Option<PathBuf> {
    let original = fs::read(ORIGINAL_CONFIG).ok()?;
    let is_replaced = match fs::read(CONFIG) {
        Ok(config) => config != original,
        // The caller reports a file that it cannot read.
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    };
    is_replaced.then(|| CONFIG.into())
}

/// Returns the image's volume if the configuration names no log directory. Kafka's default
/// directory would be deleted with the container, so it is used only if it already exists.
pub(crate) fn default_data_dir(loaded: &Loaded) -> Option<String> {
    let is_image = Path::new(ORIGINAL_CONFIG).exists();
    let is_configured =
        ["log.dirs", "log.dir"].iter().any(|name| loaded.statics.get(name).is_some());
    let exists = loaded.config.log_dirs.iter().any(|dir| Path::new(dir).exists());
    (is_image && !is_configured && !exists).then(|| VOLUME.to_owned())
}
