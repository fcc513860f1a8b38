//! Verifies and counts the records of a fetched batch.

use std::sync::atomic::Ordering;

use millrace_engine::{BatchView, OpenBatch};

use crate::run::group::state::Consumed;
use crate::run::shared::Shared;
use crate::run::stamp::Stamp;
use crate::run::tape::Tape;

/// The maximum size of a decompressed batch.
const BODY_BYTES_MAX: usize = 256 << 20;

/// The origin of a batch.
#[derive(Clone, Copy)]
pub(in crate::run) struct Fetched {
    pub(in crate::run) group: usize,
    pub(in crate::run) partition: i32,
    /// The fetch offset. A batch may begin before it.
    pub(in crate::run) from: i64,
    /// The last offset that the consumer may read. A batch may end after it.
    pub(in crate::run) last: i64,
    pub(in crate::run) now: u64,
}

pub(in crate::run) fn verify_batch(
    shared: &Shared,
    Consumed { readings, verified, .. }: &mut Consumed,
    tape: &mut Tape,
    view: &BatchView<'_>,
    Fetched { group, partition, from, last, now }: Fetched,
) {
    let open = OpenBatch::open(view, BODY_BYTES_MAX);
    let Some(open) = open.ok().filter(|_| view.is_crc_right()) else {
        for index in 0..view.header.record_count.max(1) {
            readings.take_changed(partition, view.header.base_offset.0 + i64::from(index));
        }
        return;
    };
    let counts = &mut tape.sheet.counts;
    let is_late = shared.plan.is_late(group);
    let mut new = 0;
    for record in open.records() {
        let Ok(record) = record else {
            readings.take_changed(partition, view.header.base_offset.0);
            break;
        };
        if !(from..=last).contains(&record.offset.0) {
            continue;
        }
        if record.offset.0 < *verified {
            counts.redelivered += 1;
            continue;
        }
        let key = record.record.key.unwrap_or_default();
        let value = record.record.value.unwrap_or_default();
        if shared.plan.producers == 0 {
            new += 1;
            counts.received += 1;
            counts.received_bytes += (key.len() + value.len()) as u64;
            continue;
        }
        match Stamp::decode(key, value) {
            Ok(stamp)
                if stamp.run == shared.run && !shared.plan.headers.are(record.record.headers) =>
            {
                readings.take_changed(partition, record.offset.0);
            }
            Ok(stamp) if stamp.run == shared.run => {
                new += u64::from(readings.take(partition, record.offset.0, &stamp));
                counts.received += 1;
                counts.received_bytes += (key.len() + value.len()) as u64;
                if !is_late {
                    let took = now.saturating_sub(stamp.due_ns).max(1);
                    tape.sheet.end_to_end.record(took).expect("a histogram that grows takes all");
                }
            }
            Err(_) if shared.is_own_topic || value.starts_with(&shared.run.to_be_bytes()) => {
                readings.take_changed(partition, record.offset.0);
            }
            Ok(_) | Err(_) => readings.foreign += 1,
        }
    }
    shared.groups[group].received.fetch_add(new, Ordering::Relaxed);
}
