//! The directory of profiles. Each is a Kafka client properties file, and the file `default` names one of them.

use std::fs::{DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::PathBuf;

use millrace_client::Properties;
use millrace_client::profile::{self, SERVERS, SUFFIX};
use millrace_collections::SharedSort as _;
use millrace_text::redact;

use crate::address::Addresses;
use crate::connection::variable;
use crate::error::CliError;
use crate::files::{failed, read_text, write_private};
use crate::output;

/// This environment variable overrides the file `default`.
pub(crate) const VARIABLE: &str = "MILLRACE_PROFILE";

/// The contents of a profile.
#[derive(Clone, Debug)]
pub struct SavedProfile {
    /// The bootstrap addresses.
    pub addresses: Addresses,
    /// All properties except the addresses.
    pub properties: Properties,
}

impl SavedProfile {
    /// Builds a profile from the properties of its file.
    pub fn new(name: &str, mut properties: Properties) -> Result<Self, CliError> {
        let addresses =
            properties.remove(SERVERS).unwrap_or_default().parse().map_err(|reason| {
                CliError::usage(format!("{SERVERS} of profile {name}: {reason}"))
                    .hint(format!("use `millrace profile set {name} --bootstrap HOST:PORT`"))
            })?;
        Ok(Self { addresses, properties })
    }
}

/// Returns the name of the default profile.
pub(crate) fn default_name() -> Result<Option<String>, CliError> {
    match variable(VARIABLE) {
        Some(name) => Ok(Some(name.to_string_lossy().into_owned())),
        None => Store::locate().map_or(Ok(None), |store| store.stored_default()),
    }
}

/// The directory of the profiles.
pub struct Store(PathBuf);

impl Store {
    /// Finds the directory from the environment.
    pub fn locate() -> Result<Self, CliError> {
        let unset = || CliError::usage("profiles need HOME or XDG_CONFIG_HOME to be set");
        profile::directory().map(Self).ok_or_else(unset)
    }

    /// Creates the directory, and excludes other writers until the result is dropped.
    pub fn lock(&self) -> Result<File, CliError> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        let directory =
            created.and_then(|()| File::open(&self.0)).map_err(|error| failed(&self.0, &error))?;
        // NFS cannot lock a directory. Each write is still atomic there.
        let _ = directory.lock();
        Ok(directory)
    }

    /// Returns the file of a profile.
    pub fn path(&self, name: &str) -> Result<PathBuf, CliError> {
        let Some(file) = profile::file_name(name) else {
            return Err(CliError::usage(format!("'{name}' is not a valid profile name"))
                .hint("use alphanumeric characters, and after the first also . _ -"));
        };
        Ok(self.0.join(file))
    }

    fn existing(&self, name: &str) -> Result<PathBuf, CliError> {
        let path = self.path(name)?;
        if path.try_exists().map_err(|error| failed(&path, &error))? {
            return Ok(path);
        }
        Err(CliError::usage(format!("profile {name} does not exist"))
            .hint("see `millrace profile list`"))
    }

    /// Returns the names of all profiles.
    pub fn names(&self) -> Result<Vec<String>, CliError> {
        let entries = match std::fs::read_dir(&self.0) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(|error| failed(&self.0, &error))?.flatten(),
        };

        let mut names: Vec<_> = entries
            .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(SUFFIX)?.to_owned()))
            .collect();
        names.sort_shared();
        Ok(names)
    }

    /// Reads a profile.
    pub fn load(&self, name: &str) -> Result<SavedProfile, CliError> {
        let path = self.existing(name)?;
        let properties = Properties::read(Some(&path), &[])?;

        // The mask has the read permissions of the group and of other users.
        let is_shared = path.metadata().is_ok_and(|metadata| metadata.mode() & 0o044 != 0);
        if is_shared && properties.pairs().any(|(name, _)| redact::is_secret(name)) {
            output::warn(&format!("{} holds secrets and should have mode 0600", path.display()));
        }
        SavedProfile::new(name, properties)
    }

    pub(super) fn save(&self, name: &str, saved: &SavedProfile) -> Result<(), CliError> {
        let mut text = format!("{SERVERS}={}\n", saved.addresses.0.join(","));
        for (key, value) in saved.properties.pairs() {
            text.push_str(&millrace_properties::format_line(key, value));
        }
        write_private(&self.path(name)?, text.as_bytes())
    }

    /// Deletes a profile.
    pub fn delete(&self, name: &str) -> Result<(), CliError> {
        let path = self.existing(name)?;
        std::fs::remove_file(&path).map_err(|error| failed(&path, &error))?;
        if self.stored_default()?.as_deref() == Some(name) {
            self.set_default(None)
        } else {
            Ok(())
        }
    }

    fn stored_default(&self) -> Result<Option<String>, CliError> {
        let path = self.0.join("default");
        if !path.exists() {
            return Ok(None);
        }
        let name = read_text(&path)?.trim().to_owned();
        Ok(if name.is_empty() { None } else { Some(name) })
    }

    pub(super) fn set_default(&self, name: Option<&str>) -> Result<(), CliError> {
        write_private(&self.0.join("default"), format!("{}\n", name.unwrap_or_default()).as_bytes())
    }
}
