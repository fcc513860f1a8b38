//! Finds the time up to which the store has all records. A group's later commits are discarded,
//! because what the application wrote before them may be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use millrace_collections::SharedSort as _;
use millrace_engine::Offset;
use millrace_io::WallMs;
use millrace_replication::controller::tier::DISCARDED_COMMITS;
use millrace_replication::{BrokerId, Image};

use super::Survey;
use crate::backup::Backup;
use crate::format::{Manifest, Prefix};
use crate::inspect::Catalog;
use crate::progress::{NEVER, Report, last_record_time};
use crate::task::Io;
use crate::{Result, has_group_state};

/// The number of restores whose periods are remembered.
const PERIODS_MAX: usize = 8;

/// The periods whose commits are discarded, in Unix milliseconds. The metadata keeps them, because
/// the restored cluster may be lost before it has uploaded the corrected offsets.
#[derive(Clone, Debug, Default)]
pub(super) struct Discarded(Vec<Range<i64>>);

impl Discarded {
    pub(super) fn of(image: &Image) -> Self {
        let text = image.cluster_config().and_then(|settings| settings.get(DISCARDED_COMMITS));
        let periods = text.into_iter().flat_map(|text| text.split(',')).filter_map(|period| {
            let (start, end) = period.split_once(':')?;
            Some(start.parse().ok()?..end.parse().ok()?)
        });
        Self(periods.collect())
    }

    /// Returns the most recent periods, followed by `period`.
    pub(super) fn with(&self, period: Range<i64>) -> Self {
        let kept = &self.0[self.0.len().saturating_sub(PERIODS_MAX - 1)..];
        Self(kept.iter().cloned().chain([period]).filter(|period| !period.is_empty()).collect())
    }

    pub(super) fn contains(&self, time_ms: i64) -> bool {
        self.0.iter().any(|period| period.contains(&time_ms))
    }
}

impl fmt::Display for Discarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let periods = self.0.iter().map(|period| format!("{}:{}", period.start, period.end));
        f.write_str(&periods.collect::<Vec<_>>().join(","))
    }
}

/// The report of every shard of the newest backup's brokers, or `None` where it is missing.
pub(super) struct Reports<'a> {
    image: &'a Image,
    shards: Vec<(BrokerId, Option<Report>)>,
    /// The latest reported end of each partition, and the index of the shard that has reported it.
    ends: BTreeMap<Prefix, (Offset, usize)>,
}

impl<'a> Reports<'a> {
    /// Reads the upload report of every shard of the `newest` backup's brokers.
    pub(super) async fn read(io: &Io, newest: &'a Backup) -> Result<Self> {
        let brokers: Vec<BrokerId> = newest.image.brokers().map(|broker| broker.id).collect();
        let mut shards = Vec::new();
        let mut listed = Vec::new();
        for broker in brokers {
            // Only the reports say how many shards the broker has.
            for shard in 0.. {
                let key = Report::key(newest.id.generation, broker, shard);
                let (report, ends) = Report::read(io, &key).await?.unzip();
                listed.push((shards.len(), ends.unwrap_or_default()));
                shards.push((broker, report));
                if report.is_none_or(|report| shard + 1 >= report.shards) {
                    break;
                }
            }
        }

        // A later report overwrites the ends of an earlier one.
        listed.sort_shared_by_key(|(shard, _)| shards[*shard].1.map(|report| report.written_at));
        let mut ends = BTreeMap::new();
        for (shard, shard_ends) in listed {
            ends.extend(shard_ends.into_iter().map(|(prefix, end)| (prefix, (end, shard))));
        }
        Ok(Self { image: &newest.image, shards, ends })
    }

    /// Marks the partitions that are older than their reports, and limits the reports that are
    /// older than their partitions to the time of writing. A copy of a live bucket has both.
    pub(super) fn check_ends(&mut self, catalog: &Catalog, partitions: &mut [Survey]) {
        for survey in partitions {
            let prefix = survey.manifest.prefix;
            let Some(&(end, shard)) = self.ends.get(&prefix) else { continue };
            if !catalog.has_records(prefix) {
                continue;
            }

            survey.check_end(end);
            if let (_, Some(report)) = &mut self.shards[shard]
                && end < survey.manifest.end
                && report.complete_until == NEVER
            {
                report.complete_until = report.written_at;
                report.expires_at = NEVER;
            }
        }
    }

    /// Adds the periods that the shards report as doubtful.
    pub(super) fn add_doubtful(&self, mut discarded: Discarded) -> Discarded {
        let reports = self.shards.iter().filter_map(|(_, report)| *report);
        let mut periods: Vec<_> =
            reports.map(|report| report.doubtful.start..report.doubtful.end).collect();
        periods.retain(|period| !period.is_empty());
        periods.sort_shared_by_key(|period| period.start);

        for period in periods {
            match discarded.0.last_mut().filter(|last| last.contains(&period.start)) {
                Some(last) => last.end = last.end.max(period.end),
                None => discarded.0.push(period),
            }
        }
        discarded
    }

    /// Returns the time from which commits are discarded, if any are. Adds to `warnings` what
    /// cannot be checked.
    pub(super) fn cutoff(
        &self,
        partitions: &[Survey],
        warnings: &mut Vec<String>,
    ) -> Option<WallMs> {
        let (groups, data): (Vec<_>, Vec<_>) =
            partitions.iter().partition(|survey| has_group_state(&survey.topic));
        let last_entries = groups.iter().filter_map(|survey| survey.manifest.entries().next_back());
        let last_upload = WallMs(last_entries.map(|entry| entry.uploaded_ms).max()?);

        let shortened = data.iter().filter(|survey| survey.is_shortened);
        let mut cutoff =
            shortened.map(|survey| last_record_time(&survey.manifest)).min().unwrap_or(NEVER);

        let responsible = self.responsible_brokers(&data);
        let mut findings = BTreeSet::new();
        for (id, report) in &self.shards {
            let is_responsible = responsible.contains(id);
            let epoch = self.image.broker(*id).map_or(-1, |broker| broker.epoch);
            let is_expired = |report: &Report| report.expires_at < last_upload;
            // A broker that has restarted without reporting may run an earlier version.
            match report.filter(|report| report.broker_epoch >= epoch || !is_expired(report)) {
                Some(report) if !is_expired(&report) => cutoff = cutoff.min(report.complete_until),
                // Other leaders report its partitions by now.
                _ if !is_responsible => {}
                Some(report) if report.complete_until == NEVER => {}
                Some(report) => {
                    cutoff = cutoff.min(report.complete_until);
                    findings.insert(format!(
                        "broker {id} was down or without the store before the others"
                    ));
                }
                None => {
                    findings.insert(format!(
                        "broker {id} has not reported its uploads, so group offsets may be newer \
                         than the records that the applications wrote to it"
                    ));
                }
            }
        }

        warnings.extend(findings);
        (cutoff <= last_upload).then_some(cutoff)
    }

    /// Returns the brokers that had to upload these partitions.
    fn responsible_brokers(&self, data: &[&Survey]) -> BTreeSet<BrokerId> {
        let mut brokers = BTreeSet::new();
        for survey in data {
            match self.image.partition(&survey.topic, survey.manifest.prefix.partition.index) {
                // Any replica of a partition without a leader may have records that wait for an
                // upload.
                Some(partition) if partition.leader == BrokerId::NONE => {
                    let Manifest { prefix, version, .. } = &survey.manifest;
                    if prefix.tier.is_some() || version.is_some() {
                        brokers.extend(partition.replicas.iter().copied());
                    }
                }
                partition => brokers.extend(partition.map(|partition| partition.leader)),
            }
        }
        brokers
    }
}
