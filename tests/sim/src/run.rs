//! Executes a seed's plan to its end, with all clients and checkers.

use millrace_requests as requests;
use millrace_world::{ClientId, FailingOp, Faults, Next, Rng};

use crate::admin::{Admin, AdminResult, Task};
use crate::compression;
use crate::consumer::{self, Consumer, Session};
use crate::groups::{self, Groups, Profile as GroupProfile};
use crate::keyed::{Keyed, Profile as KeyedProfile};
use crate::link::{Link, Socket};
use crate::machine::Machine;
use crate::moves;
use crate::oracle::{Oracle, TopicPartition};
use crate::outcome::Outcome;
use crate::plan::{self, Event, MS, Plan, Plant};
use crate::producer::Producer;
use crate::transactional::{History, LEDGER_TOPIC, Transactional};

/// How long the clients may go without progress after the faults have ended.
const SETTLE_MS_MAX: u64 = 180_000;
/// The number of steps after which a run counts as endless.
const STEPS_MAX: u64 = 5_000_000;
/// How long a process that was asked to stop may take.
const STOP_MS_MAX: u64 = 120_000;

/// How far a run has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The clients work while faults are injected.
    Faulty,
    /// The faults have ended, and the clients finish their work.
    Settling,
    /// A last reader reads everything from the beginning.
    Audit,
    Done,
}

struct Run {
    plan: Plan,
    machine: Machine,
    oracle: Oracle,
    rng: Rng,
    producers: Vec<Producer>,
    consumers: Vec<Consumer>,
    admin: Admin,
    keyed: Option<Keyed>,
    groups: Option<Groups>,
    transactional: Option<Transactional>,
    phase: Phase,
    /// The number of the plan's topics that have been created.
    stable_count: usize,
    /// The oracle's indexes of the temporary topics that are still to be deleted.
    temporary_topics: Vec<usize>,
    created: u32,
    next_event: usize,
    /// Since when the process has been asked to stop.
    stopping_since: Option<u64>,
    /// Whether the disk was full when the stop was requested. It may have space before the stop ends.
    stops_on_full_disk: bool,
    /// When the progress of settling or auditing is next checked.
    timeout_until: u64,
    /// The unfinished work at the last such check.
    last_unfinished: String,
    steps: u64,
    /// Clients wait until it is known what a power loss left.
    is_inspecting: bool,
    /// Whether an operation of the current process has failed with EIO.
    has_io_error: bool,
    /// Whether the power was lost on a full disk, which may then refuse the write-ahead log's replay.
    may_fail_replay: bool,
    /// When the operator restarts the broker because of that.
    repair_at: Option<u64>,
    /// The step at which the machine crashes because a move or a compression is ending.
    crash_step: Option<u64>,
    /// The number of compressions up to the previous step.
    compressed_count: u64,
}

/// Runs the default plan for a seed.
pub fn run_seed(seed: u64) -> Outcome {
    run(Plan::of_seed(seed))
}

/// Runs a plan.
pub fn run(plan: Plan) -> Outcome {
    run_traced(plan, None)
}

/// Runs a plan. If `report` is given, it receives the event log line by line.
pub fn run_traced(plan: Plan, mut report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let mut run = Run::new(plan);
    if report.is_some() {
        run.machine.world.trace_mut().enable_log();
    }

    while run.phase != Phase::Done && run.oracle.violation().is_none() {
        run.step();
        if let Some(report) = &mut report {
            run.machine.world.trace_mut().take_log().iter().for_each(|line| report(line));
        }
    }

    Outcome {
        violation: run.oracle.violation().map(str::to_owned),
        trace: run.machine.world.trace().hash(),
        acked_count: run.oracle.acked_count,
        read_count: run.oracle.read_count,
        compacted_count: run.keyed.as_ref().map_or(0, Keyed::removed),
        commit_count: run.groups.as_ref().map_or(0, Groups::commit_count),
        transaction_count: run.transactional.as_ref().map_or(0, Transactional::committed),
        fenced_count: run.groups.as_ref().map_or(0, Groups::fenced_count),
        forgotten_count: run.groups.as_ref().map_or(0, Groups::forgotten),
        offsets_removed: groups::offsets_removed(run.machine.world.disk()),
        states_compared: run.machine.compared,
        snapshots_compared: run.machine.compared_snapshots,
        compression: run.machine.compression.counts,
        turns: run.machine.turns,
    }
}

impl Run {
    fn new(plan: Plan) -> Self {
        let mut rng = Rng::new(plan.seed ^ 0x7275_6E31);
        let creations = plan.topics.iter().cloned().map(Task::Create);
        let tasks = [Task::Versions].into_iter().chain(creations).collect();
        let admin = Admin::new(tasks, rng.fork());
        let machine = Machine::new(&plan);

        let mut keyed = None;
        if !plan.is_plain
            && let Some(mut profile) = KeyedProfile::of_seed(plan.seed)
        {
            if plan.plant == Plant::HastyTombstones {
                profile = profile.with_hasty_tombstones();
            }
            keyed = Some(Keyed::new(profile, Rng::new(plan.seed ^ 0x6B65_7965_6432)));
        }

        let mut groups = None;
        if !plan.is_plain
            && let Some(profile) = GroupProfile::of_seed(plan.seed)
        {
            let groups_rng = Rng::new(plan.seed ^ 0x6772_6F75_7032);
            groups = Some(Groups::new(profile, machine.incarnation(), plan.plant, groups_rng));
        }

        Self {
            machine,
            oracle: Oracle::default(),
            producers: Vec::new(),
            consumers: Vec::new(),
            admin,
            keyed,
            groups,
            transactional: plan.transactions.map(|profile| {
                Transactional::new(profile, plan.plant, Rng::new(plan.seed ^ 0x6C65_6467_6532))
            }),
            phase: Phase::Faulty,
            stable_count: 0,
            temporary_topics: Vec::new(),
            created: 0,
            next_event: 0,
            stopping_since: None,
            stops_on_full_disk: false,
            timeout_until: u64::MAX,
            last_unfinished: String::new(),
            steps: 0,
            is_inspecting: false,
            has_io_error: false,
            may_fail_replay: false,
            repair_at: None,
            crash_step: None,
            compressed_count: 0,
            rng,
            plan,
        }
    }

    /// Advances to the next event, and then runs the clients, faults and checks that are due.
    fn step(&mut self) {
        self.steps += 1;
        let until = self.next_time();
        match self.machine.advance(until) {
            Next::Shard(shard) => self.machine.step(shard),
            Next::Client(client) => self.on_client(client),
            Next::Idle => {}
        }

        self.observe_io_errors();
        if let Some(groups) = &mut self.groups {
            let deleted = self.machine.take_deleted_groups();
            let world = &self.machine.world;
            groups.observe_wall_clock(world.time(), world.wall_offset_ms());
            groups.on_groups_deleted(&deleted, world.time());
        }

        self.wake_clients();
        self.collect_violations();

        self.apply_due_events();
        self.disrupt_transactions();
        self.disrupt_renames();
        self.maybe_restart();
        self.advance_phase();
        if let Some(groups) = &mut self.groups {
            let incarnation = self.machine.incarnation();
            groups.observe_incarnation(&mut self.machine.world, incarnation);
        }

        if self.steps > STEPS_MAX {
            self.oracle.fail(format!("no end after {STEPS_MAX} steps"));
        }
    }

    /// Passes the first violation that another checker has found to the oracle.
    fn collect_violations(&mut self) {
        let violations = [
            self.machine.violation(),
            self.keyed.as_ref().and_then(Keyed::violation),
            self.groups.as_ref().and_then(Groups::violation),
            self.transactional.as_ref().and_then(Transactional::violation),
        ];
        if let Some(violation) = violations.into_iter().flatten().next() {
            self.oracle.fail(violation);
        }
    }

    /// Returns when a client, an event or a timeout is next due.
    fn next_time(&self) -> u64 {
        let event = self.plan.events.get(self.next_event).map(|&(at, _)| at);
        let may_end_faults = self.phase == Phase::Faulty && self.stopping_since.is_none();
        let faults_end = may_end_faults.then_some(self.plan.faults_end);

        let producers = self.producers.iter().map(Producer::wake);
        let consumers = self.consumers.iter().map(Consumer::wake);
        let clients = if self.is_inspecting { None } else { producers.chain(consumers).min() };

        let times = [
            event,
            faults_end,
            self.repair_at,
            clients,
            Some(self.admin.wake()),
            self.keyed.as_ref().filter(|keyed| !keyed.is_done()).map(Keyed::wake),
            self.groups.as_ref().map(Groups::wake),
            self.transactional
                .as_ref()
                .filter(|workload| !workload.is_done())
                .map(Transactional::wake),
        ];
        let earliest = times.into_iter().flatten().fold(self.timeout_until, u64::min);
        earliest.max(self.machine.world.time())
    }

    fn on_client(&mut self, client: ClientId) {
        let world = &mut self.machine.world;
        let oracle = &mut self.oracle;
        let is_client = |link: Option<&Link>| link.map(Link::client) == Some(client);

        if is_client(self.admin.link()) {
            let result = self.admin.on_readable(world, oracle);
            if let Some(result) = result {
                self.on_admin_result(result);
            }
            return;
        }

        for producer in &mut self.producers {
            if is_client(producer.link()) {
                producer.on_readable(world, oracle);
                return;
            }
        }
        for consumer in &mut self.consumers {
            if is_client(consumer.link()) {
                consumer.on_readable(world, oracle);
                return;
            }
        }
        if let Some(keyed) = &mut self.keyed
            && is_client(keyed.link())
        {
            keyed.on_readable(world);
            return;
        }

        let socket = Socket { node: 0, client };
        if let Some(transactional) = &mut self.transactional
            && transactional.has(socket)
        {
            transactional.on_readable(world, socket, self.machine.history.as_ref());
            return;
        }
        if let Some(groups) = &mut self.groups
            && groups.has(client)
        {
            groups.on_readable(world, client);
            return;
        }

        // A client has abandoned this connection.
        world.client_close(client);
    }

    fn wake_clients(&mut self) {
        let world = &mut self.machine.world;
        if self.admin.wake() <= world.time() {
            self.admin.on_wake(world, &mut self.oracle);
        }
        if let Some(keyed) = &mut self.keyed
            && keyed.wake() <= world.time()
        {
            keyed.on_wake(world);
        }
        if let Some(transactional) = &mut self.transactional
            && transactional.wake() <= world.time()
        {
            transactional.on_wake(world);
        }
        if let Some(groups) = &mut self.groups
            && groups.wake() <= world.time()
        {
            groups.on_wake(world);
        }

        // Producers and consumers wait until the oracle knows which records survived.
        if self.is_inspecting {
            return;
        }
        for producer in &mut self.producers {
            if producer.wake() <= world.time() {
                producer.on_wake(world, &self.oracle);
            }
        }
        let original_crcs =
            self.producers.iter_mut().flat_map(Producer::take_original_crcs).collect();
        self.machine.add_original_crcs(original_crcs);

        let world = &mut self.machine.world;
        for consumer in &mut self.consumers {
            if consumer.wake() <= world.time() {
                consumer.on_wake(world, &self.oracle);
            }
        }
    }

    fn on_admin_result(&mut self, result: AdminResult) {
        match result {
            AdminResult::Created(number) => self.on_created(number),
            AdminResult::Inspected(ends) => {
                self.is_inspecting = false;
                self.oracle.clear_suspects();
                for (tp, end) in ends {
                    for consumer in &mut self.consumers {
                        consumer.on_loss(tp, end);
                    }
                }
            }
        }
    }

    /// Starts the clients that were waiting for the topic with this index in the oracle.
    fn on_created(&mut self, number: usize) {
        // The plan's topics are created first. Each later one gets clients of its own.
        if self.stable_count >= self.plan.topics.len() {
            self.temporary_topics.push(number);
            let mut profile = plan::producer_profile(&mut self.rng);
            if let Some(bytes) = self.plan.compressed_segment_bytes {
                plan::fit_producer(&mut profile, bytes, &mut self.rng);
            }

            let partitions = 0..self.oracle.topics[number].partitions.len();
            let topic_partitions: Vec<_> =
                partitions.map(|partition| TopicPartition { topic: number, partition }).collect();
            self.add_clients(
                &[profile],
                &[plan::consumer_profile(&mut self.rng.clone())],
                &topic_partitions,
            );
            return;
        }

        self.stable_count += 1;
        if self.stable_count == self.plan.topics.len() {
            let topic_partitions = self.oracle.topic_partitions();
            let producers = self.plan.producers.clone();
            let consumers = self.plan.consumers.clone();
            self.add_clients(&producers, &consumers, &topic_partitions);
        }
    }

    fn add_clients(
        &mut self,
        producers: &[crate::producer::Profile],
        consumers: &[consumer::Profile],
        topic_partitions: &[TopicPartition],
    ) {
        for &profile in producers {
            let rng = self.rng.fork();
            let mut producer = Producer::new(&mut self.oracle, profile, topic_partitions, rng);
            producer.plant(self.plan.plant);
            if self.phase != Phase::Faulty {
                producer.drain();
            }
            self.producers.push(producer);
        }

        for &profile in consumers {
            let name = format!("consumer {}", self.consumers.len());
            let rng = self.rng.fork();
            self.consumers.push(Consumer::new(name, profile, topic_partitions, rng));
        }
    }

    /// Applies the scheduled events that are due.
    fn apply_due_events(&mut self) {
        while let Some(&(at, event)) = self.plan.events.get(self.next_event)
            && at <= self.machine.world.time()
        {
            self.next_event += 1;
            self.apply_event(event);
        }

        if self.repair_at.is_some_and(|at| at <= self.machine.world.time()) {
            self.repair_at = None;
            self.apply_event(Event::Repair);
        }
    }

    /// Restarts the broker with a nearly exhausted producer epoch, or kills it while a transaction ends.
    fn disrupt_transactions(&mut self) {
        let initial_segment =
            self.transactional.as_mut().and_then(Transactional::take_initial_segment);
        if self.phase != Phase::Faulty {
            return;
        }

        if !self.plan.has_moves()
            && let Some((path, content)) = initial_segment
        {
            self.free_disk();
            self.stopping_since = None;
            self.machine.kill_and_write_file(&path, content);
            self.on_kill();
        }

        let kill_rate = self.plan.transactions.map_or(0, |profile| profile.kills);
        if self.machine.history.as_mut().is_some_and(History::take_ending)
            && self.rng.chance_per_mille(kill_rate)
        {
            self.apply_event(Event::Kill);
        }
    }

    /// Crashes the machine during or shortly after the renames of some moves and compressions.
    fn disrupt_renames(&mut self) {
        if std::mem::take(&mut self.machine.is_promoting) && self.rng.chance_per_mille(200) {
            self.crash_step = Some(self.steps + self.rng.below(8).pow(2));
        }

        let count = self.machine.compression.counts.compressed;
        if std::mem::replace(&mut self.compressed_count, count) < count
            && self.rng.chance_per_mille(40)
        {
            self.crash_step = Some(self.steps + self.rng.below(6).pow(2));
        }

        if self.crash_step == Some(self.steps) && self.phase == Phase::Faulty {
            let event = [Event::Kill, Event::LosePower][self.rng.index(2)];
            self.apply_event(event);
        }
    }

    fn apply_event(&mut self, event: Event) {
        let time = self.machine.world.time();
        self.machine.world.trace_mut().line(format_args!("{time} event {event:?}"));
        self.on_event(event);
    }

    /// Records the operations that have failed with EIO. An operator restarts the broker later, and
    /// all other logs must be served meanwhile.
    fn observe_io_errors(&mut self) {
        for (operation, path) in self.machine.world.take_failures() {
            let directory = path.parent().and_then(std::path::Path::file_name);
            if let (FailingOp::Sync, Some(directory)) = (operation, directory) {
                self.oracle.on_sync_failed(&directory.to_string_lossy());
                if let Some(groups) = &mut self.groups {
                    groups.on_sync_failed(&directory.to_string_lossy());
                }
            }

            self.has_io_error = true;
            let later = self.machine.world.time() + self.rng.between(10, 1_500) * MS;
            self.repair_at.get_or_insert(later);
        }
    }

    /// Makes one operation fail with EIO, in most cases in a partition's directory.
    fn inject_io_error(&mut self, operation: FailingOp) {
        let topic_partitions = self.oracle.topic_partitions();
        let of_groups = self.groups.as_ref().map_or_default(Groups::directories);
        let directory = match self.rng.below(10) {
            0 => "/data/__cluster_metadata-0".to_owned(),
            1 => "/data".to_owned(),
            2..=5 if !of_groups.is_empty() => {
                let directory = &of_groups[self.rng.index(of_groups.len())];
                format!("/data/{directory}")
            }
            _ if topic_partitions.is_empty() => return,
            _ => {
                let tp = topic_partitions[self.rng.index(topic_partitions.len())];
                format!("/data/{}-{}", self.oracle.topics[tp.topic].name, tp.partition)
            }
        };

        let is_second = self.plan.has_moves() && self.rng.chance_per_mille(500);
        let directory = directory.replace("/data", moves::LOG_DIRS[usize::from(is_second)]);
        self.machine.world.fail_once(operation, directory);
    }

    /// Kills the process, even during a stop, and starts another.
    fn kill(&mut self) {
        self.stopping_since = None;
        self.machine.kill();
        self.on_kill();
    }

    /// Updates the checkers and the clients after an unclean restart.
    fn on_kill(&mut self) {
        if self.oracle.has_suspects() {
            // After a failed fsync, records in the page cache may be lost as in a power loss.
            self.on_power_loss();
        }

        self.has_io_error = false;
        self.repair_at = None;
    }

    fn on_event(&mut self, event: Event) {
        // A new broker needs free space for its first start. Later starts work on a full disk.
        let restarts =
            matches!(event, Event::Kill | Event::LosePower | Event::Stop | Event::Repair);
        let is_new = self.stable_count == 0;
        if (restarts && is_new) || self.stopping_since.is_some() {
            self.free_disk();
        }

        match event {
            Event::Kill => self.kill(),
            // The operator repairs an I/O error by restarting the broker, with a kill or a stop.
            Event::Repair if self.rng.chance_per_mille(500) => self.kill(),
            Event::LosePower => {
                self.stopping_since = None;
                self.machine.lose_power();
                self.on_power_loss();
                self.has_io_error = false;
                self.may_fail_replay |= self.is_disk_full();
                self.repair_at = None;
            }
            Event::Break(operation) => self.inject_io_error(operation),
            Event::Stop | Event::Repair => {
                let time = self.machine.world.time();
                if self.stopping_since.is_none() {
                    self.stopping_since = Some(time);
                    self.stops_on_full_disk = self.is_disk_full();
                    self.machine.stop();
                }
            }
            Event::FillDisk(_) if self.stopping_since.is_some() => {}
            Event::FillDisk(bytes) => {
                let world = &mut self.machine.world;
                let disk_bytes_max = world.disk().used_bytes() + bytes;
                world.set_faults(Faults { disk_bytes_max, ..world.faults().clone() });
            }
            Event::FreeDisk => self.free_disk(),
            Event::JumpClock(ms) => self.machine.world.jump_wall(ms),
            Event::Reset => self.reset_random_connection(),
            Event::Move => self.move_partitions(),
            Event::SwitchCompression => self.switch_compression(),
            Event::DeleteRecords => self.delete_records(),
            Event::List => self.queue_listings(),
            Event::CreateTopic => self.create_temporary_topic(),
            Event::DeleteTopic => {
                if let Some(number) = self.temporary_topics.pop() {
                    self.admin.add(&self.oracle, Task::Delete(number));
                }
            }
        }
    }

    /// Lets the administrator check all offsets and topics.
    fn queue_listings(&mut self) {
        for task in [Task::ListEnds, Task::ListStarts, Task::ListTopics] {
            self.admin.add(&self.oracle, task);
        }
    }

    fn create_temporary_topic(&mut self) {
        // There are only two names, so that they are reused.
        self.created += 1;
        let name = format!("passing-{}", self.created % 2);

        let previous = self.oracle.find(&name, millrace_wire::Uuid::ZERO);
        let is_free = previous.is_none_or(|topic| self.oracle.topics[topic].is_being_deleted);
        if is_free && self.stable_count == self.plan.topics.len() && self.admin.is_done() {
            let mut spec = plan::topic(self.plan.seed, &mut self.rng, &name);
            if let Some(bytes) = self.plan.compressed_segment_bytes {
                plan::compress_topic(&mut spec, bytes);
            }
            self.admin.add(&self.oracle, Task::Create(spec));
        }
    }

    fn free_disk(&mut self) {
        let world = &mut self.machine.world;
        world.set_faults(Faults { disk_bytes_max: u64::MAX, ..world.faults().clone() });
    }

    /// Resets the clients, and pauses producers and consumers until the logs have been inspected.
    fn on_power_loss(&mut self) {
        let world = &mut self.machine.world;
        for producer in &mut self.producers {
            producer.on_power_loss(world, &self.oracle);
        }
        for consumer in &mut self.consumers {
            consumer.on_power_loss(world);
        }
        self.admin.on_power_loss(world);
        if let Some(keyed) = &mut self.keyed {
            keyed.on_power_loss(world);
        }
        if let Some(transactional) = &mut self.transactional {
            transactional.on_power_loss(world);
        }

        self.is_inspecting = true;
    }

    fn move_partitions(&mut self) {
        let path = moves::LOG_DIRS[self.rng.index(2)];
        let request = moves::request(
            path,
            self.machine.partitions().filter(|_| self.rng.chance_per_mille(400)),
        );
        let world = &mut self.machine.world;
        Link::connect(world).send(world, &request, 2);
    }

    fn switch_compression(&mut self) {
        let topics = self.plan.topics.iter().map(|topic| topic.name.as_str());
        for topic in topics.chain(self.plan.transactions.map(|_| LEDGER_TOPIC)) {
            let codec = if self.rng.chance_per_mille(800) { "zstd" } else { "none" };
            let lag_ms = self.rng.below(8).pow(2).to_string();
            let mut settings = vec![(compression::CODEC, codec), (compression::LAG_MS, &lag_ms)];
            if topic == LEDGER_TOPIC {
                settings.push(("internal.segment.bytes", "400"));
            }

            let world = &mut self.machine.world;
            Link::connect(world).send(world, &requests::alter_topic(topic, &settings), 1);
        }
    }

    fn reset_random_connection(&mut self) {
        let links = self.producers.iter().map(Producer::link);
        let links = links.chain(self.consumers.iter().map(Consumer::link));
        let links: Vec<_> = links.flatten().map(Link::client).collect();
        if !links.is_empty() {
            let client = links[self.rng.index(links.len())];
            self.machine.world.break_connection(client);
        }
    }

    fn delete_records(&mut self) {
        let topic_partitions = self.oracle.topic_partitions();
        if topic_partitions.is_empty() {
            return;
        }

        let tp = topic_partitions[self.rng.index(topic_partitions.len())];
        let acked_end = self.oracle.partition(tp).acked_end();
        let offset = self.rng.between(0, acked_end.unsigned_abs()).cast_signed();
        self.admin.add(&self.oracle, Task::DeleteRecords(tp, offset));
    }

    /// Restarts a process that has failed or stopped, and checks that a stop does not take too long.
    fn maybe_restart(&mut self) {
        if let Some(reason) = self.machine.failure().map(str::to_owned) {
            // The broker may end for lack of space or descriptors if it reports that, or after an EIO.
            // The operator then frees the disk and restarts it.
            let is_full = self.is_disk_full() && reason.contains("free space on its disk");
            let lacks_descriptors =
                self.plan.faults.open_exhausted > 0 && reason.contains("LimitNOFILE");
            if is_full || lacks_descriptors || self.has_io_error {
                self.free_disk();
                self.kill();
            } else {
                self.oracle.fail(format!("the broker gave up: {reason}"));
            }
            return;
        }

        let Some(since) = self.stopping_since else { return };
        if self.machine.has_finished() {
            self.stopping_since = None;
            self.machine.restart();
            if self.stops_on_full_disk || self.has_io_error {
                // The process could not write everything, so the stop counts as a kill.
                self.on_kill();
            }
        } else if self.machine.world.time() > since + STOP_MS_MAX * MS {
            self.oracle.fail("a process that was asked to stop does not end");
        }
    }

    fn is_disk_full(&self) -> bool {
        self.machine.world.faults().disk_bytes_max < Faults::none().disk_bytes_max
    }

    /// Enters the next phase if the current one is complete.
    fn advance_phase(&mut self) {
        let time = self.machine.world.time();
        match self.phase {
            Phase::Faulty if time >= self.plan.faults_end && self.stopping_since.is_none() => {
                self.end_faults();
            }
            Phase::Settling if self.is_settled() => {
                self.machine.compare_all_groups();
                self.begin_audit();
            }
            Phase::Audit if self.is_settled() => {
                self.machine.compare_all_groups();
                if let Some(clients) = &self.transactional
                    && let Some(history) = &self.machine.history
                    && let Err(violation) = clients.check(history, self.machine.world.disk())
                {
                    self.oracle.fail(violation);
                }
                self.phase = Phase::Done;
            }
            Phase::Settling | Phase::Audit if time >= self.timeout_until => {
                // A consumer with small fetches and long pauses is slow, so any progress is enough.
                let unfinished = self.unfinished();
                if unfinished == self.last_unfinished {
                    self.oracle.fail(format!("no progress once it was calm: {unfinished}"));
                }
                self.last_unfinished = unfinished;
                self.timeout_until = time + SETTLE_MS_MAX * MS;
            }
            Phase::Faulty | Phase::Settling | Phase::Audit | Phase::Done => {}
        }
    }

    fn end_faults(&mut self) {
        self.phase = Phase::Settling;
        self.next_event = self.plan.events.len();
        // Torn pages stay enabled for the power loss that may precede the audit.
        let torn_page = self.plan.faults.torn_page;
        self.machine.world.set_faults(Faults { torn_page, ..Faults::none() });
        self.machine.world.repair();

        // A log that has hit an I/O error recovers only with a restart.
        self.observe_io_errors();
        if self.has_io_error || self.may_fail_replay && self.machine.has_failed_log() {
            self.machine.kill();
            self.on_kill();
        }

        for producer in &mut self.producers {
            producer.drain();
        }
        self.drain_workloads();
        self.queue_listings();
        self.timeout_until = self.machine.world.time() + SETTLE_MS_MAX * MS;
    }

    /// Lets the compacted topic's client, the transactions and the groups finish their work.
    fn drain_workloads(&mut self) {
        if let Some(keyed) = &mut self.keyed {
            keyed.drain();
        }
        if let Some(transactional) = &mut self.transactional {
            transactional.drain(self.machine.world.time());
        }
        if let Some(groups) = &mut self.groups {
            groups.drain(self.machine.world.time());
        }
    }

    /// Adds a consumer that reads everything, in most runs after another restart.
    fn begin_audit(&mut self) {
        self.phase = Phase::Audit;
        self.timeout_until = self.machine.world.time() + SETTLE_MS_MAX * MS;

        match self.rng.below(4) {
            0 => {}
            1 => {
                self.machine.lose_power();
                self.on_power_loss();
            }
            _ => self.machine.kill(),
        }
        self.drain_workloads();

        let profile = consumer::Profile {
            version: 12,
            session: Session::No,
            wait_ms: 10,
            bytes_min: 0,
            partition_bytes_max: 1 << 20,
            pause_max: MS,
        };
        let topic_partitions = self.oracle.topic_partitions();
        if !topic_partitions.is_empty() {
            let rng = self.rng.fork();
            self.consumers.push(Consumer::new(
                "auditor".to_owned(),
                profile,
                &topic_partitions,
                rng,
            ));
        }
        self.queue_listings();
    }

    /// Whether all clients are done, and no stop, inspection or directory move is pending.
    fn is_settled(&self) -> bool {
        !self.is_inspecting
            && self.stopping_since.is_none()
            && self.admin.is_done()
            && self.producers.iter().all(Producer::is_done)
            && self.keyed.as_ref().is_none_or(Keyed::is_done)
            && self.transactional.as_ref().is_none_or(Transactional::is_done)
            && self.groups.as_ref().is_none_or(Groups::is_done)
            && self.consumers.iter().all(|consumer| consumer.is_done(&self.oracle))
            && moves::entries(self.machine.world.disk(), |name| name.ends_with("-future"))
                .is_empty()
    }

    /// Describes the unfinished work. A change of this text counts as progress.
    fn unfinished(&self) -> String {
        let producers = self.producers.iter().filter(|producer| !producer.is_done()).count();
        let consumers = self.consumers.iter().filter(|consumer| !consumer.is_done(&self.oracle));
        let positions: Vec<_> = consumers.map(Consumer::positions).collect();
        let groups = self.groups.as_ref().filter(|groups| !groups.is_done());

        format!(
            "admin at {:?}, keyed client {:?}, transactions {:?}, groups {:?}, producers {producers}, consumers at {positions:?}, ends {:?}",
            self.admin.task(),
            self.keyed.as_ref().map(Keyed::is_done),
            self.transactional.as_ref().map(Transactional::unfinished),
            groups.map(Groups::unfinished),
            self.oracle
                .topic_partitions()
                .iter()
                .map(|&tp| self.oracle.partition(tp).known_end())
                .collect::<Vec<_>>()
        )
    }
}
