//! `millrace certs` creates certificates for a test cluster and prints the settings that use them.

mod renew;

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use millrace_cli_base::error::CliError;
use millrace_cli_base::examples;
use millrace_cli_base::output::line;
use millrace_io::WallMs;
use millrace_text::units::Unit;
use millrace_tls::make::{Authority, MakeError, Purpose};

const DEFAULT_PASSWORD: &str = "changeit";
/// The file with the CA's key and certificate.
const CA_KEY_FILE: &str = "ca.key";
const BROKER_FILE: &str = "broker.pem";
/// A CA whose key is kept outlasts its first certificates by this many days.
const RENEWABLE_DAYS: u32 = 3_650;

#[derive(Debug, Subcommand)]
pub enum Certs {
    /// Create a certificate authority (CA) and broker and client certificates, as PEM and PKCS12.
    /// Without --keep-ca, the CA's key is discarded, so they cannot be renewed.
    #[command(after_help = examples!["certs make --host broker.example --client alice"])]
    Make(Make),
    /// Replace the broker and client certificates by new ones with the same names and the same CA.
    #[command(after_help = examples!["certs renew certs --days 90", "certs renew certs --host node4.example"])]
    Renew(renew::Renew),
}

#[derive(Debug, Args)]
pub struct Make {
    /// The output directory; it is created if necessary.
    #[arg(default_value = "certs", value_name = "DIR")]
    dir: PathBuf,
    /// A host name or IP address that clients use to reach the broker; may be repeated.
    #[arg(long = "host", value_name = "HOST", default_values = ["localhost", "127.0.0.1", "::1"])]
    hosts: Vec<String>,
    /// A client name, which appears as User:CN=NAME in ACLs and quotas; may be repeated.
    #[arg(long = "client", value_name = "NAME", default_values = ["client"])]
    clients: Vec<String>,
    /// Write the CA's key to ca.key for `certs renew`, and make the CA last ten years longer.
    #[arg(long)]
    keep_ca: bool,
    #[command(flatten)]
    signing: Signing,
}

#[derive(Debug, Args)]
struct Signing {
    /// The validity period of the certificates.
    #[arg(long, value_name = "DAYS", default_value_t = 365, value_parser = Unit::DAYS.within::<u32>(1..=36_500))]
    days: u32,
    /// The password of the PKCS12 files.
    #[arg(long, default_value = DEFAULT_PASSWORD, value_name = "PASSWORD")]
    password: String,
}

impl Certs {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Make(make) => make.run(),
            Self::Renew(renew) => renew.run(),
        }
    }
}

fn signing_error(error: MakeError) -> CliError {
    CliError::refused(format!("cannot create the certificate: {error}"))
}

impl Make {
    fn run(self) -> Result<(), CliError> {
        for name in &self.clients {
            if name.is_empty() || name.contains('/') || ["broker", "ca"].contains(&name.as_str()) {
                return Err(CliError::usage(format!(
                    "'{name}' is not a valid client name: it must not be empty, contain '/', or be \
                 'broker' or 'ca'"
                )));
            }
        }

        let now = WallMs(millrace_cli_base::now_ms());
        let Signing { days, ref password } = self.signing;
        let ca_days = if self.keep_ca { days + RENEWABLE_DAYS } else { days };
        let authority = Authority::new("Millrace test authority", now, ca_days)
            .map_err(signing_error)?
            .signing_for(days);

        std::fs::create_dir_all(&self.dir)
            .map_err(|error| CliError::refused(format!("{}: {error}", self.dir.display())))?;
        self.write("ca.pem", authority.pem().as_bytes())?;
        self.write("ca.p12", &authority.pkcs12(password).map_err(signing_error)?)?;
        if self.keep_ca {
            self.write(CA_KEY_FILE, authority.export().as_bytes())?;
        }

        let broker = self.hosts.first().map_or("broker", String::as_str);
        let signed = authority.sign(broker, &self.hosts, Purpose::Broker, password);
        let signed = signed.map_err(signing_error)?;
        self.write(BROKER_FILE, signed.pem.as_bytes())?;
        self.write("broker.p12", &signed.pkcs12)?;

        for name in &self.clients {
            let signed = authority.sign(name, &[], Purpose::Client, password);
            let signed = signed.map_err(signing_error)?;
            self.write(&format!("{name}.pem"), signed.pem.as_bytes())?;
            self.write(&format!("{name}.p12"), &signed.pkcs12)?;
        }

        self.instructions().lines().try_for_each(line)
    }

    /// Creates a file that only its owner can read. Fails if the file exists.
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
                    .hint("existing files are never overwritten; choose another directory or remove this one");
            }
            refused
        })
    }

    /// Returns the settings for the user to paste.
    fn instructions(&self) -> String {
        let dir = std::fs::canonicalize(&self.dir).unwrap_or_else(|_| self.dir.clone());
        let path_of = |name: &str| Path::new(&dir).join(name).display().to_string();
        let broker = path_of(BROKER_FILE);
        let ca = path_of("ca.pem");
        let client = self.clients.first().map_or("client", String::as_str);
        let client_pem = path_of(&format!("{client}.pem"));
        let password = match self.signing.password.as_str() {
            DEFAULT_PASSWORD => format!("'{DEFAULT_PASSWORD}'"),
            _ => "that you gave".to_owned(),
        };

        format!(
            "Broker settings:

  listeners=SSL://:9093
  ssl.keystore.type=PEM
  ssl.keystore.location={broker}

Add these to require client certificates:

  ssl.client.auth=required
  ssl.truststore.type=PEM
  ssl.truststore.location={ca}

Client settings:

  security.protocol=SSL
  ssl.truststore.type=PEM
  ssl.truststore.location={ca}
  ssl.keystore.type=PEM
  ssl.keystore.location={client_pem}

The .p12 files hold the same certificates in PKCS12 format, with the password {password}."
        )
    }
}
