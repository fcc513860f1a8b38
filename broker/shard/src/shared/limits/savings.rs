//! What compressed segments save on each disk, which decides whether their topics may stop compressing.
//!
//! A broker sends its figures to the controller in a heartbeat that has no report for the balancer.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use millrace_io::{Mono, ShardId};
use millrace_replication::BrokerId;
use millrace_wire::{Reader, Uuid, WireError, Writer};

/// The first byte of an encoded report. The balancer's reports begin with their version.
const KIND: i8 = 64;
/// A broker repeats its report at this interval, in milliseconds.
const REPORT_MS: u64 = 10_000;
/// A report counts for this many milliseconds.
const VALID_MS: u64 = 3 * REPORT_MS;

/// The compressed segments on one disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskSavings {
    /// The first log directory on the disk.
    pub dir: String,
    /// How much the logs may grow, before producers are refused or other records are deleted.
    pub room_bytes: u64,
    /// The saved bytes of each topic.
    pub topics: BTreeMap<Uuid, u64>,
}

impl DiskSavings {
    /// Returns how much more the selected topics take as original bytes, if that exceeds the room.
    pub(crate) fn excess(&self, is_selected: impl Fn(Uuid) -> bool) -> Option<u64> {
        let selected = self.topics.iter().filter(|(topic, _)| is_selected(**topic));
        let bytes = selected.map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
        (bytes > self.room_bytes).then_some(bytes)
    }
}

#[derive(Debug, Default)]
struct State {
    /// Each shard's part of this node's figures, by disk.
    own: BTreeMap<ShardId, BTreeMap<usize, DiskSavings>>,
    report_at: Mono,
    reported: BTreeMap<BrokerId, (Mono, Vec<DiskSavings>)>,
}

#[derive(Debug, Default)]
pub(crate) struct Savings(Mutex<State>);

impl Savings {
    pub(crate) fn set_own(&self, shard: ShardId, disks: BTreeMap<usize, DiskSavings>) {
        self.lock().own.insert(shard, disks);
    }

    /// Returns this node's disks that have compressed segments.
    pub(crate) fn own(&self) -> Vec<DiskSavings> {
        let mut disks: BTreeMap<usize, DiskSavings> = BTreeMap::new();
        for (index, part) in self.lock().own.values().flatten() {
            let disk = disks
                .entry(*index)
                .or_insert_with(|| DiskSavings { topics: BTreeMap::new(), ..part.clone() });
            disk.room_bytes = disk.room_bytes.min(part.room_bytes);
            for (topic, bytes) in &part.topics {
                *disk.topics.entry(*topic).or_default() += bytes;
            }
        }
        disks.into_values().collect()
    }

    /// Returns the disks that other brokers have recently reported.
    pub(crate) fn reported(&self, now: Mono) -> Vec<(BrokerId, DiskSavings)> {
        let mut state = self.lock();
        state.reported.retain(|_, (at, _)| now < at.plus_ms(VALID_MS));

        let reports = state.reported.iter();
        reports.flat_map(|(id, (_, disks))| disks.iter().map(|disk| (*id, disk.clone()))).collect()
    }

    /// Returns the report for a heartbeat. It is empty unless one is due.
    pub(crate) fn take_report(&self, now: Mono) -> Bytes {
        let disks = if self.lock().report_at <= now { self.own() } else { Vec::new() };
        if disks.is_empty() {
            return Bytes::new();
        }

        self.lock().report_at = now.plus_ms(REPORT_MS);
        encode(&disks).into()
    }

    /// Stores a broker's report. Returns false if the bytes are something else.
    pub(crate) fn on_report(&self, now: Mono, broker: BrokerId, bytes: &[u8]) -> bool {
        let reader = &mut Reader::new(bytes);
        if reader.i8() != Ok(KIND) {
            return false;
        }

        if let Ok(disks) = decode(reader) {
            self.lock().reported.insert(broker, (now, disks));
        }
        true
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn encode(disks: &[DiskSavings]) -> Vec<u8> {
    let mut writer = Writer::new();
    writer.i8(KIND);
    for disk in disks {
        writer.varlong(disk.dir.len() as i64);
        writer.raw(disk.dir.as_bytes());
        writer.varlong(disk.room_bytes.cast_signed());
        writer.varlong(disk.topics.len() as i64);
        for (topic, bytes) in &disk.topics {
            writer.uuid(*topic);
            writer.varlong(bytes.cast_signed());
        }
    }
    writer.into_vec()
}

fn decode(reader: &mut Reader<'_>) -> Result<Vec<DiskSavings>, WireError> {
    let mut disks = Vec::new();
    while reader.remaining() > 0 {
        let length = usize::try_from(reader.varlong()?).unwrap_or(usize::MAX);
        let dir = String::from_utf8_lossy(reader.raw(length)?).into_owned();
        let room_bytes = reader.varlong()?.cast_unsigned();

        let mut topics = BTreeMap::new();
        for _ in 0..reader.varlong()? {
            topics.insert(reader.uuid()?, reader.varlong()?.cast_unsigned());
        }
        disks.push(DiskSavings { dir, room_bytes, topics });
    }
    Ok(disks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_controller_gets_the_sum_of_all_shards_until_the_report_expires() {
        let disk = |room_bytes, saved| DiskSavings {
            dir: "/data".to_owned(),
            room_bytes,
            topics: [(Uuid(7), saved)].into(),
        };
        let broker = Savings::default();
        broker.set_own(ShardId(0), [(0, disk(100, 60))].into());
        broker.set_own(ShardId(1), [(0, disk(90, 40))].into());

        let controller = Savings::default();
        let report = broker.take_report(Mono(0));
        assert!(broker.take_report(Mono(1)).is_empty());
        assert!(!controller.on_report(Mono(0), BrokerId(2), &[1, 0]), "that is the balancer's");
        assert!(controller.on_report(Mono(0), BrokerId(3), &report[..report.len() - 1]));
        assert!(controller.on_report(Mono(0), BrokerId(2), &report));

        assert_eq!(controller.reported(Mono(1)), [(BrokerId(2), disk(90, 100))]);
        assert_eq!(controller.reported(Mono(0).plus_ms(VALID_MS)), []);
    }
}
