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

use millrace_engine::{BatchIter, BatchView, ProducerId, RecordIter, TxnOutcome, end_txn_of};
use millrace_mirror::protocol::Action;

use super::client::batch;
use super::{Checked, KEYED, Model, Place, Run, Side};

fn require(holds: bool, place: Place, what: std::fmt::Arguments<'_>) -> Checked {
    if holds { Ok(()) } else { Err(format!("{}-{}: {what}", place.0, place.1)) }
}

/// Returns the offset of the last record of each key.
fn last_offsets<'a>(batches: impl Iterator<Item = BatchView<'a>>) -> BTreeMap<&'a [u8], i64> {
    let data = batches.filter(|it| !it.header.is_control());
    let keys = data.filter_map(|it| {
        let record = RecordIter::new(it.records(), it.header.record_count).next()?.ok()?;
        Some((record.key?, it.header.base_offset.0))
    });
    keys.collect()
}

impl Model {
    /// Returns the end of the longest prefix of `log` that is the source's, and the batches after it.
    fn common_prefix<'a>(
        &self,
        place: Place,
        start: i64,
        log: &'a [u8],
    ) -> (i64, Vec<BatchView<'a>>) {
        let mut all =
            BatchIter::new(log).skip_while(|it| it.header.next_offset().0 <= start).peekable();
        let mut end = start;
        while let Some(batch) = all.next_if(|it| {
            let base = it.header.base_offset.0;
            let is_original = self.batches.get(&base).is_some_and(|own| own == it.bytes);
            if place == KEYED {
                is_original || it.header.record_count == 0
            } else {
                is_original && base <= end
            }
        }) {
            end = batch.header.next_offset().0;
        }
        (end, all.collect())
    }
}

impl Run {
    /// Compares the files of all replicas with the source. Those of a compacted log change at any time.
    pub(super) fn check_replicas(&self) -> Checked {
        for node in &self.cluster.nodes[..self.cluster.terms.nodes] {
            for (&place, model) in self.models.iter().filter(|it| *it.0 != KEYED) {
                let Some((_, log)) = node.logs_of(place.0).find(|it| it.0 == place.1) else {
                    continue;
                };
                let (start, bytes) = (log.log_start_offset().0, node.log_of(place.0, place.1));
                require(start <= model.start, place, format_args!("the log starts at {start}"))?;
                let (end, _) = model.common_prefix(place, start, &bytes);
                let is_same = end >= log.high_watermark().0;
                require(is_same, place, format_args!("node {} differs at {end}", node.index + 1))?;
                let (own, latest) = (log.spec().leader_epoch, log.epochs().latest());
                require(
                    latest.is_none_or(|it| it.epoch < own),
                    place,
                    format_args!("epoch {own} has {latest:?}"),
                )?;
            }
        }
        Ok(())
    }

    /// Waits until all replicas have exactly the records up to `end`.
    pub(super) fn wait_for_replicas(&mut self, place: Place, end: i64) -> Checked {
        self.wait(&format!("all replicas of {place:?} end at {end}"), |run| {
            let known = run.cluster.image().partition(place.0, place.1);
            known.iter().flat_map(|it| &it.replicas).all(|id| {
                let mut logs = run.cluster.nodes[id.0 as usize - 1].logs_of(place.0);
                logs.any(|(index, log)| {
                    index == place.1 && [log.high_watermark().0, log.log_end_offset().0] == [end; 2]
                })
            })
        })
    }

    pub(super) fn check_lag(&mut self) -> Checked {
        let reported = self.request(Action::Describe)?.remove(0).partitions;
        for (&place, model) in &self.models {
            let own = reported.iter().find(|it| (it.0.as_str(), it.1) == place);
            let hides_lag = own.is_some_and(|(_, _, progress)| {
                progress.lag == Some(0) && progress.end + progress.gap.cast_signed() < model.end
            });
            require(!hides_lag, place, format_args!("the source ends at {}: {own:?}", model.end))?;
        }
        Ok(())
    }

    /// Checks that the promoted logs have all that was written before the group's offsets.
    fn check_output(&mut self, promoted_ends: &BTreeMap<Place, i64>) -> Checked {
        for &input in promoted_ends.keys() {
            let found = self.committed(input)?;
            let model = &self.models[&input];
            let Some(copied) = found.filter(|_| model.committed_here.is_none()) else { continue };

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

    pub(super) fn check_promoted(&mut self, is_planned: bool, producer: i64) -> Checked {
        let mut promoted_ends = BTreeMap::new();
        for (place, model) in self.models.clone() {
            if self.cluster.image().partition(place.0, place.1).is_none() {
                require(!is_planned, place, format_args!("it was not created"))?;
                continue;
            }
            let own = batch(self.rng(), (producer, 0), false, 1);
            let offset = self.append(Side::Destination, place, &own)?;
            let start = self.list_offset(Side::Destination, place, -2)?;
            let (log, stable) = self.read(Side::Destination, place, start..offset + 1)?;
            let (end, mut added) = model.common_prefix(place, start, &log);
            let is_stored = added.pop().is_some_and(|it| it.bytes[16..] == own[16..]);
            require(
                is_stored,
                place,
                format_args!("offset {offset} lacks the acknowledged batch"),
            )?;
            require(stable > offset, place, format_args!("a transaction is open at {stable}"))?;
            let are_markers = added.iter().all(|it| {
                end_txn_of(it).ok().flatten().is_some_and(|it| it.outcome == TxnOutcome::Aborted)
                    && (!is_planned || it.header.producer_id == ProducerId::RESET)
            });
            require(are_markers, place, format_args!("it differs from the source at {end}"))?;
            let is_whole = start <= model.start && (!is_planned || end == model.end);
            require(
                is_whole,
                place,
                format_args!("it has {start}..{end} of {}..{}", model.start, model.end),
            )?;
            let is_ordered = BatchIter::new(&log).is_sorted_by_key(|it| it.header.leader_epoch);
            require(is_ordered, place, format_args!("its leader epochs decrease"))?;
            if place == KEYED && is_planned {
                let originals = model.batches.values().flat_map(|it| BatchIter::new(it));
                let copies = last_offsets(BatchIter::new(&log));
                let has_all =
                    last_offsets(originals).iter().all(|(key, at)| copies.get(key) >= Some(at));
                require(has_all, place, format_args!("the last value of a key is missing"))?;
            }
            // A group is moved back only if the clocks agree within `loss::CLOCK_MARGIN_MS`.
            let may_stay = self.cluster.has_clock_jump;
            if model.committed_here > Some(offset) && !may_stay {
                self.until("the group is moved back to the promoted end", |run| {
                    Ok((run.committed(place)? <= Some(offset)).then_some(()))
                })?;
            }
            let found = self.committed(place)?;
            let is_right = match model.committed_here {
                Some(own) => found == Some(own.min(offset)) || may_stay && found == Some(own),
                None if is_planned => found == model.committed,
                None => found <= Some(end),
            };
            require(
                is_right,
                place,
                format_args!(
                    "the group is at {found:?}, the source's at {:?}, the end at {end}",
                    model.committed
                ),
            )?;
            self.wait_for_replicas(place, offset + 1)?;
            self.check_agreement(place, &log)?;
            promoted_ends.insert(place, offset);
        }
        self.check_output(&promoted_ends)
    }

    fn check_agreement(&self, place: Place, served: &[u8]) -> Checked {
        let nodes =
            self.cluster.nodes[..self.cluster.terms.nodes].iter().filter(|_| place != KEYED);
        let mut logs = nodes.map(|node| node.log_of(place.0, place.1));
        let agree = logs.all(|log| log.ends_with(served) || served.ends_with(&log));
        require(agree, place, format_args!("the replicas differ"))
    }
}
