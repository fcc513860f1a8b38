//! `millrace tier restore` and `millrace tier backups`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use millrace_cli_base::error::CliError;
use millrace_cli_base::output::{self, Output};
use millrace_collections::CollectTree as _;
use millrace_replication::BrokerId;
use millrace_text::format_timestamp;
use millrace_tier::backup::{self, Backup, BackupId};
use millrace_tier::restore::{self, Mode, Options, Outcome, Plan};
use millrace_uring::{DirectoryLock, LOCK_FILE};
use serde_json::{Value, json};

use super::session::Session;
use super::{OpenStore, Store, lock, names_in, row};

/// The options of `millrace tier restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// The new node's data directory, which must be empty.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    #[command(flatten)]
    action: Action,
    /// The backup of the metadata, from `tier backups` [default: the newest].
    #[arg(long, value_name = "ID")]
    backup: Option<BackupId>,
    /// The number of nodes that the new cluster will have [default: as many as the old one].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..), conflicts_with = "rehearse")]
    nodes: Option<u16>,
    /// The comma-separated ids of the new brokers, if they are neither the old ones nor consecutive.
    #[arg(long, value_name = "IDS", value_delimiter = ',', value_parser = clap::value_parser!(i32).range(0..))]
    #[arg(conflicts_with_all = ["nodes", "rehearse"])]
    node_ids: Vec<i32>,
    /// Write the metadata into this empty directory, for a dedicated controller.
    #[arg(long, value_name = "DIR", conflicts_with = "rehearse")]
    controller_dir: Option<PathBuf>,
    /// Restore only this topic and the groups; may be repeated.
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Leave out a topic, whose objects stay in the store; may be repeated.
    #[arg(long, value_name = "TOPIC")]
    exclude: Vec<String>,
    /// Turn retention off on all topics, so that the cluster deletes nothing when it starts.
    #[arg(long)]
    keep_expired: bool,
    /// Keep the latest group offsets, even if records that were written before them are lost.
    #[arg(long)]
    latest_offsets: bool,
    /// End a compacted partition at a missing object, and delete its later records.
    #[arg(long)]
    discard_after_gap: bool,
    #[command(flatten)]
    pub(super) store: Store,
}

#[derive(Debug, Args)]
struct Action {
    /// Confirm that the old cluster loses the store, even if it is still running.
    #[arg(long)]
    take_over: bool,
    /// Only read the store, and create a single node that never writes to it.
    #[arg(long, conflicts_with = "take_over")]
    rehearse: bool,
    /// Only show what would be restored and lost.
    #[arg(long)]
    dry_run: bool,
}

impl Restore {
    pub(super) fn run(&self) -> Result<(), CliError> {
        let options = self.options()?;
        let named = [self.topic.as_slice(), &self.exclude].concat();
        let mut opened = self.store.open_backup(&named, self.backup)?;

        let Action { take_over, rehearse, dry_run } = self.action;
        let executes = (take_over || rehearse) && !dry_run;
        let roots = std::iter::once(&self.data_dir).chain(&self.controller_dir);
        let _locks: Vec<DirectoryLock> = if executes {
            roots.map(|root| lock_empty(root)).collect::<Result<_, _>>()?
        } else {
            Vec::new()
        };

        let plan = opened.session.run(|io| async move { Plan::read(&io, &options).await })?;
        if dry_run || !opened.output.is_json() {
            print_partitions(&opened, &plan, json!({}))?;
        }
        print_losses(opened.output, &plan)?;

        if dry_run {
            return opened.output.note("Nothing was changed.");
        }
        if !executes {
            let old = &plan.catalog.identity.cluster_id;
            let error =
                CliError::usage(format!("a restore takes the store from cluster {old} for good"));
            return Err(error.hint("confirm with --take-over, or change nothing with --rehearse"));
        }

        // The progress bar counts only backed-up partitions, because tiered ones stay in the store.
        let manifests = plan.partitions.iter().map(|survey| &survey.manifest);
        let bytes = manifests
            .filter(|manifest| manifest.prefix.tier.is_none())
            .map(|manifest| manifest.size().1)
            .sum();
        let outcomes = opened.session.run_each(bytes, vec![plan.clone()], |io, plan| async move {
            restore::execute(&io, plan).await
        });
        let outcome = outcomes
            .map_err(|error| error.hint("empty the directory and run the command again"))?
            .remove(0);
        opened.catalog = outcome.plan.catalog.clone();
        self.print_outcome(&opened, &plan, &outcome)
    }

    fn options(&self) -> Result<Options, CliError> {
        if self.node_ids.iter().collect_tree::<BTreeSet<_>>().len() < self.node_ids.len() {
            return Err(CliError::usage("--node-ids names an id twice"));
        }
        if self.controller_dir.as_ref().is_some_and(|dir| dir.starts_with(&self.data_dir)) {
            return Err(CliError::usage("--controller-dir must be outside of --data-dir"));
        }

        Ok(Options {
            mode: if self.action.rehearse { Mode::Rehearsal } else { Mode::TakeOver },
            root: self.data_dir.clone(),
            controller_root: self.controller_dir.clone(),
            backup: self.backup,
            nodes: self.nodes.map(usize::from),
            node_ids: self.node_ids.iter().copied().map(BrokerId).collect(),
            topics: self.topic.clone(),
            excluded: self.exclude.clone(),
            keeps_expired: self.keep_expired,
            keeps_latest_offsets: self.latest_offsets,
            discards_after_gap: self.discard_after_gap,
        })
    }

    /// Prints the result and the next step. `shown` is the plan that was printed before the
    /// restore.
    fn print_outcome(
        &self,
        opened: &OpenStore,
        shown: &Plan,
        outcome: &Outcome,
    ) -> Result<(), CliError> {
        const MOVED: [&str; 5] =
            ["group", "topic", "partition", "stored_offset", "restored_offset"];

        let Outcome { plan, moved, layout, .. } = outcome;
        let moved_rows = moved.iter().map(|offset| {
            vec![
                json!(offset.group),
                json!(offset.topic),
                json!(offset.partition),
                json!(offset.from),
                json!(offset.to),
            ]
        });
        if opened.output.is_json() {
            let groups = output::objects(&MOVED, moved_rows.collect());
            let object = json!({ "group_offsets_moved_back": moved.len(), "groups": groups });
            return print_partitions(opened, plan, object);
        }

        if rows(plan) != rows(shown) || plan.warnings != shown.warnings {
            output::line("The old cluster has changed the store meanwhile. This was restored:")?;
            print_partitions(opened, plan, json!({}))?;
            print_losses(opened.output, plan)?;
        }
        opened.output.rows(&MOVED, moved_rows.collect(), "No group was moved back.")?;

        let next_step = if self.action.rehearse {
            "The store is unchanged. Start one node on this directory".to_owned()
        } else if plan.nodes == 1 && self.controller_dir.is_none() {
            "Start the node on this directory".to_owned()
        } else if self.controller_dir.is_some() {
            let broker = layout.brokers(None)[0];
            format!(
                "Start one controller and broker {broker} on these directories, and the others on empty ones"
            )
        } else {
            format!(
                "Start one of {} nodes on this directory, and any others on empty ones",
                plan.nodes
            )
        };
        output::line(&format!("The new cluster's id is {}.", plan.catalog.identity.cluster_id))?;
        output::line(&format!("{next_step}, with the same millrace.tier.url."))
    }
}

fn lock_empty(root: &Path) -> Result<DirectoryLock, CliError> {
    let lock = lock(root)?;
    if names_in(root)?.iter().any(|name| name != LOCK_FILE && name != "lost+found") {
        return Err(CliError::refused(format!("{} is not empty", root.display())));
    }
    Ok(lock)
}

fn rows(plan: &Plan) -> Vec<Vec<Value>> {
    plan.partitions.iter().filter_map(|survey| row(&survey.topic, &survey.manifest)).collect()
}

fn print_partitions(opened: &OpenStore, plan: &Plan, mut object: Value) -> Result<(), CliError> {
    object["nodes"] = json!(plan.nodes);
    object["backup"] = json!(plan.catalog.backup.to_string());
    object["commits_discarded_from"] = json!(plan.cutoff.map(|time| format_timestamp(time.0)));
    object["warnings"] = json!(plan.warnings);
    opened.print(&[], rows(plan), object)
}

/// Prints what the restore loses. With `--json`, the warnings go to standard error, so that they
/// still precede the restore.
fn print_losses(output: Output, plan: &Plan) -> Result<(), CliError> {
    output.note(&format!(
        "The metadata is that of backup {}. Records from each end offset on are lost.",
        plan.catalog.backup
    ))?;
    output.note("Only the objects that are downloaded have their checksums verified; `tier verify` checks all.")?;
    output.note(
        "SCRAM users, delegation tokens and passwords are not in the store; set them again.",
    )?;
    if let Some(time) = plan.cutoff {
        output.note(&format!(
            "Records since {} may be lost, so groups return to their offsets of that time; \
             --latest-offsets prevents that.",
            format_timestamp(time.0)
        ))?;
    }

    for warning in &plan.warnings {
        if output.is_json() {
            output::warn(warning);
        } else {
            output::line(&format!("warning: {warning}"))?;
        }
    }
    Ok(())
}

/// Lists the backups of the metadata, oldest first.
pub(super) fn list_backups(store: &Store) -> Result<(), CliError> {
    let mut session = store.connect()?;
    let ids = session.run(|io| async move { backup::list(&io).await })?;
    let rows = session.run_each(Session::COUNT_ITEMS, ids, |io, id| async move {
        let mut row = vec![json!(id.to_string()), json!(id.generation)];
        match (backup::written_at(&io, id).await, Backup::read(&io, id).await) {
            (Ok(time), Ok(Backup { image, .. })) => row.extend([
                json!("intact"),
                json!(format_timestamp(time.0)),
                json!(image.topics().count()),
                json!(image.brokers().count()),
            ]),
            (_, Err(error)) | (Err(error), _) if !error.is_damage() => return Err(error),
            _ => row.extend([json!("damaged"), Value::Null, Value::Null, Value::Null]),
        }
        Ok(row)
    })?;

    let names = ["backup", "generation", "state", "time", "topics", "brokers"];
    Output::new(store.json).rows(&names, rows, "the store has no backup of the metadata")
}
