//! The events that explain a group's history to an operator. Loading a log emits none for the past.

use std::sync::Arc;

use crate::context::{Context, Output};
use crate::group::Group;
use crate::member::MemberNumber;
use crate::{consumer, share, streams};

/// The protocol by which a group's members get their assignments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupType {
    /// The members use JoinGroup and SyncGroup.
    Classic,
    /// The group follows KIP-848.
    Consumer,
    /// The group follows KIP-932.
    Share,
    /// The group follows KIP-1071.
    Streams,
}

impl GroupType {
    /// All types, in the order of their declaration.
    pub const ALL: [Self; 4] = [Self::Classic, Self::Consumer, Self::Share, Self::Streams];

    /// Returns Kafka's name of the type.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Classic => "classic",
            Self::Consumer => consumer::TYPE,
            Self::Share => share::TYPE,
            Self::Streams => streams::TYPE,
        }
    }
}

/// Something that has happened to a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupEvent {
    /// The group id.
    pub group: Arc<str>,
    /// The group's type.
    pub group_type: GroupType,
    /// The generation or the group epoch. A rebalance has the one that it ends.
    pub epoch: i32,
    /// What has happened.
    pub kind: EventKind,
}

/// The kinds of [`GroupEvent`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// A rebalance begins.
    Rebalance(Trigger),
    /// The coordinator has removed a member that did not ask to leave.
    MemberRemoved(Trigger),
    /// A classic group has completed its rebalance.
    Stable,
    /// This number of committed offsets has expired.
    OffsetsExpired(usize),
}

/// The cause of an event, and the member that it concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trigger {
    /// The cause as the coordinator sees it.
    pub cause: Cause,
    /// The member, if the cause has one.
    pub member: Option<MemberInfo>,
    /// The reason that a classic member has sent. Source: KIP-800.
    pub client_reason: Option<String>,
}

impl From<Cause> for Trigger {
    fn from(cause: Cause) -> Self {
        Self { cause, member: None, client_reason: None }
    }
}

/// What an operator needs to find a member's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// The member id.
    pub id: String,
    /// The client id.
    pub client_id: String,
    /// The client's IP address.
    pub address: String,
}

impl MemberInfo {
    pub(crate) fn new(id: &str, client_id: &str, client_host: &str) -> Self {
        let address = client_host.trim_start_matches('/').to_owned();
        Self { id: id.to_owned(), client_id: client_id.to_owned(), address }
    }
}

/// Why a group rebalances or a member is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "`Cause::text` describes each variant")]
pub enum Cause {
    Joined,
    Left,
    Replaced,
    MemberChanged,
    LeaderRejoined,
    SessionTimeout,
    JoinTimeout,
    SyncTimeout,
    RevocationTimeout,
    GroupFull,
    TopicsChanged,
    AssignmentLost,
    BecameClassic,
    Loaded,
}

impl Cause {
    /// Returns the clause that follows "because".
    pub const fn text(self) -> &'static str {
        match self {
            Self::Joined => "a member joined",
            Self::Left => "a member left",
            Self::Replaced => "a static member restarted",
            Self::MemberChanged => "a member changed its subscription or other metadata",
            Self::LeaderRejoined => "the group's leader rejoined",
            Self::SessionTimeout => "a member sent no heartbeat within its session timeout",
            Self::JoinTimeout => "a member did not rejoin within its rebalance timeout",
            Self::SyncTimeout => "a member sent no SyncGroup within its rebalance timeout",
            Self::RevocationTimeout => "a member kept revoked work beyond its rebalance timeout",
            Self::GroupFull => "the group has reached group.max.size",
            Self::TopicsChanged => "the group's topics, partitions or settings changed",
            Self::AssignmentLost => "the assignment could not be stored",
            Self::BecameClassic => "the last member with the consumer protocol is gone",
            Self::Loaded => "the coordinator loaded it unassigned or above group.max.size",
        }
    }
}

impl Group {
    /// Returns the group's type, and its generation or epoch.
    pub(crate) fn type_and_epoch(&self) -> (GroupType, i32) {
        if let Some(consumer) = &self.consumer {
            (GroupType::Consumer, consumer.epoch)
        } else if let Some(share) = &self.share {
            (GroupType::Share, share.stored.epoch())
        } else if let Some(streams) = &self.streams {
            (GroupType::Streams, streams.stored.epoch())
        } else {
            (GroupType::Classic, self.generation)
        }
    }

    pub(crate) fn emit(&self, cx: &mut Context, kind: EventKind) {
        self.emit_as(cx, self.type_and_epoch().0, kind);
    }

    /// Emits the event of a change that may give the group another type.
    pub(crate) fn emit_as(&self, cx: &mut Context, group_type: GroupType, kind: EventKind) {
        let (_, epoch) = self.type_and_epoch();
        let event = GroupEvent { group: Arc::clone(&self.name), group_type, epoch, kind };
        cx.outputs.push(Output::Event(Box::new(event)));
    }

    /// Returns a trigger that names a member of a classic group.
    pub(crate) fn trigger(
        &self,
        cause: Cause,
        number: MemberNumber,
        reason: Option<&str>,
    ) -> Trigger {
        let member = self
            .members
            .get(&number)
            .map(|member| MemberInfo::new(&member.id, &member.client_id, &member.client_host));
        let client_reason = reason.filter(|reason| !reason.is_empty()).map(str::to_owned);
        Trigger { cause, member, client_reason }
    }
}
