//! One transactional producer process. Other processes may use the same transactional id.

use std::collections::VecDeque;

use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::update_features::UpdateFeaturesRequest;
use millrace_world::Rng;

use super::Habits;
use super::books::{Books, Fate, Meant};
use super::line::{Line, Machines};
use super::step::{Dialect, Reply, Sent, Step};
use super::wire::{self, PARTITIONS, TOPIC, error_of, is_passing};
use crate::plan::{MS, Plant};

#[derive(Debug)]
enum Call {
    Create,
    Begin,
    /// Another `transaction.version`.
    Level,
    /// The first steps that are left: several, if they are batches for one partition.
    Steps(VecDeque<Sent>),
    /// Answers that say nothing: to batches behind a refused one, or to a request that comes late.
    Unheeded(VecDeque<Sent>),
}

/// A transaction that is not ended.
#[derive(Debug)]
struct Open {
    number: u64,
    meant: Meant,
    steps: VecDeque<Step>,
    written: usize,
    /// How often its end was asked for.
    ends: u32,
    /// A batch that was given up, and is still in the network.
    held: Option<Sent>,
}

/// See the file's head.
#[derive(Debug)]
pub(super) struct Process {
    index: usize,
    habits: Habits,
    dialect: Dialect,
    plant: Plant,
    rng: Rng,
    line: Line<Call>,
    /// Id and epoch, once it has begun.
    producer: Option<(i64, i16)>,
    /// What it was before, if it goes on as that.
    before: Option<(i64, i16)>,
    sequences: [i32; PARTITIONS as usize],
    open: Option<Open>,
    /// A request of a transaction that is over, which the network has yet to deliver.
    late: Option<Sent>,
    /// Beginnings as a stranger of which it heard nothing: they may fence it at any time.
    unheard: u32,
    /// When its last two transactions or initializations began, older first, ns. The coordinator's open transaction
    /// is no older than the first, even if a late request has opened it.
    began: [u64; 2],
    is_draining: bool,
    /// What the broker refused last.
    refused: Option<ErrorCode>,
}

impl Process {
    /// One that has not begun.
    pub(super) const fn new(index: usize, habits: Habits, plant: Plant, rng: Rng) -> Self {
        Self {
            index,
            habits,
            dialect: Dialect::V1,
            plant,
            rng,
            line: Line::new(),
            producer: None,
            before: None,
            sequences: [0; PARTITIONS as usize],
            open: None,
            late: None,
            unheard: 0,
            began: [0; 2],
            is_draining: false,
            refused: None,
        }
    }

    pub(super) const fn line(&self) -> &Line<impl std::fmt::Debug + use<>> {
        &self.line
    }

    /// From now on it only finishes what it has begun.
    pub(super) const fn drain(&mut self) {
        self.is_draining = true;
    }

    /// Whether all work is finished.
    pub(super) const fn is_done(&self) -> bool {
        self.is_draining && self.line.requested.is_none() && self.open.is_none()
    }

    /// What is left to be done, in words.
    pub(super) fn unfinished(&self) -> String {
        format!("{:?}, asked {:?}, refused {:?}", self.open, self.line.requested, self.refused)
    }

    /// Handles a power loss of the broker's machine.
    pub(super) fn on_power_loss(&mut self, machines: &mut dyn Machines) {
        self.line.on_power_loss(machines, &mut self.rng);
    }

    /// Runs the client when its wake-up time is reached.
    pub(super) fn on_wake(&mut self, machines: &mut dyn Machines, books: &mut Books) {
        self.line.wake = machines.time() + 1 + self.rng.below(self.habits.pause_max.max(1));
        if !self.is_draining && self.rng.chance(if self.line.requested.is_some() { 3 } else { 15 })
        {
            // If it dies while it waits, what it sent may arrive behind what its successor does.
            if self.line.requested.is_some() {
                self.line.abandon();
            }
            self.forget(books);
        }
        self.line.requested = match self.line.requested.take() {
            None if self.is_done() => None,
            None => Some(self.request(machines, books)),
            Some(Call::Steps(mut sent)) if self.is_followed(sent.len()) => {
                sent.push_back(self.send_step(machines, books, sent.len()));
                Some(Call::Steps(sent))
            }
            Some(requested) => Some(requested),
        };
    }

    /// Whether the step behind so many that are under way is a batch that does not wait for them.
    fn is_followed(&self, sent: usize) -> bool {
        let next = self.open.as_ref().and_then(|open| open.steps.get(sent));
        matches!(next, Some(Step::Write { number: None, .. }))
    }

    /// It begins anew, and what it was doing is over.
    fn forget(&mut self, books: &mut Books) {
        self.before = self.producer.take().filter(|_| self.rng.chance(500));
        if let Some(open) = self.open.take() {
            let may_count = open.ends > 0 && matches!(open.steps.front(), Some(Step::End(true)));
            let fate = if may_count { Fate::Unknown } else { Fate::Aborted };
            books.end(open.number, open.meant, fate);
        }
    }

    fn request(&mut self, machines: &mut dyn Machines, books: &mut Books) -> Call {
        if !books.has_topics {
            self.line.send(machines, &wire::topics(&self.habits), 5);
            return Call::Create;
        }
        if let Some(late) = self.late.take_if(|_| self.rng.chance(400)) {
            self.turn_to(machines, &late.step);
            late.send(machines, &mut self.line);
            return Call::Unheeded(VecDeque::from([late]));
        }
        let levels = if books.newest.is_none() { 600 } else { 20 };
        if self.habits.dialect != Some(Dialect::V2) && self.rng.chance(levels) {
            self.line.send(machines, &wire::level([1, 2][self.rng.index(2)]), 1);
            return Call::Level;
        }
        if self.producer.is_none() {
            self.unheard += u32::from(self.before.is_none());
            self.began = [self.began[1], machines.time()];
            self.line.turn_to(machines, wire::coordinator());
            self.line.send(machines, &wire::begin(self.before, self.habits.timeout_ms), 4);
            return Call::Begin;
        }
        if self.open.is_none() {
            self.open = Some(self.plan(books.begin()));
            self.began = [self.began[1], machines.time()];
        }
        Call::Steps(VecDeque::from([self.send_step(machines, books, 0)]))
    }

    fn turn_to(&mut self, machines: &mut dyn Machines, step: &Step) {
        let partition = match step {
            Step::Write { partition, .. } => (TOPIC, *partition),
            Step::Commit(_) => wire::group_coordinator(self.habits.offsets),
            Step::Add(_) | Step::AddGroup | Step::End(_) => wire::coordinator(),
        };
        self.line.turn_to(machines, partition);
    }

    /// Sends one of the steps that are left.
    fn send_step(&mut self, machines: &mut dyn Machines, books: &Books, at: usize) -> Sent {
        let producer = self.producer.expect("it has begun");
        let open = self.open.as_mut().expect("it has steps");
        let step = open.steps[at].clone();
        open.ends += u32::from(matches!(step, Step::End(_)));
        let is_loose = match (self.plant, &step) {
            (Plant::TornTransaction, Step::Write { .. }) => open.written > 0,
            (Plant::ZombieWrite, Step::Write { .. }) => books.newest != Some(producer),
            (plant, step) => plant == Plant::LooseOffset && matches!(step, Step::Commit(_)),
        };
        if at == 0 {
            self.turn_to(machines, &step);
        }
        if self.is_followed(at + 1) {
            self.line.wake = machines.time() + 1 + (self.rng.below(MS / 2) >> self.rng.below(6));
        }
        let sent = Sent { step, producer, dialect: self.dialect, is_loose };
        sent.send(machines, &mut self.line);
        sent
    }

    /// What a transaction is to be.
    fn plan(&mut self, number: u64) -> Open {
        let rng = &mut self.rng;
        let first = i32::try_from(rng.below(3)).expect("small");
        let partitions = (0..PARTITIONS).map(|index| (first + index) % PARTITIONS);
        let partitions: Vec<i32> = partitions.take(1 + rng.index(self.sequences.len())).collect();
        let has_offset = self.habits.offsets.is_some() && rng.chance(600);
        let committed = rng.chance(650);
        let adds = matches!(self.dialect, Dialect::V1 | Dialect::Old);
        let mut steps = VecDeque::new();
        steps.extend(adds.then(|| Step::Add(partitions.clone())));
        for &partition in &partitions {
            let next = &mut self.sequences[partition.unsigned_abs() as usize];
            for batch in 0..if rng.chance(250) { 4 } else { 1 } {
                let number = (batch == 0).then_some(number);
                steps.push_back(Step::Write { partition, sequence: *next, number });
                *next += 1;
            }
        }
        // Nothing tells a late batch of the mixed dialect from the first of the next transaction.
        let gives_up = !committed && self.dialect != Dialect::Mixed && rng.chance(400);
        let held = steps.pop_back_if(|_| gives_up).zip(self.producer);
        let dialect = self.dialect;
        let held = held.map(|(step, producer)| Sent { step, producer, dialect, is_loose: false });
        steps.extend((has_offset && adds).then_some(Step::AddGroup));
        steps.extend(has_offset.then_some(Step::Commit(number)));
        steps.push_back(Step::End(committed));
        Open { number, meant: Meant { partitions, has_offset }, steps, written: 0, ends: 0, held }
    }

    /// Handles incoming data or a closed connection.
    pub(super) fn on_news(
        &mut self,
        machines: &mut dyn Machines,
        books: &mut Books,
    ) -> Result<(), String> {
        let time = machines.time();
        while let Some((frame, link, requested)) = self.line.receive(machines) {
            match requested {
                Call::Create => {
                    let topics = link.take::<CreateTopicsRequest>(&frame)?.topics;
                    let there = [0, ErrorCode::TopicAlreadyExists.code()];
                    books.has_topics |= topics.iter().all(|it| there.contains(&it.error_code));
                    self.line.rest(time, &mut self.rng);
                }
                Call::Level => {
                    let reply = link.take::<UpdateFeaturesRequest>(&frame)?;
                    let codes = reply.results.iter().map(|it| it.error_code);
                    let refusal = ErrorCode::InvalidUpdateVersion.code();
                    if codes.chain([reply.error_code]).any(|code| code == refusal) {
                        return Err(format!("transaction.version does not change: {reply:?}"));
                    }
                }
                Call::Begin => {
                    let response = link.take::<InitProducerIdRequest>(&frame)?;
                    let given = (response.producer_id, response.producer_epoch);
                    self.on_begun(time, books, error_of(response.error_code)?, given)?;
                }
                Call::Unheeded(mut sent) => {
                    sent.pop_front().ok_or("nothing was sent")?.reply(link, &frame)?;
                    self.line.requested = (!sent.is_empty()).then_some(Call::Unheeded(sent));
                }
                Call::Steps(mut sent) => {
                    let first = sent.pop_front().ok_or("nothing was sent")?;
                    let Reply { error, given } = first.reply(link, &frame)?;
                    let rest = (!sent.is_empty()).then_some(sent);
                    if error.is_none() || error == ErrorCode::DuplicateSequenceNumber {
                        self.line.requested = rest.map(Call::Steps);
                        self.on_done(books, first, given)?;
                    } else {
                        self.line.requested = rest.map(Call::Unheeded);
                        self.on_refused(time, books, &first.step, error)?;
                    }
                }
            }
        }
        self.line.see_end(machines, &mut self.rng);
        Ok(())
    }

    fn become_known_as(&mut self, books: &mut Books, given: (i64, i16)) -> Result<(), String> {
        self.producer = Some(given);
        self.sequences = [0; PARTITIONS as usize];
        books.on_given(self.index, given)
    }

    fn on_begun(
        &mut self,
        time: u64,
        books: &mut Books,
        error: ErrorCode,
        given: (i64, i16),
    ) -> Result<(), String> {
        self.unheard -= u32::from(self.before.is_none());
        if error.is_none() {
            let any = [Dialect::V1, Dialect::Old, Dialect::V2, Dialect::Mixed][self.rng.index(4)];
            self.dialect = self.habits.dialect.unwrap_or(any);
            return self.become_known_as(books, given);
        }
        if is_passing(error) {
            self.line.rest(time, &mut self.rng);
            return Ok(());
        }
        let has_rivals = self.habits.processes > 1 || self.unheard > 0;
        match self.before.take() {
            Some(_) if has_rivals => Ok(()),
            before => Err(format!("it cannot begin as {before:?}: {}", error.name())),
        }
    }

    /// The first step of the transaction is done.
    fn on_done(
        &mut self,
        books: &mut Books,
        sent: Sent,
        given: Option<(i64, i16)>,
    ) -> Result<(), String> {
        let open = self.open.as_mut().ok_or("nothing was open")?;
        open.steps.pop_front();
        open.written += usize::from(matches!(sent.step, Step::Write { .. }));
        let Step::End(committed) = sent.step else { return Ok(()) };
        let open = self.open.take().ok_or("nothing was open")?;
        books.end(open.number, open.meant, if committed { Fate::Committed } else { Fate::Aborted });
        if let Some(given) = given {
            if given == sent.producer {
                return Err(format!("it is to go on as {given:?}, which its end has fenced"));
            }
            // Only KIP-890 tells an end that comes twice from that of the next transaction.
            self.late = open.held.or_else(|| self.rng.chance(300).then_some(sent));
            return self.become_known_as(books, given);
        }
        if open.held.is_some() || self.dialect == Dialect::Mixed {
            // Its sequences have a gap (KIP-360), or nothing else would part its transactions.
            (self.late, self.before) = (open.held, self.producer.take());
        }
        Ok(())
    }

    /// What passes is asked again. After the rest the transaction is over, and was not committed, unless
    /// somebody else has ended the process behind an answer that got lost.
    fn on_refused(
        &mut self,
        time: u64,
        books: &mut Books,
        step: &Step,
        error: ErrorCode,
    ) -> Result<(), String> {
        self.refused = Some(error);
        if is_passing(error) {
            self.line.rest(time, &mut self.rng);
            return Ok(());
        }
        // Any other code is one that real clients do not survive.
        let is_last = self.producer.is_some_and(|(id, _)| id == wire::OLD_PRODUCER);
        let is_over = error == ErrorCode::InvalidProducerEpoch
            || error == ErrorCode::ProducerFenced && !matches!(step, Step::Write { .. })
            || error == ErrorCode::InvalidProducerIdMapping && is_last;
        if !is_over {
            return Err(format!("{} by {:?} in {:?}", error.name(), self.dialect, self.open));
        }
        let is_alone = self.habits.processes == 1 && self.unheard == 0;
        let is_in_time =
            time - self.began[0] < u64::from(self.habits.timeout_ms.unsigned_abs()) * MS;
        // A single broker may lose an epoch with its power, and its clock may jump.
        if is_alone && is_in_time && self.habits.replicas > 1 {
            return Err(format!(
                "{} without a successor or a timeout in {:?}",
                error.name(),
                self.open
            ));
        }
        if let Some(open) = self.open.take_if(|open| is_alone || open.ends < 2) {
            books.end(open.number, open.meant, Fate::Aborted);
        }
        self.forget(books);
        if self.habits.processes > 1 {
            // Whoever took its place is to get on.
            self.line.wake = time + self.rng.between(2, 60) * self.habits.pause_max;
        }
        Ok(())
    }
}
