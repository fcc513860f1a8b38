//! One record after the other: written, acknowledged, read again. The next one leaves when the last has come.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use millrace_engine::{BatchBuilder, BatchIter, BatchSpec, Header, OpenBatch};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_uring::sys;

use crate::load::Noise;
use crate::run::Target;
use crate::run::broker::{Broker, name_of};

/// What is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Records {
    /// How many.
    pub count: u64,
    /// 1 or -1.
    pub acks: i16,
    /// Bytes of the value.
    pub value_bytes: usize,
    /// Bytes of the key; without one, records have none.
    pub key_bytes: Option<usize>,
    /// Headers of each record.
    pub headers: usize,
    /// Bytes of a header's key.
    pub header_key_bytes: usize,
    /// Bytes of a header's value; `None` for null.
    pub header_value_bytes: Option<usize>,
}

/// How long a record may take to come.
const TIMEOUT: Duration = Duration::from_mins(1);
/// What a batch may unpack to, bytes.
const BODY_BYTES_MAX: usize = 256 << 20;

/// Sends the records through partition 0 of `topic`, which is made if there is none, and returns how long each took
/// from before it was sent until it was read, ns.
///
/// - `on_record`: called with each record's number and time.
pub fn end_to_end(
    target: &Target,
    topic: &str,
    records: Records,
    mut on_record: impl FnMut(u64, u64),
) -> Result<Vec<u64>> {
    ensure!(
        [1, -1].contains(&records.acks),
        "acks is 1 or all: the time includes the acknowledgement"
    );
    let mut broker = Broker::connect(&target.bootstrap, &target.security)?;
    if broker.topic(topic)?.is_none() {
        broker.create_topic(topic, 1, -1, &[])?;
    }
    let leader =
        broker.await_topic(topic)?.leaders[0].clone().context("partition 0 has no leader")?;
    let mut producer = Broker::connect(&leader, &target.security)?;
    let mut consumer = Broker::connect(&leader, &target.security)?;
    let ends = consumer.offsets(topic, &[0], -1)?;
    let mut next = ends.first().context("no end of partition 0")?.1;
    let mut noise = Noise::new(0x6532_6500);
    let mut messages = |bytes: usize| {
        let message = || b'A' + u8::try_from(noise.below(26)).unwrap_or(0);
        std::iter::repeat_with(message).take(bytes).collect::<Vec<u8>>()
    };
    let mut times = Vec::new();
    for number in 0..records.count {
        let (key, value) = (records.key_bytes.map(&mut messages), messages(records.value_bytes));
        let header =
            |_| (messages(records.header_key_bytes), records.header_value_bytes.map(&mut messages));
        let headers: Vec<(Vec<u8>, Option<Vec<u8>>)> = (0..records.headers).map(header).collect();
        let headers = headers.iter().map(|(key, value)| Header { key, value: value.as_deref() });
        let mut batch = BatchBuilder::new(BatchSpec::default());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let headers: Vec<Header<'_>> = headers.collect();
        batch.append(i64::try_from(now.as_millis())?, key.as_deref(), Some(&value), &headers);
        let records_bytes = batch.build()?;
        let begun = sys::mono().0;
        produce(&mut producer, topic, records.acks, records_bytes)?;
        next = consume(&mut consumer, topic, next, &value)?;
        let took = sys::mono().0 - begun;
        times.push(took);
        on_record(number, took);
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
    let code = response.context("an answer without the partition")?.error_code;
    ensure!(code == 0, "producing: {}", name_of(code));
    Ok(())
}

/// Reads from an offset on until the record has come, and returns the offset behind it.
fn consume(broker: &mut Broker, topic: &str, from: i64, value: &[u8]) -> Result<i64> {
    let begun = sys::mono().0;
    while Duration::from_nanos(sys::mono().0 - begun) < TIMEOUT {
        let records = broker.fetch(topic, 0, from)?;
        let Some(view) = BatchIter::new(&records).next() else { continue };
        let open = OpenBatch::open(&view, BODY_BYTES_MAX)?;
        let first = open.records().next().context("an empty batch")??;
        ensure!(
            first.record.value == Some(value),
            "another record came than the one that was sent: does somebody else write to the topic?"
        );
        return Ok(view.header.next_offset().0);
    }
    bail!("the record did not come within {} s", TIMEOUT.as_secs())
}
