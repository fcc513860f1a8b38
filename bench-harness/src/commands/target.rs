//! Resolves the targets on the command line, and starts the temporary brokers among them.

use std::path::{Path, PathBuf};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use millrace_bench::baseline::{Files, Kind};
use millrace_bench::hosts::Generators;
use millrace_bench::run::Target;
use millrace_bench::run::injection::ManagedServer;
use millrace_bench::run::protocol::{Protocol, without_login};
use millrace_bench::security::read_security;
use millrace_bench::server::{Placement, Server, Spec};
use millrace_bench::suites::Trio;
use millrace_bench::targets::node::NO_REBALANCE_DELAY;
use millrace_bench::targets::settings::{self, owned_by};
use millrace_bench::targets::{self, Foreign};
use millrace_client::{Properties, Security, profile};
use millrace_load::plan::Plan;
use tempfile::TempDir;

use super::headline::SSH;
use super::output::check_outputs;
use crate::{BrokerArgs, PlacementArgs};

/// The kind of a target.
#[derive(Clone, Debug)]
pub(super) enum TargetKind {
    Address(String),
    Started(Spec),
    /// A launcher script and its settings.
    Script(PathBuf, Vec<String>),
    Foreign(Protocol),
}

/// The settings of every temporary broker: retention runs within a short run, groups form at once,
/// and a share group can have 1,000 members.
const SETTINGS: [&str; 3] =
    ["log.retention.check.interval.ms=1000", NO_REBALANCE_DELAY, "group.share.max.size=1000"];

/// The broker to connect to. A benchmark never uses the default profile, which may be production.
#[derive(Args, Clone, Debug)]
pub(super) struct TargetArgs {
    /// The HOST:PORT of the broker, or of any broker in a cluster. For `run` and `max`, `millrace`,
    /// `kafka`, `script@FILE` and the other targets of `compare` start a temporary one. With
    /// --replicas 2 or 3, `millrace` and `kafka` get three nodes. `max` takes several targets.
    #[arg(
        short,
        long,
        alias = "bootstrap-server",
        visible_alias = "target",
        value_name = "HOST:PORT",
        required_unless_present = "profile"
    )]
    bootstrap: Vec<String>,
    /// Use the addresses and properties of this profile; see `millrace profile`.
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// A Kafka client properties file with connection settings (security.protocol, ssl.*, sasl.*).
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// The name of the target in reports.
    #[arg(long, default_value = "")]
    name: String,
    /// The broker's process ID on this machine [default: the process that listens on the address].
    #[arg(long)]
    pid: Option<u32>,
}

impl TargetArgs {
    /// Returns the files that describe the target.
    pub(super) fn inputs(&self) -> Vec<PathBuf> {
        target_inputs(&self.bootstrap, self.profile.as_slice(), self.command_config.as_deref())
    }

    fn has_several(&self) -> bool {
        self.bootstrap.iter().flat_map(|text| split_targets(text)).count() > 1
    }

    /// Returns the target that the profile and the properties file describe.
    fn configured(&self) -> Result<Target> {
        let config = self.command_config.as_deref();
        match &self.profile {
            Some(name) => profile_target(name, config),
            None => Ok(Target { security: security_in(config)?, ..Target::default() }),
        }
    }

    pub(super) fn target(&self) -> Result<Target> {
        ensure!(!self.has_several(), "only `max` and `compare` take several targets");

        let mut target = self.configured()?;
        if let Some(bootstrap) = self.bootstrap.first() {
            target.bootstrap.clone_from(bootstrap);
            // The profile's name stands for its own addresses.
            target.name.clear();
        }
        if !self.name.is_empty() {
            target.name.clone_from(&self.name);
        }
        target.pid = self.pid;
        Ok(target)
    }
}

/// Returns the launcher scripts, programs and properties files of targets.
pub(super) fn target_inputs(
    targets: &[String],
    profiles: &[String],
    config: Option<&Path>,
) -> Vec<PathBuf> {
    // A path follows the `@` in `script@FILE` and `millrace@PROGRAM`.
    let programs = targets.iter().filter_map(|text| Some(text.split_once('@')?.1.into()));
    let profiles = profiles
        .iter()
        .filter_map(|name| Some(profile::directory()?.join(profile::file_name(name)?)));
    programs.chain(profiles).chain(config.map(Path::to_owned)).collect()
}

/// Reads the TLS and SASL settings of a properties file. Without one, connections are plaintext.
pub(super) fn security_in(config: Option<&Path>) -> Result<Security> {
    Ok(config.map(read_security).transpose()?.unwrap_or_default())
}

/// Returns the cluster of a profile. The properties in `config` override the profile's.
pub(super) fn profile_target(name: &str, config: Option<&Path>) -> Result<Target> {
    let directory =
        profile::directory().context("profiles need HOME or XDG_CONFIG_HOME to be set")?;
    let path =
        profile::file_name(name).map(|file| directory.join(file)).filter(|path| path.exists());
    let path = path
        .with_context(|| format!("profile {name} does not exist; see `millrace profile list`"))?;

    let mut properties = Properties::read(Some(&path), &[])?;
    let bootstrap = properties.remove(profile::SERVERS);
    let bootstrap = bootstrap.with_context(|| format!("profile {name} has no address"))?;
    properties.merge(Properties::read(config, &[])?);

    let security = Security::read(&properties)?;
    Ok(Target { name: name.to_owned(), bootstrap, security, ..Target::default() })
}

/// The machines that generate the load on a running cluster.
#[derive(Args, Clone, Debug)]
pub(super) struct GeneratorArgs {
    /// Divide the load among these machines, each with its own temporary topic. This program is
    /// copied to them.
    #[arg(long, value_name = "[USER@]HOST", value_delimiter = ',', value_parser = generator)]
    generators: Vec<String>,
    /// A command that takes a host and a command line, and connects its standard input and output.
    #[arg(long, value_name = "COMMAND", default_value = SSH, requires = "generators")]
    remote_shell: String,
}

/// Parses the argument for a generator's remote shell.
pub(super) fn generator(text: &str) -> Result<String> {
    let host = text.trim();
    ensure!(!host.is_empty() && !host.starts_with('-'), "expected [USER@]HOST");
    Ok(host.to_owned())
}

impl GeneratorArgs {
    /// Copies this program to the generators, if there are any.
    pub(super) fn prepare(&self) -> Result<Option<Generators>> {
        if self.generators.is_empty() {
            return Ok(None);
        }
        let generators =
            Generators { hosts: self.generators.clone(), remote_shell: self.remote_shell.clone() };
        generators.upload()?;
        Ok(Some(generators))
    }
}

/// The target of `run`, or the targets of `max`.
#[derive(Args)]
pub(super) struct LaunchArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// The directory under which a temporary broker stores its data.
    #[arg(long, default_value = "/tmp")]
    dir: PathBuf,
    #[command(flatten)]
    generators: GeneratorArgs,
}

const GENERATORS_NEED_ADDRESS: &str =
    "--generators needs the address of a running broker; `table --hosts` starts brokers for them";

impl LaunchArgs {
    /// Calls `measure` with the target, if `outputs` pass [`check_outputs`]. A temporary broker
    /// runs only for that call.
    pub(super) fn with<'a, T>(
        &self,
        plan: &Plan,
        outputs: impl Iterator<Item = &'a PathBuf>,
        mut inputs: Vec<PathBuf>,
        stop: &AtomicBool,
        measure: impl FnOnce(&Target) -> Result<T>,
    ) -> Result<T> {
        let target = self.target.target()?;
        inputs.extend(self.target.inputs());
        // An address names a running broker, so nothing is started.
        if target.bootstrap.contains(':') {
            check_outputs(outputs, &inputs)?;
            return measure(&Target { generators: self.generators.prepare()?, ..target });
        }
        ensure!(self.generators.generators.is_empty(), GENERATORS_NEED_ADDRESS);

        let mut launcher = self.launcher(plan)?;
        // The outputs may be in the directory that the launcher has just created.
        check_outputs(outputs, &inputs)?;

        let (name, kind) = launcher.parse(&target.bootstrap, &default_brokers())?;
        let name = if target.name.is_empty() { name } else { target.name };
        measure(&launcher.start(name, kind, &target.security, stop)?)
    }

    /// Like [`Self::with`], for one or more targets.
    pub(super) fn with_all<'a, T>(
        &self,
        plan: &Plan,
        outputs: impl Iterator<Item = &'a PathBuf>,
        mut inputs: Vec<PathBuf>,
        stop: &AtomicBool,
        measure: impl FnOnce(&[Target]) -> Result<T>,
    ) -> Result<T> {
        if !self.target.has_several() {
            return self
                .with(plan, outputs, inputs, stop, |target| measure(slice::from_ref(target)));
        }
        ensure!(
            self.target.name.is_empty() && self.target.pid.is_none(),
            "--name and --pid describe one target; name each of several as NAME=TARGET"
        );

        let security = self.target.configured()?.security;
        let mut launcher = self.launcher(plan)?;
        inputs.extend(self.target.inputs());
        check_outputs(outputs, &inputs)?;

        let named = launcher.parse_all(&self.target.bootstrap, &default_brokers())?;
        let are_running = named.iter().all(|(_, kind)| matches!(kind, TargetKind::Address(_)));
        ensure!(are_running || self.generators.generators.is_empty(), GENERATORS_NEED_ADDRESS);

        let generators = self.generators.prepare()?;
        let mut targets = Vec::new();
        for (name, kind) in named {
            let target = launcher.start(name, kind, &security, stop)?;
            targets.push(Target { generators: generators.clone(), ..target });
        }
        measure(&targets)
    }

    fn launcher(&self, plan: &Plan) -> Result<Launcher> {
        let placement = PlacementArgs { dir: self.dir.clone(), no_pin: true, json: None };
        Ok(Launcher { starts_clusters: plan.replicas > 1, ..Launcher::new(&placement)? })
    }
}

fn default_brokers() -> BrokerArgs {
    BrokerArgs { backends: vec!["auto".to_owned()], shards: vec![1], ..BrokerArgs::default() }
}

/// Starts temporary brokers. Each runs until its target and the launcher have been dropped.
pub(super) struct Launcher {
    pub(super) placement: Placement,
    scripts: TempDir,
    foreign: Vec<Foreign>,
    /// Whether Millrace and Kafka get three nodes.
    starts_clusters: bool,
    clusters: Vec<Trio>,
}

impl Launcher {
    pub(super) fn new(args: &PlacementArgs) -> Result<Self> {
        // The targets may use all CPUs, because how well they do is part of the result.
        let placement = Placement { dir: args.directory()?, server_cpu: None };
        Ok(Self {
            placement,
            scripts: tempfile::tempdir()?,
            foreign: Vec::new(),
            starts_clusters: false,
            clusters: Vec::new(),
        })
    }

    /// Starts the broker unless it is an address. `security` applies only to an address.
    pub(super) fn start(
        &mut self,
        name: String,
        kind: TargetKind,
        security: &Security,
        stop: &AtomicBool,
    ) -> Result<Target> {
        let failure = format!("cannot start {name}");
        let target = Target { name, ..Target::default() };

        let server = match kind {
            TargetKind::Address(bootstrap) => {
                return Ok(Target { bootstrap, security: security.clone(), ..target });
            }
            TargetKind::Foreign(protocol) => {
                let broker =
                    Foreign::start(protocol, &self.placement.dir, stop).context(failure)?;
                let broker = self.foreign.push_mut(broker);
                return Ok(Target {
                    bootstrap: broker.address.clone(),
                    pid: Some(broker.pid()),
                    ..target
                });
            }
            TargetKind::Started(spec) if self.starts_clusters && !spec.is_baseline() => {
                let cluster = Trio::start(&spec, &self.placement).context(failure)?;
                let bootstrap = self.clusters.push_mut(cluster).bootstrap();
                return Ok(Target { bootstrap, ..target });
            }
            TargetKind::Started(spec) => Server::start_detached(&spec, &self.placement),
            TargetKind::Script(script, set) => Server::start_script(&script, set, &self.placement),
        };

        let server = server.context(failure)?;
        let bootstrap = server.addr().to_string();
        Ok(Target { bootstrap, managed: Some(Arc::new(ManagedServer::new(server))), ..target })
    }

    /// Parses the values of a repeated flag. A repeated name is numbered, as in "kafka (2)".
    pub(super) fn parse_all(
        &self,
        values: &[String],
        brokers: &BrokerArgs,
    ) -> Result<Vec<(String, TargetKind)>> {
        let mut named: Vec<(String, TargetKind)> = Vec::new();
        for text in values.iter().flat_map(|text| split_targets(text)) {
            let (name, kind) = self.parse(text, brokers)?;
            let namesakes =
                named.iter().filter(|(other, _)| other.split(" (").next() == Some(&name));
            let name = match namesakes.count() {
                0 => name,
                count => format!("{name} ({})", count + 1),
            };
            named.push((name, kind));
        }
        Ok(named)
    }

    /// Parses `[NAME=]TARGET`, and returns the target's name in reports and its kind.
    pub(super) fn parse(&self, text: &str, brokers: &BrokerArgs) -> Result<(String, TargetKind)> {
        let (name, target) = split_name(text);
        settings::check(&brokers.set)?;
        // The user's settings come last, so that they override the common ones.
        let set =
            |owner| [SETTINGS.map(str::to_owned).into(), owned_by(owner, &brokers.set)].concat();
        let kind = match target.split_once('@').unwrap_or((target, "")) {
            ("script", path) => TargetKind::Script(find_script(path)?, set("script")),
            ("millrace", program) => {
                let mut brokers = BrokerArgs { no_millrace: false, kafka: None, ..brokers.clone() };
                if !program.is_empty() {
                    brokers.millrace = vec![program.into()];
                }
                brokers.set = set("millrace");
                // Only suites compare several drivers or shard counts. A target uses the first.
                let first = brokers.specs()?.into_iter().next();
                TargetKind::Started(
                    first.context("at least one driver and one shard count are required")?,
                )
            }
            ("kafka", "") => {
                let script = match &brokers.kafka {
                    Some(script) => script.clone(),
                    None => targets::kafka_script(self.scripts.path())?,
                };
                TargetKind::Started(Spec::Kafka { script, set: set("kafka") })
            }
            ("relay", "") => TargetKind::Started(Spec::epoll_baseline(Kind::Relay, Files::Fresh)),
            (address, _) if address.contains(':') => TargetKind::Address(target.to_owned()),
            _ => TargetKind::Foreign(Protocol::named(target).with_context(|| {
                let others = Protocol::ALL.map(Protocol::scheme).join(", ");
                format!(
                    "invalid target {target}: expected HOST:PORT, millrace, millrace@PROGRAM, \
                 kafka, script@FILE, relay, {others}"
                )
            })?),
        };

        let name = match &kind {
            _ if !name.is_empty() => name.to_owned(),
            TargetKind::Address(address) => without_login(address),
            TargetKind::Foreign(protocol) => protocol.scheme().to_owned(),
            TargetKind::Started(Spec::Kafka { .. }) => "kafka".to_owned(),
            TargetKind::Started(Spec::Baseline { kind, .. }) => kind.name().to_owned(),
            TargetKind::Script(script, _) => script_name(script),
            TargetKind::Started(_) => "millrace".to_owned(),
        };
        Ok((name, kind))
    }
}

/// Splits a list that has a temporary broker. Other commas separate the brokers of one cluster, or
/// belong to a name or a path.
fn split_targets(text: &str) -> Vec<&str> {
    let is_temporary = |target: &str| {
        ["millrace", "kafka", "relay"].contains(&target) || Protocol::named(target).is_some()
    };

    let is_list = !text.contains([':', '@', '=']) || text.split(',').any(is_temporary);
    if is_list { text.split(',').collect() } else { vec![text] }
}

/// Splits `[NAME=]TARGET`. The name is empty if there is none.
pub(super) fn split_name(text: &str) -> (&str, &str) {
    // An equals sign within a URL does not end a name.
    text.split_once('=').filter(|(name, _)| !name.contains("://")).unwrap_or(("", text))
}

pub(super) fn find_script(path: &str) -> Result<PathBuf> {
    std::fs::canonicalize(path).with_context(|| format!("cannot find the launcher script '{path}'"))
}

pub(super) fn script_name(script: &Path) -> String {
    script.file_stem().unwrap_or_default().to_string_lossy().into_owned()
}
