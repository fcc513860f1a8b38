//! Waiting fetches are served from memory, and idle shards help with decompression.

use millrace_engine::{BatchBuilder, BatchSpec, Codec, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::fetch::FetchRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_replication::random::Random;
use millrace_requests as requests;

use crate::support::{
    Broker, FETCH_VERSION, PRODUCE_VERSION, backends, batch, fetch_request, now_ms,
    produce_request, wait_until,
};

const TOPIC: &str = "logs";
const TWO_SHARDS: [&str; 2] = ["--shards", "2"];

#[test]
fn a_waiting_fetch_on_any_shard_gets_a_small_append_from_memory_on_each_driver() {
    for backend in backends() {
        let directory = tempfile::tempdir().unwrap();
        let arguments = [&TWO_SHARDS[..], &["--io-backend", backend]].concat();
        let broker = Broker::start(directory.path(), &arguments);
        let mut producer = broker.connect();
        let mut consumer = broker.connect();
        producer.create_topic(TOPIC, 2, &[]);

        for partition in 0..2 {
            for (offset, bytes) in (0..).zip([100, 15_000, 30_000, 100]) {
                let request = fetch_request(TOPIC, &[partition], offset, 60_000);
                consumer.send(&request, FETCH_VERSION).unwrap();
                wait_until("the fetch waits", || broker.metric("millrace_fetch_waiters") == 1);

                let records = batch(ProducerStamp::default(), [vec![7; bytes]]);
                let request = produce_request(TOPIC, partition, records.clone());
                producer.request(&request, PRODUCE_VERSION).unwrap();

                let response = consumer.receive::<FetchRequest>(FETCH_VERSION).unwrap();
                let fetched = response.responses[0].partitions[0].records.clone().unwrap();
                // The broker sets the base offset and the leader epoch, within the first 16 bytes.
                assert_eq!(fetched[..8], offset.to_be_bytes());
                assert_eq!(fetched[16..], records[16..]);
            }
        }
        // In each of the two partitions, all appends except the one of 30,000 bytes are small.
        broker.await_metric("millrace_fetches_from_memory_total", 6);
    }
}

#[test]
fn another_shard_validates_compressed_batches_and_keeps_their_order() {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::start(directory.path(), &TWO_SHARDS);
    // However three connections are placed, one shard has at least twice the work of the other.
    let mut producers = [(); 3].map(|()| broker.connect());
    producers[0].create_topic(TOPIC, 2, &[("cleanup.policy", "compact")]);

    let mut random = Random::new(1);
    let noise: Vec<u8> = (0..4_000).flat_map(|_| random.u64().to_be_bytes()).collect();
    let compressed = |partition, key| {
        let mut builder =
            BatchBuilder::new(BatchSpec { codec: Codec::Zstd, ..BatchSpec::default() });
        builder.append(now_ms(), key, Some(&noise.repeat(16)), &[]);
        produce_request(TOPIC, partition, builder.build().unwrap())
    };
    // Only decompression shows that the second batch lacks a key.
    let mut large = compressed(0, Some(&b"key"[..]));
    large.topic_data.extend(compressed(1, None).topic_data);
    let small = produce_request(TOPIC, 0, requests::single_record(now_ms(), Some(b"key"), None));

    let mut offsets = 0..;
    wait_until("batches are delegated", || {
        for producer in &mut producers {
            producer.send(&large, PRODUCE_VERSION).unwrap();
            producer.send(&small, PRODUCE_VERSION).unwrap();

            let responses = [(); 2].map(|()| producer.receive::<ProduceRequest>(PRODUCE_VERSION));
            let results: Vec<_> = responses
                .into_iter()
                .flat_map(|response| response.unwrap().responses)
                .flat_map(|topic| topic.partition_responses)
                .collect();
            assert_eq!(Some(results[0].base_offset), offsets.next());
            assert_eq!(results[1].error_code, ErrorCode::InvalidRecord.code());
            assert_eq!(Some(results[2].base_offset), offsets.next());
        }
        broker.metric("millrace_batches_delegated_total") >= 6
    });
}
