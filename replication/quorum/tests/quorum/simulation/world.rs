//! The simulation's event loop, which schedules events from one seed and executes the nodes'
//! actions.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use millrace_quorum::{
    Action, Batch, Control, ElectionState, Fault, Fetch, Joining, Known, LogEnd, Quorum, Request,
    Response, ResponseBody, RoleName, VoteKind, VoterKey, Voters,
};
use millrace_replication::BrokerId;
use millrace_replication::random::Random;
use millrace_wire::Uuid;

use crate::simulation::disk::{Disk, Snapshot, payload};
use crate::simulation::node::{Node, voter};
use crate::simulation::plant::Plant;
use crate::simulation::rules::{Broken, Rules};

/// Nanoseconds.
pub(crate) const MS: u64 = 1_000_000;
/// How long things go wrong.
const TROUBLE_MS: u64 = 25_000;
/// How long after that everything has to be well again.
const CALM_MS: u64 = 30_000;
/// A snapshot comes in so many pieces.
const PIECES: u64 = 3;
/// The same thing at the same moment so many times is a loop.
const TURNS_MAX: u32 = 10_000;

/// A request under way: who asks, in which life, by which number.
pub(crate) type Call = (usize, u64, u64);

/// What happens.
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
    /// A process ends at once, and the next one starts after that time.
    Die {
        node: usize,
        incarnation: u64,
        long: u64,
    },
    Request {
        to: usize,
        ticket: u64,
        request: Request,
    },
    Response {
        call: Call,
        known: Known,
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
    Trouble,
}

/// What is on disk now.
#[derive(Clone, Debug)]
pub(crate) enum Done {
    Stored(ElectionState, Voters),
    Cut(i64),
    Loaded(Option<Snapshot>),
}

/// What happened in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Outcome {
    pub elections: u64,
    pub committed: i64,
    pub cuts: u64,
    pub snapshots_loaded: u64,
    pub voters_changed: u64,
    pub disks_lost: u64,
    pub power: u64,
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

/// Who waits for an answer, and what a vote was asked for.
#[derive(Clone, Copy, Debug)]
struct Outstanding {
    call: Call,
    vote: Option<(VoterKey, i32)>,
    /// The answer does not say who leads.
    is_terse: bool,
}

/// See the file's head.
#[derive(Debug)]
pub(crate) struct World {
    pub plant: Plant,
    pub random: Random,
    pub now: u64,
    pub nodes: Vec<Node>,
    pub rules: Rules,
    pub outcome: Outcome,
    /// By when they happen, and in which order they were thought of.
    events: BTreeMap<(u64, u64), Event>,
    event_count: u64,
    /// Until when nothing gets from one node to another.
    pub links: BTreeMap<(usize, usize), u64>,
    /// Requests under way, and to whom.
    pub calls: BTreeMap<Call, usize>,
    requested: BTreeMap<u64, Outstanding>,
    pub last_ticket: u64,
    /// Content of snapshots, which travel as numbers.
    pub snapshots: BTreeMap<LogEnd, Snapshot>,
    /// Where each replica's log ended by its last Fetch, for a planted bug.
    claims: BTreeMap<VoterKey, i64>,
    delay_ms_max: u64,
    is_calm: bool,
    reports: bool,
}

impl World {
    pub(crate) fn new(seed: u64, plant: Plant, reports: bool) -> Self {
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
        let directory = |id: i32| Uuid(100 + id as u128);
        let all = (1..=voter_count)
            .map(|id| voter(id, if kraft_version == 0 { Uuid::ZERO } else { directory(id) }));
        let voters = Voters { kraft_version, all: all.collect() };
        let nodes = (1..=voter_count + observer_count).map(|id| {
            let is_voter = id <= voter_count;
            // An observer knows configured voters, too.
            let knows = is_voter || kraft_version == 0;
            let first = if knows { voters.clone() } else { Voters::default() };
            let first = Snapshot { voters: first, ..Snapshot::default() };
            Node {
                key: VoterKey { id: BrokerId(id), directory_id: directory(id) },
                disk: Disk { first, ..Disk::default() },
                configured: if kraft_version == 0 { voters.clone() } else { Voters::default() },
                quorum: None,
                incarnation: 0,
                wake: 0,
                clock: (950 + below(100), below(1 << 40)),
                paused_until: 0,
                leads: None,
                joining: if joins { Joining::ByItself } else { Joining::WhenAdded },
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
            is_calm: false,
            reports,
        }
    }

    pub(crate) fn below(&mut self, limit: u64) -> u64 {
        self.random.u64() % limit.max(1)
    }

    pub(crate) fn pick(&mut self, count: usize) -> usize {
        usize::try_from(self.below(count as u64)).expect("it is below a usize")
    }

    pub(crate) fn report(&self, what: impl FnOnce() -> String) {
        if self.reports {
            println!("{:>6} ms {}", self.now / MS, what());
        }
    }

    pub(crate) fn schedule(&mut self, after: u64, event: Event) {
        self.event_count += 1;
        self.events.insert((self.now + after, self.event_count), event);
    }

    /// How long something takes: mostly little, at times a lot.
    fn delay(&mut self) -> u64 {
        let most = if self.below(100) == 0 { 600 } else { self.delay_ms_max };
        self.below(most * MS)
    }

    /// Plays the whole run.
    pub(crate) fn play(mut self) -> Result<Outcome, Broken> {
        for node in 0..self.nodes.len() {
            let after = self.below(500 * MS);
            self.schedule(after, Event::Start { node });
        }
        self.schedule(0, Event::Propose);
        self.schedule(2000 * MS, Event::Trouble);
        self.play_until(TROUBLE_MS * MS)?;
        self.is_calm = true;
        self.links.clear();
        for node in &mut self.nodes {
            node.paused_until = 0;
        }
        self.report(|| "all is well again".to_owned());
        self.play_until((TROUBLE_MS + CALM_MS) * MS)?;
        self.judge_end()?;
        self.outcome.elections = self.rules.leaders.len() as u64;
        self.outcome.committed = self.rules.committed();
        Ok(self.outcome)
    }

    fn play_until(&mut self, end: u64) -> Result<(), Broken> {
        let (mut moment, mut turns) = (0, 0);
        while let Some(((at, _), event)) = self.events.pop_first() {
            if at > end {
                self.event_count += 1;
                self.events.insert((at, self.event_count), event);
                break;
            }
            turns = if at == moment { turns + 1 } else { 0 };
            (moment, self.now) = (at, at);
            if turns > TURNS_MAX {
                return Err(format!("time stands still at {event:?}"));
            }
            self.outcome.events += 1;
            self.step(event)?;
        }
        self.now = end;
        Ok(())
    }

    /// A process that stands still finds everything later.
    fn paused(&self, event: &Event) -> Option<u64> {
        let node = match event {
            Event::Time { node } | Event::Done { node, .. } | Event::Synced { node, .. } => *node,
            Event::Request { to, .. } => *to,
            Event::Response { call, .. } | Event::Lost { call } => call.0,
            Event::Start { .. }
            | Event::Stopped { .. }
            | Event::Die { .. }
            | Event::Propose
            | Event::Trouble => return None,
        };
        Some(self.nodes[node].paused_until).filter(|until| *until > self.now)
    }

    fn step(&mut self, event: Event) -> Result<(), Broken> {
        if let Some(until) = self.paused(&event) {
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
                if self.nodes[node].wake != self.now {
                    return Ok(());
                }
                let now = self.nodes[node].local(self.now);
                if let Some(quorum) = &mut self.nodes[node].quorum {
                    quorum.on_time(now);
                }
                self.carry_out(node)
            }
            Event::Start { node } => {
                if self.nodes[node].quorum.is_some() {
                    return Ok(());
                }
                let (seed, now, plant) = (self.random.u64(), self.now, self.plant);
                let servers = [1, 2, 3];
                self.nodes[node].start(now, seed, plant, &servers);
                self.report(|| format!("{node} starts"));
                self.carry_out(node)
            }
            Event::Stopped { node, incarnation } => {
                if self.nodes[node].incarnation == incarnation {
                    self.kill(node, crate::simulation::faults::Death::Kill, 500 * MS);
                }
                Ok(())
            }
            Event::Die { node, incarnation, long } => {
                if self.nodes[node].incarnation == incarnation {
                    self.kill(node, crate::simulation::faults::Death::Kill, long);
                }
                Ok(())
            }
            Event::Request { to, ticket, request } => self.deliver(to, ticket, request),
            Event::Response { call, known, response } => {
                self.calls.remove(&call);
                let (node, incarnation, number) = call;
                let now = self.nodes[node].local(self.now);
                let node_ = &mut self.nodes[node];
                if let Some(quorum) =
                    node_.quorum.as_mut().filter(|_| node_.incarnation == incarnation)
                {
                    quorum.on_response(now, number, known, response);
                }
                self.carry_out(node)
            }
            Event::Lost { call } => {
                let (node, incarnation, number) = call;
                let now = self.nodes[node].local(self.now);
                let node_ = &mut self.nodes[node];
                if let Some(quorum) =
                    node_.quorum.as_mut().filter(|_| node_.incarnation == incarnation)
                {
                    quorum.on_lost(now, number);
                }
                self.carry_out(node)
            }
            Event::Done { node, incarnation, done } => self.finish(node, incarnation, done),
            Event::Synced { node, incarnation, log_incarnation, count } => {
                self.sync(node, (incarnation, log_incarnation), count);
                self.carry_out(node)
            }
            Event::Propose => self.propose(),
            Event::Trouble if self.is_calm => Ok(()),
            Event::Trouble => self.trouble(),
        }
    }

    fn deliver(&mut self, to: usize, ticket: u64, request: Request) -> Result<(), Broken> {
        let now = self.nodes[to].local(self.now);
        let Some(quorum) = &mut self.nodes[to].quorum else {
            if let Some(requested) = self.requested.remove(&ticket) {
                self.lose(to, requested.call);
            }
            return Ok(());
        };
        if let Request::Fetch(Fetch { replica, last, .. }) = &request {
            self.claims.insert(*replica, last.offset);
        }
        quorum.on_request(now, ticket, request);
        self.carry_out(to)
    }

    /// Whoever waits for an answer finds its connection closed, unless nothing gets through to it.
    pub(crate) fn lose(&mut self, by: usize, call: Call) {
        self.calls.remove(&call);
        if !self.is_cut(by, call.0) {
            let after = self.delay();
            self.schedule(after, Event::Lost { call });
        }
    }

    fn is_cut(&self, from: usize, to: usize) -> bool {
        from != to && self.links.get(&(from, to)).is_some_and(|until| *until > self.now)
    }

    fn sync(&mut self, node: usize, (incarnation, log_incarnation): (u64, u64), count: usize) {
        let now = self.nodes[node].local(self.now);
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

    fn finish(&mut self, node: usize, incarnation: u64, done: Done) -> Result<(), Broken> {
        if self.nodes[node].incarnation != incarnation {
            return Ok(());
        }
        self.persist(node, &done);
        let now = self.nodes[node].local(self.now);
        let Some(quorum) = &mut self.nodes[node].quorum else { return Ok(()) };
        match &done {
            Done::Stored(..) => quorum.on_done(now),
            Done::Cut(_) => {
                quorum.on_done(now);
                self.begin_sync(node);
            }
            Done::Loaded(snapshot) => {
                let controls = snapshot.as_ref().map(Snapshot::controls);
                quorum.on_loaded(now, controls.as_deref());
                self.outcome.snapshots_loaded += 1;
            }
        }
        self.carry_out(node)
    }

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
            Done::Cut(end) if disk.end() > *end => disk.cut(*end),
            Done::Loaded(Some(snapshot)) if disk.first != *snapshot => {
                disk.begin_at(snapshot.clone());
            }
            Done::Cut(_) | Done::Loaded(_) => {}
        }
    }

    /// Something goes to disk: a crash before it is done may find it there or not.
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
        let (incarnation, log_incarnation, count) =
            (*incarnation, disk.incarnation, disk.entries.len());
        let after = self.delay();
        self.schedule(after, Event::Synced { node, incarnation, log_incarnation, count });
    }

    /// Does what a node wants done, and sets its timer.
    pub(crate) fn carry_out(&mut self, node: usize) -> Result<(), Broken> {
        while let Some(action) = self.nodes[node].quorum.as_mut().and_then(Quorum::next_action) {
            if let ControlFlow::Break(broken) = self.act(node, action)? {
                return Err(broken);
            }
        }
        self.commit_by_mistake(node)?;
        let node_ = &mut self.nodes[node];
        if let Some(at) = node_.quorum.as_ref().and_then(Quorum::next_deadline) {
            let wake = node_.global(at).max(self.now + 1000);
            if node_.wake != wake {
                node_.wake = wake;
                self.schedule(wake - self.now, Event::Time { node });
            }
        }
        Ok(())
    }

    fn act(&mut self, node: usize, action: Action) -> Result<ControlFlow<Broken>, Broken> {
        match action {
            Action::Store(election) => {
                let quorum = self.nodes[node].quorum.as_ref();
                let voters = quorum.map(|quorum| quorum.voters().clone()).unwrap_or_default();
                self.begin(node, Done::Stored(election, voters));
            }
            Action::TruncateTo(end) => {
                self.outcome.cuts += 1;
                self.report(|| format!("{node} cuts its log to {end}"));
                self.begin(node, Done::Cut(end));
            }
            Action::LoadSnapshot(id) => {
                self.report(|| format!("{node} loads snapshot {id:?}"));
                let is_whole = self.below(10) > 0;
                let snapshot = self.snapshots.get(&id).cloned().filter(|_| is_whole);
                self.begin(node, Done::Loaded(snapshot));
            }
            Action::KeepPiece { .. } => {}
            Action::Append(batch) => self.append(node, batch)?,
            Action::AppendControls { base_offset, epoch, controls } => {
                let is_change = controls.iter().any(|it| matches!(it, Control::Voters(_)));
                self.outcome.voters_changed += u64::from(is_change);
                let next_offset = base_offset + controls.len() as i64;
                let bytes = Bytes::from(format!("{controls:?}"));
                self.append(node, Batch { base_offset, next_offset, epoch, controls, bytes })?;
            }
            Action::Send { call, address, request, .. } => {
                self.send(node, call, &address.host, request)?;
            }
            Action::Reply { ticket, known, response } => {
                self.reply(node, ticket, known, response)?;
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
            Action::End(reason) => return Ok(ControlFlow::Break(format!("{node} ends: {reason}"))),
        }
        Ok(ControlFlow::Continue(()))
    }

    fn append(&mut self, node: usize, batch: Batch) -> Result<(), Broken> {
        let disk = &mut self.nodes[node].disk;
        let (at, end) = (batch.base_offset, disk.end());
        if !disk.append(batch) {
            return Err(format!("{node} appends at {at} to a log that ends at {end}"));
        }
        self.rules.on_batch(disk)?;
        if self.plant == Plant::EarlySync {
            let Node { disk, incarnation, .. } = &self.nodes[node];
            let (incarnation, log_incarnation, count) =
                (*incarnation, disk.incarnation, disk.entries.len());
            let (synced, end) = (disk.synced, disk.end());
            let now = self.nodes[node].local(self.now);
            if let Some(quorum) = &mut self.nodes[node].quorum {
                quorum.on_synced(now, end);
            }
            self.nodes[node].disk.synced = synced;
            let after = self.delay();
            self.schedule(after, Event::Synced { node, incarnation, log_incarnation, count });
        } else {
            self.begin_sync(node);
        }
        Ok(())
    }

    fn send(&mut self, from: usize, call: u64, host: &str, request: Request) -> Result<(), Broken> {
        let to = host.trim_start_matches('n').parse::<usize>();
        let to = to.expect("nodes have such names") - 1;
        let mut request = request;
        let node = &self.nodes[from];
        let call = (from, node.incarnation, call);
        let mut vote = None;
        match &mut request {
            Request::Vote { candidate, epoch, last, kind, .. } => {
                if self.plant == Plant::UnsyncedClaim
                    && let Some(quorum) = &node.quorum
                {
                    *last = quorum.log().end();
                }
                self.rules.on_epoch(node.key, *epoch)?;
                vote = Some((*candidate, *epoch)).filter(|_| *kind == VoteKind::Standard);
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
        if self.is_cut(from, to) {
            return Ok(());
        }
        let after = self.delay();
        if request == Request::Versions {
            let known = Known { fault: None, epoch: -1, leader: None, address: None };
            let response = ResponseBody::Versions(Some((0, 1)));
            self.schedule(after, Event::Response { call, known, response });
            return Ok(());
        }
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let is_terse = matches!(request, Request::AddVoter { .. } | Request::RemoveVoter(_));
        self.requested.insert(ticket, Outstanding { call, vote, is_terse });
        self.schedule(after, Event::Request { to, ticket, request });
        Ok(())
    }

    fn reply(
        &mut self,
        node: usize,
        ticket: u64,
        mut known: Known,
        response: Response,
    ) -> Result<(), Broken> {
        let key = self.nodes[node].key;
        self.rules.on_epoch(key, known.epoch)?;
        // Nobody waits for what a client was answered.
        let requested = self.requested.remove(&ticket);
        let Some(Outstanding { call, vote, is_terse }) = requested else { return Ok(()) };
        if is_terse {
            known = Known { epoch: -1, leader: None, address: None, ..known };
        }
        let count = 1 + self.pick(5);
        let random = self.random.u64();
        // Somebody else may still ask for the vote that was given.
        let mut dies = false;
        let disk = &self.nodes[node].disk;
        let response = match response {
            Response::Vote { granted } => {
                if let Some((candidate, epoch)) = vote.filter(|_| granted) {
                    self.rules.on_vote(key, epoch, candidate)?;
                    dies = !self.is_calm && random.is_multiple_of(4);
                }
                ResponseBody::Vote { granted }
            }
            Response::Diverging(end) => ResponseBody::Diverging(end),
            Response::Snapshot(id) => ResponseBody::Snapshot(id),
            Response::Records { from, high_watermark } => {
                ResponseBody::Records { batches: disk.read(from, count), high_watermark }
            }
            Response::Piece { snapshot, position, .. } => {
                if disk.snapshot.as_ref().is_none_or(|it| it.id != snapshot) {
                    known.fault = Some(Fault::SnapshotNotFound);
                    ResponseBody::Nothing
                } else {
                    ResponseBody::Piece { size: PIECES, position, bytes: Bytes::from_static(b"x") }
                }
            }
            Response::Nothing => ResponseBody::Nothing,
        };
        if !self.is_cut(node, call.0) {
            let after = self.delay();
            self.schedule(after, Event::Response { call, known, response });
        }
        if dies {
            let (long, incarnation) = (self.below(100) * MS, self.nodes[node].incarnation);
            self.schedule(0, Event::Die { node, incarnation, long });
        }
        Ok(())
    }

    fn commit(&mut self, node: usize, offset: i64) -> Result<(), Broken> {
        let Node { disk, quorum, leads, .. } = &mut self.nodes[node];
        disk.high_watermark = offset;
        let voters = quorum.as_ref().filter(|_| leads.is_some()).map(|it| it.voters().clone());
        let Some(voters) = voters else {
            let disk = &self.nodes[node].disk;
            return self.rules.on_committed(offset, disk, None);
        };
        let voting = self.nodes.iter().filter(|node| voters.find(node.key).is_some());
        let disks: Vec<&Disk> = voting.map(|node| &node.disk).collect();
        self.rules.on_committed(offset, &self.nodes[node].disk, Some((&voters, &disks)))
    }

    /// What a leader with a planted bug would take for committed.
    fn commit_by_mistake(&mut self, node: usize) -> Result<(), Broken> {
        let is_diverging = self.plant == Plant::DivergingCounted;
        if !is_diverging && self.plant != Plant::OldEpochCounted {
            return Ok(());
        }
        let Some(quorum) = &self.nodes[node].quorum else { return Ok(()) };
        let now = self.nodes[node].local(self.now);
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
        let is_news = committed > description.high_watermark && disk.hash_at(committed).is_some();
        if is_news && (!is_diverging || committed > epoch_start) {
            return self.rules.on_committed(committed, disk, None);
        }
        Ok(())
    }

    /// Whoever believes to lead appends something.
    fn propose(&mut self) -> Result<(), Broken> {
        let next = self.below(400) * MS;
        self.schedule(next, Event::Propose);
        for node in 0..self.nodes.len() {
            let now = self.nodes[node].local(self.now);
            let is_paused = self.nodes[node].paused_until > self.now;
            let Some(epoch) = self.nodes[node].leads.filter(|_| !is_paused) else { continue };
            let count = 1 + u32::from(self.below(2) == 0);
            let Some(quorum) = &mut self.nodes[node].quorum else { continue };
            if let Some(base_offset) = quorum.propose(now, epoch, count) {
                let next_offset = base_offset + i64::from(count);
                let bytes = payload(self.random.u64());
                let batch = Batch { base_offset, next_offset, epoch, controls: Vec::new(), bytes };
                self.append(node, batch)?;
            }
            self.carry_out(node)?;
        }
        Ok(())
    }

    /// Everything has been well for a while: there is a leader, and whoever copies its log has all of it.
    fn judge_end(&mut self) -> Result<(), Broken> {
        let Some(leader) = self.leader() else {
            self.report(|| format!("{:?}", self.nodes));
            return Err("nobody leads in the end".to_owned());
        };
        let Some(quorum) = &self.nodes[leader].quorum else {
            return Err(format!("{leader} leads and is dead"));
        };
        let committed = quorum.high_watermark().unwrap_or(0);
        if quorum.role() != RoleName::Leader || committed + 30 < quorum.log().end().offset {
            return Err(format!("{leader} has committed {committed} of {:?}", quorum.log().end()));
        }
        for (index, node) in self.nodes.iter().enumerate() {
            let Some(quorum) = &node.quorum else { return Err(format!("{index} is dead")) };
            let behind = committed - quorum.high_watermark().unwrap_or(0);
            if behind > 30 {
                self.report(|| format!("{quorum:?}"));
                return Err(format!(
                    "{index}, {:?} of epoch {}, is {behind} offsets behind {leader}",
                    quorum.role(),
                    quorum.epoch()
                ));
            }
        }
        Ok(())
    }
}
