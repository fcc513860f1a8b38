//! A model of a disk with a limited speed and a volatile write cache.

use std::collections::BTreeMap;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use rustix::io::{Errno, Result};

/// The unit that is written completely or not at all.
const BLOCK_BYTES: usize = 4096;
/// The disk flushes its cache by itself when a power loss would revert this many blocks.
const VOLATILE_BLOCKS_MAX: usize = 4096;

/// The limits of a disk, which reads and writes share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Speed {
    pub(crate) bytes_per_second: u32,
    pub(crate) iops: u32,
    /// It is added to each request, and overlaps with other requests.
    pub(crate) latency: Duration,
}

impl Speed {
    pub(crate) const UNLIMITED: Self =
        Self { bytes_per_second: u32::MAX, iops: u32::MAX, latency: Duration::ZERO };
}

/// What a disk has done since its creation.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) reads: u64,
    pub(crate) read_bytes: u64,
    pub(crate) writes: u64,
    pub(crate) written_bytes: u64,
    pub(crate) flushes: u64,
    /// The time that the requests took at the disk's speed, without their latency.
    pub(crate) busy: Duration,
}

pub(super) struct Disk {
    pub(super) speed: Speed,
    pub(super) counters: Counters,
    image: File,
    /// The contents to which a power loss reverts blocks, by their position.
    reverts: BTreeMap<u64, Vec<u8>>,
    random: RandomState,
    has_power: bool,
    busy_until: Instant,
}

impl Disk {
    pub(super) fn new(image: File) -> Self {
        Self {
            speed: Speed::UNLIMITED,
            counters: Counters::default(),
            image,
            reverts: BTreeMap::new(),
            random: RandomState::new(),
            has_power: true,
            busy_until: Instant::now(),
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.image.metadata().unwrap().len()
    }

    pub(super) fn read(&mut self, position: u64, length: usize) -> Result<Vec<u8>> {
        self.admit(length)?;
        self.counters.reads += 1;
        self.counters.read_bytes += length as u64;
        Ok(self.contents(position, length))
    }

    pub(super) fn write(&mut self, position: u64, data: &[u8]) -> Result<()> {
        self.admit(data.len())?;
        self.counters.writes += 1;
        self.counters.written_bytes += data.len() as u64;

        if self.reverts.len() >= VOLATILE_BLOCKS_MAX {
            self.reverts.clear();
        }
        let first_block = position - position % BLOCK_BYTES as u64;
        for block in (first_block..position + data.len() as u64).step_by(BLOCK_BYTES) {
            let is_durable = self.random.hash_one((self.counters.writes, block)).is_multiple_of(2);
            if is_durable {
                self.reverts.remove(&block);
            } else if !self.reverts.contains_key(&block) {
                self.reverts.insert(block, self.contents(block, BLOCK_BYTES));
            }
        }

        self.image.write_all_at(data, position).unwrap();
        Ok(())
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        self.admit(0)?;
        self.counters.flushes += 1;
        self.reverts.clear();
        Ok(())
    }

    /// Returns when the latest request completes.
    pub(super) fn completion_time(&self) -> Instant {
        self.busy_until + self.speed.latency
    }

    pub(super) fn lose_power(&mut self) {
        self.has_power = false;
        for (block, contents) in std::mem::take(&mut self.reverts) {
            self.image.write_all_at(&contents, block).unwrap();
        }
    }

    pub(super) fn restore_power(&mut self) {
        self.has_power = true;
    }

    /// Queues a request of this length after the earlier ones.
    fn admit(&mut self, length: usize) -> Result<()> {
        if !self.has_power {
            return Err(Errno::IO);
        }

        let transfer = Duration::from_secs(length as u64) / self.speed.bytes_per_second;
        let cost = transfer.max(Duration::from_secs(1) / self.speed.iops);
        self.counters.busy += cost;
        self.busy_until = self.busy_until.max(Instant::now()) + cost;
        Ok(())
    }

    fn contents(&self, position: u64, length: usize) -> Vec<u8> {
        let mut contents = vec![0; length];
        self.image.read_exact_at(&mut contents, position).unwrap();
        contents
    }
}
