//! One file's content, both in the page cache and as it may remain after a power loss.

use crate::Rng;
use crate::rng::scramble;

/// The page cache's unit.
const PAGE_BYTES: usize = 4096;
/// The unit that a disk writes whole.
const SECTOR_BYTES: usize = 512;

/// A file's bytes: as cached, as durable, and the changes between the two.
#[derive(Clone, Debug, Default)]
pub(super) struct FileData {
    cached: Vec<u8>,
    durable: Vec<u8>,
    /// The changes since the last sync, oldest first.
    pending: Vec<Change>,
    /// The end of the preallocated blocks, which may be beyond the file's length.
    allocated: u64,
}

#[derive(Clone, Debug)]
enum Change {
    Write { position: usize, data: Vec<u8> },
    Truncate { length: usize },
}

/// How much of the pending changes writeback had stored.
#[derive(Clone, Copy)]
enum Progress {
    Nothing,
    Everything,
    /// The length and all pages are from one moment.
    Prefix,
    /// Each page is from a moment of its own.
    Scattered,
}

impl Progress {
    const ALL: [Self; 4] = [Self::Nothing, Self::Everything, Self::Prefix, Self::Scattered];
}

impl FileData {
    /// A file whose content is durable.
    pub(super) fn durable(content: Vec<u8>) -> Self {
        Self { durable: content.clone(), cached: content, ..Self::default() }
    }

    /// Returns the content that a reader sees.
    pub(super) fn content(&self) -> &[u8] {
        &self.cached
    }

    /// Returns the content that is certain to survive a power loss.
    pub(super) fn durable_content(&self) -> &[u8] {
        &self.durable
    }

    /// Returns the disk space that the file uses, in bytes.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.allocated.max(self.cached.len() as u64)
    }

    pub(super) fn allocate(&mut self, end: u64) {
        self.allocated = self.allocated.max(end);
    }

    pub(super) fn write(&mut self, position: usize, data: &[u8]) {
        if data.is_empty() {
            return;
        }
        overwrite(&mut self.cached, position, data);
        self.pending.push(Change::Write { position, data: data.to_vec() });
    }

    pub(super) fn truncate(&mut self, length: usize) {
        self.cached.resize(length, 0);
        self.allocated = length as u64;
        self.pending.push(Change::Truncate { length });
    }

    /// Makes durable all that is in the cache.
    pub(super) fn sync(&mut self) {
        for change in self.pending.drain(..) {
            match change {
                Change::Write { position, data } => overwrite(&mut self.durable, position, &data),
                Change::Truncate { length } => self.durable.resize(length, 0),
            }
        }
    }

    /// Simulates a failed sync. Some dirty pages reach the disk, and all are marked clean. Reads
    /// see them until they are evicted, which may happen immediately.
    ///
    /// A truncation is a journal entry rather than a page, so it stays pending until the next
    /// successful sync.
    pub(super) fn fail_sync(&mut self, rng: &mut Rng, torn_page: u32) {
        self.write_back_partly(rng, torn_page);
        let length = self.cached.len();
        if rng.chance_per_mille(500) {
            self.cached.clone_from(&self.durable);
            self.cached.truncate(length);
        }
        if length < self.durable.len() {
            self.pending.push(Change::Truncate { length });
        }
    }

    /// Evicts clean pages, so that the next read sees the disk's content.
    pub(super) fn evict(&mut self) {
        if self.pending.is_empty() {
            self.cached.clone_from(&self.durable);
        }
    }

    /// Simulates a power loss by deciding which dirty pages had reached the disk.
    pub(super) fn lose_power(&mut self, rng: &mut Rng, torn_page: u32) {
        self.write_back_partly(rng, torn_page);
        self.cached.clone_from(&self.durable);
        self.allocated = self.cached.len() as u64;
    }

    /// Replaces the durable content with a state that writeback could have produced, and clears the
    /// pending changes.
    ///
    /// Each page holds some prefix of the changes since the last sync. A torn page holds different
    /// prefixes before and after a sector boundary. The length is journaled, so it is also from
    /// some moment, and a journaled truncation applies to all pages. Pages that never reached the
    /// disk read as zeros, because ordered mode never exposes stale blocks.
    fn write_back_partly(&mut self, rng: &mut Rng, torn_page: u32) {
        let pending = std::mem::take(&mut self.pending);
        if pending.is_empty() {
            return;
        }

        let count = pending.len();
        let progress = Progress::ALL[rng.index(Progress::ALL.len())];
        // Moment `n` is the time after the first `n` pending changes.
        let length_moment = match progress {
            Progress::Nothing => 0,
            Progress::Everything => count,
            Progress::Prefix | Progress::Scattered => rng.index(count + 1),
        };
        // Pages may be newer than the length, up to the next truncation that is not journaled.
        let horizon = (length_moment..count)
            .find(|&moment| matches!(pending[moment], Change::Truncate { .. }))
            .unwrap_or(count);
        let salt = rng.word();
        let moment_of = |sector: usize| match progress {
            Progress::Nothing => 0,
            Progress::Everything => horizon,
            Progress::Prefix => length_moment.min(horizon),
            Progress::Scattered => page_moment(salt, sector, horizon, torn_page),
        };

        let mut length = self.durable.len();
        for (moment, change) in pending.iter().enumerate().take(horizon) {
            match change {
                Change::Write { position, data } => {
                    write_sectors(&mut self.durable, *position, data, |sector| {
                        moment < moment_of(sector)
                    });
                    if moment < length_moment {
                        length = length.max(position + data.len());
                    }
                }
                Change::Truncate { length: new_length } => {
                    self.durable.resize(*new_length, 0);
                    length = *new_length;
                }
            }
        }
        self.durable.resize(length, 0);
    }
}

/// Returns how many pending changes, up to `horizon`, have reached the sector. The draws depend on
/// `salt` and the page alone, so all sectors of a page agree unless it is torn.
fn page_moment(salt: u64, sector: usize, horizon: usize, torn_page: u32) -> usize {
    let page = sector / (PAGE_BYTES / SECTOR_BYTES);
    let mut rng = Rng::new(scramble(salt ^ page as u64));
    // Pages mostly hold the first or the last state; anything between is rarer.
    let mut moment = || match rng.below(3) {
        0 => 0,
        1 => horizon,
        _ => rng.index(horizon + 1),
    };
    let before_tear = moment();
    let after_tear = moment();

    let is_torn = rng.chance_per_mille(torn_page);
    let tear = rng.index(PAGE_BYTES / SECTOR_BYTES);
    if is_torn && sector % (PAGE_BYTES / SECTOR_BYTES) >= tear { after_tear } else { before_tear }
}

/// Writes the sectors of `data` that `keep` selects.
fn write_sectors(
    content: &mut Vec<u8>,
    position: usize,
    data: &[u8],
    mut keep: impl FnMut(usize) -> bool,
) {
    let mut done = 0;
    while done < data.len() {
        let start = position + done;
        let sector = start / SECTOR_BYTES;
        let end = ((sector + 1) * SECTOR_BYTES - position).min(data.len());
        if keep(sector) {
            overwrite(content, start, &data[done..end]);
        }
        done = end;
    }
}

fn overwrite(content: &mut Vec<u8>, position: usize, data: &[u8]) {
    let end = position + data.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[position..end].copy_from_slice(data);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(content: &[u8], value: u8) -> usize {
        content.iter().map(|&byte| usize::from(byte == value)).sum()
    }

    #[test]
    fn synced_bytes_survive_every_power_loss() {
        for seed in 0..200 {
            let mut file = FileData::default();
            file.write(0, &[1; 10_000]);
            file.sync();
            file.write(10_000, &[2; 10_000]);

            file.lose_power(&mut Rng::new(seed), 500);
            assert!(file.content().len() >= 10_000, "seed {seed}");
            assert!(file.content()[..10_000].iter().all(|&byte| byte == 1));
            assert!(
                file.content()[10_000..].iter().all(|&byte| byte == 0 || byte == 2),
                "only zeros or the new bytes, seed {seed}"
            );
        }
    }

    #[test]
    fn a_power_loss_keeps_loses_and_tears_in_different_seeds() {
        let mut kept = 0;
        let mut lost = 0;
        let mut holes = 0;
        let mut torn = 0;
        for seed in 0..400 {
            let mut file = FileData::default();
            file.write(0, &[7; 3 * PAGE_BYTES]);
            file.lose_power(&mut Rng::new(seed), 500);

            let content = file.content();
            let written = count(content, 7);
            kept += u32::from(written == 3 * PAGE_BYTES);
            lost += u32::from(content.is_empty());
            holes += u32::from(written < content.len());
            torn += u32::from(!written.is_multiple_of(PAGE_BYTES));
            assert!(written.is_multiple_of(SECTOR_BYTES), "never within a sector");
        }
        assert!(kept > 20 && lost > 20 && holes > 20 && torn > 5, "{kept} {lost} {holes} {torn}");
    }

    #[test]
    fn an_overwritten_page_is_the_old_or_the_new_one() {
        let mut old = 0;
        let mut new = 0;
        for seed in 0..100 {
            let mut file = FileData::durable(vec![1; PAGE_BYTES]);
            file.write(0, &[2; PAGE_BYTES]);
            file.lose_power(&mut Rng::new(seed), 0);
            match file.content() {
                content if content.iter().all(|&byte| byte == 1) => old += 1,
                content if content.iter().all(|&byte| byte == 2) => new += 1,
                content => panic!("seed {seed}: mixed, {} bytes", content.len()),
            }
        }
        assert!(old > 10 && new > 10, "{old} {new}");
    }

    #[test]
    fn durably_truncated_bytes_never_return() {
        for seed in 0..200 {
            let mut file = FileData::durable(vec![1; 2 * PAGE_BYTES]);
            file.truncate(100);
            file.write(100, &[2; PAGE_BYTES]);
            file.lose_power(&mut Rng::new(seed), 300);

            let content = file.content();
            let old = count(content, 1);
            let new = count(content, 2);
            // Either the truncation was lost with the write after it, or only 100 old bytes remain.
            assert!(old == 2 * PAGE_BYTES && new == 0 || old == 100, "seed {seed}: {old} {new}");
        }
    }

    #[test]
    fn a_failed_sync_loses_pages_that_a_later_sync_does_not_bring_back() {
        let mut lost = 0;
        for seed in 0..100 {
            let mut file = FileData::default();
            file.write(0, &[1; PAGE_BYTES]);
            file.fail_sync(&mut Rng::new(seed), 0);
            file.sync();
            file.lose_power(&mut Rng::new(seed), 0);
            lost += u32::from(file.content() != [1; PAGE_BYTES]);
        }
        assert!(lost > 20, "{lost}");
    }

    #[test]
    fn truncation_survives_a_failed_sync() {
        let mut pending = 0;
        for seed in 0..100 {
            let mut file = FileData::durable(vec![1; PAGE_BYTES]);
            file.truncate(100);
            file.fail_sync(&mut Rng::new(seed), 0);
            assert_eq!(file.content().len(), 100, "seed {seed}: readers see the truncation");
            pending += u32::from(file.durable_content().len() > 100);

            file.sync();
            file.lose_power(&mut Rng::new(seed), 0);
            assert_eq!(file.content().len(), 100, "seed {seed}");
        }
        assert!(pending > 20, "{pending}");
    }
}
