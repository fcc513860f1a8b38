//! The scripted client's requests. Each is retried until it succeeds.

use bytes::Bytes;
use millrace_net::ErrorCode;
use millrace_net::messages::fetch::FetchRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;

use super::Run;
use crate::cluster::REPLICAS;
use crate::cluster::script::{Script as _, Target};
use crate::cluster::tier::{Checked, EARLY_MS};

const PROBED: &str = "probed";
const PROBED_PARTITIONS: i32 = 2;
const GROUP: &str = "probes";

/// Builds a batch of one record.
pub(super) fn batch(key: u64, value: &[u8]) -> Bytes {
    requests::single_record(EARLY_MS, Some(&key.to_be_bytes()), Some(value))
}

/// Builds a request that writes a batch with `acks=all`.
pub(super) fn produce_request(topic: &str, index: i32, batch: Bytes) -> ProduceRequest {
    requests::produce(topic, index, batch, 30_000)
}

pub(super) fn fetch_request(topic: &str, partition: i32, fetch_offset: i64) -> FetchRequest {
    requests::fetch(topic, partition, fetch_offset, 1 << 10)
}

impl Run {
    pub(super) fn create_replicated_topic(&mut self, name: &str, num_partitions: i32) -> Checked {
        let replicas = i16::try_from(REPLICAS).expect("there are few");
        self.ensure_topic(
            Target::Node(0),
            requests::topic(name, num_partitions, replicas, &[("min.insync.replicas", "2")]),
        )
    }

    /// Creates the probed topic and the offsets topic.
    pub(super) fn prepare_probes(&mut self) -> Checked {
        self.create_replicated_topic(PROBED, PROBED_PARTITIONS)?;
        self.execute(Target::Node(0), &requests::find_coordinator(requests::GROUP_KEY, GROUP), 3)
            .map(drop)
    }

    /// Writes and reads a record in each probed partition, and commits an offset.
    pub(super) fn probe(&mut self) -> Checked {
        for index in 0..PROBED_PARTITIONS {
            let offset =
                self.write(Target::Leader(PROBED, index), PROBED, index, batch(0, b"probe"))?;
            self.read(PROBED, index, offset)?;
        }
        self.commit()
    }

    /// Writes a batch with `acks=all`, and returns its offset.
    pub(super) fn write(
        &mut self,
        target: Target<'_>,
        topic: &str,
        index: i32,
        batch: Bytes,
    ) -> Checked<i64> {
        let response = self.execute(target, &produce_request(topic, index, batch), 9)?;
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    pub(super) fn read(
        &mut self,
        topic: &'static str,
        partition: i32,
        fetch_offset: i64,
    ) -> Checked {
        let request = fetch_request(topic, partition, fetch_offset);
        self.retry(Target::Leader(topic, partition), &request, 12, |response| {
            let data = &response.responses[0].partitions[0];
            if data.error_code == 0 && data.records.as_ref().is_none_or(Bytes::is_empty) {
                ErrorCode::OffsetNotAvailable.code()
            } else {
                data.error_code
            }
        })
        .map(drop)
    }

    fn commit(&mut self) -> Checked {
        let coordinator = Target::Leader("__consumer_offsets", 0);
        self.execute(coordinator, &requests::commit_offset(GROUP, PROBED, 0, 0), 8).map(drop)
    }
}
