//! One transactional producer process. Other processes may use the same transactional id.

use std::collections::VecDeque;

use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::update_features::UpdateFeaturesRequest;
use millrace_world::Rng;

use super::Profile;
use super::connection::{Connection, Machines};
use super::outcomes::{Fate, Intent, Outcomes};
use super::step::{Dialect, Reply, Sent, Step};
use super::wire::{self, PARTITIONS, TOPIC, is_transient};
use crate::link::error_of;
use crate::plan::{MS, Plant};

#[derive(Debug)]
enum Call {
    Create,
    Begin,
    /// A change of `transaction.version`.
    Level,
    /// The next steps of the transaction. There are several if they are batches for one partition.
    Steps(VecDeque<Sent>),
    /// These responses are ignored: they follow a rejected batch or belong to a delayed request.
    Ignored(VecDeque<Sent>),
}

/// A transaction that is not ended.
#[derive(Debug)]
struct Open {
    number: u64,
    meant: Intent,
    steps: VecDeque<Step>,
    written: usize,
    /// The number of EndTxn requests that were sent.
    ends: u32,
    /// A batch that was given up, and is still in the network.
    held: Option<Sent>,
}

/// A transactional producer that crashes and restarts.
#[derive(Debug)]
pub(super) struct Process {
    index: usize,
    profile: Profile,
    dialect: Dialect,
    plant: Plant,
    rng: Rng,
    connection: Connection<Call>,
    /// The producer id and epoch, once the process is initialized.
    producer: Option<(i64, i16)>,
    /// The previous id and epoch, if the next initialization presents them.
    previous_producer: Option<(i64, i16)>,
    sequences: [i32; PARTITIONS as usize],
    open: Option<Open>,
    /// A request of a transaction that is over, which the network has yet to deliver.
    late: Option<Sent>,
    /// The number of initializations without a previous id that got no response. Each may still
    /// fence the process.
    pending_inits: u32,
    /// When the latest transaction or initialization began, in ns.
    began: u64,
    /// When the one before began. The coordinator's open transaction is no older than this, even if a
    /// late request has opened it.
    previously_began: u64,
    is_draining: bool,
    /// The error of the last rejected step.
    refused: Option<ErrorCode>,
}

impl Process {
    pub(super) const fn new(index: usize, profile: Profile, plant: Plant, rng: Rng) -> Self {
        Self {
            index,
            profile,
            dialect: Dialect::V1,
            plant,
            rng,
            connection: Connection::new(),
            producer: None,
            previous_producer: None,
            sequences: [0; PARTITIONS as usize],
            open: None,
            late: None,
            pending_inits: 0,
            began: 0,
            previously_began: 0,
            is_draining: false,
            refused: None,
        }
    }

    pub(super) const fn connection(&self) -> &Connection<impl std::fmt::Debug + use<>> {
        &self.connection
    }

    /// Lets the process finish its open transaction, and start no other.
    pub(super) const fn drain(&mut self) {
        self.is_draining = true;
    }

    /// Whether all work is finished.
    pub(super) const fn is_done(&self) -> bool {
        self.is_draining && self.connection.in_flight.is_none() && self.open.is_none()
    }

    /// Describes the unfinished work, for diagnostics.
    pub(super) fn unfinished(&self) -> String {
        format!(
            "{:?}, asked {:?}, refused {:?}",
            self.open, self.connection.in_flight, self.refused
        )
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss(&mut self, machines: &mut dyn Machines) {
        self.connection.on_power_loss(machines, &mut self.rng);
    }

    /// Runs the client when its wake-up time is reached.
    pub(super) fn on_wake(&mut self, machines: &mut dyn Machines, outcomes: &mut Outcomes) {
        self.connection.wake = machines.time() + 1 + self.rng.below(self.profile.pause_max.max(1));

        let crash_rate = if self.connection.in_flight.is_some() { 3 } else { 15 };
        if !self.is_draining && self.rng.chance_per_mille(crash_rate) {
            // A request in flight may arrive after those of the restarted process.
            if self.connection.in_flight.is_some() {
                self.connection.abandon();
            }
            self.restart(outcomes);
        }

        self.connection.in_flight = match self.connection.in_flight.take() {
            None if self.is_done() => None,
            None => Some(self.request(machines, outcomes)),
            Some(Call::Steps(mut sent)) if self.is_pipelined(sent.len()) => {
                sent.push_back(self.send_step(machines, outcomes, sent.len()));
                Some(Call::Steps(sent))
            }
            Some(in_flight) => Some(in_flight),
        };
    }

    /// Whether the step at this position is a filler batch, which does not wait for earlier responses.
    fn is_pipelined(&self, position: usize) -> bool {
        let next = self.open.as_ref().and_then(|open| open.steps.get(position));
        matches!(next, Some(Step::Write { number: None, .. }))
    }

    /// Abandons the open transaction, and makes the process initialize again.
    fn restart(&mut self, outcomes: &mut Outcomes) {
        let previous = self.producer.take();
        self.previous_producer =
            if previous.is_some() && self.rng.chance_per_mille(500) { previous } else { None };

        if let Some(open) = self.open.take() {
            // A commit that was sent may have taken effect.
            let may_count = open.ends > 0 && matches!(open.steps.front(), Some(Step::End(true)));
            let fate = if may_count { Fate::Unknown } else { Fate::Aborted };
            outcomes.end(open.number, open.meant, fate);
        }
    }

    /// Sends the next request: the topics' creation, sometimes a delayed request or a change of
    /// `transaction.version`, then InitProducerId or the transaction's next step.
    fn request(&mut self, machines: &mut dyn Machines, outcomes: &mut Outcomes) -> Call {
        if !outcomes.has_topics {
            self.connection.send(machines, &wire::create_topics_request(&self.profile), 5);
            return Call::Create;
        }

        if self.late.is_some()
            && self.rng.chance_per_mille(400)
            && let Some(late) = self.late.take()
        {
            self.route_to(machines, &late.step);
            late.send(machines, &mut self.connection);
            return Call::Ignored(VecDeque::from([late]));
        }

        let level_change_rate = if outcomes.newest.is_none() { 600 } else { 20 };
        if self.profile.dialect != Some(Dialect::V2) && self.rng.chance_per_mille(level_change_rate)
        {
            self.connection.send(machines, &wire::version_request([1, 2][self.rng.index(2)]), 1);
            return Call::Level;
        }

        if self.producer.is_none() {
            // Without a previous id, this request may fence the process until it gets a response.
            self.pending_inits += u32::from(self.previous_producer.is_none());
            self.previously_began = std::mem::replace(&mut self.began, machines.time());
            let (topic, index) = wire::coordinator();
            self.connection.route_to(machines, topic, index);
            self.connection.send(
                machines,
                &wire::init_request(self.previous_producer, self.profile.timeout_ms),
                4,
            );
            return Call::Begin;
        }

        if self.open.is_none() {
            self.open = Some(self.plan(outcomes.begin()));
            self.previously_began = std::mem::replace(&mut self.began, machines.time());
        }
        Call::Steps(VecDeque::from([self.send_step(machines, outcomes, 0)]))
    }

    fn route_to(&mut self, machines: &mut dyn Machines, step: &Step) {
        let (topic, index) = match step {
            Step::Write { partition, .. } => (TOPIC, *partition),
            Step::Commit(_) => wire::group_coordinator(self.profile.offsets),
            Step::Add(_) | Step::AddGroup | Step::End(_) => wire::coordinator(),
        };
        self.connection.route_to(machines, topic, index);
    }

    /// Sends the open transaction's remaining step at `position`. A position above 0 is a pipelined
    /// batch, which uses the connection of the step before it.
    fn send_step(
        &mut self,
        machines: &mut dyn Machines,
        outcomes: &Outcomes,
        position: usize,
    ) -> Sent {
        let producer = self.producer.expect("it has begun");
        let open = self.open.as_mut().expect("it has steps");
        let step = open.steps[position].clone();
        open.ends += u32::from(matches!(step, Step::End(_)));
        // These planted bugs send a record or an offset outside its transaction.
        let is_loose = match (self.plant, &step) {
            (Plant::TornTransaction, Step::Write { .. }) => open.written > 0,
            (Plant::ZombieWrite, Step::Write { .. }) => outcomes.newest != Some(producer),
            (plant, step) => plant == Plant::LooseOffset && matches!(step, Step::Commit(_)),
        };

        if position == 0 {
            self.route_to(machines, &step);
        }
        if self.is_pipelined(position + 1) {
            // The next batch follows within half a millisecond, and often much sooner.
            self.connection.wake =
                machines.time() + 1 + (self.rng.below(MS / 2) >> self.rng.below(6));
        }

        let sent = Sent { step, producer, dialect: self.dialect, is_loose };
        sent.send(machines, &mut self.connection);
        sent
    }

    /// Draws the steps of a new transaction.
    fn plan(&mut self, number: u64) -> Open {
        let rng = &mut self.rng;
        let first = i32::try_from(rng.below(3)).expect("small");
        let partitions = (0..PARTITIONS).map(|index| (first + index) % PARTITIONS);
        let partitions: Vec<i32> = partitions.take(1 + rng.index(self.sequences.len())).collect();
        let has_offset = self.profile.offsets.is_some() && rng.chance_per_mille(600);
        let committed = rng.chance_per_mille(650);
        let adds_explicitly = matches!(self.dialect, Dialect::V1 | Dialect::Old);

        let mut steps = VecDeque::new();
        if adds_explicitly {
            steps.push_back(Step::Add(partitions.clone()));
        }
        for &partition in &partitions {
            let next = &mut self.sequences[partition.unsigned_abs() as usize];
            let batch_count = if rng.chance_per_mille(250) { 4 } else { 1 };
            for batch in 0..batch_count {
                // Only the first batch has the transaction's number. The others are fillers.
                let number = (batch == 0).then_some(number);
                steps.push_back(Step::Write { partition, sequence: *next, number });
                *next += 1;
            }
        }

        // An aborting producer may give up its last batch, which then arrives after the abort. In
        // the mixed dialect, that batch would look like the first of the next transaction.
        let gives_up = !committed && self.dialect != Dialect::Mixed && rng.chance_per_mille(400);
        let mut held = None;
        if gives_up
            && let Some(step) = steps.pop_back()
            && let Some(producer) = self.producer
        {
            held = Some(Sent { step, producer, dialect: self.dialect, is_loose: false });
        }

        if has_offset {
            if adds_explicitly {
                steps.push_back(Step::AddGroup);
            }
            steps.push_back(Step::Commit(number));
        }
        steps.push_back(Step::End(committed));
        Open { number, meant: Intent { partitions, has_offset }, steps, written: 0, ends: 0, held }
    }

    /// Handles incoming data or a closed connection.
    pub(super) fn on_readable(
        &mut self,
        machines: &mut dyn Machines,
        outcomes: &mut Outcomes,
    ) -> Result<(), String> {
        let time = machines.time();
        while let Some((frame, link, in_flight)) = self.connection.receive(machines) {
            match in_flight {
                Call::Create => {
                    let topics = link.take::<CreateTopicsRequest>(&frame)?.topics;
                    let successes = [0, ErrorCode::TopicAlreadyExists.code()];
                    outcomes.has_topics |=
                        topics.iter().all(|topic| successes.contains(&topic.error_code));
                    self.connection.back_off(time, &mut self.rng);
                }
                Call::Level => {
                    let reply = link.take::<UpdateFeaturesRequest>(&frame)?;
                    let codes = reply.results.iter().map(|result| result.error_code);
                    let refusal = ErrorCode::InvalidUpdateVersion.code();
                    if codes.chain([reply.error_code]).any(|code| code == refusal) {
                        return Err(format!("transaction.version does not change: {reply:?}"));
                    }
                }
                Call::Begin => {
                    let response = link.take::<InitProducerIdRequest>(&frame)?;
                    let issued = (response.producer_id, response.producer_epoch);
                    self.on_initialized(time, outcomes, error_of(response.error_code)?, issued)?;
                }
                Call::Ignored(mut sent) => {
                    sent.pop_front().ok_or("nothing was sent")?.reply(link, &frame)?;
                    if !sent.is_empty() {
                        self.connection.in_flight = Some(Call::Ignored(sent));
                    }
                }
                Call::Steps(mut sent) => {
                    let first = sent.pop_front().ok_or("nothing was sent")?;
                    let Reply { error, issued } = first.reply(link, &frame)?;
                    let remaining = if sent.is_empty() { None } else { Some(sent) };
                    if error.is_none() || error == ErrorCode::DuplicateSequenceNumber {
                        self.connection.in_flight = remaining.map(Call::Steps);
                        self.on_step_done(outcomes, first, issued)?;
                    } else {
                        self.connection.in_flight = remaining.map(Call::Ignored);
                        self.on_refused(time, outcomes, &first.step, error)?;
                    }
                }
            }
        }

        self.connection.drop_if_closed(machines, &mut self.rng);
        Ok(())
    }

    fn adopt_identity(
        &mut self,
        outcomes: &mut Outcomes,
        issued: (i64, i16),
    ) -> Result<(), String> {
        self.producer = Some(issued);
        self.sequences = [0; PARTITIONS as usize];
        outcomes.on_issued(self.index, issued)
    }

    /// Handles an InitProducerId response, in which `issued` is the producer id and epoch.
    fn on_initialized(
        &mut self,
        time: u64,
        outcomes: &mut Outcomes,
        error: ErrorCode,
        issued: (i64, i16),
    ) -> Result<(), String> {
        self.pending_inits -= u32::from(self.previous_producer.is_none());
        if error.is_none() {
            let random =
                [Dialect::V1, Dialect::Old, Dialect::V2, Dialect::Mixed][self.rng.index(4)];
            self.dialect = self.profile.dialect.unwrap_or(random);
            return self.adopt_identity(outcomes, issued);
        }
        if is_transient(error) {
            self.connection.back_off(time, &mut self.rng);
            return Ok(());
        }

        // Only another initialization can have fenced the previous identity. The retry omits it.
        let has_rivals = self.profile.processes > 1 || self.pending_inits > 0;
        match self.previous_producer.take() {
            Some(_) if has_rivals => Ok(()),
            previous_producer => {
                Err(format!("it cannot begin as {previous_producer:?}: {}", error.name()))
            }
        }
    }

    /// Handles the success of the transaction's next step.
    /// With KIP-890, `issued` is the new producer id and epoch from an EndTxn response.
    fn on_step_done(
        &mut self,
        outcomes: &mut Outcomes,
        sent: Sent,
        issued: Option<(i64, i16)>,
    ) -> Result<(), String> {
        let open = self.open.as_mut().ok_or("nothing was open")?;
        open.steps.pop_front();
        open.written += usize::from(matches!(sent.step, Step::Write { .. }));
        let Step::End(committed) = sent.step else { return Ok(()) };

        let open = self.open.take().ok_or("nothing was open")?;
        outcomes.end(
            open.number,
            open.meant,
            if committed { Fate::Committed } else { Fate::Aborted },
        );
        if let Some(issued) = issued {
            if issued == sent.producer {
                return Err(format!("it is to go on as {issued:?}, which its end has fenced"));
            }
            // Only KIP-890 can distinguish a repeated EndTxn from that of the next transaction.
            self.late = open.held;
            if self.late.is_none() && self.rng.chance_per_mille(300) {
                self.late = Some(sent);
            }
            return self.adopt_identity(outcomes, issued);
        }

        if open.held.is_some() || self.dialect == Dialect::Mixed {
            // A new epoch is needed: the sequences have a gap (KIP-360), or nothing else would
            // separate the transactions.
            self.late = open.held;
            self.previous_producer = self.producer.take();
        }
        Ok(())
    }

    /// Retries after a transient error. Any other means that the transaction is aborted, unless an
    /// earlier EndTxn lost its response and another process has fenced this one since.
    fn on_refused(
        &mut self,
        time: u64,
        outcomes: &mut Outcomes,
        step: &Step,
        error: ErrorCode,
    ) -> Result<(), String> {
        self.refused = Some(error);
        if is_transient(error) {
            self.connection.back_off(time, &mut self.rng);
            return Ok(());
        }

        // Only a fencing error is acceptable here, because real clients survive no other.
        let may_exhaust_epochs = self.producer.is_some_and(|(id, _)| id == wire::OLD_PRODUCER);
        let is_fenced = error == ErrorCode::InvalidProducerEpoch
            || error == ErrorCode::ProducerFenced && !matches!(step, Step::Write { .. })
            || error == ErrorCode::InvalidProducerIdMapping && may_exhaust_epochs;
        if !is_fenced {
            return Err(format!("{} by {:?} in {:?}", error.name(), self.dialect, self.open));
        }

        let is_alone = self.profile.processes == 1 && self.pending_inits == 0;
        let is_in_time =
            time - self.previously_began < u64::from(self.profile.timeout_ms.unsigned_abs()) * MS;
        // A single broker may lose an epoch with its power, and its clock may jump.
        if is_alone && is_in_time && self.profile.replicas > 1 {
            return Err(format!(
                "{} without a successor or a timeout in {:?}",
                error.name(),
                self.open
            ));
        }

        if let Some(open) = self.open.take_if(|open| is_alone || open.ends < 2) {
            outcomes.end(open.number, open.meant, Fate::Aborted);
        }
        self.restart(outcomes);
        if self.profile.processes > 1 {
            // The pause lets the successor make progress.
            self.connection.wake = time + self.rng.between(2, 60) * self.profile.pause_max;
        }
        Ok(())
    }
}
