//! Sends a consumer on another shard the new records of a partition together with its wake-up.
//!
//! That saves the two messages of a read. Each result leaves a new waiter, and the read is repeated
//! from the new end of the log. It runs only [`REPEATS`] more times unless the consumer's shard sets
//! it again, so a consumer that is slow or gone causes a bounded number of messages.

use millrace_engine::ReadOutcome;

use crate::context::{
    Context, FetchMessage, PartitionRead, PushedRead, ReadDone, StandingRead, WaiterRef, Watch,
    WokenRead,
};
use crate::replicas::Replicas;

/// More repeats would save little, and each is wasted if the consumer has not taken the previous.
const REPEATS: u8 = 1;

impl Replicas {
    /// Gives a waiter a standing read, unless it has been woken already.
    pub(crate) fn set_standing_read(&mut self, waiter: WaiterRef, read: PartitionRead) {
        if self.waiters.partition_of(waiter.key).is_some() {
            // A repeated read does not count as a sign that the consumer is stuck.
            let read = PartitionRead { watch: Watch::Always, is_repeated: true, ..read };
            self.standing_reads.insert(waiter.key, StandingRead { read, repeats: REPEATS });
        }
    }

    /// Cancels a waiter of another shard's fetch, with its standing read.
    pub(crate) fn unwatch_remote(&mut self, cx: &mut Context, waiter: WaiterRef) {
        self.standing_reads.remove(&waiter.key);
        self.unwatch(cx, Some(waiter));
    }

    /// Runs a standing read and sends its result, or only the wake-up if there is none at once.
    ///
    /// This happens later in the turn of the wake-up, when the change of the partition is complete.
    pub(crate) fn run_standing_read(&mut self, cx: &mut Context, woken: WokenRead) {
        let WokenRead { ticket, waiter, standing: StandingRead { read, repeats }, .. } = woken;
        let Some(done) = self.read_without_waiting(cx, &woken) else {
            return cx.send(ticket.origin, FetchMessage::Wake(ticket, waiter));
        };

        if let Some(next) = done.waiter
            && let Some(repeats) = repeats.checked_sub(1)
        {
            let read = PartitionRead { offset: done.end_offset(read.read_committed), ..read };
            self.standing_reads.insert(next.key, StandingRead { read, repeats });
        }
        cx.send(ticket.origin, FetchMessage::Pushed(Box::new(PushedRead { woken, done })));
    }

    /// Returns `None` if the read needs the disk, or leads to an error or a redirect.
    fn read_without_waiting(&mut self, cx: &mut Context, woken: &WokenRead) -> Option<ReadDone> {
        let read = &woken.standing.read;
        let slot = self.healthy_slot(cx, woken.id)?;
        let partition = self.partitions.slab.at(slot)?;
        if partition.check_read(cx, read) != Ok(None) {
            return None;
        }

        let request = partition.read_request(read, woken.ticket);
        let outcome = self.partitions.at_mut(slot)?.log.read_recent(cx.now, request)?;
        if !matches!(outcome, ReadOutcome::Ready(_) | ReadOutcome::Empty) {
            return None;
        }
        self.end_read(cx, slot, woken.ticket, read, outcome)?.ok()
    }
}
