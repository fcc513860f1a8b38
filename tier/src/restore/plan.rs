//! Decides what a restore brings back and lists what it loses. Planning only reads the store.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use millrace_collections::CollectTree as _;
use millrace_io::WallMs;
use millrace_replication::BrokerId;

use super::cutoff::{Discarded, Reports};
use super::settings::{AddedSettings, BrokerDefaults};
use super::{PARTITIONS_MAX, Survey};
use crate::backup::{self, Backup, BackupId};
use crate::format::Prefix;
use crate::inspect::Catalog;
use crate::task::{Io, concurrently};
use crate::{Error, Result, has_group_state};

/// What a restore does to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The store becomes that of the new cluster.
    TakeOver,
    /// Neither the restore nor the single node that it creates writes to the store.
    Rehearsal,
}

/// The operator's choices.
#[derive(Clone, Debug)]
pub struct Options {
    /// What the restore does to the store.
    pub mode: Mode,
    /// The empty log directory of the first broker.
    pub root: PathBuf,
    /// The empty directory of a dedicated controller, which then gets the metadata.
    pub controller_root: Option<PathBuf>,
    /// The backup of the metadata, if not the newest.
    pub backup: Option<BackupId>,
    /// The number of brokers, if not that of the old cluster.
    pub nodes: Option<usize>,
    /// The ids of the brokers, or nothing to derive them from the first broker's.
    pub node_ids: Vec<BrokerId>,
    /// The topics to restore with the groups, or nothing for all.
    pub topics: Vec<String>,
    /// The topics to leave out.
    pub excluded: Vec<String>,
    /// Whether retention is turned off on all topics.
    pub keeps_expired: bool,
    /// Whether groups keep commits that may be newer than the data.
    pub keeps_latest_offsets: bool,
    /// Whether complete entries after a gap may be deleted.
    pub discards_after_gap: bool,
}

impl Options {
    /// Returns the options that take over everything from the newest backup.
    pub fn new(root: impl AsRef<Path>) -> Self {
        Self {
            mode: Mode::TakeOver,
            root: root.as_ref().to_owned(),
            controller_root: None,
            backup: None,
            nodes: None,
            node_ids: Vec::new(),
            topics: Vec::new(),
            excluded: Vec::new(),
            keeps_expired: false,
            keeps_latest_offsets: false,
            discards_after_gap: false,
        }
    }

    fn selects(&self, topic: &str) -> bool {
        let is_in = |names: &[String]| names.iter().any(|name| name == topic);
        (self.topics.is_empty() || is_in(&self.topics) || has_group_state(topic))
            && !is_in(&self.excluded)
    }
}

/// What a restore will do.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The store and the chosen backup.
    pub catalog: Catalog,
    /// The restored partitions, in order.
    pub partitions: Vec<Survey>,
    /// The number of brokers.
    pub nodes: usize,
    /// The time from which the commits of groups are discarded, if any are.
    pub cutoff: Option<WallMs>,
    /// What is lost besides the records after each partition's end, and what cannot be checked.
    pub warnings: Vec<String>,
    pub(super) options: Options,
    pub(super) settings: AddedSettings,
    /// The commits that earlier restores have discarded.
    pub(super) discarded: Discarded,
}

impl Plan {
    /// Reads everything but the records.
    pub async fn read(io: &Io, options: &Options) -> Result<Self> {
        let catalog = Catalog::read_backup(io, options.backup).await?;
        let chosen = Backup { id: catalog.backup, image: catalog.image.clone() };
        let mut earlier = backup::list(io).await?;
        let later = earlier.split_off(earlier.partition_point(|id| *id <= chosen.id));
        let newest = Backup::newest(io, &later).await?.unwrap_or_else(|| chosen.clone());
        let mut warnings = compare(&chosen, &newest);
        warnings.extend(topics_of_earlier_generations(io, &chosen, &earlier).await?);

        // A running cluster uploads meanwhile, so the reports must be older than the manifests.
        let mut reports = Reports::read(io, &newest).await?;
        let mut selected = catalog.partitions();
        selected.retain(|(topic, _)| options.selects(topic));
        let mut partitions = concurrently(PARTITIONS_MAX, selected, |(topic, prefix)| {
            Survey::read(io, &catalog, topic, prefix)
        })
        .await?;
        reports.check_ends(&catalog, &mut partitions);
        warnings.extend(partitions.iter().flat_map(|survey| survey.findings.clone()));
        warnings.extend(empty_topics(&partitions));

        let defaults = BrokerDefaults::read(io, &catalog).await?;
        let settings = defaults.apply(&partitions, options, io.now().wall, &mut warnings);

        let mut cutoff = reports.cutoff(&partitions, &mut warnings);
        let mut discarded = reports.add_doubtful(Discarded::of(&newest.image));
        if options.keeps_latest_offsets {
            discarded = Discarded::default();
            if cutoff.take().is_some() {
                warnings.push("groups keep offsets that are newer than the records".to_owned());
            }
        }

        let nodes = match (options.mode, options.node_ids.len()) {
            (Mode::Rehearsal, _) => 1,
            (Mode::TakeOver, 0) => options.nodes.unwrap_or_else(|| catalog.nodes()),
            (Mode::TakeOver, count) => count,
        };
        let options = options.clone();
        Ok(Self { catalog, partitions, nodes, cutoff, warnings, options, settings, discarded })
    }

    /// Adds the findings of the partitions that were surveyed again.
    pub(super) fn add_findings(&mut self) {
        let mut findings: BTreeSet<&String> =
            self.partitions.iter().flat_map(|survey| &survey.findings).collect_tree();
        for warning in &self.warnings {
            findings.remove(warning);
        }
        self.warnings.extend(findings.into_iter().cloned());
    }

    /// Fails if the restore would delete complete entries without the operator's consent.
    pub(super) fn check_gap(&self, survey: &Survey) -> Result<()> {
        if !survey.discards_entries || self.options.discards_after_gap {
            return Ok(());
        }
        Err(Error::conflict(format!(
            "{} lacks the objects for offset {}, and a restore would delete its later records; put \
             the objects back, give up only the missing offsets with `millrace tier repair`, leave \
             the topic out with --exclude, or add --discard-after-gap",
            survey.name(),
            survey.manifest.end,
        )))
    }
}

/// Describes what the choice of an older backup loses.
fn compare(chosen: &Backup, newest: &Backup) -> Vec<String> {
    let added = newest.topics_unknown_to(&chosen.image).into_iter().map(|name| {
        format!("{name}: what was added after this backup is left out, and stays in the store")
    });
    let changed = newest
        .topics_changed_in(&chosen.image)
        .into_iter()
        .map(|name| format!("{name}: it has other settings in the newest backup, {}", newest.id));
    let removed =
        chosen.image.topics().filter(|topic| newest.image.topic_by_id(topic.id).is_none());
    let removed = removed.map(|topic| {
        format!("{}: the newest backup lacks it, so its records may have been deleted", topic.name)
    });
    added.chain(changed).chain(removed).collect()
}

/// Describes the topics that are still in the store, but that only earlier generations have.
async fn topics_of_earlier_generations(
    io: &Io,
    chosen: &Backup,
    earlier: &[BackupId],
) -> Result<Vec<String>> {
    let generations: Vec<_> =
        earlier.chunk_by(|one, other| one.generation == other.generation).collect();
    let mut warnings = BTreeMap::new();
    for ids in generations {
        if ids[0].generation == chosen.id.generation {
            break;
        }
        let Some(last) = Backup::newest(io, ids).await? else { continue };

        for name in last.topics_unknown_to(&chosen.image) {
            let topic = last.image.topic(name).expect("the name is from this backup").id;
            let is_missing = chosen.image.topic_by_id(topic).is_none();
            if is_missing && !io.list(&Prefix::of_topic(topic, None)).await?.is_empty() {
                warnings.insert(
                    topic,
                    format!("{name}: it is left out, but --backup {} has it", last.id),
                );
            }
        }
    }
    Ok(warnings.into_values().collect())
}

/// Describes the topics that come back without records.
fn empty_topics(partitions: &[Survey]) -> impl Iterator<Item = String> {
    let topics = partitions.chunk_by(|one, other| one.topic == other.topic);
    let empty = topics.filter(|surveys| {
        surveys[0].topic.as_ref() != "__transaction_state"
            && surveys.iter().all(|survey| survey.manifest.end.0 == 0)
    });
    empty.map(|surveys| format!("{}: the store has none of its records", surveys[0].topic))
}
