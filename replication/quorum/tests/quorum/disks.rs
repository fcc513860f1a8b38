//! Runs three metadata logs on simulated machines that lose power in turn. A record that any node
//! reports as committed must remain on all of them. All messages go through the wire encoding.

#![allow(
    clippy::unwrap_used,
    clippy::cast_possible_truncation,
    reason = "a few nodes, and what fails here fails the test"
)]

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use millrace_engine::{
    BatchBuilder, BatchFlags, BatchSpec, Durability, LogConfig, ProducerRules, ValidatedBatch,
};
use millrace_io::{Completion, Mono, Now, Op, ShardId};
use millrace_net::ApiKey;
use millrace_net::api_versions::advertised;
use millrace_net::header::{begin_response, finish_frame};
use millrace_quorum::metadata_log::{Event, MetadataLog, Spec, Starting};
use millrace_quorum::wire::{requests, responses};
use millrace_quorum::{Batch, Config, LogEnd, Request, ResponseBody, ResponseStatus, Voters};
use millrace_replication::BrokerId;
use millrace_replication::control::{self, ControlRecord, Voter};
use millrace_wire::Uuid;
use millrace_world::{Rng, World, WorldConfig};

const CLUSTER: &str = "three-disks";
const SHARD: ShardId = ShardId(0);
const LOG_OWNER: u32 = 1;
const FILES_OWNER: u32 = 2;
const STEP_NS: u64 = 5_000_000;

enum Process {
    Starting(Box<Starting>),
    Running(Box<MetadataLog>),
}

/// The state that results from applying the log. In this test it is the batches themselves.
#[derive(Default)]
struct State {
    committed: BTreeMap<i64, (i64, Bytes)>,
    end: LogEnd,
}

struct Node {
    world: World<()>,
    process: Process,
    ops: Vec<Op<()>>,
    state: State,
    leads: Option<i32>,
    incarnation: u64,
}

/// Identifies a request by its sending process and that process's number for it.
#[derive(Clone, Copy)]
struct Call {
    node: usize,
    incarnation: u64,
    number: u64,
}

enum Message {
    Request { to: usize, from: Call, request: Request },
    Response { to: Call, status: ResponseStatus, response: ResponseBody },
    Lost { to: Call },
}

struct Cluster {
    nodes: Vec<Node>,
    /// The messages in flight, each with its arrival time.
    messages: VecDeque<(u64, Message)>,
    tickets: BTreeMap<u64, (Call, ApiKey)>,
    last_ticket: u64,
    time: u64,
    rng: Rng,
    /// The next offset and the bytes of each batch that any node has committed, by base offset.
    committed: BTreeMap<i64, (i64, Bytes)>,
    snapshots: u32,
}

fn voter(id: i32) -> Voter {
    let endpoints = vec![("CONTROLLER".to_owned(), format!("n{id}"), 9093)];
    Voter { id: BrokerId(id), directory_id: Uuid::ZERO, endpoints, kraft_versions: (0, 1) }
}

fn spec(id: i32, seed: u64) -> Spec {
    let log = LogConfig {
        durability: Durability::GroupCommit,
        retention_ms: None,
        preallocate: false,
        segment_bytes: 4096,
        ..LogConfig::default()
    };
    let all = (1..=3).map(voter).collect();
    Spec {
        directory: "__cluster_metadata-0".into(),
        log_owner: LOG_OWNER,
        files_owner: FILES_OWNER,
        log,
        quorum: Config::new(voter(id)),
        configured: Voters { kraft_version: 0, all },
        seed,
    }
}

fn batch(payload: u64) -> ValidatedBatch {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(7, None, Some(&payload.to_be_bytes()), &[]);
    ValidatedBatch::trusted(builder.build().unwrap(), ProducerRules::Sequenced)
}

/// Encodes all committed batches as a snapshot, between a header and a footer as in Kafka.
fn snapshot(state: &State) -> Bytes {
    let control = |ControlRecord { key, value }| {
        let flags = BatchFlags { control: true, ..BatchFlags::default() };
        let mut builder = BatchBuilder::new(BatchSpec { flags, ..BatchSpec::default() });
        builder.append(7, Some(&key), Some(&value), &[]);
        builder.build().unwrap()
    };

    let header = control(control::snapshot_header(7));
    let parts = state.committed.values().map(|(_, bytes)| bytes.clone());
    let footer = control(control::snapshot_footer());
    let all: Vec<Bytes> = [header].into_iter().chain(parts).chain([footer]).collect();
    Bytes::from(all.concat())
}

impl State {
    fn load(&mut self, id: LogEnd, bytes: &Bytes) {
        let mut batches = millrace_quorum::records::read(bytes);
        // The header and the footer are not part of the state.
        batches.remove(0);
        batches.pop();

        self.committed.clear();
        self.end = id;
        for Batch { base_offset, next_offset, bytes, .. } in batches {
            self.committed.insert(base_offset, (next_offset, bytes));
        }
    }
}

impl Node {
    fn new(id: usize, seed: u64) -> Self {
        let seed = seed + id as u64;
        let world = World::new(WorldConfig::new(seed));
        let mut ops = Vec::new();
        let starting = Starting::open(spec(id as i32 + 1, seed), &mut ops);
        let process = Process::Starting(Box::new(starting));
        Self { world, process, ops, state: State::default(), leads: None, incarnation: 0 }
    }

    fn restart(&mut self, id: usize, seed: u64) {
        self.ops.clear();
        self.world.lose_power();

        let starting = Starting::open(spec(id as i32 + 1, seed), &mut self.ops);
        self.process = Process::Starting(Box::new(starting));
        self.state = State::default();
        self.leads = None;
        self.incarnation += 1;
    }

    /// Runs the machine until `time`, and returns the log's events.
    fn run(&mut self, time: u64) -> Vec<Event> {
        let mut events = Vec::new();
        while self.world.time() < time {
            let end = Mono(self.world.now().mono.0 + (time - self.world.time()));
            let deadline = match &self.process {
                Process::Starting(starting) => starting.next_deadline(),
                Process::Running(log) => log.next_deadline(),
            };
            let deadline = deadline.map_or(end, |at| at.min(end));

            let mut completions = Vec::new();
            let now = self.world.turn(SHARD, &mut self.ops, Some(deadline), &mut completions);
            for completion in completions {
                self.on_completion(now, completion);
            }
            self.on_time(now);
            if let Process::Running(log) = &mut self.process {
                events.extend(log.take_events());
            }
        }
        events
    }

    fn on_completion(&mut self, now: Now, completion: Completion<()>) {
        let opened = match &mut self.process {
            Process::Starting(starting) => {
                starting.on_completion(now, &mut self.ops, completion).unwrap()
            }
            Process::Running(log) => {
                log.on_completion(now, &mut self.ops, completion);
                None
            }
        };
        if let Some(log) = opened {
            self.process = Process::Running(Box::new(log));
        }
    }

    fn on_time(&mut self, now: Now) {
        let opened = match &mut self.process {
            Process::Starting(starting) => starting.on_time(now, &mut self.ops).unwrap(),
            Process::Running(log) => {
                log.on_time(now, &mut self.ops);
                None
            }
        };
        if let Some(log) = opened {
            self.process = Process::Running(Box::new(log));
        }
    }
}

/// The API of a request, and the newest version of it.
fn api(request: &Request) -> (ApiKey, i16) {
    let key = match request {
        Request::Vote { .. } => ApiKey::Vote,
        Request::BeginEpoch { .. } => ApiKey::BeginQuorumEpoch,
        Request::EndEpoch { .. } => ApiKey::EndQuorumEpoch,
        Request::Fetch(_) => ApiKey::Fetch,
        Request::FetchSnapshot { .. } => ApiKey::FetchSnapshot,
        Request::AddVoter { .. } => ApiKey::AddRaftVoter,
        Request::RemoveVoter(_) => ApiKey::RemoveRaftVoter,
        Request::UpdateVoter { .. } => ApiKey::UpdateRaftVoter,
        Request::Versions => ApiKey::ApiVersions,
    };
    (key, advertised(key).unwrap().max)
}

impl Cluster {
    fn new(seed: u64) -> Self {
        Self {
            nodes: (0..3).map(|id| Node::new(id, seed * 10)).collect(),
            messages: VecDeque::new(),
            tickets: BTreeMap::new(),
            last_ticket: 0,
            time: 0,
            rng: Rng::new(seed),
            committed: BTreeMap::new(),
            snapshots: 0,
        }
    }

    /// Runs all nodes for one time step, and delivers the messages that are due.
    fn step(&mut self) {
        self.time += STEP_NS;
        for id in 0..self.nodes.len() {
            let events = self.nodes[id].run(self.time);
            self.handle_events(id, events);
        }

        let messages = std::mem::take(&mut self.messages);
        for (at, message) in messages {
            if at > self.time {
                self.messages.push_back((at, message));
            } else {
                self.deliver(message);
            }
        }
    }

    fn send(&mut self, message: Message) {
        let at = self.time + self.rng.below(2 * STEP_NS);
        self.messages.push_back((at, message));
    }

    fn handle_events(&mut self, id: usize, events: Vec<Event>) {
        for event in events {
            match event {
                Event::Send { call, address, request, .. } => {
                    let to: usize = address.host.trim_start_matches('n').parse().unwrap();
                    let from =
                        Call { node: id, incarnation: self.nodes[id].incarnation, number: call };
                    let request = requests::write(CLUSTER, "CONTROLLER", request);
                    let request = requests::read(CLUSTER, request).unwrap();
                    // The host name has the node id, which is one more than the node's index.
                    self.send(Message::Request { to: to - 1, from, request });
                }
                Event::Reply { ticket, status, response, content } => {
                    let Some((to, key)) = self.tickets.remove(&ticket) else { continue };
                    let version = advertised(key).unwrap().max;
                    let mut writer = begin_response(key, version, 1);
                    responses::write(&mut writer, key, version, &status, &response, content);
                    let frame = finish_frame(writer);
                    let (status, response) = responses::read(&frame[4..], key, version).unwrap();
                    self.send(Message::Response { to, status, response });
                }
                Event::Loaded(end, bytes) => self.nodes[id].state.load(end, &bytes),
                Event::Committed(Batch { base_offset, next_offset, epoch, bytes, .. }) => {
                    let content = (next_offset, bytes);
                    let expected =
                        self.committed.entry(base_offset).or_insert_with(|| content.clone());
                    assert_eq!(*expected, content, "{id} has another batch at {base_offset}");

                    let state = &mut self.nodes[id].state;
                    assert_eq!(state.end.offset, base_offset, "{id} misses something");
                    state.end = LogEnd { epoch, offset: next_offset };
                    state.committed.insert(base_offset, content);
                }
                Event::Lead { epoch, .. } => self.nodes[id].leads = Some(epoch),
                Event::Follow { .. } => self.nodes[id].leads = None,
                Event::Fatal(reason) => panic!("{id} ends: {reason}"),
            }
        }
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Request { to, from, request } => {
                let Node { process, world, ops, .. } = &mut self.nodes[to];
                let Process::Running(log) = process else {
                    return self.send(Message::Lost { to: from });
                };

                self.last_ticket += 1;
                let (key, _) = api(&request);
                self.tickets.insert(self.last_ticket, (from, key));
                log.on_request(world.now(), ops, self.last_ticket, request);
            }
            Message::Response { to, status, response } => {
                let Node { process, world, ops, incarnation, .. } = &mut self.nodes[to.node];
                if let Process::Running(log) = process
                    && *incarnation == to.incarnation
                {
                    log.on_response(world.now(), ops, to.number, status, response);
                }
            }
            Message::Lost { to } => {
                let Node { process, world, ops, incarnation, .. } = &mut self.nodes[to.node];
                if let Process::Running(log) = process
                    && *incarnation == to.incarnation
                {
                    log.on_lost(world.now(), ops, to.number);
                }
            }
        }
    }

    /// Appends a batch on each node that considers itself the leader.
    fn append(&mut self) {
        let payload = self.rng.below(u64::MAX);
        for Node { process, world, ops, leads, .. } in &mut self.nodes {
            if let (Process::Running(log), Some(epoch)) = (process, *leads) {
                // The node may have lost its leadership since its last event.
                let _ = log.append(world.now(), ops, epoch, &batch(payload));
            }
        }
    }

    fn write_snapshot(&mut self, id: usize) {
        let Node { process, ops, state, .. } = &mut self.nodes[id];
        if let Process::Running(log) = process
            && state.end.offset > 0
        {
            log.write_snapshot(ops, state.end, snapshot(state));
            self.snapshots += 1;
        }
    }
}

#[test]
fn committed_batches_survive_power_loss_on_any_node() {
    let mut committed = 0;
    for seed in 1..9 {
        let mut cluster = Cluster::new(seed);
        for step in 1..4000 {
            cluster.step();
            if step % 7 == 0 {
                cluster.append();
            }
            let id = cluster.rng.index(3);
            if step % 600 == 0 {
                cluster.nodes[id].restart(id, seed + step);
            }
            if step % 500 == 0 {
                cluster.write_snapshot(id);
            }
        }

        // The nodes converge in a period without appends or faults.
        for _ in 0..1500 {
            cluster.step();
        }

        let ends: Vec<i64> = cluster.nodes.iter().map(|node| node.state.end.offset).collect();
        assert!(ends.iter().all(|end| *end == ends[0] && *end > 0), "seed {seed}: {ends:?}");
        for node in &cluster.nodes {
            assert_eq!(node.state.committed, cluster.committed, "seed {seed}");
        }
        // The remaining checks show that the runs were not trivial.
        assert!(cluster.snapshots > 3);
        committed += ends[0];
    }
    assert!(committed > 1000, "{committed}");
}
