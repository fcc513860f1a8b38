//! The rules of mirroring.
//!
//! - At all times, each replica has the source's batches, byte for byte and without a gap, and its
//!   leader epoch is above theirs.
//! - A planned promotion loses no record and no group offset, and aborts nothing.
//! - After any promotion no transaction is open, no group is beyond the copied records, the first
//!   batch of a new producer is stored, and all replicas agree.
//! - A copied group offset is no newer than the records of any partition.
//! - A partition that has lacked records for some seconds does not report a lag of zero.

use std::collections::BTreeMap;

use millrace_engine::batch::MAGIC_AT;
use millrace_engine::{BatchIter, BatchView, ProducerId, RecordIter, TxnOutcome, end_txn_of};
use millrace_mirror::protocol::Action;

use super::client::first_batch;
use super::{Checked, KEYED, Model, Run, Side, TopicPartition};
use crate::cluster::script::Script as _;
use crate::consumer::EARLIEST;

fn require(holds: bool, partition: TopicPartition, violation: std::fmt::Arguments<'_>) -> Checked {
    if holds {
        Ok(())
    } else {
        Err(format!("{}-{}: {violation}", partition.topic, partition.index))
    }
}

/// Returns the offset of the last record of each key.
fn last_offsets<'a>(batches: impl Iterator<Item = BatchView<'a>>) -> BTreeMap<&'a [u8], i64> {
    let data = batches.filter(|batch| !batch.header.is_control());
    let keys = data.filter_map(|batch| {
        let record = RecordIter::new(batch.records(), batch.header.record_count).next()?.ok()?;
        Some((record.key?, batch.header.base_offset.0))
    });
    keys.collect()
}

impl Model {
    /// Returns the end of the longest prefix of `log` that is the source's, and the batches after it.
    fn common_prefix<'a>(
        &self,
        partition: TopicPartition,
        start: i64,
        log: &'a [u8],
    ) -> (i64, Vec<BatchView<'a>>) {
        let mut batches = BatchIter::new(log)
            .skip_while(|batch| batch.header.next_offset().0 <= start)
            .peekable();
        let continues_at = |batch: &BatchView<'_>, end: i64| {
            let base = batch.header.base_offset.0;
            let is_original =
                self.batches.get(&base).is_some_and(|original| original == batch.bytes);
            if partition == KEYED {
                // Compaction leaves gaps and empty batches.
                is_original || batch.header.record_count == 0
            } else {
                is_original && base <= end
            }
        };

        let mut end = start;
        while let Some(batch) = batches.next_if(|batch| continues_at(batch, end)) {
            end = batch.header.next_offset().0;
        }
        (end, batches.collect())
    }
}

impl Run {
    /// Compares the files of all replicas with the source. The compacted topic is skipped, because
    /// its files may change at any time.
    pub(super) fn check_replicas(&self) -> Checked {
        for node in &self.cluster.nodes[..self.cluster.terms.nodes] {
            for (&partition, model) in
                self.models.iter().filter(|(partition, _)| **partition != KEYED)
            {
                let Some((_, log)) =
                    node.logs_of(partition.topic).find(|(index, _)| *index == partition.index)
                else {
                    continue;
                };

                let start = log.log_start_offset().0;
                let bytes = node.log_of(partition.topic, partition.index);
                require(
                    start <= model.start,
                    partition,
                    format_args!("the log starts at {start}"),
                )?;

                let (end, _) = model.common_prefix(partition, start, &bytes);
                let is_same = end >= log.high_watermark().0;
                require(
                    is_same,
                    partition,
                    format_args!("node {} differs at {end}", node.index + 1),
                )?;

                // The destination's leader epoch must exceed every epoch that it has copied.
                let leader_epoch = log.spec().leader_epoch;
                let latest = log.epochs().latest();
                require(
                    latest.is_none_or(|entry| entry.epoch < leader_epoch),
                    partition,
                    format_args!("epoch {leader_epoch} has {latest:?}"),
                )?;
            }
        }
        Ok(())
    }

    /// Waits until all replicas have exactly the records up to `end`.
    pub(super) fn wait_for_replicas(&mut self, partition: TopicPartition, end: i64) -> Checked {
        self.wait(&format!("all replicas of {partition:?} end at {end}"), |run| {
            let state = run.cluster.image().partition(partition.topic, partition.index);
            state.iter().flat_map(|state| &state.replicas).all(|id| {
                let mut logs = run.cluster.nodes[id.0 as usize - 1].logs_of(partition.topic);
                logs.any(|(index, log)| {
                    index == partition.index
                        && log.high_watermark().0 == end
                        && log.log_end_offset().0 == end
                })
            })
        })
    }

    /// Checks that the mirror reports no lag of zero for a partition that still lacks records.
    pub(super) fn check_lag(&mut self) -> Checked {
        let reported = self.request(Action::Describe)?.remove(0).partitions;
        for (&partition, model) in &self.models {
            let status = reported
                .iter()
                .find(|(topic, index, _)| topic == partition.topic && *index == partition.index);
            let hides_lag = status.is_some_and(|(_, _, progress)| {
                progress.lag == Some(0) && progress.end + progress.gap.cast_signed() < model.end
            });
            require(
                !hides_lag,
                partition,
                format_args!("the source ends at {}: {status:?}", model.end),
            )?;
        }
        Ok(())
    }

    /// Checks that the promoted logs have all that was written before the group's offsets.
    fn check_output(&mut self, promoted_ends: &BTreeMap<TopicPartition, i64>) -> Checked {
        for &input in promoted_ends.keys() {
            let Some(copied) = self.committed(input)? else { continue };
            let model = &self.models[&input];
            // This offset was committed at the destination, so the mirror did not copy it.
            if model.committed_at_destination.is_some() {
                continue;
            }

            // Each commit at the source is stored with the ends of all partitions at that time.
            let first_commit = model.commits.iter().find(|(offset, _)| *offset >= copied);
            for (&output, &written) in first_commit.iter().flat_map(|(_, ends)| ends) {
                require(
                    promoted_ends.get(&output).copied().unwrap_or(0) >= written,
                    output,
                    format_args!("it lacks records from before offset {copied} of {input:?}"),
                )?;
            }
        }
        Ok(())
    }

    /// Appends a batch of `producer` to each promoted partition, and checks the log, the group's
    /// offset and the replicas. Only a promotion that `is_planned` must have every record.
    pub(super) fn check_promoted(&mut self, is_planned: bool, producer: i64) -> Checked {
        let mut promoted_ends = BTreeMap::new();
        for (partition, model) in self.models.clone() {
            if self.cluster.image().partition(partition.topic, partition.index).is_none() {
                require(!is_planned, partition, format_args!("it was not created"))?;
                continue;
            }

            let new_batch = first_batch(self.rng(), producer);
            let offset = self.append(Side::Destination, partition, &new_batch)?;
            let start = self.list_offset(Side::Destination, partition, EARLIEST)?;
            let (log, stable) = self.read(Side::Destination, partition, start..offset + 1)?;
            let (end, mut added) = model.common_prefix(partition, start, &log);

            // The broker sets the offset and the leader epoch, which precede the magic byte.
            let is_stored =
                added.pop().is_some_and(|last| last.bytes[MAGIC_AT..] == new_batch[MAGIC_AT..]);
            require(
                is_stored,
                partition,
                format_args!("offset {offset} lacks the acknowledged batch"),
            )?;
            require(stable > offset, partition, format_args!("a transaction is open at {stable}"))?;

            // A promotion adds only abort markers. Those of a planned one belong to no real
            // producer.
            let are_markers = added.iter().all(|batch| {
                end_txn_of(batch)
                    .ok()
                    .flatten()
                    .is_some_and(|marker| marker.outcome == TxnOutcome::Aborted)
                    && (!is_planned || batch.header.producer_id == ProducerId::RESET)
            });
            require(are_markers, partition, format_args!("it differs from the source at {end}"))?;

            let is_complete = start <= model.start && (!is_planned || end == model.end);
            require(
                is_complete,
                partition,
                format_args!("it has {start}..{end} of {}..{}", model.start, model.end),
            )?;

            let is_ordered =
                BatchIter::new(&log).is_sorted_by_key(|batch| batch.header.leader_epoch);
            require(is_ordered, partition, format_args!("its leader epochs decrease"))?;

            if partition == KEYED && is_planned {
                let originals = model.batches.values().flat_map(|bytes| BatchIter::new(bytes));
                let copies = last_offsets(BatchIter::new(&log));
                let has_all =
                    last_offsets(originals).iter().all(|(key, last)| copies.get(key) >= Some(last));
                require(has_all, partition, format_args!("the last value of a key is missing"))?;
            }

            self.check_group(partition, &model, is_planned, end, offset)?;
            self.wait_for_replicas(partition, offset + 1)?;
            self.check_agreement(partition, &log)?;
            promoted_ends.insert(partition, offset);
        }
        self.check_output(&promoted_ends)
    }

    /// Checks the group's offset after a promotion, whose markers lie between the two ends.
    fn check_group(
        &mut self,
        partition: TopicPartition,
        model: &Model,
        is_planned: bool,
        copied_end: i64,
        promoted_end: i64,
    ) -> Checked {
        // A group is moved back only if the clocks agree within `loss::CLOCK_MARGIN_MS`.
        let may_stay = self.cluster.has_clock_jump;
        if model.committed_at_destination > Some(promoted_end) && !may_stay {
            self.until("the group is moved back to the promoted end", |run| {
                Ok((run.committed(partition)? <= Some(promoted_end)).then_some(()))
            })?;
        }

        let actual = self.committed(partition)?;
        let is_right = match model.committed_at_destination {
            Some(local) => {
                actual == Some(local.min(promoted_end)) || may_stay && actual == Some(local)
            }
            None if is_planned => actual == model.committed,
            None => actual <= Some(copied_end),
        };
        require(
            is_right,
            partition,
            format_args!(
                "the group is at {actual:?}, the source's at {:?}, the end at {copied_end}",
                model.committed
            ),
        )
    }

    /// Checks that each replica's files match the `served` bytes. The logs may start at different
    /// offsets.
    fn check_agreement(&self, partition: TopicPartition, served: &[u8]) -> Checked {
        // Each replica compacts on its own schedule.
        if partition == KEYED {
            return Ok(());
        }

        let nodes = self.cluster.nodes[..self.cluster.terms.nodes].iter();
        let mut logs = nodes.map(|node| node.log_of(partition.topic, partition.index));
        let agree = logs.all(|log| log.ends_with(served) || served.ends_with(&log));
        require(agree, partition, format_args!("the replicas differ"))
    }
}
