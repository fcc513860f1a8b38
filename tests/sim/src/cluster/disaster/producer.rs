//! An idempotent and a transactional producer, whose ids come from the cluster.

use std::collections::BTreeMap;

use millrace_engine::{BatchBuilder, BatchFlags, BatchSpec, ProducerId, ProducerStamp};
use millrace_net::messages::end_txn::EndTxnRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;

use super::admin::TRANSACTIONS;
use super::ledger::{Ledger, Policy, Record};
use super::site::{Side, Site};
use super::{Checked, Topic};
use crate::cluster::script::Script as _;
use crate::cluster::tier::EARLY_MS;
use crate::record::RecordId;

const TRANSACTIONAL_ID: &str = "writer";
const TRANSACTION_TIMEOUT_MS: i32 = 15_000;
const KEYS: u8 = 8;

/// Returns a record's value. A tombstone has none, so the timestamp holds the id too.
pub(super) fn value_of(id: u32) -> Vec<u8> {
    let value_bytes = 24;
    RecordId { producer: 0, number: id }.value(value_bytes)
}

/// One epoch of a producer id.
struct Session {
    side: Side,
    transactional_id: Option<String>,
    id: i64,
    epoch: i16,
    sequences: BTreeMap<Topic, i32>,
}

impl Session {
    /// Gets an id. This also aborts the open transaction of a transactional producer.
    fn begin(site: &mut Site, side: Side, transactional_id: Option<&str>) -> Checked<Self> {
        site.find_coordinator(side, TRANSACTIONS)?;
        let request = InitProducerIdRequest {
            transactional_id: transactional_id.map(str::to_owned),
            transaction_timeout_ms: TRANSACTION_TIMEOUT_MS,
            ..Default::default()
        };
        let response = site.execute(side.leader(TRANSACTIONS), &request, 5)?;

        Ok(Self {
            side,
            transactional_id: request.transactional_id,
            id: response.producer_id,
            epoch: response.producer_epoch,
            sequences: BTreeMap::new(),
        })
    }

    /// Writes one batch, and returns its records.
    fn send(&mut self, site: &mut Site, ledger: &mut Ledger, topic: Topic) -> Checked<Vec<Record>> {
        let sequence = self.sequences.entry(topic).or_default();
        let producer =
            ProducerStamp { id: ProducerId(self.id), epoch: self.epoch, base_sequence: *sequence };
        let flags =
            BatchFlags { transactional: self.transactional_id.is_some(), ..BatchFlags::default() };
        let mut batch = BatchBuilder::new(BatchSpec { flags, producer, ..BatchSpec::default() });

        let mut records = Vec::new();
        for offset in 0..site.rng().between(1, 3).cast_signed() {
            let id = ledger.new_id();
            let key = site.rng().word().to_be_bytes()[0] % KEYS;
            let is_tombstone =
                ledger.policy(topic) == Policy::Compacted && site.rng().chance_per_mille(200);
            let value = (!is_tombstone).then(|| value_of(id));
            // The timestamp carries the record's id, because a tombstone has no value.
            batch.append(EARLY_MS + i64::from(id), Some(&[key]), value.as_deref(), &[]);
            records.push(Record { id, offset, key, is_tombstone });
            *sequence += 1;
        }

        let bytes = batch.build().expect("an uncompressed batch always builds");
        let request = ProduceRequest {
            transactional_id: self.transactional_id.clone(),
            ..requests::produce(topic, 0, bytes, 2_000)
        };
        let response = site.execute(self.side.leader(topic), &request, 12)?;

        for record in &mut records {
            record.offset += response.responses[0].partition_responses[0].base_offset;
        }
        site.trace(format_args!("{topic} has {records:?} of {producer:?}"));
        Ok(records)
    }

    fn end_transaction(&mut self, site: &mut Site, committed: bool) -> Checked {
        let request = EndTxnRequest {
            transactional_id: TRANSACTIONAL_ID.to_owned(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            committed,
        };
        let response = site
            .retry(self.side.leader(TRANSACTIONS), &request, 5, |response| response.error_code)?;
        site.trace(format_args!("{request:?} has succeeded"));

        // EndTxn version 5 returns a new epoch, in which the sequence numbers restart.
        self.id = response.producer_id;
        self.epoch = response.producer_epoch;
        self.sequences.clear();
        Ok(())
    }
}

/// The two producers of one cluster.
pub(super) struct Producers {
    side: Side,
    idempotent: Option<Session>,
    transactional: Option<Session>,
    committed_count: u64,
}

impl Producers {
    pub(super) const fn new(side: Side) -> Self {
        Self { side, idempotent: None, transactional: None, committed_count: 0 }
    }

    pub(super) const fn committed_count(&self) -> u64 {
        self.committed_count
    }

    pub(super) fn restart(&mut self) {
        self.idempotent = None;
        self.transactional = None;
    }

    /// Starts the transactional producer, so that its coordinator ends the transaction that it knows.
    pub(super) fn initialize(&mut self, site: &mut Site) -> Checked {
        self.transactional_session(site).map(drop)
    }

    /// Writes batches to the topics, and then commits or aborts a transaction.
    pub(super) fn write(
        &mut self,
        site: &mut Site,
        ledger: &mut Ledger,
        topics: &[Topic],
    ) -> Checked {
        for _ in 0..site.rng().between(1, 2) {
            self.resume(site, ledger, topics)?;
        }

        let session = self.transactional_session(site)?;
        let mut batches = Vec::new();
        for &topic in topics {
            batches.push((topic, session.send(site, ledger, topic)?));
        }

        let commits = site.rng().chance_per_mille(600);
        session.end_transaction(site, commits)?;

        if commits {
            self.committed_count += 1;
            for (topic, records) in batches {
                let is_transaction = true;
                ledger.acknowledge(topic, &records, is_transaction);
            }
        }
        Ok(())
    }

    /// Aborts an abandoned transaction, and writes a batch to each topic.
    pub(super) fn resume(
        &mut self,
        site: &mut Site,
        ledger: &mut Ledger,
        topics: &[Topic],
    ) -> Checked {
        // Starting the transactional session aborts the transaction that the last one left open.
        self.transactional_session(site)?;
        let session = match &mut self.idempotent {
            Some(session) => session,
            empty => empty.insert(Session::begin(site, self.side, None)?),
        };

        for &topic in topics {
            let records = session.send(site, ledger, topic)?;
            let is_transaction = false;
            ledger.acknowledge(topic, &records, is_transaction);
        }
        Ok(())
    }

    /// Lets the transactional producer crash after its first batch.
    pub(super) fn abandon_transaction(
        &mut self,
        site: &mut Site,
        ledger: &mut Ledger,
        topics: &[Topic],
    ) -> Checked {
        let topic = topics[site.rng().index(topics.len())];
        self.transactional_session(site)?.send(site, ledger, topic)?;
        self.transactional = None;
        Ok(())
    }

    fn transactional_session(&mut self, site: &mut Site) -> Checked<&mut Session> {
        Ok(match &mut self.transactional {
            Some(session) => session,
            empty => empty.insert(Session::begin(site, self.side, Some(TRANSACTIONAL_ID))?),
        })
    }
}
