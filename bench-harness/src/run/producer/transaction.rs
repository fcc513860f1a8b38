//! The transactions of one producer, which run one after another:
//!
//! - `Taking` accepts records until the record limit or the time limit is reached.
//! - `Flushing` waits until all batches are acknowledged.
//! - `Ending` waits for the coordinator's response to the commit.
//!
//! The protocol is that of KIP-890: a batch adds its partition to the transaction, and the commit
//! response carries the next epoch. Until the previous transaction has completed everywhere, the
//! first batches of the next one are rejected and retried, as in any client.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_uring::sys::Poller;

use super::lane::Sent;
use crate::run::broker::{Broker, CLIENT_ID, name_of};
use crate::run::link::Link;
use crate::run::shared::Shared;

/// The versions of KIP-890.
pub(super) const PRODUCE_VERSION: i16 = 12;
const END_VERSION: i16 = 5;
/// How long a coordinator may take to be there.
const TIMEOUT: Duration = Duration::from_mins(1);
/// Kafka: `transaction.timeout.ms`.
const TIMEOUT_MS: i32 = 60_000;

/// See the file's head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Taking,
    Flushing,
    Ending,
}

/// See the file's head.
pub(super) struct Transaction {
    /// Its name at the coordinator.
    pub(super) id: String,
    producer_id: i64,
    epoch: i16,
    /// By partition: the first sequence of the next batch.
    sequences: Vec<i32>,
    /// To the coordinator.
    link: Link,
    state: State,
    /// Records in it, how many it may have, and when the first came, ns.
    records: u64,
    records_max: u64,
    begun_ns: u64,
    /// Batches that were begun and are not answered.
    pending: usize,
    /// Batches that are in the log, and count once they are committed.
    written: Vec<Sent>,
    /// Whether a batch was refused, so that it has to be aborted.
    is_corrupted: bool,
}

/// How a transaction ended.
pub(super) struct Ended {
    pub(super) batches: Vec<Sent>,
    pub(super) is_committed: bool,
}

impl Transaction {
    /// Finds the coordinator of producer number `producer` and logs in there.
    pub(super) fn begin(shared: &Shared, producer: usize) -> Result<Self> {
        let id = format!("millrace-bench-{:08x}-{producer}", shared.run);
        let bootstrap = shared.leaders.map().brokers.join(",");
        let find = FindCoordinatorRequest {
            key: id.clone(),
            key_type: 1,
            coordinator_keys: vec![id.clone()],
        };
        let init = InitProducerIdRequest {
            transactional_id: Some(id.clone()),
            transaction_timeout_ms: TIMEOUT_MS,
            producer_id: -1,
            producer_epoch: -1,
        };
        let begun = Instant::now();
        let mut broker = Broker::connect(&bootstrap, &shared.security)?;
        loop {
            // Its topic is made by who looks for it first, so it may take a while.
            let found = broker.call(&find, 4)?;
            let found = found.coordinators.first().filter(|one| one.error_code == 0);
            if let Some(found) = found {
                let address = format!("{}:{}", found.host, found.port);
                let response = Broker::connect(&address, &shared.security)?.call(&init, 4)?;
                if response.error_code == 0 {
                    let link = Link::open(&address, &shared.security)?;
                    let has_both = link.versions.of::<ProduceRequest>(PRODUCE_VERSION)?
                        == PRODUCE_VERSION
                        && link.versions.of::<EndTxnRequest>(END_VERSION)? == END_VERSION;
                    ensure!(
                        has_both,
                        "transactions require a broker that supports KIP-890 (Kafka 4.0 or later)"
                    );
                    return Ok(Self {
                        id,
                        producer_id: response.producer_id,
                        epoch: response.producer_epoch,
                        sequences: vec![0; shared.from.len()],
                        link,
                        state: State::Taking,
                        records: 0,
                        records_max: shared.plan.transaction_records_max(),
                        begun_ns: 0,
                        pending: 0,
                        written: Vec::new(),
                        is_corrupted: false,
                    });
                }
                ensure!(
                    begun.elapsed() < TIMEOUT,
                    "cannot get a producer ID: {}",
                    name_of(response.error_code)
                );
            }
            ensure!(begun.elapsed() < TIMEOUT, "cannot find the transaction coordinator");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Has the poller watch the coordinator's connection, which `data` names.
    pub(super) fn watch(&self, poller: &Poller, data: u64) -> Result<()> {
        Ok(self.link.watch(poller, data)?)
    }

    /// Whether records may be added.
    pub(super) fn is_taking(&self) -> bool {
        self.state == State::Taking && self.records < self.records_max
    }

    /// Whether it is time to end it: it has records, and either as many as it may or is as old as that, ns.
    pub(super) fn is_full(&self, now: u64, age_max: u64) -> bool {
        let is_old = now.saturating_sub(self.begun_ns) >= age_max;
        self.state == State::Taking
            && self.records > 0
            && (self.records >= self.records_max || is_old)
    }

    /// Whether there is none right now.
    pub(super) fn is_idle(&self) -> bool {
        self.state == State::Taking && self.records == 0
    }

    /// Gives back what is in the log and was not committed in time.
    pub(super) fn give_up(&mut self) -> Vec<Sent> {
        std::mem::take(&mut self.written)
    }

    /// Takes no more records until the next one.
    pub(super) fn flush(&mut self) {
        assert!(self.state == State::Taking, "{:?} is flushed", self.state);
        self.state = State::Flushing;
    }

    /// A record was added; with it perhaps a batch was begun.
    pub(super) fn add(&mut self, now: u64, batches: usize) {
        if self.records == 0 {
            self.begun_ns = now;
        }
        self.records += 1;
        self.pending += batches;
    }

    /// Who writes the next batch of a partition, which has so many records.
    pub(super) fn stamp(&mut self, partition: usize, records: usize) -> ProducerStamp {
        let base_sequence = self.sequences[partition];
        let next = i64::from(base_sequence) + records as i64;
        // They begin anew behind the largest number.
        self.sequences[partition] = i32::try_from(next & i64::from(i32::MAX)).unwrap_or(0);
        ProducerStamp { id: ProducerId(self.producer_id), epoch: self.epoch, base_sequence }
    }

    /// A batch is in the log.
    pub(super) fn wrote(&mut self, batch: Sent) {
        self.pending -= 1;
        self.written.push(batch);
    }

    /// A batch was refused.
    pub(super) fn corrupt(&mut self) {
        self.pending -= 1;
        self.is_corrupted = true;
    }

    /// Asks the coordinator to end it, once all batches are answered.
    pub(super) fn maybe_end(&mut self, poller: &Poller, data: u64) -> Result<()> {
        if self.state == State::Flushing && self.pending == 0 {
            self.state = State::Ending;
            self.request(poller, data)?;
        }
        Ok(())
    }

    fn request(&mut self, poller: &Poller, data: u64) -> Result<()> {
        let request = EndTxnRequest {
            transactional_id: self.id.clone(),
            producer_id: self.producer_id,
            producer_epoch: self.epoch,
            committed: !self.is_corrupted,
        };
        self.link.queue(request_frame(&request, END_VERSION, 0, Some(CLIENT_ID)));
        Ok(self.link.flush(poller, data)?)
    }

    /// Serves the coordinator's connection. `Some` when it has ended the transaction.
    pub(super) fn serve(&mut self, poller: &Poller, data: u64) -> Result<Option<Ended>> {
        self.link.flush(poller, data)?;
        loop {
            if let Some(frame) = self.link.frame()? {
                let (_, response) = read_response::<EndTxnRequest>(frame, END_VERSION)
                    .map_err(|error| anyhow::anyhow!("cannot decode a response: {error}"))?;
                return self.take_response(&response, poller, data);
            } else if !self.link.receive()? {
                return Ok(None);
            }
        }
    }

    fn take_response(
        &mut self,
        response: &EndTxnResponse,
        poller: &Poller,
        data: u64,
    ) -> Result<Option<Ended>> {
        match ErrorCode::from_code(response.error_code) {
            Some(ErrorCode::None) => {}
            Some(ErrorCode::ConcurrentTransactions | ErrorCode::CoordinatorLoadInProgress) => {
                self.request(poller, data)?;
                return Ok(None);
            }
            Some(_) | None => bail!("cannot end a transaction: {}", name_of(response.error_code)),
        }
        if (self.producer_id, self.epoch) != (response.producer_id, response.producer_epoch) {
            (self.producer_id, self.epoch) = (response.producer_id, response.producer_epoch);
            self.sequences.fill(0);
        }
        let is_committed = !std::mem::take(&mut self.is_corrupted);
        (self.state, self.records) = (State::Taking, 0);
        Ok(Some(Ended { batches: std::mem::take(&mut self.written), is_committed }))
    }
}
