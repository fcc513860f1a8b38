//! The client's requests. Each is retried until it succeeds, and its response is checked.

use bytes::Bytes;
use millrace_engine::batch::MAGIC_AT;
use millrace_engine::{
    BatchBuilder, BatchFlags, BatchIter, BatchSpec, ProducerId, ProducerStamp, RecordIter,
};
use millrace_net::messages::create_topics::CreatableTopic;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use millrace_net::messages::produce::ProduceRequest;
use millrace_net::{ErrorCode, Request};
use millrace_requests as requests;

use super::model::{EARLY_MS, KeyedRecord, is_aborted};
use super::{COMPACTED, Checked, READ_UNCOMMITTED, Run, TIERED};
use crate::cluster::script::{Script, Target, unless};
use crate::cluster::topics::assigned_topic;
use crate::consumer::{EARLIEST, LATEST, MAX_TIMESTAMP};

/// The ids of the transactional producers. Producer 0 is only idempotent.
pub(super) const TRANSACTIONAL: [i64; 2] = [1, 2];

impl Run {
    /// Sends a request on a new connection. Returns `None` if the node dies first.
    pub fn call_node<R: Request>(
        &mut self,
        node: usize,
        request: &R,
        version: i16,
    ) -> Checked<Option<R::Response>> {
        Script::call_node(self, node, request, version)
    }

    /// Returns the machine that leads a topic, or else the first.
    pub fn leader(&self, topic: &str) -> usize {
        Target::Leader(topic, 0).node(&self.cluster)
    }

    /// Starts the cluster, and creates both topics on its last `replicas` nodes.
    pub fn begin(&mut self, replicas: usize) -> Checked {
        self.wait_for_replicas()?;
        // This creates the coordinators' topic, without which transactional writes are rejected.
        let find = requests::find_coordinator(requests::TRANSACTION_KEY, "sim");
        self.execute(Target::Leader(TIERED, 0), &find, 3)?;
        self.create_topics(replicas)
    }

    /// Creates those of the two topics that do not exist.
    pub fn create_topics(&mut self, replicas: usize) -> Checked {
        let nodes = (0..self.cluster.terms.nodes).rev().take(replicas);
        // A follower that is away for longer than this misses tombstones, with or without a tier.
        let tombstone_ms = if nodes.len() == 1 { "1500" } else { "86400000" };
        let min_isr = if nodes.len() == 3 { "2" } else { "1" };

        for (name, own) in [
            (TIERED, [("remote.storage.enable", "true"), ("local.retention.bytes", "300")]),
            (COMPACTED, [("cleanup.policy", "compact"), ("delete.retention.ms", tombstone_ms)]),
        ] {
            let shared = [
                ("internal.segment.bytes", if name == TIERED { "900" } else { "300" }),
                ("min.insync.replicas", min_isr),
                ("file.delete.delay.ms", "0"),
            ];
            let topic = CreatableTopic {
                configs: requests::topic_configs(&[&own[..], &shared].concat()),
                ..assigned_topic(name, [nodes.clone()])
            };
            self.ensure_topic(Target::Leader(name, 0), topic)?;
        }

        self.wait_for_replicas()
    }

    /// Changes settings of the tiered topic. Returns the message if the controller rejects them.
    pub fn configure(&mut self, settings: &[(&str, &str)]) -> Checked<Option<String>> {
        self.configure_topic(TIERED, settings)
    }

    /// Changes a topic's settings. Returns the error message if the broker rejects them as invalid.
    pub fn configure_topic(
        &mut self,
        topic: &str,
        settings: &[(&str, &str)],
    ) -> Checked<Option<String>> {
        if let Some((_, bytes)) = settings.iter().find(|(name, _)| *name == "retention.bytes") {
            self.model.retention_bytes = bytes.parse().ok();
            self.model.apply_retention();
        }

        let request = requests::alter_topic(topic, settings);
        let mut response = self.retry(Target::Leader(TIERED, 0), &request, 1, |response| {
            let code = unless(ErrorCode::InvalidConfig, response.responses[0].error_code);
            unless(ErrorCode::PolicyViolation, code)
        })?;
        let result = response.responses.remove(0);
        Ok(if result.error_code == 0 { None } else { result.error_message })
    }

    /// Allows the tiered topic to lose the records below `offset`.
    pub fn allow_deletion(&mut self, offset: i64) {
        self.model.deletable = self.model.deletable.max(offset);
    }

    /// Appends batches and markers of random producers. Timestamps rise, but not strictly.
    pub fn produce(&mut self, count: usize) -> Checked {
        for _ in 0..count {
            let producer = self.rng().below(3).cast_signed();
            let timestamp = EARLY_MS + self.end() + self.rng().below(30).cast_signed();
            if self.model.open_transaction(producer).is_some() && self.rng().chance_per_mille(700) {
                self.end_transaction(producer)?;
            } else {
                // A replica that has forgotten a transactional producer would reject its sequence.
                let producer = if self.model.may_forget(producer) { 0 } else { producer };
                self.produce_batch(producer, timestamp)?;
            }
        }
        Ok(())
    }

    /// Appends one batch of a producer from 0 to 2.
    pub fn produce_batch(&mut self, id: i64, timestamp: i64) -> Checked {
        let producer = ProducerStamp {
            id: ProducerId(id),
            epoch: 0,
            base_sequence: self.model.next_sequence(id),
        };
        let flags =
            BatchFlags { transactional: TRANSACTIONAL.contains(&id), ..BatchFlags::default() };
        let mut builder = BatchBuilder::new(BatchSpec { flags, producer, ..BatchSpec::default() });
        for _ in 0..self.rng().between(1, 3) {
            let value = self.rng().word().to_be_bytes().repeat(self.rng().index(10));
            builder.append(timestamp, Some(&[]), Some(&value), &[]);
        }
        let batch = builder.build().expect("it is not compressed");

        let offset = self.append(TIERED, &batch, flags.transactional)?;
        self.read_up_to(offset + 1)?;

        // The broker sets the offset and the leader epoch, which precede the magic byte.
        if self.model.batches_from(offset)[0].bytes[MAGIC_AT..] != batch[MAGIC_AT..] {
            return Err(format!("offset {offset} has another batch than the acknowledged one"));
        }
        Ok(())
    }

    /// Appends values and tombstones to the compacted topic.
    pub fn produce_keyed(&mut self, count: usize) -> Checked {
        for _ in 0..count {
            let [key, value, ..] = self.rng().word().to_be_bytes();
            // There are five keys, and a quarter of the records are tombstones.
            let key = key % 5;
            let value = (value % 4 > 0).then_some(value);

            let base_sequence = i32::try_from(self.model.keyed.len()).expect("there are few");
            let producer = ProducerStamp { id: ProducerId(0), epoch: 0, base_sequence };
            let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
            builder.append(EARLY_MS, Some(&[key]), value.as_ref().map(std::slice::from_ref), &[]);

            let batch = builder.build().expect("it is not compressed");
            let is_transactional = false;
            let offset = self.append(COMPACTED, &batch, is_transactional)?;
            self.model.keyed.push((offset, key, value));
        }
        Ok(())
    }

    /// Writes a batch, and returns its base offset.
    fn append(&mut self, topic: &str, batch: &Bytes, is_transactional: bool) -> Checked<i64> {
        let request = ProduceRequest {
            transactional_id: is_transactional.then(|| "sim".to_owned()),
            ..requests::produce(topic, 0, batch.clone(), 2_000)
        };
        let response = self.execute(Target::Leader(topic, 0), &request, 9)?;
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    /// Ends all open transactions.
    pub fn end_transactions(&mut self) -> Checked {
        TRANSACTIONAL.into_iter().try_for_each(|producer| self.end_transaction(producer))
    }

    /// Writes the marker as a coordinator would.
    fn end_transaction(&mut self, producer_id: i64) -> Checked {
        let Some(first) = self.model.open_transaction(producer_id) else { return Ok(()) };
        let request = requests::write_marker(TIERED, 0, producer_id, !is_aborted(first));
        self.execute(Target::Leader(TIERED, 0), &request, 1)?;
        self.catch_up()
    }

    /// Adds the markers at the end of the log to the model.
    pub(super) fn catch_up(&mut self) -> Checked {
        let end = self.list_offset(TIERED, LATEST)?;
        self.read_up_to(end)
    }

    fn read_up_to(&mut self, end: i64) -> Checked {
        while self.end() < end {
            let records = self.fetch_records(TIERED, self.end())?;
            self.model.extend(&records)?;
        }
        Ok(())
    }

    /// Fetches from the leader until it returns records.
    pub fn fetch_records(&mut self, topic: &str, offset: i64) -> Checked<Bytes> {
        self.until(&format!("offset {offset} of {topic} is read"), |run| {
            let data =
                run.fetch(run.leader(topic), &[(topic, offset)], 1 << 20, READ_UNCOMMITTED)?.pop();
            Ok(data.and_then(|data| data.records).filter(|records| !records.is_empty()))
        })
    }

    /// Fetches once from each topic and offset in `from`, with `read_committed` isolation if
    /// `is_committed`. Returns nothing if the node is down.
    pub fn fetch(
        &mut self,
        node: usize,
        from: &[(&str, i64)],
        max_bytes: i32,
        is_committed: bool,
    ) -> Checked<Vec<PartitionData>> {
        let topics = from.iter().map(|&(topic, fetch_offset)| {
            let partition =
                FetchPartition { fetch_offset, partition_max_bytes: 1 << 20, ..Default::default() };
            FetchTopic {
                topic: topic.to_owned(),
                partitions: vec![partition],
                ..Default::default()
            }
        });
        let request = FetchRequest {
            max_wait_ms: 100,
            min_bytes: 1,
            max_bytes,
            isolation_level: is_committed.into(),
            session_epoch: -1,
            topics: topics.collect(),
            ..Default::default()
        };

        let Some(response) = self.call_node(node, &request, 12)? else { return Ok(Vec::new()) };
        Ok(response.responses.into_iter().flat_map(|topic| topic.partitions).collect())
    }

    /// Fetches once from any replica, and checks the result. Returns the next offset to read.
    pub fn read(&mut self, offset: i64) -> Checked<i64> {
        let leader = self.leader(TIERED);
        let nodes = self.cluster.terms.nodes;
        let node = if self.rng().chance_per_mille(300) { self.rng().index(nodes) } else { leader };
        let max_bytes = 100 << self.rng().index(6);
        let is_committed = self.rng().chance_per_mille(700);
        let Some(data) = self.fetch(node, &[(TIERED, offset)], max_bytes, is_committed)?.pop()
        else {
            return Ok(offset);
        };

        // A follower or a deposed leader may lag, so only the leader's error proves a deletion.
        let is_out_of_range = data.error_code == ErrorCode::OffsetOutOfRange.code()
            && node == leader
            && node == self.leader(TIERED);
        if is_out_of_range && offset >= self.model.deletable
            || data.log_start_offset > self.model.deletable
        {
            return Err(format!(
                "records within retention are deleted: {data:?} for offset {offset}"
            ));
        }

        if is_committed {
            self.model.check_aborted(&data)?;
        }
        self.model.check_records(offset, data.records.as_deref().unwrap_or_default())
    }

    /// Reads the whole tiered topic, which must have no open transaction, and checks ListOffsets.
    pub fn read_all(&mut self) -> Checked {
        let mut offset = self.list_offset(TIERED, EARLIEST)?.max(self.model.deletable);
        while offset < self.end() {
            offset = self.until("a remote read succeeds", |run| {
                let next = run.read(offset)?;
                Ok((next > offset).then_some(next))
            })?;
        }

        self.check_timestamp_search(self.model.timestamp_near(self.end() / 2))?;
        // The reversal makes the first of several equal timestamps win.
        let largest =
            self.model.batches.iter().rev().max_by_key(|batch| batch.header.max_timestamp);
        let expected = largest.map_or(-1, |batch| batch.header.base_offset.0);
        if expected >= self.model.deletable && self.list_offset(TIERED, MAX_TIMESTAMP)? != expected
        {
            return Err(format!("the largest timestamp is not found at offset {expected}"));
        }
        Ok(())
    }

    /// Returns the offset, key and value of every record of the compacted topic.
    pub(super) fn read_keyed(&mut self, end: i64) -> Checked<Vec<KeyedRecord>> {
        let mut keyed = Vec::new();
        let mut offset = 0;
        while offset < end {
            for batch in BatchIter::new(&self.fetch_records(COMPACTED, offset)?) {
                let records = RecordIter::new(batch.records(), batch.header.record_count).flatten();
                keyed.extend(records.filter_map(|record| {
                    Some((
                        batch.header.base_offset.0,
                        record.key?[0],
                        record.value.map(|value| value[0]),
                    ))
                }));
                offset = batch.header.next_offset().0;
            }
        }
        Ok(keyed)
    }

    /// Returns the offset for a timestamp, or for one of the special values.
    pub fn list_offset(&mut self, topic: &str, timestamp: i64) -> Checked<i64> {
        let request = requests::list_offsets(topic, 0, timestamp);
        Ok(self.execute(Target::Leader(topic, 0), &request, 11)?.topics[0].partitions[0].offset)
    }

    /// Checks a search by time. A record that may be deleted may also be skipped.
    pub fn check_timestamp_search(&mut self, timestamp: i64) -> Checked {
        let listed = self.list_offset(TIERED, timestamp)?;
        let first_from = |offset: i64| {
            let batch = self
                .model
                .batches_from(offset)
                .iter()
                .find(|batch| batch.header.max_timestamp >= timestamp);
            batch.map_or(-1, |batch| batch.header.base_offset.0.max(offset))
        };

        if !(0..=self.model.deletable).any(|start| first_from(start) == listed) {
            return Err(format!(
                "timestamp {timestamp} is found at offset {listed}, not {}",
                first_from(0)
            ));
        }
        Ok(())
    }

    /// Deletes the records below `offset`.
    pub fn delete_records(&mut self, offset: i64) -> Checked {
        self.allow_deletion(offset);

        let request = requests::delete_records(TIERED, 0, offset, 1_000);
        self.execute(Target::Leader(TIERED, 0), &request, 1).map(drop)
    }
}
