//! Resolves the targets on the command line, and starts the temporary brokers among them.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use millrace_bench::baseline::{Files, Kind, Loop};
use millrace_bench::run::Target;
use millrace_bench::run::injection::Own;
use millrace_bench::run::protocol::{Protocol, without_login};
use millrace_bench::server::{Place, Server, Spec};
use millrace_bench::targets;
use tempfile::TempDir;

use super::TargetArgs;
use crate::{BrokerArgs, PlaceArgs};

/// The kind of a target.
#[derive(Clone, Debug)]
pub(super) enum What {
    Address(String),
    Started(Spec),
    Foreign(Protocol),
}

/// The settings of every temporary broker: retention runs within a short run, groups form at once,
/// and a share group can have 1,000 members.
const SETTINGS: [&str; 3] = [
    "log.retention.check.interval.ms=1000",
    "group.initial.rebalance.delay.ms=0",
    "group.share.max.size=1000",
];

/// The one target of `run` or `max`.
#[derive(Args)]
pub(super) struct SingleTargetArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// The directory under which a temporary broker stores its data.
    #[arg(long, default_value = "/tmp")]
    dir: PathBuf,
}

impl SingleTargetArgs {
    /// Calls `measure` with the target. A temporary broker runs only for that call.
    pub(super) fn with<T>(&self, measure: impl FnOnce(&Target) -> Result<T>) -> Result<T> {
        let target = self.target.target()?;
        if target.bootstrap.contains(':') {
            return measure(&target);
        }
        let scripts = tempfile::tempdir()?;
        let (backends, shards) = (vec!["auto".to_owned()], vec![1]);
        let brokers = BrokerArgs { backends, shards, ..BrokerArgs::default() };
        let (name, What::Started(spec)) = what(&target.bootstrap, &brokers, &scripts)? else {
            bail!("only `compare` starts {0}; use {0}://HOST:PORT", target.bootstrap)
        };
        let place = PlaceArgs { dir: self.dir.clone(), no_pin: true, json: None }.place()?;
        measure(&start(if target.name.is_empty() { name } else { target.name }, &spec, &place)?)
    }
}

/// Starts a temporary broker, which runs until the target is dropped.
pub(super) fn start(name: String, spec: &Spec, place: &Place) -> Result<Target> {
    let server = Server::start(spec, place).with_context(|| format!("cannot start {name}"))?;
    let (bootstrap, own) = (server.addr().to_string(), Some(Arc::new(Own::new(server))));
    Ok(Target { name, bootstrap, own, ..Target::default() })
}

/// Reads `[NAME=]TARGET`.
pub(super) fn what(text: &str, brokers: &BrokerArgs, scripts: &TempDir) -> Result<(String, What)> {
    let (name, what) =
        text.split_once('=').filter(|(name, _)| !name.contains("://")).unwrap_or(("", text));
    let what = match what.split_once('@').unwrap_or((what, "")) {
        ("millrace", program) => {
            let mut brokers = BrokerArgs { no_millrace: false, kafka: None, ..brokers.clone() };
            if !program.is_empty() {
                brokers.millrace = vec![program.into()];
            }
            brokers.set.splice(..0, SETTINGS.map(str::to_owned));
            // Several drivers or shards are compared by suites; here the first is meant.
            let first = brokers.specs()?.into_iter().next();
            What::Started(first.context("at least one driver and one shard count are required")?)
        }
        ("kafka", "") => {
            let script = match &brokers.kafka {
                Some(script) => script.clone(),
                None => targets::kafka_script(scripts.path())?,
            };
            What::Started(Spec::Kafka { script, set: SETTINGS.map(str::to_owned).into() })
        }
        ("relay", "") => What::Started(Spec::Baseline {
            kind: Kind::Relay,
            serve: Loop::Epoll,
            files: Files::Fresh,
            fetch_bytes: 0,
        }),
        (address, _) if address.contains(':') => What::Address(what.to_owned()),
        _ => What::Foreign(Protocol::named(what).with_context(|| {
            let others = Protocol::ALL.map(Protocol::scheme).join(", ");
            format!(
                "invalid target {what}: expected HOST:PORT, millrace, millrace@PROGRAM, kafka, relay, {others}"
            )
        })?),
    };
    let name = match &what {
        _ if !name.is_empty() => name.to_owned(),
        What::Address(address) => without_login(address),
        What::Foreign(protocol) => protocol.scheme().to_owned(),
        What::Started(Spec::Kafka { .. }) => "kafka".to_owned(),
        What::Started(Spec::Baseline { kind, .. }) => kind.name().to_owned(),
        What::Started(_) => "millrace".to_owned(),
    };
    Ok((name, what))
}
