//! The letters of a turn, until they leave as one mail for each shard.

use millrace_io::{Op, ShardId};

use crate::shard::context::messages::{Message, MessageBatch, ReplicaMessage};
use crate::shard::context::partition::OwnerRequest;

/// Letters by the shard that they are for.
#[derive(Debug)]
pub(crate) struct Outbox {
    addressed: Vec<Addressed>,
    /// Those that have letters, so that a turn looks at no others.
    receivers: Vec<ShardId>,
    /// What all asks of the turn come to; see [`work_bytes`].
    work_bytes: usize,
    /// The memory of mail that was read, the warmest last.
    spare: Vec<Vec<Message>>,
}

#[derive(Debug, Default)]
struct Addressed {
    messages: Vec<Message>,
    /// Some of them are for the receiver's own thread.
    needs_thread: bool,
}

impl Outbox {
    pub(super) fn new(shards: u16) -> Self {
        let addressed = (0..shards).map(|_| Addressed::default()).collect();
        Self { addressed, receivers: Vec::new(), work_bytes: 0, spare: Vec::new() }
    }

    pub(super) fn put(&mut self, to: ShardId, message: Message) {
        let addressed = &mut self.addressed[usize::from(to.0)];
        if addressed.messages.is_empty() {
            self.receivers.push(to);
            addressed.messages = self.spare.pop().unwrap_or_default();
        }
        match work_bytes(&message) {
            Some(bytes) => self.work_bytes += bytes,
            None => addressed.needs_thread = true,
        }
        addressed.messages.push(message);
    }

    /// Keeps the memory of a mail that was read, for one of our own: there are as many answers as asks.
    pub(crate) fn reuse(&mut self, emptied: Vec<Message>) {
        debug_assert!(emptied.is_empty(), "{} letters are unread", emptied.len());
        if self.spare.len() < 2 * self.addressed.len() && emptied.capacity() <= KEPT_MESSAGES_MAX {
            self.spare.push(emptied);
        }
    }

    /// Ends the turn.
    pub(crate) fn post(&mut self, ops: &mut Vec<Op<MessageBatch>>) {
        let is_little = std::mem::take(&mut self.work_bytes) <= LIGHT_BYTES_MAX;
        self.receivers.sort_unstable();
        for to in self.receivers.drain(..) {
            let Addressed { messages, needs_thread } =
                std::mem::take(&mut self.addressed[usize::from(to.0)]);
            ops.push(Op::MessageBatch {
                to,
                message_batch: MessageBatch { messages, is_light: is_little && !needs_thread },
            });
        }
    }
}

/// How much work a letter is, as bytes of records to be appended. None unless it is an ask: what follows an answer
/// is a reply, which only the connection's own thread can send.
fn work_bytes(message: &Message) -> Option<usize> {
    let Message::OwnerRequest { request, .. } = message else {
        return matches!(message, Message::Replicas(ReplicaMessage::Unwatch(_))).then_some(0);
    };
    if let OwnerRequest::Append { batch, .. } | OwnerRequest::AppendInTransaction { batch, .. } =
        request
    {
        return Some(batch.bytes.len().max(REQUEST_BYTES));
    }
    Some(REQUEST_BYTES)
}

/// What an ask counts at least.
const REQUEST_BYTES: usize = 256;
/// The work of a turn's asks up to which the sender may as well do it, bytes. More is
/// worth the owners' processors, or one producer's records would all be written by one.
const LIGHT_BYTES_MAX: usize = 64 << 10;
/// The memory of a mail with room for more is not kept.
const KEPT_MESSAGES_MAX: usize = 128;

#[cfg(test)]
mod tests {
    use millrace_io::slab::Slab;
    use millrace_io::ticket::Ticket;
    use millrace_wire::Uuid;

    use super::*;
    use crate::shard::context::messages::ApiMessage;
    use crate::shard::context::partition::PartitionId;

    fn ticket() -> Ticket {
        Ticket { origin: ShardId(0), request: Slab::new(1).insert(()), item: 0 }
    }

    fn request() -> Message {
        let partition = PartitionId { topic: Uuid(1), index: 0 };
        Message::OwnerRequest { partition, ticket: ticket(), request: OwnerRequest::Size }
    }

    /// Receiver, letters and whether it is light, of each mail.
    fn posted(outbox: &mut Outbox) -> Vec<(u16, usize, bool)> {
        let mut ops = Vec::new();
        outbox.post(&mut ops);
        let reported = |op| {
            let Op::MessageBatch { to, message_batch: MessageBatch { messages, is_light } } = op
            else {
                panic!("no mail")
            };
            (to.0, messages.len(), is_light)
        };
        ops.into_iter().map(reported).collect()
    }

    #[test]
    fn a_mail_of_asks_alone_is_light() {
        let mut outbox = Outbox::new(4);
        for (to, message) in
            [(3, request()), (1, request()), (1, ApiMessage::Wake(ticket()).into()), (3, request())]
        {
            outbox.put(ShardId(to), message);
        }
        assert_eq!(posted(&mut outbox), [(1, 2, false), (3, 2, true)]);
        assert_eq!(posted(&mut outbox), []);
    }

    #[test]
    fn much_work_in_one_turn_goes_to_the_owners_however_little_each_gets() {
        let mut outbox = Outbox::new(3);
        let half = LIGHT_BYTES_MAX / REQUEST_BYTES / 2;
        for (more, is_light) in [(1, false), (0, true)] {
            (0..half).for_each(|_| outbox.put(ShardId(1), request()));
            (0..half + more).for_each(|_| outbox.put(ShardId(2), request()));
            assert_eq!(posted(&mut outbox), [(1, half, is_light), (2, half + more, is_light)]);
        }
    }
}
