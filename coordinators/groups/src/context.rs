//! The state that all parts of a group coordinator share: configuration, time, timers and outputs.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::deadlines::Deadlines;
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now};
use millrace_replication::Image;
use millrace_replication::random::Random;
use millrace_wire::PartitionId;
use millrace_wire::field::STRING_BYTES_MAX;

use super::config::GroupConfig;
use super::consumer::pattern::RegexJob;
use super::continuation::Continuation;
use super::event::GroupEvent;
use super::member::MemberNumber;
use super::membership::MemberTimer;
use super::record::GroupRecord;
use super::request::GroupResponse;
use super::share::state::StateChange;

/// Identifies an append that the coordinator requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AppendId(pub u64);

/// An action that the coordinator's owner must perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// Append records to the coordinator's partition as one batch, in output order. Report the
    /// result with `on_committed` or `on_append_failed`.
    Append {
        /// Identifies the append when its result is reported.
        id: AppendId,
        /// The records, of which there is at least one.
        records: Arc<[GroupRecord]>,
        /// The producer id and epoch, if the records belong to a transaction.
        producer: Option<(i64, i16)>,
    },
    /// Resolve a consumer group's regular expressions with [`resolve`](super::resolve), and report
    /// the result with `on_resolved`. The group waits until then.
    Resolve {
        /// The group id.
        group: Arc<str>,
        /// The expressions and the topics to match them against.
        job: RegexJob,
    },
    /// Change the state of a share partition at its share coordinator, and report the result with
    /// `on_share_state`.
    ShareState {
        /// The group id.
        group: Arc<str>,
        /// The topic id and the partition index.
        partition: PartitionId,
        /// The change to make.
        change: StateChange,
    },
    /// Log and count an event.
    Event(Box<GroupEvent>),
    /// Send the response to a request.
    Reply {
        /// The ticket that was passed in with the request.
        ticket: Ticket,
        /// The response to send.
        response: GroupResponse,
    },
}

/// A timer of the group coordinator.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// A classic group's join phase times out.
    Join(Arc<str>),
    /// Members that have not sent SyncGroup are removed.
    Sync(Arc<str>),
    /// A classic member's session expires.
    Session(Arc<str>, MemberNumber),
    /// A member id that was issued but never used to join expires.
    Pending(Arc<str>, Arc<str>),
    /// A timer of any other member fires. The fields are group id, timer and member id.
    Member(Arc<str>, MemberTimer, Arc<str>),
    /// A streams group's initial rebalance delay ends.
    InitialDelay(Arc<str>),
    /// The periodic check for expired offsets runs.
    Expiry,
}

/// An append in flight.
#[derive(Debug)]
pub(super) struct InFlightAppend {
    pub records: Arc<[GroupRecord]>,
    pub continuation: Continuation,
}

/// The configuration, time, timers and pending outputs of a group coordinator.
#[derive(Debug)]
pub(crate) struct Context {
    pub config: GroupConfig,
    /// The metadata image, which has the topics and the group configurations.
    pub image: Arc<Image>,
    /// The time of the current call into the coordinator.
    pub now: Now,
    pub timers: Deadlines<Timer>,
    pub outputs: Vec<Output>,
    pub appends: BTreeMap<AppendId, InFlightAppend>,
    next_append: u64,
    /// The number of appends that have failed.
    pub appends_failed: u64,
    random: Random,
}

impl Context {
    pub(super) fn new(config: GroupConfig, seed: u64) -> Self {
        Self {
            config,
            image: Arc::new(Image::empty()),
            now: Now::default(),
            timers: Deadlines::default(),
            outputs: Vec::new(),
            appends: BTreeMap::new(),
            next_append: 0,
            appends_failed: 0,
            random: Random::new(seed),
        }
    }

    /// Returns the number of appends requested so far, which is also the id of the next one.
    pub(super) const fn appends_begun(&self) -> u64 {
        self.next_append
    }

    /// Requests an append. `continuation` is handled when the append commits or fails.
    pub(super) fn append(&mut self, records: Vec<GroupRecord>, continuation: Continuation) {
        self.append_as(None, records, continuation);
    }

    /// Like `append`, but optionally within a producer's transaction.
    pub(super) fn append_as(
        &mut self,
        producer: Option<(i64, i16)>,
        records: Vec<GroupRecord>,
        continuation: Continuation,
    ) {
        assert!(!records.is_empty(), "an append without records");

        let id = AppendId(self.next_append);
        self.next_append += 1;

        let records: Arc<[GroupRecord]> = records.into();
        self.appends.insert(id, InFlightAppend { records: Arc::clone(&records), continuation });
        self.outputs.push(Output::Append { id, records, producer });
    }

    pub(super) fn reply(&mut self, ticket: Ticket, response: GroupResponse) {
        self.outputs.push(Output::Reply { ticket, response });
    }

    /// Reschedules a timer from its current `deadline` to `at`, or cancels it.
    pub(super) fn set_timer(
        &mut self,
        deadline: &mut Option<Mono>,
        at: Option<Mono>,
        timer: Timer,
    ) {
        match (deadline.take(), at) {
            (Some(old), Some(new)) => {
                self.timers.remove(old, timer.clone());
                self.timers.add(new, timer);
            }
            (Some(old), None) => self.timers.remove(old, timer),
            (None, Some(new)) => self.timers.add(new, timer),
            (None, None) => {}
        }
        *deadline = at;
    }

    /// Returns the current time plus `ms`. A negative timeout counts as zero.
    pub(super) fn in_ms(&self, ms: i32) -> Mono {
        self.now.mono.plus_ms(non_negative_ms(ms))
    }

    /// Generates a member id from the client id or instance id, a dash and a UUID. The name is
    /// shortened if necessary, because the id is stored and is sent to the other members.
    pub(super) fn member_id(&mut self, name: &str) -> Arc<str> {
        let suffix = format!("-{}", self.uuid());
        let name = &name[..name.floor_char_boundary(STRING_BYTES_MAX - suffix.len())];
        Arc::from(format!("{name}{suffix}"))
    }

    /// Generates a random UUID in Java's text format.
    pub(super) fn uuid(&mut self) -> String {
        let id = self.random.uuid().0;
        let group = |shift: u32, digits: u32| (id >> shift) & ((1 << (4 * digits)) - 1);
        format!(
            "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
            group(96, 8),
            group(80, 4),
            group(64, 4),
            group(48, 4),
            group(0, 12)
        )
    }
}

/// Converts a timeout that a client sent. A negative one counts as zero.
pub(crate) fn non_negative_ms(ms: i32) -> u64 {
    u64::try_from(ms).unwrap_or(0)
}
