//! `millrace certs`: certificates for a test cluster, and the lines of configuration that use them.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use millrace_io::WallMs;
use millrace_tls::make::{Authority, Purpose};

use super::error::CliError;
use super::output::line;

/// What can be done with certificates.
#[derive(Debug, Subcommand)]
pub enum Certs {
    /// Makes an authority, a certificate for brokers and one for clients, as PEM and as PKCS12. For tests: the
    /// authority's key is not kept, so it signs no others later.
    Make(Make),
}

/// What is made.
#[derive(Debug, Args)]
pub struct Make {
    /// Where the files go; the folder is made.
    #[arg(default_value = "certs", value_name = "DIR")]
    dir: PathBuf,
    /// A name or address that clients connect to; may be repeated.
    #[arg(long = "host", value_name = "HOST", default_values = ["localhost", "127.0.0.1", "::1"])]
    hosts: Vec<String>,
    /// A client, as User:CN=NAME in rights and quotas; may be repeated.
    #[arg(long = "client", value_name = "NAME", default_values = ["client"])]
    clients: Vec<String>,
    /// How long the certificates are valid.
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// The password of the PKCS12 files.
    #[arg(long, default_value = "changeit", value_name = "PASSWORD")]
    password: String,
}

impl Certs {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Make(make) => make.run(),
        }
    }
}

impl Make {
    fn run(self) -> Result<(), CliError> {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = WallMs(i64::try_from(since.as_millis()).unwrap_or(i64::MAX));
        let refused = |error: String| CliError::refused(format!("no certificate: {error}"));
        let authority =
            Authority::new("Millrace test authority", now, self.days).map_err(refused)?;
        std::fs::create_dir_all(&self.dir)
            .map_err(|error| CliError::refused(format!("{}: {error}", self.dir.display())))?;
        self.write("ca.pem", authority.pem().as_bytes())?;
        self.write("ca.p12", &authority.pkcs12(&self.password).map_err(refused)?)?;
        let broker = self.hosts.first().map_or("broker", String::as_str);
        let signed = authority.sign(broker, &self.hosts, Purpose::Broker, &self.password);
        let signed = signed.map_err(refused)?;
        self.write("broker.pem", signed.pem.as_bytes())?;
        self.write("broker.p12", &signed.pkcs12)?;
        for name in &self.clients {
            if name.is_empty() || name.contains('/') || ["broker", "ca"].contains(&name.as_str()) {
                return Err(CliError::usage(format!("'{name}' cannot be a client's name")));
            }
            let signed = authority.sign(name, &[], Purpose::Client, &self.password);
            let signed = signed.map_err(refused)?;
            self.write(&format!("{name}.pem"), signed.pem.as_bytes())?;
            self.write(&format!("{name}.p12"), &signed.pkcs12)?;
        }
        self.instructions().lines().try_for_each(line)
    }

    /// A file that was not there, and that nobody else reads.
    fn write(&self, name: &str, content: &[u8]) -> Result<(), CliError> {
        let path = self.dir.join(name);
        let mut options = std::fs::OpenOptions::new();
        let written = options
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)
            .and_then(|mut file| file.write_all(content));
        written.map_err(|error| {
            let refused = CliError::refused(format!("{}: {error}", path.display()));
            if error.kind() == std::io::ErrorKind::AlreadyExists {
                return refused
                    .hint("nothing is replaced; give another folder, or remove this one");
            }
            refused
        })
    }

    /// The lines to paste.
    fn instructions(&self) -> String {
        let dir = std::fs::canonicalize(&self.dir).unwrap_or_else(|_| self.dir.clone());
        let at = |name: &str| Path::new(&dir).join(name).display().to_string();
        let (broker, ca) = (at("broker.pem"), at("ca.pem"));
        let client = self.clients.first().map_or("client", String::as_str);
        let own = at(&format!("{client}.pem"));
        format!(
            "The broker's configuration:

  listeners=SSL://:9093
  ssl.keystore.type=PEM
  ssl.keystore.location={broker}

and with these it lets in only clients that show a certificate:

  ssl.client.auth=required
  ssl.truststore.type=PEM
  ssl.truststore.location={ca}

A client's:

  security.protocol=SSL
  ssl.truststore.type=PEM
  ssl.truststore.location={ca}
  ssl.keystore.type=PEM
  ssl.keystore.location={own}

The .p12 files hold the same for what takes no PEM, with the password '{}'.",
            self.password
        )
    }
}
