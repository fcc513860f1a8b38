//! Many partitions are replayed with small fetches, although their blocks exceed the cache.

use millrace_engine::{BatchIter, ProducerStamp};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};

use super::{SETTINGS, TOPIC, noise};
use crate::support::{Broker, batch, wait_until, with_settings};

const PARTITIONS: usize = 40;
/// These fill two blocks, which are one segment, and start the next segment.
const BATCHES: i64 = 126;
const BATCH_BYTES: usize = 16_000;

/// Reads all partitions with fetches of 32 KiB each. Each response must have records.
fn replay(broker: &Broker) {
    let mut connection = broker.connect();
    let mut offsets = [0; PARTITIONS];
    while offsets != [BATCHES; PARTITIONS] {
        let partitions = (0..).zip(offsets).map(|(partition, fetch_offset)| FetchPartition {
            partition,
            fetch_offset,
            partition_max_bytes: 32 << 10,
            ..Default::default()
        });
        let topic = FetchTopic {
            topic: TOPIC.to_owned(),
            partitions: partitions.collect(),
            ..Default::default()
        };
        let request = FetchRequest { topics: vec![topic], ..Default::default() };

        let requested = offsets;
        for data in &connection.request(&request, 12).unwrap().responses[0].partitions {
            assert_eq!((data.error_code, data.high_watermark), (0, BATCHES));
            let offset = &mut offsets[usize::try_from(data.partition_index).unwrap()];
            for view in BatchIter::new(data.records.as_deref().unwrap_or_default()) {
                assert!(view.has_valid_crc() && view.header.base_offset.0 == *offset);
                *offset += 1;
            }
        }
        assert_ne!(offsets, requested, "finished partitions keep the others waiting");
    }
}

#[test]
fn two_groups_decode_each_block_about_once() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [
        SETTINGS[0],
        SETTINGS[1],
        "millrace.shards=2",
        "millrace.memory.bytes=268435456",
        "millrace.scrub.bytes.per.second=0",
        "log.segment.bytes=2010000",
    ];
    let broker = Broker::start(dir.path(), &with_settings(&[], &settings));
    let mut connection = broker.connect();
    let partitions = i32::try_from(PARTITIONS).unwrap();
    connection.create_topic(TOPIC, partitions, &[]);
    let records = batch(ProducerStamp::default(), [noise(1, BATCH_BYTES / 10).repeat(10)]);
    for partition in 0..partitions {
        (0..BATCHES).for_each(|_| connection.append(TOPIC, partition, records.clone()));
    }
    wait_until("the segments are compressed", || {
        broker.metric("millrace_segment_compressions_total") == PARTITIONS as u64
    });

    std::thread::scope(|scope| {
        scope.spawn(|| replay(&broker));
        replay(&broker);
    });

    let served = 2 * PARTITIONS as u64 * BATCHES as u64 * BATCH_BYTES as u64;
    let decoded = broker.metric("millrace_replay_decoded_bytes_total");
    assert!((served / 3..served * 3 / 2).contains(&decoded), "{decoded} for {served}");
    assert!(broker.metric("millrace_replay_reads_deferred_total") > 0);
}
