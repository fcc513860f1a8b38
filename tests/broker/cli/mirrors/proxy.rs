//! Sources that behave unlike a current broker, made by a proxy that edits responses.
//!
//! Each source starts with the batches a, b and c in the first of two partitions of topic `t`.

use std::io::{Result, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use millrace_engine::BatchIter;
use millrace_net::header::{read_response, response_frame};
use millrace_net::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use millrace_net::messages::fetch::{FetchRequest, PartitionData};
use millrace_net::messages::list_offsets::{ListOffsetsPartitionResponse, ListOffsetsRequest};
use millrace_net::{ApiKey, Request};

use super::*;
use crate::support::{ANY_PORT, Resource, read_frame, wait_until};

/// The newest versions of Kafka 2.4, which has no topic ids and does not check epochs in a fetch.
const VERSIONS: [(ApiKey, i16); 5] = [
    (ApiKey::Fetch, 11),
    (ApiKey::ListOffsets, 5),
    (ApiKey::Metadata, 9),
    (ApiKey::OffsetFetch, 6),
    (ApiKey::DescribeConfigs, 2),
];

/// What the proxy changes in each partition of a response.
#[derive(Clone, Copy)]
struct Edits {
    fetch: fn(&mut PartitionData),
    list_offsets: fn(&mut ListOffsetsPartitionResponse),
}

/// Decodes a response frame, applies `edit` and encodes it again.
fn edited<R: Request>(frame: &[u8], version: i16, edit: impl Fn(&mut R::Response)) -> Vec<u8> {
    let (id, mut response) = read_response::<R>(&frame[4..], version).unwrap();
    edit(&mut response);
    response_frame(&response, version, id)
}

fn limit_versions(response: &mut ApiVersionsResponse) {
    for api in &mut response.api_keys {
        if let Some((_, limit)) = VERSIONS.iter().find(|(key, _)| key.code() == api.api_key) {
            api.max_version = *limit;
        }
    }
}

/// Removes the fetched batches that start at `offset` or later.
fn withhold_from(data: &mut PartitionData, offset: i64) {
    let records = data.records.take().unwrap_or_default();
    let served = BatchIter::new(&records).take_while(|batch| batch.header.base_offset.0 < offset);
    let served_bytes: usize = served.map(|batch| batch.bytes.len()).sum();
    data.records = Some(records.slice(..served_bytes));
}

/// Forwards a client's requests until either side closes.
fn relay(mut client: TcpStream, broker: &str, edits: Edits) -> Result<()> {
    let mut broker = TcpStream::connect(broker)?;
    loop {
        let request = read_frame(&mut client)?;
        broker.write_all(&request)?;
        // The request header follows the four bytes of the frame's length.
        let key = i16::from_be_bytes([request[4], request[5]]);
        let version = i16::from_be_bytes([request[6], request[7]]);

        let frame = read_frame(&mut broker)?;
        let frame = match ApiKey::from_code(key) {
            Some(ApiKey::ApiVersions) => {
                edited::<ApiVersionsRequest>(&frame, version, limit_versions)
            }
            Some(ApiKey::Fetch) => edited::<FetchRequest>(&frame, version, |response| {
                response
                    .responses
                    .iter_mut()
                    .flat_map(|topic| &mut topic.partitions)
                    .for_each(edits.fetch);
            }),
            Some(ApiKey::ListOffsets) => {
                edited::<ListOffsetsRequest>(&frame, version, |response| {
                    response
                        .topics
                        .iter_mut()
                        .flat_map(|topic| &mut topic.partitions)
                        .for_each(edits.list_offsets);
                })
            }
            _ => frame,
        };
        client.write_all(&frame)?;
    }
}

/// Like [`behind_proxy_with`], for a proxy that edits only Fetch responses.
fn behind_proxy(fetch: fn(&mut PartitionData)) -> (CliBroker, CliBroker) {
    behind_proxy_with(Edits { fetch, list_offsets: |_| {} })
}

/// Starts a source behind the proxy, and a broker that mirrors it.
fn behind_proxy_with(edits: Edits) -> (CliBroker, CliBroker) {
    let listener = TcpListener::bind(ANY_PORT).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let source = source_with_records(&format!("--advertise {address}"));
    let copy = start("");

    let direct = source.listen.clone();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let direct = direct.clone();
            std::thread::spawn(move || relay(client, &direct, edits));
        }
    });

    follow(&copy, &address, "");
    (source, copy)
}

#[test]
fn without_topic_ids_the_last_batch_reveals_a_recreated_topic() {
    let (source, copy) = behind_proxy(|_| {});
    commit(&source, "readers", "t", 2);
    wait_until("the offset is copied", || committed(&copy, "readers") == Some(2));
    await_ends(&copy, &[3, 0]);

    ok(&copy, "mirror pause");
    source.connect().delete_topic("t");
    source.connect().create_topic("t", 2, &[]);
    ok(&copy, "mirror resume");
    await_error(&copy, "has truncated its log below offset 2");

    write(&source, "t", &["x"; 5]);
    ok(&copy, "mirror resume");
    await_error(&copy, "other records at offset 2");
    assert_eq!(ok(&copy, "consume t"), "a\nb\nc\n");
}

#[test]
fn the_lag_is_unknown_while_a_connected_source_does_not_respond() {
    let (source, copy) = behind_proxy(|data| {
        // The proxy hangs as soon as the source has a fourth record.
        if data.high_watermark > 3 {
            loop {
                std::thread::park();
            }
        }
    });
    await_ends(&copy, &[3, 0]);

    write(&source, "t", &["d"]);
    await_status(&copy, |status| {
        status["lag"].is_null() && status["partitions"][0]["state"] == "copying"
    });
}

#[test]
fn a_corrupt_batch_is_not_copied() {
    let (_source, copy) = behind_proxy(|data| {
        let mut bytes = data.records.take().unwrap_or_default().to_vec();
        if let Some(last) = bytes.last_mut() {
            *last ^= 1;
        }
        data.records = Some(bytes.into());
    });
    await_error(&copy, "batch at offset 2 is corrupt");
    wait_until("the valid batches are served", || ok(&copy, "consume t") == "a\nb\n");
}

#[test]
fn a_gap_at_the_end_of_a_compacted_log_is_no_lag_and_its_offsets_are_not_reused() {
    let (source, copy) = behind_proxy(|data| data.high_watermark += 7);
    // Both partitions appear to lack seven offsets.
    await_status(&copy, |status| status["lag"] == 14);

    source.connect().set_configs(Resource::Topic("t"), &[("cleanup.policy", Some("compact"))]);
    await_ends(&copy, &[3, 0]);

    losses::warns(&copy, "mirror promote", &["its last 7 offsets"]);
    copy.ok(&words("produce t --partition 0 -k :"), b"key:d\n");
    assert_eq!(ok(&copy, "consume t --partition 0 --format {offset}{value}"), "0a1b2c10d");
}

#[test]
fn records_that_a_slow_source_withholds_are_not_taken_for_a_gap() {
    // The source serves the first three batches, as if the others were in a segment on slow storage.
    let (source, copy) = behind_proxy(|data| withhold_from(data, 3));
    source.connect().set_configs(Resource::Topic("t"), &[("cleanup.policy", Some("compact"))]);
    await_ends(&copy, &[3, 0]);
    source.ok(&words("produce t --partition 0 -k :"), b"key:d\n");

    assert_eq!(await_error(&copy, "but returns none")["lag"], 1);
    fails(&copy, "mirror promote --timeout 1", 1, "not promoted");
}

/// A new leader refuses ListOffsets until its high watermark covers the records that its
/// predecessor acknowledged (KIP-207). Its Fetch responses do not show that more records exist.
#[test]
fn a_promotion_waits_for_the_high_watermark_of_a_new_source_leader() {
    static IS_LAGGING: AtomicBool = AtomicBool::new(true);
    let (_source, copy) = behind_proxy_with(Edits {
        fetch: |data| {
            if IS_LAGGING.load(Ordering::Relaxed) {
                withhold_from(data, 2);
                data.high_watermark = data.high_watermark.min(2);
            }
        },
        list_offsets: |partition| {
            if IS_LAGGING.load(Ordering::Relaxed) {
                partition.error_code = ErrorCode::OffsetNotAvailable.code();
                partition.offset = -1;
            }
        },
    });
    await_error(&copy, "OFFSET_NOT_AVAILABLE");
    fails(&copy, "mirror promote --timeout 1", 1, "not promoted");

    IS_LAGGING.store(false, Ordering::Relaxed);
    ok(&copy, "mirror promote");
    assert_eq!(ok(&copy, "consume t"), "a\nb\nc\n");
}
