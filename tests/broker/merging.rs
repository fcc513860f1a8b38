//! Unthrottled senders overload a merging topic, while the broker is killed, loses its power and
//! fills its disk. Every acknowledged line must be at its offset.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Mutex;

use millrace_engine::{OpenBatch, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::produce::ProduceRequest;

use crate::full_disk::occupy;
use crate::support::{
    Broker, Connection, Filesystem, PRODUCE_VERSION, Volume, batch, new_boot, produce_request,
    wait_until, with_settings,
};

const TOPIC: &str = "logs";
const SENDERS: usize = 20;
const IN_FLIGHT: usize = 30;

#[derive(Default)]
struct Results {
    acknowledged: BTreeMap<i64, String>,
    refused: usize,
}

/// Sends one line in each request until the broker is gone.
fn ship(address: SocketAddr, sender: &str, results: &Mutex<Results>) -> std::io::Result<()> {
    let line = |number: usize| format!("{sender} {number:200}");
    let mut connection = Connection::open(address)?;

    for number in 0..usize::MAX {
        let records = batch(ProducerStamp::default(), [line(number)]);
        connection.send(&produce_request(TOPIC, 0, records), PRODUCE_VERSION)?;
        let Some(oldest) = number.checked_sub(IN_FLIGHT) else { continue };

        let response = connection.receive::<ProduceRequest>(PRODUCE_VERSION)?;
        let result = &response.responses[0].partition_responses[0];
        let mut results = results.lock().unwrap();
        if result.error_code == 0 {
            assert_eq!(results.acknowledged.insert(result.base_offset, line(oldest)), None);
        } else {
            assert_eq!(result.error_code, ErrorCode::KafkaStorageError.code());
            results.refused += 1;
        }
    }
    Ok(())
}

/// Returns all lines in the order of their offsets, and the number of their batches.
fn read_back(broker: &Broker) -> (Vec<Vec<u8>>, usize) {
    let mut lines = Vec::new();
    let mut batches = 0;
    let end = broker.connect().read_batches(TOPIC, 0, 0, |view| {
        batches += 1;
        for found in OpenBatch::open(view, 1 << 20).unwrap().records().map(Result::unwrap) {
            assert_eq!(found.offset.0, lines.len() as i64);
            lines.push(found.record.value.unwrap().to_vec());
        }
    });
    assert_eq!(end, lines.len() as i64);
    (lines, batches)
}

#[test]
fn merged_lines_survive_a_kill_a_power_loss_and_a_full_disk() {
    let Some(volume) = Volume::create(Filesystem::Ext4, 128) else { return };
    let settings = [
        "millrace.shards=2",
        "millrace.wal.bytes=1048576",
        "millrace.durability=group-commit",
        "millrace.merge.ms=20",
        "compression.type=zstd",
    ];
    let start = || Broker::start(&volume.path().join("data"), &with_settings(&[], &settings));
    let results = &Mutex::new(Results::default());
    let await_progress = || {
        let count = || results.lock().unwrap().acknowledged.len();
        let target = count() + 5_000;
        wait_until("more lines are acknowledged", || count() > target);
    };

    // The broker is killed after the fault, which ends the senders.
    let under_load = |broker: Broker, round: &str, fault: &dyn Fn()| {
        std::thread::scope(|scope| {
            let address = broker.address;
            for sender in 0..SENDERS {
                scope.spawn(move || ship(address, &format!("{round} {sender}"), results));
            }
            await_progress();
            fault();
            broker.kill();
        });
    };

    let broker = start();
    broker.connect().create_topic(TOPIC, 1, &[]);
    under_load(broker, "full", &|| {
        occupy(&volume, "ballast", 1 << 20);
        wait_until("lines are refused", || results.lock().unwrap().refused > 0);
        std::fs::remove_file(volume.path().join("ballast")).unwrap();
        await_progress();
    });
    under_load(start(), "power", &|| volume.lose_power());
    volume.reattach();
    new_boot();

    let (lines, batches) = read_back(&start());
    for (offset, line) in &results.lock().unwrap().acknowledged {
        let stored = lines.get(usize::try_from(*offset).unwrap());
        assert_eq!(stored.map(Vec::as_slice), Some(line.as_bytes()), "at offset {offset}");
    }
    assert!(batches * 5 < lines.len(), "{} lines are in {batches} batches", lines.len());
}
