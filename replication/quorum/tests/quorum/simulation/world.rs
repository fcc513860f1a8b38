//! The simulation's event loop, which schedules events from one seed and executes the nodes'
//! actions.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_quorum::{
    Action, Batch, Control, ElectionState, Fault, Fetch, Joining, LogEnd, Quorum, Request,
    Response, ResponseBody, ResponseStatus, RoleName, VoteKind, VoterKey, Voters,
};
use millrace_replication::BrokerId;
use millrace_replication::random::Random;
use millrace_wire::Uuid;

use crate::simulation::disk::{Disk, Snapshot, payload};
use crate::simulation::faults::Crash;
use crate::simulation::node::{Node, voter};
use crate::simulation::plant::Plant;
use crate::simulation::rules::{Rules, Violation};

/// The nanoseconds in a millisecond.
pub(crate) const MS: u64 = 1_000_000;
/// How long faults are injected.
const FAULTS_MS: u64 = 25_000;
/// How long the quorum then has to recover.
const RECOVERY_MS: u64 = 30_000;
/// The number of chunks in a snapshot.
const CHUNKS: u64 = 3;
/// More events than this at one instant indicate an endless loop.
const TURNS_MAX: u32 = 10_000;

/// Identifies a request by its sending process and that process's number for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Call {
    node: usize,
    incarnation: u64,
    number: u64,
}

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Event {
    Time {
        node: usize,
    },
    Start {
        node: usize,
    },
    Stopped {
        node: usize,
        incarnation: u64,
    },
    /// The process is killed, and the next one starts after `downtime`.
    Die {
        node: usize,
        incarnation: u64,
        downtime: u64,
    },
    Request {
        to: usize,
        ticket: u64,
        request: Request,
    },
    Response {
        call: Call,
        status: ResponseStatus,
        response: ResponseBody,
    },
    Lost {
        call: Call,
    },
    Done {
        node: usize,
        incarnation: u64,
        done: Done,
    },
    Synced {
        node: usize,
        incarnation: u64,
        log_incarnation: u64,
        count: usize,
    },
    Propose,
    InjectFault,
}

/// A disk operation that is a barrier for the quorum.
#[derive(Clone, Debug)]
pub(crate) enum Done {
    Stored(ElectionState, Voters),
    Truncated(i64),
    Loaded(Option<Snapshot>),
}

/// What happened in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub elections: u64,
    pub committed: i64,
    /// The number of log truncations.
    pub cuts: u64,
    pub snapshots_loaded: u64,
    pub voters_changed: u64,
    pub disks_lost: u64,
    /// The number of power losses.
    pub power: u64,
    /// The number of `kraft.version` upgrades.
    pub raised: u64,
    pub events: u64,
}

impl Outcome {
    pub(crate) fn add(&mut self, other: &Self) {
        self.elections += other.elections;
        self.committed += other.committed;
        self.cuts += other.cuts;
        self.snapshots_loaded += other.snapshots_loaded;
        self.voters_changed += other.voters_changed;
        self.disks_lost += other.disks_lost;
        self.power += other.power;
        self.raised += other.raised;
        self.events += other.events;
    }
}

/// A request that awaits its response.
#[derive(Clone, Copy, Debug)]
struct Outstanding {
    call: Call,
    /// The candidate and the epoch, if the request is for a binding vote.
    vote: Option<(VoterKey, i32)>,
    /// Whether the response's API has no fields for the leader.
    omits_leader: bool,
}

/// The nodes, their network and the event queue.
#[derive(Debug)]
pub(crate) struct World {
    pub plant: Plant,
    pub random: Random,
    pub now: u64,
    pub nodes: Vec<Node>,
    pub rules: Rules,
    pub outcome: Outcome,
    /// The pending events, by time and then in the order of their scheduling.
    events: BTreeMap<(u64, u64), Event>,
    event_count: u64,
    /// When the partition of each directed link ends.
    pub links: BTreeMap<(usize, usize), u64>,
    /// The destination of each request in flight.
    pub calls: BTreeMap<Call, usize>,
    requested: BTreeMap<u64, Outstanding>,
    pub last_ticket: u64,
    /// The content of each snapshot. Only its id travels over the network.
    pub snapshots: BTreeMap<LogEnd, Snapshot>,
    /// Where each replica's log ended by its last Fetch, for a planted bug.
    claims: BTreeMap<VoterKey, i64>,
    delay_ms_max: u64,
    is_recovering: bool,
    is_verbose: bool,
}

impl World {
    /// Creates 3 to 5 voters and up to 2 observers, with settings drawn from `seed`.
    pub(crate) fn new(seed: u64, plant: Plant, is_verbose: bool) -> Self {
        let mut random = Random::new(seed.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1));
        let mut below = |limit: u64| random.u64() % limit;
        let voter_count = match below(5) {
            0 => 4,
            1 => 5,
            _ => 3,
        };
        let kraft_version = i16::from(below(3) > 0);
        let observer_count = i32::from(below(3) > 0) + i32::from(below(3) > 1);
        let joins = below(4) == 0;
        let delay_ms_max = match below(3) {
            0 => 3,
            1 => 20,
            _ => 100,
        };

        // With `kraft.version` 0, every node's settings list the voters, without directory ids.
        // Otherwise the first snapshot of each voter lists them, and observers learn them later.
        let is_static = kraft_version == 0;
        let directory = |id: i32| Uuid(100 + id as u128);
        let all = (1..=voter_count)
            .map(|id| voter(id, if is_static { Uuid::ZERO } else { directory(id) }));
        let voters = Voters { kraft_version, all: all.collect() };

        let nodes = (1..=voter_count + observer_count).map(|id| {
            let is_voter = id <= voter_count;
            let known_voters =
                if is_voter || is_static { voters.clone() } else { Voters::default() };
            let first = Snapshot { voters: known_voters, ..Snapshot::default() };
            Node {
                key: VoterKey { id: BrokerId(id), directory_id: directory(id) },
                disk: Disk { first, ..Disk::default() },
                configured: if is_static { voters.clone() } else { Voters::default() },
                quorum: None,
                incarnation: 0,
                wake: 0,
                // The rate is in thousandths, so a clock drifts by up to 5%.
                clock_rate: 950 + below(100),
                clock_offset: below(1 << 40),
                paused_until: 0,
                leads: None,
                joining: if joins { Joining::Automatic } else { Joining::Manual },
                is_stopping: false,
            }
        });

        Self {
            nodes: nodes.collect(),
            plant,
            random,
            now: 0,
            rules: Rules::default(),
            outcome: Outcome::default(),
            events: BTreeMap::new(),
            event_count: 0,
            links: BTreeMap::new(),
            calls: BTreeMap::new(),
            requested: BTreeMap::new(),
            last_ticket: 0,
            snapshots: BTreeMap::new(),
            claims: BTreeMap::new(),
            delay_ms_max,
            is_recovering: false,
            is_verbose,
        }
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.random.u64() % limit.max(1)
    }

    pub(crate) fn pick(&mut self, count: usize) -> usize {
        usize::try_from(self.below(count as u64)).expect("it is below a usize")
    }

    pub(crate) fn report(&self, message: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("{:>6} ms {}", self.now / MS, message());
        }
    }

    pub(crate) fn schedule(&mut self, after: u64, event: Event) {
        self.event_count += 1;
        self.events.insert((self.now + after, self.event_count), event);
    }

    /// Returns a random latency, which is occasionally long.
    fn delay(&mut self) -> u64 {
        let max_ms = if self.below(100) == 0 { 600 } else { self.delay_ms_max };
        self.below(max_ms * MS)
    }

    /// Runs the simulation with faults and then without, and checks that the quorum has recovered.
    pub(crate) fn run(mut self) -> Result<Outcome, Violation> {
        for node in 0..self.nodes.len() {
            let after = self.below(500 * MS);
            self.schedule(after, Event::Start { node });
        }
        self.schedule(0, Event::Propose);
        self.schedule(2000 * MS, Event::InjectFault);
        self.run_until(FAULTS_MS * MS)?;

        self.is_recovering = true;
        self.links.clear();
        for node in &mut self.nodes {
            node.paused_until = 0;
        }
        self.report(|| "all is well again".to_owned());
        self.run_until((FAULTS_MS + RECOVERY_MS) * MS)?;

        self.check_recovery()?;
        self.outcome.elections = self.rules.leaders.len() as u64;
        self.outcome.committed = self.rules.committed();
        Ok(self.outcome)
    }

    fn run_until(&mut self, end: u64) -> Result<(), Violation> {
        let mut moment = 0;
        let mut turns = 0;
        while let Some(((at, _), event)) = self.events.pop_first() {
            // An event after `end` goes back into the queue for the next call.
            if at > end {
                self.event_count += 1;
                self.events.insert((at, self.event_count), event);
                break;
            }

            turns = if at == moment { turns + 1 } else { 0 };
            moment = at;
            self.now = at;
            if turns > TURNS_MAX {
                return Err(format!("time stands still at {event:?}"));
            }

            self.outcome.events += 1;
            self.step(event)?;
        }
        self.now = end;
        Ok(())
    }

    /// Returns the end of the pause, if the event is for a paused process.
    fn paused(&self, event: &Event) -> Option<u64> {
        let node = match event {
            Event::Time { node } | Event::Done { node, .. } | Event::Synced { node, .. } => *node,
            Event::Request { to, .. } => *to,
            Event::Response { call, .. } | Event::Lost { call } => call.node,
            Event::Start { .. }
            | Event::Stopped { .. }
            | Event::Die { .. }
            | Event::Propose
            | Event::InjectFault => return None,
        };
        Some(self.nodes[node].paused_until).filter(|until| *until > self.now)
    }

    fn step(&mut self, event: Event) -> Result<(), Violation> {
        if let Some(until) = self.paused(&event) {
            // The current timer moves with its event, which would otherwise count as superseded.
            if let Event::Time { node } = event
                && self.nodes[node].wake == self.now
            {
                self.nodes[node].wake = until;
            }
            self.schedule(until - self.now, event);
            return Ok(());
        }

        match event {
            Event::Time { node } => {
                // This timer has been superseded.
                if self.nodes[node].wake != self.now {
                    return Ok(());
                }
                let now = self.nodes[node].local_time(self.now);
                if let Some(quorum) = &mut self.nodes[node].quorum {
                    quorum.on_time(now);
                }
                self.execute_actions(node)
            }
            Event::Start { node } => {
                if self.nodes[node].quorum.is_some() {
                    return Ok(());
                }
                let seed = self.random.u64();
                let servers = [1, 2, 3];
                self.nodes[node].start(self.now, seed, self.plant, &servers);
                self.report(|| format!("{node} starts"));
                self.execute_actions(node)
            }
            Event::Stopped { node, incarnation } => {
                if self.nodes[node].incarnation == incarnation {
                    self.kill(node, Crash::Kill, 500 * MS);
                }
                Ok(())
            }
            Event::Die { node, incarnation, downtime } => {
                if self.nodes[node].incarnation == incarnation {
                    self.kill(node, Crash::Kill, downtime);
                }
                Ok(())
            }
            Event::Request { to, ticket, request } => self.deliver(to, ticket, request),
            Event::Response { call, status, response } => {
                self.calls.remove(&call);
                let now = self.nodes[call.node].local_time(self.now);
                if let Some(quorum) = self.sender_of(call) {
                    quorum.on_response(now, call.number, status, response);
                }
                self.execute_actions(call.node)
            }
            Event::Lost { call } => {
                let now = self.nodes[call.node].local_time(self.now);
                if let Some(quorum) = self.sender_of(call) {
                    quorum.on_lost(now, call.number);
                }
                self.execute_actions(call.node)
            }
            Event::Done { node, incarnation, done } => self.finish(node, incarnation, done),
            Event::Synced { node, incarnation, log_incarnation, count } => {
                self.sync(node, incarnation, log_incarnation, count);
                self.execute_actions(node)
            }
            Event::Propose => self.propose(),
            Event::InjectFault if self.is_recovering => Ok(()),
            Event::InjectFault => self.inject_fault(),
        }
    }

    /// Returns the quorum that sent a request, unless its process has ended.
    fn sender_of(&mut self, call: Call) -> Option<&mut Quorum> {
        let node = &mut self.nodes[call.node];
        if node.incarnation == call.incarnation { node.quorum.as_mut() } else { None }
    }

    fn deliver(&mut self, to: usize, ticket: u64, request: Request) -> Result<(), Violation> {
        let now = self.nodes[to].local_time(self.now);
        let Some(quorum) = &mut self.nodes[to].quorum else {
            if let Some(requested) = self.requested.remove(&ticket) {
                self.close_connection(to, requested.call);
            }
            return Ok(());
        };

        if let Request::Fetch(Fetch { replica, last, .. }) = &request {
            self.claims.insert(*replica, last.offset);
        }
        quorum.on_request(now, ticket, request);
        self.execute_actions(to)
    }

    /// Closes a request's connection at the node `by`. A network partition hides that from the sender.
    pub(crate) fn close_connection(&mut self, by: usize, call: Call) {
        self.calls.remove(&call);
        if !self.is_partitioned(by, call.node) {
            let after = self.delay();
            self.schedule(after, Event::Lost { call });
        }
    }

    fn is_partitioned(&self, from: usize, to: usize) -> bool {
        from != to && self.links.get(&(from, to)).is_some_and(|until| *until > self.now)
    }

    /// Completes the fsync of `count` batches, unless the process or the log was reset since.
    fn sync(&mut self, node: usize, incarnation: u64, log_incarnation: u64, count: usize) {
        let now = self.nodes[node].local_time(self.now);
        let node = &mut self.nodes[node];
        if node.incarnation != incarnation || node.disk.incarnation != log_incarnation {
            return;
        }

        node.disk.synced = node.disk.synced.max(count.min(node.disk.entries.len()));
        let end = node.disk.synced_end();
        if let Some(quorum) = &mut node.quorum {
            quorum.on_synced(now, end);
        }
    }

    /// Completes a disk operation, unless the process that started it has ended.
    fn finish(&mut self, node: usize, incarnation: u64, done: Done) -> Result<(), Violation> {
        if self.nodes[node].incarnation != incarnation {
            return Ok(());
        }

        self.persist(node, &done);
        let now = self.nodes[node].local_time(self.now);
        let Some(quorum) = &mut self.nodes[node].quorum else { return Ok(()) };
        match &done {
            Done::Stored(..) => quorum.on_done(now),
            Done::Truncated(_) => {
                quorum.on_done(now);
                self.begin_sync(node);
            }
            Done::Loaded(snapshot) => {
                let controls = snapshot.as_ref().map(Snapshot::controls);
                quorum.on_loaded(now, controls.as_deref());
                self.outcome.snapshots_loaded += 1;
            }
        }
        self.execute_actions(node)
    }

    /// Applies a disk operation. It is idempotent, because `begin` may have applied it already.
    fn persist(&mut self, node: usize, done: &Done) {
        let disk = &mut self.nodes[node].disk;
        match done {
            Done::Stored(election, voters) => {
                let mut election = *election;
                if self.plant == Plant::LostVote {
                    election.voted = None;
                }
                disk.election = Some(election.to_json(voters));
            }
            Done::Truncated(end) if disk.end() > *end => disk.truncate(*end),
            Done::Loaded(Some(snapshot)) if disk.first != *snapshot => {
                disk.begin_at(snapshot.clone());
            }
            Done::Truncated(_) | Done::Loaded(_) => {}
        }
    }

    /// Starts a disk operation. It may or may not survive a crash before its completion.
    fn begin(&mut self, node: usize, done: Done) {
        if self.below(2) == 0 {
            self.persist(node, &done);
        }
        let incarnation = self.nodes[node].incarnation;
        let after = self.delay();
        self.schedule(after, Event::Done { node, incarnation, done });
    }

    fn begin_sync(&mut self, node: usize) {
        let Node { disk, incarnation, .. } = &self.nodes[node];
        let incarnation = *incarnation;
        let log_incarnation = disk.incarnation;
        let count = disk.entries.len();
        let after = self.delay();
        self.schedule(after, Event::Synced { node, incarnation, log_incarnation, count });
    }

    /// Executes a node's pending actions, and sets its timer.
    pub(crate) fn execute_actions(&mut self, node: usize) -> Result<(), Violation> {
        while let Some(action) = self.nodes[node].quorum.as_mut().and_then(Quorum::next_action) {
            self.execute(node, action)?;
        }

        if let Some(quorum) = &self.nodes[node].quorum {
            quorum.check_invariants();
        }
        self.commit_by_mistake(node)?;

        let state = &mut self.nodes[node];
        if let Some(at) = state.quorum.as_ref().and_then(Quorum::next_deadline) {
            // The timer is at least 1,000 ns away, so that the simulated time advances.
            let wake = state.world_time(at).max(self.now + 1000);
            if state.wake != wake {
                state.wake = wake;
                self.schedule(wake - self.now, Event::Time { node });
            }
        }
        Ok(())
    }

    fn execute(&mut self, node: usize, action: Action) -> Result<(), Violation> {
        match action {
            Action::Store(election) => {
                let quorum = self.nodes[node].quorum.as_ref();
                let voters = quorum.map_or_default(|quorum| quorum.voters().clone());
                self.begin(node, Done::Stored(election, voters));
            }
            Action::TruncateTo(end) => {
                self.outcome.cuts += 1;
                self.report(|| format!("{node} cuts its log to {end}"));
                self.begin(node, Done::Truncated(end));
            }
            Action::LoadSnapshot(id) => {
                self.report(|| format!("{node} loads snapshot {id:?}"));
                // One download in ten is treated as corrupt.
                let is_complete = self.below(10) > 0;
                let snapshot = if is_complete { self.snapshots.get(&id).cloned() } else { None };
                self.begin(node, Done::Loaded(snapshot));
            }
            Action::StoreChunk { .. } => {}
            Action::Append(batch) => self.append(node, batch)?,
            Action::AppendControls { base_offset, epoch, controls } => {
                let is_change =
                    controls.iter().any(|control| matches!(control, Control::Voters(_)));
                self.outcome.voters_changed += u64::from(is_change);
                let next_offset = base_offset + controls.len() as i64;
                let bytes = Bytes::from(format!("{controls:?}"));
                self.append(node, Batch { base_offset, next_offset, epoch, controls, bytes })?;
            }
            Action::Send { call, address, request, .. } => {
                self.send(node, call, &address.host, request)?;
            }
            Action::Reply { ticket, status, response } => {
                self.reply(node, ticket, status, response)?;
            }
            Action::Committed(offset) => self.commit(node, offset)?,
            Action::Lead { epoch, .. } => {
                self.report(|| format!("{node} leads epoch {epoch}"));
                let node = &mut self.nodes[node];
                node.leads = Some(epoch);
                self.rules.on_leader(epoch, node.key.id.0, &node.disk)?;
            }
            Action::Follow { epoch, leader } => {
                self.report(|| format!("{node} is in epoch {epoch} of {leader:?}"));
                self.nodes[node].leads = None;
            }
            Action::Fatal(reason) => return Err(format!("{node} ends: {reason}")),
        }

        Ok(())
    }

    fn append(&mut self, node: usize, batch: Batch) -> Result<(), Violation> {
        let disk = &mut self.nodes[node].disk;
        let at = batch.base_offset;
        let end = disk.end();
        if !disk.append(batch) {
            return Err(format!("{node} appends at {at} to a log that ends at {end}"));
        }
        self.rules.on_batch(disk)?;

        if self.plant == Plant::EarlySync {
            let end = self.nodes[node].disk.end();
            let now = self.nodes[node].local_time(self.now);
            if let Some(quorum) = &mut self.nodes[node].quorum {
                quorum.on_synced(now, end);
            }
        }
        self.begin_sync(node);
        Ok(())
    }

    /// Checks the epoch in a node's request, and schedules its delivery unless the link is down.
    fn send(
        &mut self,
        from: usize,
        number: u64,
        host: &str,
        mut request: Request,
    ) -> Result<(), Violation> {
        // The host name has the node id, which is one more than the node's index.
        let to = host.trim_start_matches('n').parse::<usize>();
        let to = to.expect("nodes have such names") - 1;
        let node = &self.nodes[from];
        let call = Call { node: from, incarnation: node.incarnation, number };

        let mut vote = None;
        match &mut request {
            Request::Vote { candidate, epoch, last, kind, .. } => {
                if self.plant == Plant::UnsyncedClaim
                    && let Some(quorum) = &node.quorum
                {
                    *last = quorum.log().end();
                }
                self.rules.on_epoch(node.key, *epoch)?;
                if *kind == VoteKind::Standard {
                    vote = Some((*candidate, *epoch));
                }
            }
            Request::Fetch(fetch) => self.rules.on_epoch(node.key, fetch.epoch)?,
            Request::BeginEpoch { epoch, .. } | Request::EndEpoch { epoch, .. } => {
                self.rules.on_epoch(node.key, *epoch)?;
            }
            Request::FetchSnapshot { .. }
            | Request::AddVoter { .. }
            | Request::RemoveVoter(_)
            | Request::UpdateVoter { .. }
            | Request::Versions => {}
        }

        self.calls.insert(call, to);
        if self.is_partitioned(from, to) {
            return Ok(());
        }

        let after = self.delay();
        // The network layer serves ApiVersions, so that request never reaches a quorum.
        if request == Request::Versions {
            let status = ResponseStatus { fault: None, epoch: -1, leader: None, address: None };
            let response = ResponseBody::Versions(Some((0, 1)));
            self.schedule(after, Event::Response { call, status, response });
            return Ok(());
        }

        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let omits_leader = matches!(request, Request::AddVoter { .. } | Request::RemoveVoter(_));
        self.requested.insert(ticket, Outstanding { call, vote, omits_leader });
        self.schedule(after, Event::Request { to, ticket, request });
        Ok(())
    }

    /// Checks a node's response, adds the data from its disk, and schedules its delivery.
    fn reply(
        &mut self,
        node: usize,
        ticket: u64,
        mut status: ResponseStatus,
        response: Response,
    ) -> Result<(), Violation> {
        let key = self.nodes[node].key;
        self.rules.on_epoch(key, status.epoch)?;

        // The response to an operator's request is discarded.
        let requested = self.requested.remove(&ticket);
        let Some(Outstanding { call, vote, omits_leader }) = requested else { return Ok(()) };
        if omits_leader {
            status = ResponseStatus { epoch: -1, leader: None, address: None, ..status };
        }

        let batches_max = 1 + self.pick(5);
        let random = self.random.u64();
        // A voter sometimes restarts right after its vote, while another candidate may still request it.
        let mut dies = false;
        let disk = &self.nodes[node].disk;
        let response = match response {
            Response::Vote { granted } => {
                if granted && let Some((candidate, epoch)) = vote {
                    self.rules.on_vote(key, epoch, candidate)?;
                    dies = !self.is_recovering && random.is_multiple_of(4);
                }
                ResponseBody::Vote { granted }
            }
            Response::Diverging(end) => ResponseBody::Diverging(end),
            Response::Snapshot(id) => ResponseBody::Snapshot(id),
            Response::Records { from, high_watermark } => {
                ResponseBody::Records { batches: disk.read(from, batches_max), high_watermark }
            }
            Response::Chunk { snapshot, position, .. } => {
                if disk.snapshot.as_ref().is_none_or(|stored| stored.id != snapshot) {
                    status.fault = Some(Fault::SnapshotNotFound);
                    ResponseBody::Nothing
                } else {
                    ResponseBody::Chunk { size: CHUNKS, position, bytes: Bytes::from_static(b"x") }
                }
            }
            Response::Nothing => ResponseBody::Nothing,
        };

        if !self.is_partitioned(node, call.node) {
            let after = self.delay();
            self.schedule(after, Event::Response { call, status, response });
        }
        if dies {
            let downtime = self.below(100) * MS;
            let incarnation = self.nodes[node].incarnation;
            self.schedule(0, Event::Die { node, incarnation, downtime });
        }
        Ok(())
    }

    /// Checks a node's new high watermark. Only a leader's is compared with the voters' disks.
    fn commit(&mut self, node: usize, offset: i64) -> Result<(), Violation> {
        let Node { disk, quorum, leads, .. } = &mut self.nodes[node];
        disk.high_watermark = offset;
        let (Some(quorum), Some(_)) = (quorum, leads) else {
            return self.rules.on_committed(offset, disk, None);
        };

        let voters = quorum.voters().clone();
        let voting = self.nodes.iter().filter(|node| voters.find(node.key).is_some());
        let disks: Vec<&Disk> = voting.map(|node| &node.disk).collect();
        self.rules.on_committed(offset, &self.nodes[node].disk, Some((&voters, &disks)))
    }

    /// Commits the offset that a leader with a planted bug would consider committed.
    fn commit_by_mistake(&mut self, node: usize) -> Result<(), Violation> {
        let is_diverging = self.plant == Plant::DivergingCounted;
        if !is_diverging && self.plant != Plant::OldEpochCounted {
            return Ok(());
        }
        let Some(quorum) = &self.nodes[node].quorum else { return Ok(()) };
        let now = self.nodes[node].local_time(self.now);
        let Ok(description) = quorum.describe(now) else { return Ok(()) };

        let own = self.nodes[node].key.id;
        let mut ends: Vec<i64> = Vec::new();
        for replica in &description.voters {
            let claim = self.claims.iter().find(|(key, _)| key.id == replica.key.id);
            ends.push(match claim {
                _ if replica.key.id == own => self.nodes[node].disk.synced_end(),
                Some((_, claim)) if is_diverging => *claim,
                Some(_) | None => replica.log_end_offset,
            });
        }
        ends.sort_unstable_by(|a, b| b.cmp(a));
        let committed = ends[ends.len() / 2];

        let disk = &self.nodes[node].disk;
        let epoch_start = quorum.log().end_of(quorum.epoch() - 1).offset;
        let advances = committed > description.high_watermark && disk.hash_at(committed).is_some();
        // Only `OldEpochCounted` commits without a record of the leader's own epoch.
        if advances && (!is_diverging || committed > epoch_start) {
            return self.rules.on_committed(committed, disk, None);
        }
        Ok(())
    }

    /// Appends a batch on each running node that considers itself the leader.
    fn propose(&mut self) -> Result<(), Violation> {
        let next = self.below(400) * MS;
        self.schedule(next, Event::Propose);

        for node in 0..self.nodes.len() {
            let now = self.nodes[node].local_time(self.now);
            let Some(epoch) = self.nodes[node].leads else { continue };
            if self.nodes[node].paused_until > self.now {
                continue;
            }

            let count = 1 + u32::from(self.below(2) == 0);
            let Some(quorum) = &mut self.nodes[node].quorum else { continue };
            if let Some(base_offset) = quorum.propose(now, epoch, count) {
                let next_offset = base_offset + i64::from(count);
                let bytes = payload(self.random.u64());
                let batch = Batch { base_offset, next_offset, epoch, controls: Vec::new(), bytes };
                self.append(node, batch)?;
            }
            self.execute_actions(node)?;
        }
        Ok(())
    }

    /// Checks that the quorum has a leader, and that every node has nearly caught up with it.
    fn check_recovery(&mut self) -> Result<(), Violation> {
        let Some(leader) = self.leader() else {
            self.report(|| format!("{:?}", self.nodes));
            return Err("nobody leads in the end".to_owned());
        };
        let Some(quorum) = &self.nodes[leader].quorum else {
            return Err(format!("{leader} leads and is dead"));
        };

        let committed = quorum.high_watermark().unwrap_or(0);
        // Proposals continue until the end, so a lag of 30 offsets is tolerated.
        if quorum.role() != RoleName::Leader || committed + 30 < quorum.log().end().offset {
            return Err(format!("{leader} has committed {committed} of {:?}", quorum.log().end()));
        }

        for (index, node) in self.nodes.iter().enumerate() {
            let Some(quorum) = &node.quorum else { return Err(format!("{index} is dead")) };
            let lag = committed - quorum.high_watermark().unwrap_or(0);
            if lag > 30 {
                self.report(|| format!("{quorum:?}"));
                return Err(format!(
                    "{index}, {:?} of epoch {}, is {lag} offsets behind {leader}",
                    quorum.role(),
                    quorum.epoch()
                ));
            }
        }
        Ok(())
    }
}
