//! Runs queries in parallel, each on its own thread and connection, so that nothing in a broken cluster can delay
//! the command beyond the timeout. That includes name lookups, which cannot be interrupted.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use clap::Args;
use millrace_cli_base::address::admin_address;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::{self, Common};
use millrace_cli_base::error::CliError;
use millrace_cli_base::files;
use millrace_client::{Properties, Security};
use millrace_text::units::{self, Unit};

/// A longer response of an admin port is an error.
const BODY_BYTES_MAX: u64 = 64 << 20;
/// A link is fast if a connection and its login take at most this fraction of the timeout. Only
/// then does a missing response say something about the broker.
const FAST_LINK_DIVISOR: u32 = 3;

/// The options that `doctor` and `bundle` share.
#[derive(Debug, Args)]
pub(crate) struct ProbeOptions {
    /// How long to wait for each response. Queries run in parallel.
    #[arg(long, value_name = "SECONDS", default_value_t = 5, value_parser = Unit::SECONDS.within::<u64>(1..=60))]
    timeout: u64,
    /// Also read these comma-separated admin ports of Millrace nodes. This covers dedicated controllers, fenced brokers and older versions.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = admin_address)]
    admin: Vec<String>,
    /// Read millrace.admin.password from the first line of this file, or from standard input with -.
    #[arg(long, value_name = "FILE", requires = "admin")]
    admin_password_file: Option<PathBuf>,
    /// Report transactions that have been open for this long.
    #[arg(long, value_name = "SECONDS", default_value_t = 120, value_parser = units::seconds::<u32>)]
    transaction_age: u32,
}

pub(crate) struct Probe {
    pub seeds: Vec<String>,
    pub admins: Vec<String>,
    pub admin_password: Option<String>,
    pub security: Security,
    pub timeout: Duration,
    pub transaction_age_ms: i64,
}

/// A running query.
pub(crate) struct Pending<T> {
    result: Receiver<Result<T, CliError>>,
    deadline: Instant,
    on_timeout: CliError,
    /// Whether the query was connected over a fast link.
    has_fast_link: Arc<AtomicBool>,
}

impl<T> Pending<T> {
    pub(crate) fn wait(self) -> Result<T, CliError> {
        self.wait_with_link().0
    }

    /// Also returns whether the query was connected over a fast link.
    pub(super) fn wait_with_link(mut self) -> (Result<T, CliError>, bool) {
        let result =
            self.result.recv_timeout(self.deadline.saturating_duration_since(Instant::now()));
        let has_fast_link = self.has_fast_link.load(Ordering::Relaxed);

        self.on_timeout.is_inconclusive = !has_fast_link;
        (result.unwrap_or(Err(self.on_timeout)), has_fast_link)
    }
}

impl Probe {
    pub(crate) fn new(
        options: &ProbeOptions,
        common: &Common,
        properties: &Properties,
    ) -> Result<Self, CliError> {
        Ok(Self {
            seeds: common.addresses()?.0,
            admins: options.admin.clone(),
            admin_password: options
                .admin_password_file
                .as_deref()
                .map(files::read_password)
                .transpose()?,
            security: connection::security(properties)?,
            timeout: Duration::from_secs(options.timeout),
            transaction_age_ms: i64::from(options.transaction_age) * 1_000,
        })
    }

    /// Runs `job` on its own thread. The timeout starts now, and its error names `address`.
    fn spawn<T: Send + 'static>(
        &self,
        address: &str,
        job: impl FnOnce() -> Result<T, CliError> + Send + 'static,
    ) -> Pending<T> {
        let (sender, result) = channel();
        std::thread::spawn(move || drop(sender.send(job())));
        let message =
            format!("a query to {address} got no response within {} s", self.timeout.as_secs());
        Pending {
            result,
            deadline: Instant::now() + self.timeout,
            on_timeout: CliError::unreachable(message),
            has_fast_link: Arc::default(),
        }
    }

    /// Starts a query on a new connection to the broker at `address`.
    pub(crate) fn query<T: Send + 'static>(
        &self,
        address: &str,
        query: impl FnOnce(&mut Cluster) -> Result<T, CliError> + Send + 'static,
    ) -> Pending<T> {
        let target = address.to_owned();
        let security = self.security.clone();
        let fast_until = Instant::now() + self.timeout / FAST_LINK_DIVISOR;
        let has_fast_link = Arc::new(AtomicBool::new(false));

        let is_fast = Arc::clone(&has_fast_link);
        let pending = self.spawn(address, move || {
            let mut cluster = Cluster::connect_to(target, security)?;
            is_fast.store(Instant::now() <= fast_until, Ordering::Relaxed);
            query(&mut cluster)
        });
        Pending { has_fast_link, ..pending }
    }

    /// Starts to read a route of an admin port.
    pub(crate) fn get(&self, address: &str, route: &str) -> Pending<String> {
        let config = ureq::Agent::config_builder()
            .proxy(None)
            .max_redirects(0)
            .timeout_global(Some(self.timeout));
        let url = format!("http://{address}/{route}");
        let mut request = config.build().new_agent().get(&url);
        if let Some(password) = &self.admin_password {
            request = request.header("Authorization", format!("Bearer {password}"));
        }

        self.spawn(address, move || {
            let body = request.call().and_then(|mut response| {
                response.body_mut().with_config().limit(BODY_BYTES_MAX).read_to_string()
            });
            body.map_err(|error| {
                let advice = if matches!(error, ureq::Error::StatusCode(401)) {
                    "; see --admin-password-file"
                } else if matches!(error, ureq::Error::StatusCode(403)) {
                    "; the node needs millrace.admin.password to serve other hosts, or this host \
                     name in millrace.admin.allowed.hosts"
                } else {
                    ""
                };
                CliError::refused(format!("{url}: {error}{advice}"))
            })
        })
    }
}
