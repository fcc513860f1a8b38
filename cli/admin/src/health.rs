//! `millrace health` requests a health check of the admin port. The container image has no other
//! HTTP client.

use std::iter;
use std::time::{Duration, Instant};

use clap::Args;
use millrace_cli_base::address::admin_address;
use millrace_cli_base::error::CliError;
use millrace_cli_base::outage::retry_while;
use millrace_cli_base::output::{self, Output};
use millrace_status::Check;
use millrace_text::units;
use serde_json::json;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(250);
/// For this check, every node dials every other, so it takes longer and is repeated less often.
const FAILOVER: &str = "failover";
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
const FAILOVER_PAUSE: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  millrace health                        does the local node serve clients?
  millrace health failover --wait 600    wait until the next node may be restarted

The exit status is 0 if the check passes, 1 if it fails, and 3 if the node does not respond.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Health {
    /// The check: the process runs (healthz), it serves clients (readyz), it has caught up since
    /// its start (caughtup), all replicas and voters are in sync (insync), or the cluster also
    /// survives the loss of any one node (failover).
    #[arg(default_value = "readyz", value_parser = ["healthz", "readyz", "caughtup", "insync", FAILOVER])]
    check: String,
    /// With failover, disregard these comma-separated checks of `millrace doctor`.
    #[arg(long, value_name = "CHECK", value_delimiter = ',', value_parser = check_name)]
    ignore: Vec<String>,
    /// The address of the node's admin port.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9095", value_parser = admin_address)]
    admin: String,
    /// Repeat the check until it passes, for at most this long.
    #[arg(long, value_name = "SECONDS", default_value_t = 0, value_parser = units::seconds::<u64>)]
    wait: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

fn check_name(text: &str) -> Result<String, String> {
    let check = Check::named(text).ok_or("`millrace doctor` has no check of this name")?;
    Ok(check.name().to_owned())
}

impl Health {
    pub(super) fn run(self) -> Result<(), CliError> {
        if self.check != FAILOVER && !self.ignore.is_empty() {
            return Err(CliError::usage("--ignore applies only to `millrace health failover`"));
        }

        let started = Instant::now();
        let mut reported = String::new();
        let is_pending = |result: &Result<String, CliError>| match result {
            Err(error) if started.elapsed().as_secs() < self.wait => {
                if reported != error.message() {
                    error.message().clone_into(&mut reported);
                    output::warn(&format!("{reported}; waiting"));
                }
                true
            }
            Ok(_) | Err(_) => false,
        };
        let pause = if self.check == FAILOVER { FAILOVER_PAUSE } else { PAUSE };
        let result = retry_while(iter::repeat(pause), || self.request(), is_pending);

        if self.json || result.is_ok() {
            let message = result.as_deref().unwrap_or_else(|error| error.message());
            let value = json!({ "check": self.check, "ok": result.is_ok(), "message": message });
            Output::new(self.json).json_or_text(&value, message)?;
        }
        result.map(drop)
    }

    fn request(&self) -> Result<String, CliError> {
        let mut url = format!("http://{}/{}", self.admin, self.check);
        if !self.ignore.is_empty() {
            url = format!("{url}?ignore={}", self.ignore.join(","));
        }
        let failed = |error: ureq::Error| {
            CliError::unreachable(format!("{url}: {error}"))
                .hint("check that the broker is running, or give its admin port with --admin")
        };

        let timeout = if self.check == FAILOVER { FAILOVER_TIMEOUT } else { REQUEST_TIMEOUT };
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(timeout))
            .http_status_as_error(false)
            .max_redirects(0)
            .proxy(None);
        let mut response = config.build().new_agent().get(&url).call().map_err(failed)?;
        let body = response.body_mut().read_to_string().map_err(failed)?;

        let message = body.trim().replace('\n', "; ");
        match response.status().as_u16() {
            200 => Ok(message),
            503 => Err(CliError::refused(message)),
            status => Err(CliError::refused(format!("{url}: unexpected HTTP status {status}"))),
        }
    }
}
