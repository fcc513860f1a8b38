//! Defaults of the container image that apply however the container is started.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use millrace_config::{Loaded, Origin};

/// The file that the image's default command passes to `--config`.
const CONFIG: &str = "/etc/millrace/server.properties";
/// A copy of the image's own configuration. It exists only in the image.
const ORIGINAL_CONFIG: &str = "/usr/share/millrace/container.properties";
/// Kafka's image reads a file that is mounted here.
const KAFKA_CONFIG: &str = "/mnt/shared/config/server.properties";
const VOLUME: &str = "/data";
/// Confluent's image stores its data here by default, so Compose files only mount it.
const KAFKA_VOLUME: &str = "/var/lib/kafka/data";

/// Returns the configuration file to read. One that the operator has mounted replaces the image's own.
///
/// Any flag after the image's name replaces the default command, including its `--config`. The
/// broker would then serve the same volume without the file's authentication.
pub(crate) fn config(given: Option<PathBuf>) -> Option<PathBuf> {
    if given.as_deref().is_some_and(|path| path != Path::new(CONFIG)) {
        return given;
    }
    let Some(original) = original_config() else { return given };

    let is_mounted = |path: &&str| match fs::read(path) {
        Ok(config) => config != original.as_bytes(),
        // The caller reports a file that it cannot read.
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    };
    [CONFIG, KAFKA_CONFIG].into_iter().find(is_mounted).map(PathBuf::from).or(given)
}

/// Returns the text of the image's own configuration, or `None` outside the image.
pub(crate) fn original_config() -> Option<String> {
    fs::read_to_string(ORIGINAL_CONFIG).ok()
}

/// Returns the volume to use if the operator has named no log directory. Kafka's default directory
/// would be deleted with the container, so it is used only if it already exists.
pub(crate) fn default_data_dir(loaded: &Loaded, config: Option<&Path>) -> Option<String> {
    let original = original_config()?;
    let is_original = || fs::read(CONFIG).is_ok_and(|own| own == original.as_bytes());

    let dirs = &loaded.config.log_dirs;
    let is_directory = |name: &str| matches!(name, "log.dirs" | "log.dir");
    let origins: Vec<&Origin> = loaded
        .statics
        .iter()
        .filter(|(name, _)| is_directory(name))
        .map(|(_, setting)| &setting.origin)
        .collect();

    match origins[..] {
        [] if !dirs.iter().any(|dir| Path::new(dir).exists()) => Some(volume().to_owned()),
        // The image's own file names `/data`.
        [Origin::File { .. }] if config == Some(Path::new(CONFIG)) && is_original() => {
            Some(volume().to_owned())
        }
        _ => None,
    }
}

/// Returns Kafka's directory if a volume is mounted there, unless `/data` already holds a broker.
fn volume() -> &'static str {
    let device = |path: &str| fs::metadata(path).ok().map(|metadata| metadata.dev());
    let is_mounted = device(KAFKA_VOLUME).is_some_and(|own| Some(own) != device("/"));
    let is_in_use = Path::new(VOLUME).join("meta.properties").exists();
    if is_mounted && !is_in_use { KAFKA_VOLUME } else { VOLUME }
}
