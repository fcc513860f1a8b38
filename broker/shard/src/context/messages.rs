//! The messages that shards exchange. Those that several components send, and those of the produce
//! and fetch paths, are defined here. Each component defines all others itself.

use std::fmt::Debug;

use millrace_io::ticket::{ITEMS_MAX, Ticket};
use millrace_wire::PartitionId;

use crate::context::admin::{AdminRequest, AdminResponse, Charge};
use crate::context::fan_out::FanOut;
use crate::context::partition::{FetchMessage, OwnerRequest, OwnerResponse};

/// All messages from one shard to another in one turn, in order.
#[derive(Debug)]
pub struct MessageBatch {
    pub(crate) messages: Vec<Message>,
    /// Handling the messages costs less than waking the receiver, so the sender's thread may run
    /// the receiver's turn.
    pub is_light: bool,
    /// The batch wakes a fetch, and is counted in [`crate::shared::wakeups::Wakeups`] until it is handled.
    pub(crate) has_wakeups: bool,
    /// The fan-out of the batch's appends, if they may share an fsync with those of other batches.
    pub(crate) fan_out: Option<FanOut>,
}

/// A message to a shard.
#[derive(Debug)]
pub(crate) enum Message {
    /// A request for a partition that the receiver owns.
    OwnerRequest { partition: PartitionId, ticket: Ticket, request: OwnerRequest },
    /// The response to a [`Message::OwnerRequest`].
    OwnerResponse { ticket: Ticket, response: OwnerResponse },
    /// A message between a fetch and the owners of its partitions.
    Fetch(FetchMessage),
    /// A metadata change. `charge` names the client whose controller mutation quota applies.
    AdminRequest { ticket: Ticket, request: AdminRequest, charge: Option<Charge> },
    /// The response to a [`Message::AdminRequest`]. The client is throttled for `wait_ms`.
    AdminResponse { ticket: Ticket, response: AdminResponse, wait_ms: u64 },
    /// The receiver's thread ends.
    Exit,
    /// A message of a type that a component defines.
    Component(<Self as Routing>::ComponentMessage),
}

impl From<FetchMessage> for Message {
    fn from(message: FetchMessage) -> Self {
        Self::Fetch(message)
    }
}

/// Names the enum of the message types that components define. This module may import no component,
/// so the shard, which routes those messages, implements this trait for [`Message`].
pub(crate) trait Routing {
    type ComponentMessage: Debug + Send;
}

/// The part of a shard that waits for the response to a ticket. Each has its own slab of requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recipient {
    Followers,
    Metadata,
    Groups,
    Transactions,
    Coordinators,
    /// The runtime of the share coordinators.
    ShareLog,
    /// The client of the share coordinators.
    ShareState,
    /// The share partitions.
    Shares,
    Mirrors,
    /// The appends of merged batches.
    Merges,
    Api,
}

impl Recipient {
    /// Decodes a ticket's item number. Numbers below `ITEMS_MAX` are items of a client's request.
    pub(crate) const fn of(ticket: Ticket) -> Self {
        match ticket.item.checked_sub(ITEMS_MAX) {
            Some(0) => Self::Followers,
            Some(1) => Self::Metadata,
            Some(2) => Self::Groups,
            Some(3) => Self::Transactions,
            Some(4) => Self::Coordinators,
            Some(5) => Self::ShareLog,
            Some(6) => Self::ShareState,
            Some(7) => Self::Shares,
            Some(8) => Self::Mirrors,
            Some(9) => Self::Merges,
            _ => Self::Api,
        }
    }

    /// The item number of this recipient's tickets.
    pub(crate) const fn item(self) -> u32 {
        ITEMS_MAX + self as u32
    }
}
