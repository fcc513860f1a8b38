//! A node recovers on ext4 and XFS after its volume has lost power. `tests/kernels.sh` repeats these
//! tests on other kernels.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use millrace_engine::{ProducerStamp, RecordIter, ShardCheckpoint};

use crate::support::{
    Broker, Filesystem, Volume, backends, batch, new_boot, wait_until, with_settings,
};

/// The numbers of records in the batches of one round. The largest exceed the kernel's readahead.
const BATCH_SIZES: [i64; 8] = [1, 90, 2, 90, 90, 15, 1, 11];

fn value_at(offset: i64) -> Vec<u8> {
    format!("{offset:10}").repeat(1000).into_bytes()
}

fn start(dir: &Path, backend: &str, checkpoint_ms: u32) -> Broker {
    let interval = format!("log.flush.start.offset.checkpoint.interval.ms={checkpoint_ms}");
    let settings = ["millrace.shards=1", "millrace.wal.bytes=1048576", &interval];
    Broker::start(dir, &with_settings(&["--io-backend", backend], &settings))
}

/// Appends a round of batches to a log that ends at `end`, and returns its new end.
fn append_round(broker: &Broker, topic: &str, mut end: i64) -> i64 {
    let mut connection = broker.connect();
    for size in BATCH_SIZES {
        let records = batch(ProducerStamp::default(), (end..end + size).map(value_at));
        connection.append(topic, 0, records);
        end += size;
    }
    end
}

/// Checks every record up to the high watermark, and returns their number.
fn read_back(broker: &Broker, topic: &str) -> i64 {
    let mut offset = 0;
    broker.connect().read_batches(topic, 0, 0, |view| {
        assert_eq!(view.header.base_offset.0, offset, "{topic} has a gap");
        for record in RecordIter::new(view.records(), view.header.record_count) {
            assert!(record.unwrap().value.unwrap() == value_at(offset), "{topic} at {offset}");
            offset += 1;
        }
        assert_eq!(view.header.next_offset().0, offset, "{topic} has a gap");
    })
}

fn on_each_filesystem_and_driver(test: fn(&Volume, &str)) {
    for filesystem in Filesystem::ALL {
        for backend in backends() {
            let Some(volume) = Volume::create(filesystem, 1024) else { return };
            println!("{filesystem:?}, {backend}");
            test(&volume, backend);
        }
    }
}

#[test]
fn fsynced_records_survive_a_new_boot_on_each_driver() {
    // Each topic is named after its durability contract.
    const TOPICS: [&str; 4] = ["page-cache", "every-batch", "group-commit", "auto"];

    on_each_filesystem_and_driver(|volume, backend| {
        let dir = volume.path().join("data");
        let mut broker = start(&dir, backend, 5000);
        for topic in TOPICS {
            // The default needs no setting.
            let contract = [("millrace.durability", topic)];
            broker.connect().create_topic(topic, 1, if topic == "auto" { &[] } else { &contract });
        }

        let mut ends = [0; TOPICS.len()];
        for _ in 0..2 {
            for (topic, end) in TOPICS.iter().zip(&mut ends) {
                *end = append_round(&broker, topic, *end);
            }

            volume.lose_power();
            broker.kill();
            volume.reattach();
            new_boot();
            broker = start(&dir, backend, 5000);

            let recovered = TOPICS.map(|topic| read_back(&broker, topic));
            assert_eq!(recovered[1..], ends[1..]);
            ends = recovered;
        }
    });
}

/// The checkpoint counts bytes that were only in the page cache, and the segment has its full length.
#[test]
fn volume_reattached_on_the_same_boot_serves_no_hole_on_each_driver() {
    on_each_filesystem_and_driver(|volume, backend| {
        let dir = volume.path().join("data");
        let broker = start(&dir, backend, 100);
        broker.connect().create_topic("cached", 1, &[("millrace.durability", "page-cache")]);
        let durable_end = append_round(&broker, "cached", 0);
        volume.sync();
        let end = append_round(&broker, "cached", durable_end);

        let checkpoint = dir.join("millrace-shard-0.checkpoint");
        wait_until("a checkpoint counts all records", || written_end(&checkpoint) == Some(end));
        broker.kill();

        // The kernel may write back any subset of the dirty pages.
        let segment = dir.join("cached-0/00000000000000000000.log");
        let [index, time_index] = ["index", "timeindex"].map(|kind| segment.with_extension(kind));
        for file in [&checkpoint, &index, &time_index, &dir].into_iter().flat_map(File::open) {
            file.sync_all().unwrap();
        }
        write_back_last_page(&segment);
        volume.lose_power();
        volume.reattach();

        let broker = start(&dir, backend, 100);
        let recovered = read_back(&broker, "cached");
        assert!(recovered >= durable_end, "only {recovered} records are left");
        let end = append_round(&broker, "cached", recovered);
        assert_eq!(read_back(&broker, "cached"), end);
    });
}

/// Returns the end of the topic `cached` according to a checkpoint file.
fn written_end(path: &Path) -> Option<i64> {
    let checkpoint = ShardCheckpoint::decode(&std::fs::read(path).ok()?).ok()?;
    let (.., log) = checkpoint.partitions.iter().find(|(name, ..)| name.ends_with("cached-0"))?;
    Some(log.written)
}

/// A write with `O_SYNC` makes only its own range and the file's length durable.
fn write_back_last_page(path: &Path) {
    let flags = nix::fcntl::OFlag::O_SYNC.bits();
    let file = File::options().read(true).write(true).custom_flags(flags).open(path).unwrap();
    let position = file.metadata().unwrap().len() - 1;

    let mut byte = [0];
    file.read_exact_at(&mut byte, position).unwrap();
    file.write_all_at(&byte, position).unwrap();
}
