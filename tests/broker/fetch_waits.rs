//! A fetch with `min_bytes` waits until that much data is available, and no longer.

use millrace_engine::ProducerStamp;
use millrace_net::messages::fetch::{FetchRequest, FetchResponse};

use crate::support::{Broker, Connection, FETCH_VERSION, batch, fetch_request};

/// Longer than the client's read timeout, so a fetch that waits until its deadline fails the test.
const WAIT_MS: i32 = 600_000;
/// The approximate size of a batch.
const BATCH_BYTES: i32 = 100_000;

fn produce(connection: &mut Connection, partition: i32, count: usize) {
    for _ in 0..count {
        let records = batch(ProducerStamp::default(), [vec![7_u8; 100_000]]);
        connection.append("t", partition, records);
    }
}

fn fetch_with_min_bytes(min_bytes: i32, partitions: &[i32], offset: i64) -> FetchRequest {
    FetchRequest { min_bytes, ..fetch_request("t", partitions, offset, WAIT_MS) }
}

fn record_bytes(response: &FetchResponse) -> usize {
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    partitions.map(|partition| partition.records.as_ref().map_or(0, bytes::Bytes::len)).sum()
}

#[test]
fn a_lagging_consumer_never_waits() {
    let broker = Broker::temporary(&["--shards", "2"]);
    let mut connection = broker.connect();
    // Each segment has room for ten of the batches.
    connection.create_topic("t", 4, &[("segment.bytes", "1048576")]);
    for partition in 0..4 {
        produce(&mut connection, partition, 16);
    }

    // One read stops at the end of a segment, but the later segments count towards `min_bytes`.
    let mut query = |request| connection.request::<FetchRequest>(&request, FETCH_VERSION).unwrap();
    for offset in [0, 8, 9] {
        assert!(
            record_bytes(&query(fetch_with_min_bytes(5 * BATCH_BYTES, &[0], offset))) > 0,
            "from {offset}"
        );
    }

    // The data of all partitions is added up.
    assert!(record_bytes(&query(fetch_with_min_bytes(60 * BATCH_BYTES, &[0, 1, 2, 3], 0))) > 0);

    // The broker does not wait for more than the partition's or the response's size limit.
    let mut request = fetch_with_min_bytes(10 * BATCH_BYTES, &[0], 0);
    request.topics[0].partitions[0].partition_max_bytes = 2 * BATCH_BYTES;
    assert!(record_bytes(&query(request)) > 0);
    let request = FetchRequest {
        max_bytes: 2 * BATCH_BYTES,
        ..fetch_with_min_bytes(10 * BATCH_BYTES, &[0], 0)
    };
    assert!(record_bytes(&query(request)) > 0);
    assert!(broker.stop());
}

#[test]
fn a_caught_up_consumer_gets_a_response_once_min_bytes_are_available() {
    let broker = Broker::temporary(&["--shards", "2"]);
    let mut writer = broker.connect();
    writer.create_topic("t", 2, &[]);
    produce(&mut writer, 0, 3);

    let mut reader = broker.connect();
    reader.send(&fetch_with_min_bytes(8 * BATCH_BYTES, &[0, 1], 0), FETCH_VERSION).unwrap();
    produce(&mut writer, 1, 10);

    let response = reader.receive::<FetchRequest>(FETCH_VERSION).unwrap();
    assert!(record_bytes(&response) >= 800_000, "{} bytes", record_bytes(&response));
    assert!(broker.stop());
}
