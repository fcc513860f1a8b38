//! `millrace bundle` writes the state of a cluster into an archive for support.
//!
//! It reads no records, credentials, key stores or environment variables into the archive. Every file passes through
//! [`Contents::add`], which redacts it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, IsTerminal as _, Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::Args;
use flate2::write::GzEncoder;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource, SOURCE_TOPIC};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::progress::Progress;
use millrace_cli_base::{examples, files, now_ms, output};
use millrace_net::messages::describe_cluster::DescribeClusterBroker;
use millrace_net::messages::describe_configs::DescribeConfigsResourceResult;
use millrace_text::redact::{self, HIDDEN};
use millrace_text::{format_timestamp, host_and_port, version};
use serde_json::{Value, json};

use crate::brokers::status;
use crate::doctor::probe::{Pending, Probe, ProbeOptions};
use crate::doctor::snapshot::{ClusterState, Outcome, Snapshot};
use crate::partition::partitions_json;
use crate::placement::moves::move_json;
use crate::placement::usage;
use crate::{acl, doctor, feature, group, quota};

/// The routes of the admin port that return JSON.
const ROUTES: [&str; 5] = ["host", "shards", "slowest", "storage", "topics"];
/// Only this much of the end of a log file is included.
const LOG_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Args)]
#[command(after_help = concat!(
    examples!["bundle", "bundle --admin 127.0.0.1:9095 --log millrace.log --output case-17.tar.gz", "bundle --output - > case-17.tar.gz"],
    "\n\nThe archive names hosts, topics, groups and users. Its manifest.json lists what could not be collected."
))]
pub struct Bundle {
    /// The archive to create, which must not exist, or - for standard output
    /// [default: millrace-bundle-TIME.tar.gz].
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Include the last 16 MiB of a broker's log output, or of standard input with -; may be repeated.
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
    #[command(flatten)]
    probe: ProbeOptions,
    #[command(flatten)]
    common: Common,
}

#[derive(Default)]
struct Contents {
    files: BTreeMap<String, String>,
    /// The reason for each file that could not be collected.
    missing: BTreeMap<String, String>,
    pending: Vec<(String, Pending<Value>)>,
}

impl Bundle {
    pub(super) fn run(self) -> Result<(), CliError> {
        let created = format_timestamp(now_ms());
        let name = format!(
            "millrace-bundle-{}",
            created.split('.').next().unwrap_or_default().replace(['-', ':'], "")
        );
        let path = self.output.unwrap_or_else(|| format!("{name}.tar.gz").into());
        let is_stdout = path.as_os_str() == "-";
        if is_stdout && (self.common.json || io::stdout().is_terminal()) {
            return Err(CliError::usage("--output - writes a binary archive to standard output")
                .hint("redirect it to a file or a pipe, and omit --json"));
        }
        if !is_stdout && path.symlink_metadata().is_ok() {
            return Err(CliError::usage(format!("{} already exists", path.display())));
        }

        let properties = self.common.properties()?;
        let probe = Probe::new(&self.probe, &self.common, &properties)?;
        let mut secrets: Vec<_> = properties
            .pairs()
            .filter(|(key, _)| redact::is_secret(key))
            .map(|(_, value)| value)
            .collect();
        secrets.extend(
            probe.security.credentials.iter().map(|credentials| credentials.password.reveal()),
        );
        secrets.extend(probe.admin_password.as_deref());

        let mut contents = Contents::default();
        let mut progress = Progress::default();
        for (log, number) in self.log.iter().zip(1..) {
            progress.show(&format!("reading {}", log.display()));
            let text = read_log(log)
                .map_err(|error| CliError::usage(format!("{}: {error}", log.display())))?;
            // The patterns run first, because a password such as "password" would remove their keyword.
            let mut text = redact::text(&text);
            for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
                text = text.replace(secret, HIDDEN);
            }
            contents.add(&format!("logs/{number}.log"), Ok(text.into()));
        }

        progress.show("querying the cluster");
        let snapshot = Snapshot::take(&probe);
        progress.show("collecting settings, groups and metrics");
        contents.collect(&probe, &snapshot);

        let logs: Vec<_> = self.log.iter().map(|log| log.to_string_lossy()).collect();
        let manifest = json!({
            "created": created,
            "cli_version": version::NUMBER,
            "cli_commit": version::commit(),
            "logs": logs,
            "missing": contents.missing,
        });
        contents.add("manifest.json", Ok(manifest));

        progress.show("writing the archive");
        let archive = contents.archive(&name).map_err(|error| files::failed(&path, &error))?;
        drop(progress);

        for (name, reason) in &contents.missing {
            output::warn(&format!("{name} is missing: {reason}"));
        }
        if is_stdout {
            output::raw(&archive)?;
        } else {
            files::write_private(&path, &archive).map_err(|error| {
                error.hint("choose another path with --output, or standard output with --output -")
            })?;
            let names: Vec<_> = contents.files.keys().collect();
            let value = json!({ "path": path.to_string_lossy(), "files": names, "missing": contents.missing });
            self.common.output().json_or_text(
                &value,
                &format!("wrote {} files to {}", names.len(), path.display()),
            )?;
        }

        if snapshot.cluster.is_none() {
            return Err(CliError::unreachable(
                "no bootstrap address returned metadata; doctor.json has the reason",
            ));
        }
        Ok(())
    }
}

/// Returns the last whole lines of a log. Other encodings and binary files are refused, because the redaction
/// would miss their secrets.
fn read_log(path: &Path) -> io::Result<String> {
    let mut is_truncated = false;
    let mut input: Box<dyn io::Read> = if path.as_os_str() == "-" {
        Box::new(io::stdin())
    } else {
        let mut file = File::open(path)?;
        // The seek fails for a shorter file and for a pipe, which are read from their start.
        is_truncated = file.seek(io::SeekFrom::End(-(LOG_BYTES_MAX as i64))).is_ok();
        Box::new(file)
    };

    // Only the last `LOG_BYTES_MAX` bytes are kept, however long the input is.
    let mut bytes = Vec::new();
    while input.by_ref().take(LOG_BYTES_MAX as u64).read_to_end(&mut bytes)? > 0 {
        let excess = bytes.len().saturating_sub(LOG_BYTES_MAX);
        bytes.drain(..excess);
        is_truncated |= excess > 0;
    }

    // A crash can leave a long run of zeros in a log, but text has no single ones.
    let has_single_zero = bytes.windows(3).any(|window| matches!(window, [1..=255, 0, 1..=255]));
    let is_gzip = bytes.starts_with(b"\x1f\x8b");
    if has_single_zero || is_gzip {
        return Err(io::Error::other(
            "it is not UTF-8 text; decompress it, or convert it from UTF-16",
        ));
    }

    let partial_lines = usize::from(is_truncated);
    Ok(String::from_utf8_lossy(&bytes).split_inclusive('\n').skip(partial_lines).collect())
}

fn redact_strings(value: &mut Value) {
    match value {
        Value::String(text) => *text = redact::text(text),
        Value::Array(items) => items.iter_mut().for_each(redact_strings),
        Value::Object(fields) => fields.values_mut().for_each(redact_strings),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn settings_json(entries: impl IntoIterator<Item = DescribeConfigsResourceResult>) -> Value {
    let entry_json = |entry: DescribeConfigsResourceResult| {
        let is_secret = entry.is_sensitive || redact::is_secret(&entry.name);
        let value = if is_secret { Some(HIDDEN) } else { entry.value.as_deref() };
        json!({ "name": entry.name, "value": value, "source": config::source(entry.config_source) })
    };
    entries.into_iter().map(entry_json).collect()
}

/// Returns `null` for a cluster without an authorizer.
fn acls(cluster: &mut Cluster) -> Outcome<Value> {
    match acl::list(cluster, None) {
        Err(error) if error.code == Some(millrace_net::ErrorCode::SecurityDisabled) => {
            Ok(Value::Null)
        }
        other => other.map(Value::Array),
    }
}

/// Returns the settings that each topic overrides, by topic name.
fn topic_settings(cluster: &mut Cluster) -> Outcome<Value> {
    let metadata = cluster.metadata(None)?;
    let topics = config::of_topics(cluster, &metadata, None)?.into_iter();
    Ok(topics
        .map(|(name, entries)| {
            (
                name,
                settings_json(
                    entries.into_iter().filter(|entry| entry.config_source == SOURCE_TOPIC),
                ),
            )
        })
        .collect())
}

/// Describes the groups of one coordinator. After the deadline, it gives only their names and states.
fn groups(cluster: &mut Cluster, deadline: Instant) -> Outcome<Value> {
    let groups = group::list(&mut cluster.bootstrap)?.into_iter().map(|listed| {
        if Instant::now() < deadline
            && let Ok(description) = group::describe(cluster, &listed.group_id)
        {
            description
        } else {
            json!({ "group": listed.group_id, "state": listed.group_state })
        }
    });
    Ok(groups.collect())
}

impl Contents {
    /// Adds a file without its secrets. A string is stored as text, and any other value as JSON.
    fn add(&mut self, name: &str, content: Result<Value, &CliError>) {
        match content {
            Ok(mut value) => {
                redact_strings(&mut value);
                let text =
                    if let Value::String(text) = value { text } else { format!("{value:#}\n") };
                self.files.insert(name.to_owned(), text)
            }
            Err(error) => self.missing.insert(name.to_owned(), error.message().to_owned()),
        };
    }

    /// Adds the doctor's report, the pages of the admin ports and the cluster's state.
    fn collect(&mut self, probe: &Probe, snapshot: &Snapshot) {
        self.add("doctor.json", Ok(doctor::check(probe, snapshot).json()));
        let mut pages = Vec::new();
        for (address, metrics) in &snapshot.metrics {
            let directory = format!("admin/{}", address.replace(':', "_"));
            self.add(&format!("{directory}/metrics.txt"), metrics.as_deref().map(Value::from));
            pages.extend(
                ROUTES
                    .map(|route| (format!("{directory}/{route}.json"), probe.get(address, route))),
            );
        }

        if let Some(cluster) = &snapshot.cluster {
            self.add_cluster(probe, cluster);
        }

        for (name, page) in pages {
            self.add(
                &name,
                // A page that is not valid JSON is stored as text.
                page.wait().as_deref().map(|text| text.parse().unwrap_or_else(|_| text.into())),
            );
        }
        for (name, pending) in std::mem::take(&mut self.pending) {
            self.add(&name, pending.wait().as_ref().cloned());
        }
    }

    /// Adds the files that the snapshot provides, and starts the queries for the rest in `pending`.
    fn add_cluster(&mut self, probe: &Probe, cluster: &ClusterState) {
        let address = &cluster.address;
        self.pending.extend([
            ("acls.json".to_owned(), probe.query(address, acls)),
            (
                "features.json".to_owned(),
                probe.query(address, |cluster| feature::list(cluster).map(Value::Array)),
            ),
            (
                "quotas.json".to_owned(),
                probe.query(address, |cluster| quota::list(cluster).map(Value::Array)),
            ),
            ("topic-settings.json".to_owned(), probe.query(address, topic_settings)),
        ]);

        // Describing groups stops early enough for their query to return within its timeout.
        let deadline = Instant::now() + probe.timeout / 2;
        for (&id, broker) in &cluster.brokers {
            if !cluster.reaches(broker) {
                self.missing.insert(
                    format!("brokers/{id}"),
                    format!("it was not found at {}", broker.address),
                );
                continue;
            }

            let settings = move |cluster: &mut Cluster| {
                config::describe(cluster, &Resource::broker(id), None).map(settings_json)
            };
            self.pending.extend([
                (format!("brokers/{id}/settings.json"), probe.query(&broker.address, settings)),
                (
                    format!("brokers/{id}/groups.json"),
                    probe.query(&broker.address, move |cluster| groups(cluster, deadline)),
                ),
            ]);
            let dirs = broker
                .log_dirs
                .as_ref()
                .map(|dirs| dirs.iter().map(|dir| usage::dir_json(id, dir)).collect());
            self.add(&format!("brokers/{id}/log-dirs.json"), dirs);
        }

        let broker_json = |broker: &DescribeClusterBroker| {
            json!({
                "broker": broker.broker_id,
                "address": host_and_port(&broker.host, broker.port),
                "rack": broker.rack,
                "fenced": broker.is_fenced,
            })
        };
        let brokers =
            cluster.registered.as_ref().map(|brokers| brokers.iter().map(broker_json).collect());
        self.add("brokers.json", brokers);
        self.add("partitions.json", Ok(partitions_json(&cluster.partitions).into()));
        self.add(
            "moves.json",
            cluster.moves.as_ref().map(|moves| moves.values().map(move_json).collect()),
        );
        self.add(
            "quorum.json",
            cluster.quorum.as_ref().map(|quorum| status::quorum_json(quorum).into()),
        );
    }

    fn archive(&self, directory: &str) -> io::Result<Vec<u8>> {
        let mut archive =
            tar::Builder::new(GzEncoder::new(Vec::new(), flate2::Compression::default()));
        for (name, text) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now_ms() as u64 / 1_000);
            archive.append_data(&mut header, format!("{directory}/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()
    }
}
