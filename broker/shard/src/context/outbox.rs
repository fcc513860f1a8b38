//! Collects a turn's messages to other shards and sends them as one batch per shard.

use std::sync::Arc;

use millrace_io::{Op, ShardId};

use crate::context::fan_out::FanOut;
use crate::context::messages::{Message, MessageBatch};
use crate::context::partition::{FetchMessage, OwnerRequest};
use crate::shared::wakeups::Wakeups;

/// The outgoing messages, grouped by receiving shard.
#[derive(Debug)]
pub(crate) struct Outbox {
    sender: ShardId,
    wakeups: Arc<Wakeups>,
    batches: Vec<PendingBatch>,
    /// The shards that have messages, so that a turn need not scan the others.
    receivers: Vec<ShardId>,
    /// The total work of this turn's requests; see [`work_bytes`].
    work_bytes: usize,
    /// The emptied vectors of received batches, with the most recently used last.
    spare: Vec<Vec<Message>>,
    /// The fan-out of this turn's appends, if any of them goes to a write-ahead log.
    fan_out: Option<FanOut>,
}

#[derive(Debug, Default)]
struct PendingBatch {
    messages: Vec<Message>,
    /// True if any of the messages must be handled on the receiver's own thread.
    needs_thread: bool,
    has_wakeups: bool,
}

impl Outbox {
    pub(super) fn new(sender: ShardId, shards: u16, wakeups: Arc<Wakeups>) -> Self {
        let batches = (0..shards).map(|_| PendingBatch::default()).collect();
        Self {
            sender,
            wakeups,
            batches,
            receivers: Vec::new(),
            work_bytes: 0,
            spare: Vec::new(),
            fan_out: None,
        }
    }

    /// Adds a message to the batch for shard `to`, and counts the work that it causes there.
    pub(super) fn put(&mut self, to: ShardId, message: Message) {
        let batch = &mut self.batches[usize::from(to.0)];
        if batch.messages.is_empty() {
            self.receivers.push(to);
            batch.messages = self.spare.pop().unwrap_or_default();
        }

        match work_bytes(&message) {
            Some(bytes) => self.work_bytes += bytes,
            None => batch.needs_thread = true,
        }
        batch.has_wakeups |=
            matches!(message, Message::Fetch(FetchMessage::Wake(..) | FetchMessage::Pushed(_)));
        batch.messages.push(message);
    }

    /// Returns the fan-out of this turn's appends. The caller must then send one of them.
    pub(crate) fn fan_out(&mut self) -> FanOut {
        self.fan_out.get_or_insert_default().clone()
    }

    /// Keeps a received batch's vector for reuse. Requests and responses balance, so a shard
    /// receives about as many batches as it sends.
    pub(crate) fn reuse(&mut self, emptied: Vec<Message>) {
        debug_assert!(emptied.is_empty(), "{} messages are unread", emptied.len());
        if self.spare.len() < 2 * self.batches.len() && emptied.capacity() <= KEPT_MESSAGES_MAX {
            self.spare.push(emptied);
        }
    }

    /// Emits one batch for each receiver at the end of a turn.
    #[inline]
    pub(crate) fn flush(&mut self, ops: &mut Vec<Op<MessageBatch>>) {
        if !self.receivers.is_empty() {
            self.flush_batches(ops);
        }
    }

    /// Emits one operation per receiver. A light batch need not run on its receiver's thread.
    fn flush_batches(&mut self, ops: &mut Vec<Op<MessageBatch>>) {
        let light_bytes_max = LIGHT_BYTES_MAX.max(self.receivers.len() * WAKEUP_BYTES);
        let is_little_work = std::mem::take(&mut self.work_bytes) <= light_bytes_max;
        let turn_fan_out = self.fan_out.take();

        self.receivers.sort_unstable();
        for to in self.receivers.drain(..) {
            let PendingBatch { messages, needs_thread, has_wakeups } =
                std::mem::take(&mut self.batches[usize::from(to.0)]);
            if has_wakeups {
                self.wakeups.on_sent(self.sender, to);
            }

            let is_light = is_little_work && !needs_thread;
            let has_append = || messages.iter().any(|message| appended_bytes(message).is_some());
            let needs_fan_out = turn_fan_out.is_some() && has_append();
            let fan_out = if needs_fan_out { turn_fan_out.clone() } else { None };
            let message_batch = MessageBatch { messages, is_light, has_wakeups, fan_out };
            ops.push(Op::MessageBatch { to, message_batch });
        }
    }
}

/// Estimates the work of a message, in bytes of records to append. Returns `None` if it needs the
/// receiver's thread: a response leads to a send, which only the connection's thread can do.
fn work_bytes(message: &Message) -> Option<usize> {
    let Message::OwnerRequest { .. } = message else {
        let Message::Fetch(message) = message else { return None };
        let needs_thread = matches!(
            message,
            FetchMessage::Wake(..) | FetchMessage::Pushed(_) | FetchMessage::Resume(_)
        );
        return if needs_thread { None } else { Some(0) };
    };

    Some(appended_bytes(message).unwrap_or(0).max(REQUEST_BYTES))
}

/// Returns the size of the batch that a message appends, if it is an append.
const fn appended_bytes(message: &Message) -> Option<usize> {
    let Message::OwnerRequest {
        request:
            OwnerRequest::Append { batch, .. } | OwnerRequest::AppendInTransaction { batch, .. },
        ..
    } = message
    else {
        return None;
    };
    Some(batch.bytes.len())
}

/// The minimum work that a request counts as.
const REQUEST_BYTES: usize = 256;
/// The most work per turn, in bytes, that the sender may run inline. More is left to the owners'
/// CPUs; otherwise a single CPU would write all of one producer's records.
const LIGHT_BYTES_MAX: usize = 64 << 10;
/// Waking a shard costs more CPU time than appending this many bytes. A turn with many receivers may
/// therefore run this much inline for each, even if the total exceeds [`LIGHT_BYTES_MAX`].
const WAKEUP_BYTES: usize = 4 << 10;
/// Vectors with a larger capacity are freed instead of reused.
const KEPT_MESSAGES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use millrace_io::slab::Slab;
    use millrace_io::ticket::Ticket;
    use millrace_wire::Uuid;

    use super::*;
    use crate::context::{Acks, PartitionId};
    use crate::coordinators::transactions_topic;

    fn outbox_of(shards: u16) -> Outbox {
        Outbox::new(ShardId(0), shards, Arc::new(Wakeups::new(shards)))
    }

    fn ticket() -> Ticket {
        Ticket { origin: ShardId(0), request: Slab::new(1).insert(()), item: 0 }
    }

    fn request() -> Message {
        let partition = PartitionId { topic: Uuid(1), index: 0 };
        Message::OwnerRequest { partition, ticket: ticket(), request: OwnerRequest::Size }
    }

    fn append(value_bytes: usize) -> Message {
        let now = millrace_io::Now { mono: millrace_io::Mono(0), wall: millrace_io::WallMs(0) };
        let batch = transactions_topic::encode(now, b"key", Some(&vec![0; value_bytes]));
        let request = OwnerRequest::Append { batch, acks: Acks::All, client: None };
        let partition = PartitionId { topic: Uuid(1), index: 0 };
        Message::OwnerRequest { partition, ticket: ticket(), request }
    }

    /// Returns the receiver, message count and `is_light` flag of each batch.
    fn flushed(outbox: &mut Outbox) -> Vec<(u16, usize, bool)> {
        let mut ops = Vec::new();
        outbox.flush(&mut ops);
        let describe = |op| {
            let Op::MessageBatch { to, message_batch: MessageBatch { messages, is_light, .. } } =
                op
            else {
                panic!("not a message batch")
            };
            (to.0, messages.len(), is_light)
        };
        ops.into_iter().map(describe).collect()
    }

    #[test]
    fn a_batch_with_only_requests_is_light() {
        let mut outbox = outbox_of(4);
        for (to, message) in [
            (3, request()),
            (1, request()),
            (1, FetchMessage::Resume(ticket().request).into()),
            (3, request()),
        ] {
            outbox.put(ShardId(to), message);
        }

        assert_eq!(flushed(&mut outbox), [(1, 2, false), (3, 2, true)]);
        assert_eq!(flushed(&mut outbox), []);
    }

    #[test]
    fn total_work_of_a_turn_decides_whether_batches_are_light() {
        let mut outbox = outbox_of(3);
        // Twice this many requests reach the limit exactly, and one more exceeds it.
        let half = LIGHT_BYTES_MAX / REQUEST_BYTES / 2;
        for (more, is_light) in [(1, false), (0, true)] {
            (0..half).for_each(|_| outbox.put(ShardId(1), request()));
            (0..half + more).for_each(|_| outbox.put(ShardId(2), request()));
            assert_eq!(flushed(&mut outbox), [(1, half, is_light), (2, half + more, is_light)]);
        }
    }

    #[test]
    fn an_append_counts_with_its_size() {
        for (value_bytes, is_light) in [(LIGHT_BYTES_MAX / 2, true), (LIGHT_BYTES_MAX, false)] {
            let mut outbox = outbox_of(2);
            outbox.put(ShardId(1), append(value_bytes));

            assert_eq!(flushed(&mut outbox), [(1, 1, is_light)]);
        }
    }

    #[test]
    fn small_appends_are_light_for_any_number_of_receivers() {
        for (value_bytes, is_light) in [(WAKEUP_BYTES / 2, true), (WAKEUP_BYTES, false)] {
            let mut outbox = outbox_of(64);
            for to in 1..64 {
                outbox.put(ShardId(to), append(value_bytes));
            }

            let expected: Vec<_> = (1..64).map(|to| (to, 1, is_light)).collect();
            assert_eq!(flushed(&mut outbox), expected);
        }
    }
}
