//! Measures end-to-end latency. Each record is produced, acknowledged and consumed before the next
//! is sent.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use millrace_client::error_name;
use millrace_engine::{BatchBuilder, BatchIter, BatchSpec, Header, OpenBatch};
use millrace_load::rng::Rng;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_uring::sys;

use crate::run::Target;
use crate::run::broker::Broker;

/// The records to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Records {
    /// The number of records.
    pub count: u64,
    /// The acks setting: 1 or -1 (all).
    pub acks: i16,
    /// The size of a record's value in bytes.
    pub value_bytes: usize,
    /// The size of a record's key in bytes. By default, records have no key.
    pub key_bytes: Option<usize>,
    /// The number of headers per record.
    pub headers: usize,
    /// The size of a header's key in bytes.
    pub header_key_bytes: usize,
    /// The size of a header's value in bytes, or `None` for null.
    pub header_value_bytes: Option<usize>,
}

/// How long a record may take to arrive.
const TIMEOUT: Duration = Duration::from_mins(1);
/// The limit on the decompressed size of a batch.
const BODY_BYTES_MAX: usize = 256 << 20;
/// The ListOffsets timestamp of a log's end.
const LATEST: i64 = -1;
/// The replication factor that selects the broker's default.
const DEFAULT_REPLICAS: i16 = -1;

/// Sends the records through partition 0 of `topic`, creating the topic if necessary. Returns each
/// record's time from send to receipt in ns, and also passes it to `on_record` with the record's
/// number.
pub fn end_to_end(
    target: &Target,
    topic: &str,
    records: Records,
    mut on_record: impl FnMut(u64, u64),
) -> Result<Vec<u64>> {
    ensure!(
        [1, -1].contains(&records.acks),
        "acks must be 1 or all, because the latency includes the acknowledgement"
    );

    let mut broker = Broker::connect(&target.bootstrap, &target.security)?;
    if broker.topic(topic)?.is_none() {
        broker.create_topic(topic, 1, DEFAULT_REPLICAS, &[])?;
    }

    let leader =
        broker.await_topic(topic)?.leaders[0].clone().context("partition 0 has no leader")?;
    let mut producer = Broker::connect(&leader, &target.security)?;
    let mut consumer = Broker::connect(&leader, &target.security)?;
    let ends = consumer.offsets(topic, &[0], LATEST)?;
    let (_, mut next_offset) =
        *ends.first().context("cannot find the end offset of partition 0")?;

    let mut rng = Rng::new(0x6532_6500);
    let mut letters = |bytes: usize| {
        let letter = || b'A' + u8::try_from(rng.below(26)).unwrap_or(0);
        std::iter::repeat_with(letter).take(bytes).collect::<Vec<u8>>()
    };

    let mut times = Vec::new();
    for number in 0..records.count {
        let key = records.key_bytes.map(&mut letters);
        let value = letters(records.value_bytes);
        let header =
            |_| (letters(records.header_key_bytes), records.header_value_bytes.map(&mut letters));
        let headers: Vec<(Vec<u8>, Option<Vec<u8>>)> = (0..records.headers).map(header).collect();
        let headers = headers.iter().map(|(key, value)| Header { key, value: value.as_deref() });

        let mut batch = BatchBuilder::new(BatchSpec::default());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let headers: Vec<Header<'_>> = headers.collect();
        batch.append(i64::try_from(now.as_millis())?, key.as_deref(), Some(&value), &headers);
        let records_bytes = batch.build()?;

        let started = sys::mono().0;
        produce(&mut producer, topic, records.acks, records_bytes)?;
        next_offset = consume(&mut consumer, topic, next_offset, &value)?;
        let elapsed = sys::mono().0 - started;

        times.push(elapsed);
        on_record(number, elapsed);
    }
    Ok(times)
}

fn produce(broker: &mut Broker, topic: &str, acks: i16, records: bytes::Bytes) -> Result<()> {
    let partition = PartitionProduceData { index: 0, records: Some(records) };
    let request = ProduceRequest {
        transactional_id: None,
        acks,
        timeout_ms: 30_000,
        topic_data: vec![TopicProduceData {
            name: topic.to_owned(),
            partition_data: vec![partition],
            ..TopicProduceData::default()
        }],
    };

    let response = broker.call(&request, 12)?;
    let response = response.responses.first().and_then(|topic| topic.partition_responses.first());
    let code = response.context("the response does not include the partition")?.error_code;
    ensure!(code == 0, "produce failed: {}", error_name(code));
    Ok(())
}

/// Fetches at `from` until the record arrives, and returns the next offset.
fn consume(broker: &mut Broker, topic: &str, from: i64, value: &[u8]) -> Result<i64> {
    let started = sys::mono().0;
    while Duration::from_nanos(sys::mono().0 - started) < TIMEOUT {
        let records = broker.fetch(topic, 0, from)?;
        let Some(view) = BatchIter::new(&records).next() else { continue };
        let open = OpenBatch::open(&view, BODY_BYTES_MAX)?;
        let first = open.records().next().context("received an empty batch")??;
        ensure!(
            first.record.value == Some(value),
            "received a different record than was sent; check that no other client writes to the topic"
        );
        return Ok(view.header.next_offset().0);
    }
    bail!("the record did not arrive within {} s", TIMEOUT.as_secs())
}
