//! `millrace certs renew` replaces certificates by new ones with the same names and the same CA.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use clap::Args;
use millrace_cli_base::error::CliError;
use millrace_cli_base::files;
use millrace_cli_base::output::{self, line, warn};
use millrace_collections::SharedSort as _;
use millrace_io::WallMs;
use millrace_tls::Certificate;
use millrace_tls::keystore::{Passwords, read_key};
use millrace_tls::make::{Authority, Purpose};

use super::{BROKER_FILE, CA_KEY_FILE, Signing, signing_error};

const CHANGE_CA: &str = "create a CA with `millrace certs make NEW_DIR --keep-ca`, and follow \
                         \"Change the CA\" in the guide";

/// The path and the new content of a file.
type Renewed = (PathBuf, Vec<u8>);

#[derive(Debug, Args)]
pub struct Renew {
    /// A directory that `certs make --keep-ca` has written.
    #[arg(default_value = "certs", value_name = "DIR")]
    dir: PathBuf,
    /// Add a host name or IP address to broker.pem and broker.p12; may be repeated.
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    #[command(flatten)]
    signing: Signing,
    /// Print the renewed files as JSON.
    #[arg(long)]
    json: bool,
}

impl Renew {
    pub(super) fn run(self) -> Result<(), CliError> {
        let authority = self.authority()?;

        // Everything is signed first, so that invalid input changes no file.
        let mut renewed = Vec::new();
        let failed = |error| files::failed(&self.dir, &error);
        for entry in std::fs::read_dir(&self.dir).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            if path.extension().is_some_and(|extension| extension == "pem") {
                renewed.extend(self.renew(&authority, path)?);
            }
        }
        if renewed.is_empty() {
            let dir = self.dir.display();
            return Err(CliError::refused(format!("{dir} has no key store from its CA")));
        }

        if !self.hosts.is_empty() && !renewed.iter().any(|(path, _)| path.ends_with(BROKER_FILE)) {
            let dir = self.dir.display();
            return Err(CliError::refused(format!("{dir} has no {BROKER_FILE} from its CA")));
        }

        renewed.sort_shared();
        for (path, content) in &renewed {
            replace(path, content)?;
        }

        let paths: Vec<_> = renewed.iter().map(|(path, _)| path.display().to_string()).collect();
        if self.json {
            return output::json(&serde_json::json!({ "renewed": paths }));
        }
        paths.iter().try_for_each(|path| line(&format!("renewed {path}")))
    }

    fn authority(&self) -> Result<Authority, CliError> {
        let path = self.dir.join(CA_KEY_FILE);
        let text = std::fs::read_to_string(&path).map_err(|error| {
            files::failed(&path, &error).hint(format!("if the CA's key was not kept, {CHANGE_CA}"))
        })?;

        let days = self.signing.days;
        let authority = Authority::import(&text, WallMs(millrace_cli_base::now_ms()), days)
            .ok_or_else(|| {
                CliError::refused(format!("{} was not written by `certs make`", path.display()))
            })?;
        if !authority.outlasts_certificates() {
            return Err(CliError::refused(format!("the CA expires within {days} days"))
                .hint(format!("lower --days, or {CHANGE_CA}")));
        }
        Ok(authority)
    }

    /// Renews a PEM key store and its PKCS12 copy. Any other file, such as a trust store, is skipped.
    fn renew(&self, authority: &Authority, path: PathBuf) -> Result<Vec<Renewed>, CliError> {
        let Ok(keystore) = read_key(&read(&path)?, Passwords::default()) else {
            if !path.ends_with("ca.pem") {
                warn(&format!("{} is skipped: it is not a key store", path.display()));
            }
            return Ok(Vec::new());
        };

        let leaf = if authority.has_issued(&keystore) { keystore.chain.first() } else { None };
        let Some(Ok(certificate)) = leaf.map(Certificate::read) else {
            warn(&format!("{} is skipped: this CA has not signed its key", path.display()));
            return Ok(Vec::new());
        };

        // An alternative name has the form `TYPE:name`, and only a broker has any.
        let names = certificate.alternative_names.iter().filter_map(|name| name.split_once(':'));
        let mut hosts: Vec<_> = names.map(|(_, host)| host.to_owned()).collect();
        if path.ends_with(BROKER_FILE) {
            hosts.extend_from_slice(&self.hosts);
            hosts.sort_shared();
            hosts.dedup();
        }

        let purpose = if hosts.is_empty() { Purpose::Client } else { Purpose::Broker };
        let name = certificate.common_name.unwrap_or_default();
        let password = &self.signing.password;
        let signed = authority.sign(&name, &hosts, purpose, password).map_err(signing_error)?;

        let copy = path.with_extension("p12");
        let mut renewed = vec![(path, signed.pem.into_bytes())];
        if copy.exists() {
            // The settings that name this file also have its password, so that must not change.
            let passwords = Passwords { store: Some(password), key: None };
            read_key(&read(&copy)?, passwords).map_err(|error| {
                CliError::refused(format!("{}: {error}", copy.display()))
                    .hint("give the --password with which it was created")
            })?;
            renewed.push((copy, signed.pkcs12));
        }
        Ok(renewed)
    }
}

fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    std::fs::read(path).map_err(|error| files::failed(path, &error))
}

/// Replaces a file atomically, and restores its owner and mode so that the broker can still read it.
fn replace(path: &Path, content: &[u8]) -> Result<(), CliError> {
    let failed = |error| files::failed(path, &error);
    let old = std::fs::metadata(path).map_err(failed)?;

    files::write_private(path, content)?;
    chown(path, Some(old.uid()), Some(old.gid())).map_err(failed)?;
    std::fs::set_permissions(path, old.permissions()).map_err(failed)
}
