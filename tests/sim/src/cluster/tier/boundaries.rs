//! An object store whose objects have boundary values and correct checksums. Reads and uploads may
//! fail, but the nodes must keep serving, also after a restart.

use millrace_engine::crc::crc32c;
use millrace_net::messages::fetch::FetchRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_world::Rng;

use super::{Checked, EARLY_MS, Run, TIERED};
use crate::cluster::MS;
use crate::cluster::boundaries::values::{overwrite_integer, pick};
use crate::cluster::script::Script as _;
use crate::consumer::{EARLIEST, EARLIEST_PENDING_UPLOAD, LATEST_TIERED, MAX_TIMESTAMP};
use crate::outcome::Outcome;

/// The size of an object's magic number, its version and the length of its key.
const HEADER_BYTES: usize = 14;

/// Runs the simulation of one seed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let mut run = Run::new(seed, if seed % 4 == 3 { 3 } else { 1 }, report.is_some());
    let violation = run.play_boundaries().err();
    run.cluster.finish(violation, report)
}

impl Run {
    /// Fills the tier, and then repeatedly restarts the nodes on objects with boundary values.
    fn play_boundaries(&mut self) -> Checked {
        self.begin(3)?;
        self.produce(25)?;
        self.produce_keyed(10)?;
        self.settle()?;
        if self.rng().chance_per_mille(300) {
            self.configure(&[("retention.bytes", "3500")])?;
        }

        // From here on, time passes without the checks of the store.
        for _ in 0..5 {
            let originals = self.store.lock().objects.clone();
            self.change_objects();
            if self.cluster.terms.nodes > 1 && self.rng().chance_per_mille(500) {
                // A follower without a log starts at the end of the tier.
                let follower = &mut self.cluster.nodes[1];
                follower.lose_power(self.cluster.now);
                follower.erase_disk(|name| !name.contains(TIERED));
            }

            self.cluster.restart()?;
            self.cluster.wait_for_nodes()?;
            (0..8).try_for_each(|_| self.use_tier())?;
            self.store.lock().objects = originals;
        }
        Ok(())
    }

    /// Puts boundary values into random objects, and adds empty objects with extreme names.
    fn change_objects(&mut self) {
        let rng = &mut self.cluster.rng;
        let mut bucket = self.store.lock();
        let mut strays = Vec::new();
        for (key, (content, _)) in &mut bucket.objects {
            let directory = key.strip_suffix("manifest");
            let rate = if directory.is_some() { 600 } else { 200 };
            if content.starts_with(b"MILLRTIR") && rng.chance_per_mille(rate) {
                *content = with_boundary(rng, key, content).into();
            }
            if let Some(directory) = directory
                && rng.chance_per_mille(200)
            {
                let base = pick(rng, &[0, i64::MIN, i64::MAX]);
                let sequence = pick(rng, &[0, i64::MIN, i64::MAX]);
                strays.push(format!("{directory}{base}-{sequence}-0.log"));
                strays.push(format!("{directory}{}", "€".repeat(11_000)));
            }
        }
        bucket.objects.extend(strays.into_iter().map(|key| (key, Default::default())));
    }

    /// Reads, searches and writes the tiered topic, whatever the responses are.
    fn use_tier(&mut self) -> Checked {
        let leader = self.leader(TIERED);
        let fetch_offset = self.cluster.rng.below(self.model.end().unsigned_abs()).cast_signed();
        let request = FetchRequest {
            isolation_level: pick(self.rng(), &[0, 1]),
            min_bytes: 1,
            max_wait_ms: 200,
            ..requests::fetch(TIERED, 0, fetch_offset, 999)
        };
        self.cluster.call_node(leader, &request, 11)?;

        let timestamp = pick(
            self.rng(),
            &[
                EARLIEST,
                MAX_TIMESTAMP,
                LATEST_TIERED,
                EARLIEST_PENDING_UPLOAD,
                EARLY_MS + fetch_offset,
            ],
        );
        self.cluster.call_node(leader, &requests::list_offsets(TIERED, 0, timestamp), 11)?;

        let batch = requests::single_record(EARLY_MS, None, Some(&[0; 200]));
        let request = ProduceRequest { acks: 1, ..requests::produce(TIERED, 0, batch, 0) };
        self.cluster.call_node(leader, &request, 9)?;
        self.cluster.run(150 * MS)
    }
}

/// Overwrites one field of an object. Most fields have four or eight bytes.
fn with_boundary(rng: &mut Rng, key: &str, content: &[u8]) -> Vec<u8> {
    const CRC_BYTES: usize = 4;

    let mut content = content[..content.len() - CRC_BYTES].to_vec();
    let body = &mut content[HEADER_BYTES + key.len()..];
    // The mask aligns the start to four or two bytes.
    let start = rng.index(body.len()) & pick(rng, &[!3, !3, !1]);
    let end = body.len().min(start + pick(rng, &[4, 8, 8]));
    overwrite_integer(rng, &mut body[start..end]);

    content.extend(crc32c(&content).to_be_bytes());
    content
}
