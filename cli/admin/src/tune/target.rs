//! Finds the directories and the process of the broker that a `tune` command is about.

use std::path::{Path, PathBuf};

use clap::Args;
use millrace_cli_base::connection::{Connection, variable};
use millrace_cli_base::error::CliError;
use millrace_cli_base::output;
use millrace_host::Host;
use millrace_host_checks::{LocatedFinding, check_directories, existing_ancestor};
use millrace_properties::{parse, split_list};
use millrace_status::protocol::ReportKind;
use millrace_status::report::NodeReport;
use millrace_text::decode::decode_properties;
use millrace_tuning::Plan;
use millrace_uring::LOCK_FILE;

use crate::node_report;

/// Kafka's default of `log.dir`, which a broker with a configuration file uses.
const KAFKA_LOG_DIR: &str = "/tmp/kafka-logs";
/// The directory of a broker without a configuration file.
const LOCAL_LOG_DIR: &str = "data";

#[derive(Clone, Debug, Args)]
#[command(mut_arg("bootstrap", |arg| arg.help("Take the directories and the limits from the running nodes of the cluster at these addresses")))]
#[command(mut_arg("profile", |arg| arg.help("Like --bootstrap, with the addresses and properties of this profile")))]
pub struct Target {
    /// The broker's data directory, which need not exist yet.
    #[arg(long, value_name = "DIR", default_value = LOCAL_LOG_DIR, conflicts_with_all = ["config", "bootstrap", "profile"])]
    data_dir: PathBuf,
    /// Take the broker's directories from its `server.properties` file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["bootstrap", "profile"])]
    config: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

/// A broker of this host, which need not be running.
pub(super) struct LocalBroker {
    /// Its log directories, and then a separate metadata directory.
    pub directories: Vec<PathBuf>,
    /// Its process, if that is running and visible to this user.
    pub pid: Option<u32>,
}

impl Target {
    /// Returns the report of each node's own checks, or `None` if no cluster is named.
    pub(super) fn host_reports(&self) -> Result<Option<Vec<NodeReport>>, CliError> {
        if !self.connection.is_explicit() {
            return Ok(None);
        }
        let reports = node_report::of_all_nodes(&mut self.connection.connect()?, ReportKind::Host)?;
        Ok(Some(reports.into_values().collect()))
    }

    pub(super) fn locate(&self) -> Result<LocalBroker, CliError> {
        let host = Host::here();
        let directories = if let Some(reports) = self.host_reports()? {
            local_directories(&host, reports)?
        } else if let Some(file) = &self.config {
            configured_directories(file).map_err(|reason| {
                CliError::usage(format!("--config {}: {reason}", file.display()))
            })?
        } else {
            vec![self.data_dir.clone()]
        };

        // `/proc/locks` would not name the broker, because the lock belongs to the open file.
        let pid = directories.iter().find_map(|dir| host.opener_of(&dir.join(LOCK_FILE)));
        Ok(LocalBroker { directories, pid })
    }
}

impl LocalBroker {
    /// Returns the first directory, or its nearest existing ancestor.
    pub(super) fn existing_dir(&self) -> Result<PathBuf, CliError> {
        existing_ancestor(&self.directories[0]).map_err(|error| invalid_directory(&error))
    }

    /// Checks the host, with the limits of the broker if it runs, and else with this process's.
    pub(super) fn check(&self) -> Result<Vec<LocatedFinding>, CliError> {
        let host = self.pid.map_or_else(Host::here, |pid| Host::here().for_process(pid));
        check_directories(&host, &self.directories).map_err(|error| invalid_directory(&error))
    }

    pub(super) fn plan(&self) -> Result<Plan, CliError> {
        let findings: Vec<_> = self.check()?.into_iter().map(|located| located.finding).collect();
        Ok(Plan::of(&findings))
    }
}

fn invalid_directory(error: &std::io::Error) -> CliError {
    CliError::usage(format!("--data-dir: {error}"))
}

/// Returns the directories of the nodes that run on this machine, outside of containers.
fn local_directories(host: &Host, reports: Vec<NodeReport>) -> Result<Vec<PathBuf>, CliError> {
    let boot_id = host.boot_id();
    let mut directories = Vec::new();
    for report in reports {
        let paths: Vec<_> = report.host.directories.into_iter().map(PathBuf::from).collect();
        if Some(report.host.boot_id) == boot_id && paths.iter().all(|path| path.is_dir()) {
            directories.extend(paths);
        } else {
            output::warn(&format!(
                "node {} is left out, because its directories are not here",
                report.node_id
            ));
        }
    }

    if directories.is_empty() {
        return Err(CliError::refused("no node of this cluster has its directories on this host")
            .hint("run this command on a node's host; only `tune check` and `tune bottleneck` work from elsewhere"));
    }
    Ok(directories)
}

/// Reads the directories from a configuration file. As for the broker, variables override it.
fn configured_directories(file: &Path) -> Result<Vec<PathBuf>, String> {
    let bytes = std::fs::read(file).map_err(|error| error.to_string())?;
    let text = decode_properties(&bytes).map_err(|error| error.to_string())?;
    let properties =
        parse(&text).map_err(|error| format!("line {}: \\u needs four hex digits", error.line))?;
    let setting = |name: &str| {
        let from_environment =
            variable(&format!("KAFKA_{}", name.replace('.', "_").to_uppercase()));
        let from_file = properties.iter().rfind(|property| property.key == name);
        let value = from_environment.and_then(|value| value.into_string().ok());
        value.or_else(|| Some(from_file?.value.clone())).filter(|value| !value.trim().is_empty())
    };

    let has_broker = |directory: &str| Path::new(directory).join("meta.properties").exists();
    let is_local = has_broker(LOCAL_LOG_DIR) && !has_broker(KAFKA_LOG_DIR);
    let default = if is_local { LOCAL_LOG_DIR } else { KAFKA_LOG_DIR };
    let log_dirs = setting("log.dirs").or_else(|| setting("log.dir"));
    let metadata_dir = setting("metadata.log.dir");

    let mut names = split_list(log_dirs.as_deref().unwrap_or(default));
    names.retain(|name| !name.is_empty());
    if let Some(name) = metadata_dir.as_deref().map(str::trim).filter(|name| !names.contains(name))
    {
        names.push(name);
    }

    if let Some(name) = names.iter().find(|name| name.contains("${")) {
        return Err(format!("{name} needs a config provider; use --bootstrap or --data-dir"));
    }
    if names.is_empty() {
        return Err("log.dirs names no directory".to_owned());
    }
    Ok(names.into_iter().map(PathBuf::from).collect())
}
