//! Finds where `consume` starts and ends in each partition.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::CliError;
use millrace_cli_base::isolation::Isolation;
use millrace_cli_base::offsets::{LATEST, available_offsets, visible_offsets};
use millrace_cli_base::output;
use millrace_cli_base::start::Start;
use millrace_collections::CollectTree as _;
use millrace_net::messages::metadata::MetadataResponseTopic;

use super::Consume;

/// After this many consecutive empty responses, the partition counts as fully read. The remaining
/// offsets were compacted away or held transaction markers.
const EMPTY_RESPONSES_MAX: u32 = 2;
/// `--follow` reports an open transaction that has held back records for this long.
const BLOCKED_TIME_MAX: Duration = Duration::from_secs(5);

/// The read position and the end of one partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub leader: i32,
    pub next: i64,
    /// The exclusive end offset, or `None` with `--follow`.
    pub end: Option<i64>,
    /// The number of consecutive empty responses before the end was reached.
    empty_responses: u32,
    blocked: Blocked,
}

/// Whether the next record is held back by an open transaction.
#[derive(Clone, Copy, Debug)]
enum Blocked {
    No,
    Since(Instant),
    Reported,
}

impl Position {
    const fn new(leader: i32, next: i64, end: Option<i64>) -> Self {
        Self { leader, next, end, empty_responses: 0, blocked: Blocked::No }
    }

    /// Returns the position in a partition that was added during `--follow`.
    pub(super) const fn of_added(leader: i32) -> Self {
        Self::new(leader, 0, None)
    }

    pub(super) fn is_done(&self) -> bool {
        self.end.is_some_and(|end| self.next >= end)
    }

    /// Counts empty responses, and skips to the end after enough of them. `is_empty` refers to the
    /// whole response, because one partition can be empty if others used up the size limit.
    pub(super) fn on_response(&mut self, is_empty: bool, readable_end: i64) {
        self.empty_responses = if is_empty { self.empty_responses + 1 } else { 0 };
        if let Some(end) = self.end
            && self.empty_responses >= EMPTY_RESPONSES_MAX
            && readable_end >= end
        {
            self.next = end;
        }
    }

    /// Returns true once for each long wait behind an open transaction. Short ones are normal.
    pub(super) fn is_wait_overdue(&mut self, readable_end: i64, high_watermark: i64) -> bool {
        match self.blocked {
            _ if !(readable_end..high_watermark).contains(&self.next) => self.blocked = Blocked::No,
            Blocked::No => self.blocked = Blocked::Since(Instant::now()),
            Blocked::Since(start) if start.elapsed() > BLOCKED_TIME_MAX => {
                self.blocked = Blocked::Reported;
                return true;
            }
            Blocked::Since(_) | Blocked::Reported => {}
        }
        false
    }
}

/// What `--from` and `--until` select in some partitions of a topic.
pub(super) struct Range {
    pub positions: BTreeMap<i32, Position>,
    /// The current end offsets at the isolation level.
    pub ends: BTreeMap<i32, i64>,
    /// The end offsets including open transactions.
    pub high_watermarks: BTreeMap<i32, i64>,
    /// The error of a partition that is left out.
    pub unavailable: Option<CliError>,
}

impl Range {
    /// Resolves `--from` and `--until` to offsets in the `wanted` partitions that are available.
    pub(super) fn find(
        options: &Consume,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        wanted: &[i32],
        isolation: Isolation,
    ) -> Result<Self, CliError> {
        let (mut high_watermarks, unavailable) = available_offsets(cluster, topic, wanted, LATEST)?;
        let (ends, unavailable) = match isolation {
            Isolation::ReadUncommitted => (high_watermarks.clone(), unavailable),
            Isolation::ReadCommitted => visible_offsets(cluster, topic, wanted, LATEST, isolation)?,
        };
        let mut starts = options.from.resolve(cluster, topic, &ends)?;
        let limits = options.until.resolve(cluster, topic, &ends)?;

        for (&index, &end) in &ends {
            // The high watermark was requested first, so it may be older than `end`.
            let high_watermark = high_watermarks.entry(index).or_insert(end);
            *high_watermark = end.max(*high_watermark);
            if !options.follow && *high_watermark > end && limits[&index] >= end {
                warn_of_open_transaction(topic.name.as_deref().unwrap_or_default(), index, end);
            }
        }

        // No record before the first one that has reached this time passes the filter.
        if let Some(ms) = options.filter.time_from {
            for (index, first) in Start::Time(ms).resolve(cluster, topic, &ends)? {
                starts.entry(index).and_modify(|start| *start = first.max(*start));
            }
        }

        if let Start::Time(until_ms) = options.until {
            let from_ms = if let Start::Time(ms) = options.from { ms } else { i64::MIN };
            for (&index, &end) in &ends {
                let unread = limits[&index].max(starts[&index])..end;
                options.order_warning.check_unread(
                    cluster,
                    topic,
                    index,
                    unread,
                    &(from_ms..until_ms),
                );
            }
        }

        let positions = topic.partitions.iter().filter_map(|partition| {
            let index = partition.partition_index;
            let next = *starts.get(&index)?;
            let end = if options.follow { None } else { Some(ends[&index].min(limits[&index])) };
            Some((index, Position::new(partition.leader_id, next, end)))
        });
        Ok(Self { positions: positions.collect_tree(), ends, high_watermarks, unavailable })
    }
}

pub(super) fn warn_of_open_transaction(topic: &str, index: i32, offset: i64) {
    output::warn(&format!(
        "{topic} partition {index} is read up to offset {offset}, where an open transaction begins; \
         --isolation read_uncommitted prints the later records too"
    ));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_empty_responses_end_a_partition() {
        // The last records are compacted away, or the log ends in markers.
        let mut position = Position::new(1, 5, Some(9));
        position.on_response(true, 9);
        position.on_response(false, 9);
        position.on_response(true, 9);
        assert!(!position.is_done(), "another partition may have taken the room");
        position.on_response(true, 9);
        assert!(position.is_done());

        let mut followed = Position::of_added(1);
        (0..9).for_each(|_| followed.on_response(true, 9));
        assert_eq!((followed.next, followed.is_done()), (0, false));
    }
}
