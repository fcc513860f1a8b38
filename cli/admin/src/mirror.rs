//! `millrace mirror`: copies topics from another cluster at the same offsets.

mod access;
mod losses;
mod source;
mod status;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use millrace_cli_base::address::Addresses;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::outage::{every, retry_while};
use millrace_cli_base::progress::Progress;
use millrace_cli_base::{examples, output};
use millrace_collections::CollectTree as _;
use millrace_mirror::protocol::{Action, Request, Response, Stage, Status};
use millrace_mirror::{Settings, State};
use millrace_text::units;
use serde_json::json;

use self::source::Source;
use crate::irreversible;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a promotion waits for the brokers to report what they cannot copy.
const COMPARISON_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Subcommand)]
pub enum Mirror {
    /// Start to copy topics, their settings and group offsets from another cluster.
    #[command(after_help = examples!(
        "mirror create --from old:9092 --topics '.*'",
        "mirror create eu --from eu:9093 --topics 'orders,logs-.*' --source-config eu.properties",
    ))]
    Create(Create),
    /// List the mirrors with their state and lag.
    #[command(after_help = examples!("mirror list"))]
    List(List),
    /// Show the lag and the errors of each partition. Exits with 1 if there is an error.
    #[command(after_help = examples!("mirror status", "mirror status eu --json"))]
    Status(Selection),
    /// Change a mirror's throttle, patterns, addresses or credentials.
    #[command(after_help = examples!(
        "mirror alter --throttle 50MB",
        "mirror alter eu --throttle none --source-config new.properties",
    ))]
    Alter(Alter),
    /// Disconnect from the source. The topics stay read-only.
    #[command(after_help = examples!("mirror pause eu"))]
    Pause(Selection),
    /// Continue after a pause, cancel a promotion that is waiting, and retry failed partitions.
    #[command(after_help = examples!("mirror resume eu"))]
    Resume(Selection),
    /// Wait until everything is copied, then make the topics writable. This cannot be undone.
    #[command(after_help = examples!(
        "mirror promote            after the source's producers have stopped",
        "mirror promote --force    the source is lost",
    ))]
    Promote(Promote),
    /// Remove a mirror. Promoted topics are kept.
    #[command(after_help = examples!("mirror delete eu", "mirror delete eu --delete-topics"))]
    Delete(Delete),
}

#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct Selection {
    /// The mirror's name, which is optional if there is only one.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: Option<String>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
#[command(mut_arg("from", |arg| arg.required(true)), mut_arg("topics", |arg| arg.required(true)))]
pub struct Create {
    /// A name for the mirror.
    #[arg(default_value = "default")]
    name: String,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
#[command(mut_group("Options", |group| group.required(true)))]
pub struct Alter {
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, Args)]
struct Options {
    /// Comma-separated addresses of the source's brokers.
    #[arg(long, value_name = "HOST:PORT")]
    from: Option<Addresses>,
    /// The topics to copy: comma-separated regular expressions that match whole names.
    #[arg(long, value_name = "PATTERN")]
    topics: Option<String>,
    /// The topics to leave out.
    #[arg(long, value_name = "PATTERN")]
    exclude: Option<String>,
    /// The groups whose offsets are copied [default: all].
    #[arg(long, value_name = "PATTERN")]
    groups: Option<String>,
    /// A Kafka client properties file for the source, with security.protocol, sasl.* and ssl.*. It is
    /// stored in the cluster, together with the keystore and the truststore that it names.
    #[arg(long, value_name = "FILE")]
    source_config: Option<PathBuf>,
    /// The most bytes per second for the whole cluster, such as 50MB, or `none`.
    #[arg(long, value_name = "RATE", value_parser = throttle)]
    throttle: Option<u64>,
    /// The replicas of new topics [default: as at the source, up to the number of brokers].
    #[arg(long, value_name = "N")]
    replication_factor: Option<i16>,
    /// How often topics, settings and group offsets are copied [default: 5000].
    #[arg(long, value_name = "MS", value_parser = units::millis::<u64>)]
    sync_interval_ms: Option<u64>,
    /// Do not connect to the source first, for example because only the brokers can reach it.
    #[arg(long)]
    skip_check: bool,
}

#[derive(Debug, Args)]
pub struct Promote {
    /// Do not wait for the source. Records that were not copied are lost, and open transactions are
    /// aborted.
    #[arg(long)]
    force: bool,
    /// How long to wait. A mirror that is still behind then continues to follow its source.
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = units::seconds::<u64>)]
    timeout: u64,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, Args)]
pub struct Delete {
    /// The mirror's name.
    name: String,
    /// Also delete the topics that have not been promoted, with their records.
    #[arg(long = "delete-topics")]
    with_topics: bool,
    #[command(flatten)]
    common: Common,
}

/// Parses a rate in bytes per second. `none` becomes 0, which means no limit.
fn throttle(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(0) } else { millrace_cli_base::byte_rate(text).map(i64::unsigned_abs) }
}

impl Mirror {
    pub(crate) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Create(create) => create.run(),
            Self::List(List { common }) => {
                status::list(common.output(), &call(&mut common.connect()?, "", Action::Describe)?)
            }
            Self::Status(selection) => {
                let (_, status) = selection.find()?;
                status::show(selection.common.output(), &status)
            }
            Self::Alter(alter) => alter.run(),
            Self::Pause(selection) => selection.change(Action::Pause, "paused"),
            Self::Resume(selection) => selection.change(Action::Resume, "resumed"),
            Self::Promote(promote) => promote.run(),
            Self::Delete(Delete { name, with_topics, common }) => {
                let action = if with_topics { Action::DeleteWithTopics } else { Action::Delete };
                let mut cluster = common.connect()?;
                if with_topics {
                    let partitions = describe(&mut cluster, &name)?.partitions;
                    let topics: BTreeSet<_> =
                        partitions.into_iter().map(|(topic, ..)| topic).collect_tree();
                    // This warns of the records that the deletion loses.
                    irreversible::list_topics(&cluster, &Vec::from_iter(topics));
                }

                call(&mut cluster, &name, action)?;
                confirm(&common, &name, "deleted")
            }
        }
    }
}

/// Sends a request to the controller, and returns the mirrors that it describes. An empty `name`
/// describes all mirrors.
fn call(cluster: &mut Cluster, name: &str, action: Action) -> Result<Vec<Status>, CliError> {
    if cluster.bootstrap.is_lost() {
        // This reconnects.
        cluster.metadata(Some(&[]))?;
    }

    let request = Request { name: name.to_owned(), action };
    match Response::decode(&cluster.bootstrap.call(&request.encode())?) {
        Response::Failed(code, reason) => Err(CliError::broker("mirror", code, Some(&reason))),
        Response::Described(mirrors) => Ok(mirrors),
        Response::Done | Response::Guidance(_) => Ok(Vec::new()),
    }
}

/// Returns the mirrored topics. A cluster that does not describe mirrors has none.
pub(crate) fn topics(cluster: &mut Cluster) -> BTreeSet<String> {
    let mirrors = call(cluster, "", Action::Describe).unwrap_or_default();
    mirrors.into_iter().flat_map(|status| status.partitions).map(|(topic, ..)| topic).collect_tree()
}

/// Describes the mirror with this name, or the only one if the name is empty.
fn describe(cluster: &mut Cluster, name: &str) -> Result<Status, CliError> {
    match <[Status; 1]>::try_from(call(cluster, name, Action::Describe)?) {
        Ok([status]) => Ok(status),
        Err(mirrors) if mirrors.is_empty() => Err(CliError::refused("this cluster has no mirror")),
        Err(mirrors) => {
            let names: Vec<_> = mirrors.into_iter().map(|status| status.mirror.name).collect();
            Err(CliError::usage(format!("name one of the mirrors: {}", names.join(", "))))
        }
    }
}

fn confirm(common: &Common, name: &str, result: &str) -> Result<(), CliError> {
    let value = json!({"name": name, "result": result});
    common.output().json_or_text(&value, &format!("{result} mirror {name}"))
}

impl Selection {
    fn find(&self) -> Result<(Cluster, Status), CliError> {
        let mut cluster = self.common.connect()?;
        let status = describe(&mut cluster, self.name.as_deref().unwrap_or_default())?;
        Ok((cluster, status))
    }

    /// Applies `action` to the mirror. `result` is the word that confirms it, such as "paused".
    fn change(&self, action: Action, result: &str) -> Result<(), CliError> {
        let (mut cluster, Status { mirror, .. }) = self.find()?;
        call(&mut cluster, &mirror.name, action)?;
        confirm(&self.common, &mirror.name, result)
    }
}

impl Options {
    fn apply_to(&self, old: Settings) -> Settings {
        Settings {
            from: self.from.clone().map_or(old.from, |addresses| addresses.0),
            topics: self.topics.clone().unwrap_or(old.topics),
            exclude: self.exclude.clone().unwrap_or(old.exclude),
            groups: self.groups.clone().unwrap_or(old.groups),
            throttle: self.throttle.unwrap_or(old.throttle),
            replication_factor: self.replication_factor.or(old.replication_factor),
            sync_interval_ms: self.sync_interval_ms.unwrap_or(old.sync_interval_ms),
        }
    }
}

impl Create {
    fn run(self) -> Result<(), CliError> {
        let Self { name, options, common } = self;
        let settings = options.apply_to(Settings::new(Vec::new(), String::new()));
        let filter = settings.compile().map_err(|error| CliError::usage(error.to_string()))?;
        let source = Source::read(options.source_config.as_deref())?;

        let mut cluster = common.connect()?;
        // A broker without mirrors fails this request, and so never receives the credentials.
        let is_new = call(&mut cluster, "", Action::Describe)?
            .iter()
            .all(|status| status.mirror.name != name);
        let topics = if is_new && !options.skip_check {
            Some(source.topics_to_copy(&settings, &filter, &cluster.metadata(None)?)?)
        } else {
            None
        };

        call(&mut cluster, &name, Action::Create(settings, source.stored))?;
        let count = topics.as_ref().map(|topics| format!(" for {} topic(s)", topics.len()));
        common.output().json_or_text(
            &json!({"name": name, "result": "created", "topics": topics}),
            &format!(
                "created mirror {name}{}; `millrace mirror status {name}` shows its lag",
                count.unwrap_or_default()
            ),
        )
    }
}

impl Alter {
    fn run(self) -> Result<(), CliError> {
        let Self { options, selection } = self;
        let source = Source::read(options.source_config.as_deref())?;
        let (mut cluster, Status { mirror, .. }) = selection.find()?;
        let settings = options.apply_to(mirror.settings);
        // This only validates the settings.
        settings.compile().map_err(|error| CliError::usage(error.to_string()))?;

        // The command lacks the stored credentials, so it can check a new address only without
        // them.
        let is_moved = options.from.is_some() && !mirror.has_security;
        if (is_moved || options.source_config.is_some()) && !options.skip_check {
            let (_, metadata) = source.connect(&settings.from)?;
            let actual = metadata.cluster_id.unwrap_or_default();
            if let Some(expected) = mirror.source_cluster_id.filter(|id| *id != actual) {
                let message =
                    format!("the mirror follows cluster {expected}, but this source is {actual}");
                return Err(CliError::refused(message));
            }
        }

        let security = if options.source_config.is_some() { Some(source.stored) } else { None };
        call(&mut cluster, &mirror.name, Action::Alter(settings, security))?;
        confirm(&selection.common, &mirror.name, "changed")
    }
}

impl Promote {
    fn run(self) -> Result<(), CliError> {
        let (mut cluster, before) = self.selection.find()?;
        let name = &before.mirror.name;
        if !self.force {
            check_promotable(&before)?;
        }
        let listed_losses = self.list_losses(&mut cluster, before.clone())?;

        call(&mut cluster, name, if self.force { Action::ForcePromote } else { Action::Promote })?;
        let Err(error) = self.wait(&mut cluster, name, listed_losses) else {
            return confirm(&self.selection.common, name, "promoted");
        };

        // The topics must not become writable at some later time that the operator did not choose.
        let undo =
            if before.mirror.state == State::Paused { Action::Pause } else { Action::Resume };
        let state = describe(&mut cluster, name).map(|status| status.mirror.state);
        Err(match state {
            Ok(State::Mirroring | State::Paused) => error,
            Ok(State::Draining) if call(&mut cluster, name, undo).is_ok() => error.hint(
                "the promotion was cancelled; stop the source's producers first, or use --force \
                 if the source is lost",
            ),
            _ => error.hint("the promotion continues in the cluster; see `millrace mirror status`"),
        })
    }

    /// Prints what the promotion loses or could not check, and returns those lines.
    fn list_losses(
        &self,
        cluster: &mut Cluster,
        mut status: Status,
    ) -> Result<BTreeSet<String>, CliError> {
        // A detached mirror no longer follows its source, so there is nothing left to check.
        if status.mirror.state.is_detached() {
            return Ok(BTreeSet::new());
        }

        // The losses are complete only once the brokers have compared the mirror with its source.
        let limit = COMPARISON_TIME_MAX.min(Duration::from_secs(self.timeout));
        let awaits_comparison = |status: &Status| {
            !status.is_compared && status.mirror.state.is_following() && status.errors.is_empty()
        };
        if !self.force && awaits_comparison(&status) {
            let refresh = || {
                status = describe(cluster, &status.mirror.name)?;
                Ok(awaits_comparison(&status))
            };
            let refreshed = retry_while(every(POLL_INTERVAL, limit), refresh, |result| {
                result.as_ref().map_or_else(CliError::is_retriable, |awaits| *awaits)
            });
            if let Err(error) = refreshed
                && !error.is_retriable()
            {
                return Err(error);
            }
        }

        let mut lines: Vec<_> = losses::of_promotion(&status).collect();
        if !status.is_compared {
            lines.push(
                "not checked: whether the mirror sees all topics and groups of the source"
                    .to_owned(),
            );
        }
        if self.force {
            lines.extend(losses::of_forced_promotion(&status));
        }

        for line in &lines {
            output::warn(line);
        }
        Ok(lines.into_iter().collect_tree())
    }

    /// Waits until the mirror is promoted, and warns of losses that are not `listed` yet.
    fn wait(
        &self,
        cluster: &mut Cluster,
        name: &str,
        mut listed: BTreeSet<String>,
    ) -> Result<(), CliError> {
        let mut progress = Progress::default();
        // An attempt returns what the promotion still waits for.
        let attempt = || {
            let status = describe(cluster, name)?;
            for line in losses::of_promotion(&status) {
                if listed.insert(line.clone()) {
                    output::warn(&line);
                }
            }
            match status.mirror.state {
                State::Promoted => return Ok(None),
                State::Draining | State::Promoting => check_promotable(&status)?,
                State::Mirroring | State::Paused => {
                    return Err(CliError::refused("another command has cancelled the promotion"));
                }
            }

            let reason = status.waiting_for.as_deref().unwrap_or("the last reports are due");
            let lag = status::lag(&status).map_or("unknown".to_owned(), output::grouped);
            progress.show(&format!("promoting, lag {lag}: {reason}"));
            Ok(Some(reason.to_owned()))
        };

        let pauses = every(POLL_INTERVAL, Duration::from_secs(self.timeout));
        // The promotion has only just begun, so the first check waits too.
        std::thread::sleep(POLL_INTERVAL);
        let reason = retry_while(pauses, attempt, |result| {
            result.as_ref().map_or_else(CliError::is_retriable, Option::is_some)
        })?;

        let Some(reason) = reason else { return Ok(()) };
        Err(CliError::refused(format!(
            "mirror {name} is not promoted after {} s: {reason}",
            self.timeout
        )))
    }
}

/// Fails if a partition will never catch up.
fn check_promotable(status: &Status) -> Result<(), CliError> {
    // A detached mirror no longer follows its source, so there is nothing left to check.
    if status.mirror.state.is_detached() {
        return Ok(());
    }

    for (topic, index, progress) in &status.partitions {
        if progress.stage == Stage::Failed {
            let reason = progress.error.as_deref().unwrap_or_default();
            return Err(CliError::refused(format!("{topic}-{index} has stopped: {reason}"))
                .hint(status::FAILED_HINT));
        }
    }
    Ok(())
}
