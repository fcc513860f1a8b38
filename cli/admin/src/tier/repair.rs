//! `millrace tier repair`: lists the damage in the store and what its repair loses, and repairs it.

use clap::Args;
use millrace_cli_base::error::CliError;
use millrace_cli_base::output;
use millrace_engine::Offset;
use millrace_tier::repair::{self, Plan};
use serde_json::{Value, json};

use super::Selection;
use super::session::Session;

/// The options of `millrace tier repair`.
#[derive(Debug, Args)]
pub struct Repair {
    #[command(flatten)]
    pub(super) selection: Selection,
    /// Repair only this partition of one topic.
    #[arg(long, value_name = "N")]
    partition: Option<i32>,
    /// Give up the offsets from the end of the tier up to this one, which the leader's log names.
    #[arg(long, value_name = "OFFSET", requires = "partition", value_parser = clap::value_parser!(i64).range(1..1 << 62))]
    skip_to: Option<i64>,
    /// Only write a missing or corrupt `cluster` object again, for the cluster with this id.
    #[arg(long, value_name = "ID", requires = "execute", conflicts_with_all = ["topics", "partition", "json"])]
    cluster_id: Option<String>,
    /// Change the store. Without it, the command only lists the damage and the losses.
    #[arg(long)]
    execute: bool,
}

/// The plan for one damaged partition.
struct Damaged {
    topic: String,
    partition: i32,
    plan: Plan,
}

impl Repair {
    pub(super) fn run(&self) -> Result<(), CliError> {
        // `--cluster-id` repairs only the object that names the store's cluster.
        if let Some(id) = self.cluster_id.clone() {
            if !(1..=255).contains(&id.len()) {
                return Err(CliError::usage(
                    "--cluster-id needs the cluster.id of meta.properties",
                ));
            }
            let mut session = self.selection.store.connect()?;
            session.run(|io| async move { repair::recreate_identity(&io, id).await })?;
            return output::line("The `cluster` object is intact.");
        }

        let (mut opened, mut partitions) = self.selection.open()?;
        if let Some(index) = self.partition {
            partitions.retain(|(_, prefix)| prefix.partition.index == index);
            if self.selection.topics.len() != 1 || partitions.is_empty() {
                return Err(CliError::usage("--partition needs one topic that has this partition"));
            }
        }
        if self.skip_to.is_some() && partitions.iter().any(|(_, prefix)| prefix.tier.is_none()) {
            return Err(CliError::usage("--skip-to applies only to a tiered topic"));
        }

        let skip_to = self.skip_to.map(Offset);
        let mut damaged =
            opened.session.run_each(Session::COUNT_ITEMS, partitions, |io, (topic, prefix)| {
                let catalog = opened.catalog.clone();
                async move {
                    let plan = repair::plan(&io, &catalog, prefix, skip_to).await?;
                    Ok(Damaged {
                        topic: topic.to_string(),
                        partition: prefix.partition.index,
                        plan,
                    })
                }
            })?;
        damaged.retain(|partition| !partition.plan.damage.is_empty());

        if opened.output.is_json() {
            let partitions: Vec<Value> = damaged.iter().map(Damaged::to_json).collect();
            output::json(&json!({ "execute": self.execute, "partitions": partitions }))?;
        } else {
            damaged.iter().try_for_each(Damaged::print)?;
        }

        let summary = if damaged.is_empty() {
            "Nothing needs a repair."
        } else if self.execute {
            opened.session.run_each(Session::COUNT_ITEMS, damaged, |io, partition| async move {
                repair::execute(&io, &partition.plan).await
            })?;
            "The store is repaired."
        } else {
            "Nothing was changed. Put back the objects that you can, or repair with --execute."
        };
        opened.output.note(summary)
    }
}

impl Damaged {
    fn to_json(&self) -> Value {
        let range = |offsets: &std::ops::Range<Offset>| {
            json!({
                "start_offset": offsets.start.0,
                "end_offset": offsets.end.0,
            })
        };
        json!({
            "topic": self.topic,
            "partition": self.partition,
            "damage": self.plan.damage,
            "losses": self.plan.losses.iter().map(range).collect::<Vec<_>>(),
            "rebuilt_manifest": self.plan.rebuilt.as_ref().map(range),
        })
    }

    fn print(&self) -> Result<(), CliError> {
        output::line(&format!("{}-{}", self.topic, self.partition))?;
        for damage in &self.plan.damage {
            output::line(&format!("  damage: {damage}"))?;
        }
        if let Some(offsets) = &self.plan.rebuilt {
            output::line(&format!(
                "  unknown: whether the old manifest had offsets below {}, or from {} on",
                offsets.start, offsets.end
            ))?;
        } else if self.plan.losses.is_empty() {
            output::line("  the repair loses nothing")?;
        }
        for lost in &self.plan.losses {
            output::line(&format!(
                "  the repair loses the offsets {} to {}",
                lost.start,
                lost.end.plus(-1)
            ))?;
        }
        Ok(())
    }
}
