//! Reports which disks lack room for copies or background work.

use std::collections::BTreeMap;

use millrace_engine::Shortfall;
use millrace_replication::Image;
use millrace_status::Check;
use millrace_status::report::{AffectedPartition, FindingReport};
use millrace_wire::{PartitionId, Uuid};

use crate::metrics::counters::Counters;
use crate::settings::topic_config;
use crate::setup::Setup;

/// The advice keeps this part of what the waiting replicas hold, because a copy stops above the limit.
const KEPT_PERCENT: u128 = 85;

/// A replica that has not been in sync on its disk, and waits for room there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitingCopy {
    pub id: PartitionId,
    /// The first log directory on the disk.
    pub disk: usize,
    /// The number of records in the whole partition.
    pub records: u64,
    pub stored_bytes: u64,
    pub missing_bytes: u64,
    /// False if the topic is compacted, or protects its records.
    pub may_be_trimmed: bool,
}

/// A background job that waits for disk space.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitingJob {
    pub id: PartitionId,
    /// The kind of work, as a noun.
    pub work: &'static str,
    pub log_dir: usize,
    pub shortfall: Shortfall,
}

pub(super) fn findings(setup: &Setup, shards: &[&Counters]) -> Vec<FindingReport> {
    let view = shards.first().map_or_default(|shard| shard.cluster.read());
    let image = &view.image;
    [copies(setup, image, shards), jobs(setup, image, shards), originals(setup, image)].concat()
}

/// Returns a finding for each kind of work and log directory with waiting jobs.
fn jobs(setup: &Setup, image: &Image, shards: &[&Counters]) -> Vec<FindingReport> {
    let mut by_kind: BTreeMap<_, Vec<WaitingJob>> = BTreeMap::new();
    for job in shards.iter().flat_map(|shard| shard.waiting_jobs.read().to_vec()) {
        by_kind.entry((job.log_dir, job.work)).or_default().push(job);
    }

    let affected = |job: &WaitingJob| {
        let topic = image.topic_by_id(job.id.topic)?.name.to_string();
        Some(AffectedPartition { topic, index: job.id.index })
    };
    let findings = by_kind.into_iter().filter_map(|((dir, work), jobs)| {
        let largest =
            jobs.iter().map(|job| job.shortfall).max_by_key(|short| short.needed_bytes)?;
        Some(FindingReport {
            check: Check::WorkAwaitsRoom.name().to_owned(),
            summary: format!(
                "no room in {} for a {work}, which needs {} MB and may use {} MB",
                setup.log_dirs[dir].name,
                largest.needed_bytes.div_ceil(1_000_000),
                largest.available_bytes / 1_000_000
            ),
            partitions: jobs.iter().filter_map(affected).collect(),
        })
    });
    findings.collect()
}

/// Returns a finding for each disk whose replicas could not be copied onto an equal one.
fn originals(setup: &Setup, image: &Image) -> Vec<FindingReport> {
    let is_plain = topic_config::is_plain(setup, image);
    let findings = setup.shared.limits.savings.own().into_iter().filter_map(|disk| {
        let bytes = disk.excess(&is_plain)?;
        Some(FindingReport {
            check: Check::OriginalsExceedDisk.name().to_owned(),
            summary: format!(
                "compressed segments in {} whose originals take {} MB more, with room for {} MB",
                disk.dir,
                bytes.div_ceil(1_000_000),
                disk.room_bytes / 1_000_000
            ),
            partitions: Vec::new(),
        })
    });
    findings.collect()
}

/// Returns a finding for each topic and disk with waiting copies.
fn copies(setup: &Setup, image: &Image, shards: &[&Counters]) -> Vec<FindingReport> {
    let all: Vec<_> =
        shards.iter().flat_map(|shard| shard.waiting_copies.read().to_vec()).collect();

    let mut by_topic: BTreeMap<(usize, Uuid), Vec<WaitingCopy>> = BTreeMap::new();
    for copy in &all {
        by_topic.entry((copy.disk, copy.id.topic)).or_default().push(*copy);
    }

    let findings = by_topic.into_iter().filter_map(|((disk, topic), copies)| {
        let topic = &image.topic_by_id(topic)?.name;
        let missing_bytes: u128 = copies.iter().map(|copy| u128::from(copy.missing_bytes)).sum();
        let advice = match records_that_fit(&all, &copies) {
            0 => String::new(),
            count => format!(
                ", but would after `millrace topic trim {topic} --before -{count} --execute`"
            ),
        };

        let affected = |copy: &WaitingCopy| AffectedPartition {
            topic: topic.to_string(),
            index: copy.id.index,
        };
        Some(FindingReport {
            check: Check::CopyAwaitsRoom.name().to_owned(),
            summary: format!(
                "no room in {} for about {} MB of topic {topic}{advice}",
                setup.log_dirs[disk].name,
                missing_bytes.div_ceil(1_000_000)
            ),
            partitions: copies.iter().map(affected).collect(),
        })
    });
    findings.collect()
}

/// Returns how many records each of a topic's `copies` may keep, if those on their disk that may be
/// trimmed shrink alike. It is 0 if no trim helps.
fn records_that_fit(all: &[WaitingCopy], copies: &[WaitingCopy]) -> u128 {
    let on_disk = || all.iter().filter(|copy| copy.disk == copies[0].disk);
    let whole_bytes = |may_be_trimmed: bool| -> u128 {
        let selected = on_disk().filter(|copy| copy.may_be_trimmed == may_be_trimmed);
        selected.map(|copy| u128::from(copy.stored_bytes) + u128::from(copy.missing_bytes)).sum()
    };
    if !copies[0].may_be_trimmed {
        return 0;
    }

    let stored: u128 = on_disk().map(|copy| u128::from(copy.stored_bytes)).sum();
    let room = (stored * KEPT_PERCENT / 100).saturating_sub(whole_bytes(false));
    let records: u128 = copies.iter().map(|copy| u128::from(copy.records)).sum();
    records / copies.len() as u128 * room / whole_bytes(true).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copies_on_a_disk_share_what_they_already_hold() {
        let copy = |disk, records, stored_bytes, missing_bytes| WaitingCopy {
            id: PartitionId::new(Uuid(1), 0),
            disk,
            records,
            stored_bytes,
            missing_bytes,
            may_be_trimmed: true,
        };
        let all = [copy(0, 3_000, 100, 200), copy(0, 1_000, 100, 0), copy(1, 1_000, 0, 900)];

        assert_eq!(records_that_fit(&all, &all[..2]), 850);
        assert_eq!(records_that_fit(&all, &all[2..]), 0);

        let protected = WaitingCopy { may_be_trimmed: false, ..all[1] };
        assert_eq!(records_that_fit(&[all[0], protected], &all[..1]), 700);
        assert_eq!(records_that_fit(&[all[0], protected], &[protected]), 0);
    }
}
