//! A consumer that fetches from random offsets while transactions run, and checks each response
//! against a simple model of the appended records.

use millrace_engine::BatchIter;
use millrace_net::messages::fetch::{FetchRequest, PartitionData};
use millrace_world::Rng;

use super::connection::{Connection, Machines};
use super::history::History;
use super::wire::{self, PARTITIONS};
use crate::plan::MS;

/// A fetch in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Read {
    partition: usize,
    is_committed: bool,
}

/// The consumer that checks fetches while transactions run.
#[derive(Debug)]
pub(super) struct Witness {
    rng: Rng,
    pub(super) connection: Connection<Read>,
    /// The last stable offset that it has received for each partition.
    stable: [i64; PARTITIONS as usize],
}

impl Witness {
    pub(super) const fn new(rng: Rng) -> Self {
        Self { rng, connection: Connection::new(), stable: [0; PARTITIONS as usize] }
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss(&mut self, machines: &mut dyn Machines) {
        self.connection.on_power_loss(machines, &mut self.rng);
    }

    /// Fetches a random partition from a random offset up to its last known stable offset.
    pub(super) fn on_wake(&mut self, machines: &mut dyn Machines) {
        self.connection.wake = machines.time() + self.rng.between(MS, 30 * MS);
        if self.connection.in_flight.is_some() {
            return;
        }

        let partition = self.rng.index(self.stable.len());
        let is_committed = self.rng.chance_per_mille(700);
        let from = self.rng.between(0, self.stable[partition].unsigned_abs()).cast_signed();
        let mut request = wire::fetch_request(i32::try_from(partition).expect("small"), from);
        request.isolation_level = i8::from(is_committed);
        request.topics[0].partitions[0].partition_max_bytes = [1, 500, 1 << 20][self.rng.index(3)];

        self.connection.send(machines, &request, 11);
        self.connection.in_flight = Some(Read { partition, is_committed });
    }

    /// Handles incoming data or a closed connection.
    pub(super) fn on_readable(
        &mut self,
        machines: &mut dyn Machines,
        history: &History,
    ) -> Result<(), String> {
        while let Some((frame, link, read)) = self.connection.receive(machines) {
            let response = link.take::<FetchRequest>(&frame)?;
            let parts = response.responses.iter().flat_map(|topic| &topic.partitions);
            for part in parts.filter(|part| part.error_code == 0) {
                let stable = part.last_stable_offset;
                let before = std::mem::replace(&mut self.stable[read.partition], stable);
                if stable < before {
                    return Err(format!("{read:?}: stable up to {stable}, after {before}"));
                }
                check(history, part, read.is_committed)?;
            }
        }

        self.connection.drop_if_closed(machines, &mut self.rng);
        Ok(())
    }
}

/// Checks a response's last stable offset and aborted transactions against the appended batches.
fn check(history: &History, part: &PartitionData, is_committed: bool) -> Result<(), String> {
    let index = part.partition_index;
    let reported = part.last_stable_offset;
    let model = history.model(index, part.log_start_offset..part.high_watermark);
    let stable = model.open.values().copied().min().unwrap_or(part.high_watermark);
    if reported != stable {
        return Err(format!("partition {index} is stable up to {stable}, and says {reported}"));
    }

    let listed = part.aborted_transactions.as_deref().unwrap_or_default();
    if !is_committed {
        if !listed.is_empty() {
            return Err(format!(
                "partition {index}: who reads everything is told to skip {listed:?}"
            ));
        }
        return Ok(());
    }

    let aborted_at = |producer: i64, offset: i64| {
        model.aborted.iter().find(|(id, range)| *id == producer && range.contains(&offset))
    };
    if let Some(aborted) = listed
        .iter()
        .find(|aborted| aborted_at(aborted.producer_id, aborted.first_offset).is_none())
    {
        return Err(format!("partition {index} lists {aborted:?}, which there never was"));
    }

    for batch in BatchIter::new(part.records.as_deref().unwrap_or_default()) {
        let id = batch.header.producer_id.0;
        let offset = batch.header.base_offset.0;
        if offset >= stable {
            return Err(format!("partition {index} gives {offset}, and is stable up to {stable}"));
        }

        let mut firsts = listed
            .iter()
            .filter(|aborted| aborted.producer_id == id)
            .map(|aborted| aborted.first_offset);
        if batch.header.record_count > 0
            && let Some((_, range)) = aborted_at(id, offset)
            && !firsts.any(|first| (range.start..=offset).contains(&first))
        {
            return Err(format!("partition {index} does not list what is aborted at {offset}"));
        }
    }
    Ok(())
}
