//! Finds the valid entries of a write-ahead log, reading the file in chunks.
//!
//! The scanner does no I/O: it requests byte ranges and is fed the data. It keeps only the location
//! and the checksum of each entry, so that every log can later replay its own entries.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::{Buf as _, Bytes};
use millrace_wire::{PartitionId, Uuid};

use crate::Offset;
use crate::crc::{combine, crc32c};
use crate::wal::format::{
    CRC_BYTES, Content, ENTRY_HEADER_BYTES, FileHeader, FormatError, GROUP_HEADER_BYTES,
    HEADER_PAGE_BYTES, SegmentPosition, Write,
};

/// The size of a read, unless it is for one large group.
const READ_BYTES: u64 = 256 << 10;
/// A group of this size gets a read of its own, so that no part of the next one is read twice.
const LARGE_GROUP_BYTES: u64 = READ_BYTES / 8;
/// How far more groups are searched for after what looks like the regular end of a generation.
/// After anything else, the rest of the half is searched.
const SEARCH_BYTES: u64 = 4 << 20;
/// From this size on, reusing an entry's CRC for its group is cheaper than reading it again.
const COMBINED_BYTES: u32 = 4096;
const GROUP_HEADER_LENGTH: u64 = GROUP_HEADER_BYTES as u64;

/// One write in a write-ahead log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub(crate) target: SegmentPosition,
    /// The position of the batches in the write-ahead log.
    pub(crate) source: u64,
    pub(crate) length: u32,
    /// The CRC-32C of the batches.
    pub(crate) crc: u32,
}

impl Entry {
    /// Returns the position in the segment at which the write ends.
    pub(crate) const fn end(&self) -> u64 {
        self.target.position + self.length as u64
    }
}

/// A scan over one write-ahead log.
#[derive(Debug)]
pub struct Scanner {
    /// The writes to replay for each log. They all go to one segment, in ascending order.
    pub entries: BTreeMap<PartitionId, Vec<Entry>>,
    /// See [`Content::damaged_groups`].
    pub damaged_groups: u32,
    state: State,
    file_bytes: u64,
    header: FileHeader,
    /// The generations that follow the current one.
    generations: RangeInclusive<u64>,
    /// The salt and the current generation, as each group has them.
    mark: [u8; 16],
    position: u64,
    /// The end of the current half.
    end: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Headers,
    /// The file has no header, so it must hold only zeros.
    Unused,
    /// A group is expected. It has this many bytes, or 0 if that is not known yet.
    Group(u64),
    /// Another group of the generation is searched for, up to this position.
    Search(u64),
    Done,
}

impl Scanner {
    /// Creates a scan of a file of this length.
    pub const fn new(file_bytes: u64) -> Self {
        Self {
            entries: BTreeMap::new(),
            damaged_groups: 0,
            state: State::Headers,
            file_bytes,
            header: FileHeader { salt: 0, half_bytes: 0, oldest: 0 },
            generations: 0..=0,
            mark: [0; 16],
            position: 0,
            end: file_bytes,
        }
    }

    /// Returns the position and the length of the next read, or `None` if the scan is complete.
    pub fn next_read(&self) -> Option<(u64, u32)> {
        let length = match self.state {
            State::Done => return None,
            State::Headers => 2 * HEADER_PAGE_BYTES,
            State::Group(bytes) if bytes >= LARGE_GROUP_BYTES => bytes + GROUP_HEADER_LENGTH,
            State::Group(_) | State::Unused | State::Search(_) => READ_BYTES,
        };
        let length = length.min(self.end - self.position);
        Some((self.position, u32::try_from(length).unwrap_or(u32::MAX)))
    }

    /// Processes the requested bytes. If there are fewer, the file is taken to end there.
    pub fn feed(&mut self, bytes: &[u8]) -> Result<(), FormatError> {
        let read_end = self.position + bytes.len() as u64;
        if self.next_read().is_some_and(|(_, length)| bytes.len() < length as usize) {
            self.end = read_end;
        }

        match self.state {
            State::Headers => self.on_headers(bytes)?,
            State::Unused if bytes.iter().any(|byte| *byte != 0) => {
                return Err(FormatError::Headers);
            }
            State::Unused if read_end < self.end => self.position = read_end,
            State::Unused | State::Done => self.state = State::Done,
            State::Group(_) => self.on_groups(bytes),
            State::Search(until) => {
                // The search starts one byte after the invalid group. A mark follows its CRC.
                let later = bytes.get(CRC_BYTES + 1..).unwrap_or_default();
                if let Some(at) = later.array_windows().position(|window| *window == self.mark) {
                    self.damaged_groups += 1;
                    self.position += at as u64 + 1;
                    self.state = State::Group(0);
                } else if read_end < until.min(self.end) {
                    // The reads overlap, so that a mark across their boundary is found.
                    self.position = read_end - GROUP_HEADER_LENGTH;
                } else {
                    self.next_generation();
                }
            }
        }
        Ok(())
    }

    /// Selects the newer of the two headers, which determines the generations to scan.
    fn on_headers(&mut self, bytes: &[u8]) -> Result<(), FormatError> {
        let pages = bytes.chunks(usize::try_from(HEADER_PAGE_BYTES).expect("one page"));
        let headers = pages.filter_map(FileHeader::decode).collect::<Result<Vec<_>, _>>()?;
        let Some(header) = headers.iter().max_by_key(|header| header.oldest) else {
            self.state = State::Unused;
            self.position = bytes.len() as u64;
            return Ok(());
        };

        // If the other header is corrupt, it may have been the newer one.
        let newest = header.oldest.saturating_add(if headers.len() == 2 { 1 } else { 2 });
        self.header = *header;
        self.generations = header.oldest..=newest;
        self.next_generation();
        Ok(())
    }

    /// Moves to the start of the next generation's half, or ends the scan.
    fn next_generation(&mut self) {
        let Some(generation) = self.generations.next() else {
            self.entries.retain(|_, entries| !entries.is_empty());
            self.state = State::Done;
            return;
        };

        // Every group of this generation has these bytes in its header.
        self.mark = (u128::from(self.header.salt) << 64 | u128::from(generation)).to_be_bytes();
        self.position = self.header.start_of(generation).min(self.file_bytes);
        self.end = self.position.saturating_add(self.header.half_bytes).min(self.file_bytes);
        self.state = State::Group(0);
    }

    /// Processes the complete groups in `bytes`, and decides what to read next.
    fn on_groups(&mut self, mut bytes: &[u8]) {
        self.state = loop {
            let left = (self.end - self.position).min(u32::MAX.into());
            let Some(mut header) = bytes.get(..GROUP_HEADER_BYTES) else {
                // If the half has no room for a header, an empty search ends the generation.
                break if left < GROUP_HEADER_LENGTH { State::Search(0) } else { State::Group(0) };
            };
            let crc = header.get_u32();
            let mark = header.get_u128().to_be_bytes();
            let length = GROUP_HEADER_BYTES + header.get_u32() as usize;

            if mark != self.mark {
                // A generation ends with zeros up to a page boundary, or before an older group.
                let padding = (self.position % HEADER_PAGE_BYTES..HEADER_PAGE_BYTES).zip(bytes);
                let is_padded = padding.take(GROUP_HEADER_BYTES).all(|(_, byte)| *byte == 0);
                let has_same_salt = mark[..8] == self.mark[..8];
                let is_regular = is_padded || has_same_salt;
                break State::Search(self.position + if is_regular { SEARCH_BYTES } else { left });
            }

            let Some(group) = bytes.split_off(..length) else {
                let fits = length as u64 <= left;
                break if fits { State::Group(length as u64) } else { State::Search(self.end) };
            };
            let (entries, actual_crc) = parse_group(group, self.position);
            if actual_crc != crc {
                break State::Search(self.end);
            }

            self.position += length as u64;
            for (log, entry) in entries {
                add_entry(self.entries.entry(log).or_default(), entry);
            }
        };
    }
}

/// Returns the entries and the CRC of the group at `position`.
fn parse_group(group: &[u8], position: u64) -> (Vec<(PartitionId, Entry)>, u32) {
    let append = |crc, bytes: &[u8]| combine(crc, crc32c(bytes), bytes.len() as u64);
    let mut entries = Vec::new();
    let mut rest = &group[GROUP_HEADER_BYTES..];
    let mut group_crc = 0;
    // `group_crc` covers the group from after its CRC field up to this position.
    let mut covered = CRC_BYTES;

    while rest.len() >= ENTRY_HEADER_BYTES {
        let log = PartitionId { topic: Uuid(rest.get_u128()), index: rest.get_i32() };
        let target = SegmentPosition { segment: Offset(rest.get_i64()), position: rest.get_u64() };
        let length = rest.get_u32();
        let start = group.len() - rest.len();
        let batches = rest.split_off(..length as usize);
        // An entry is invalid if it exceeds the group, or if no segment can have its position.
        let (Some(batches), Ok(_)) = (batches, u32::try_from(target.position)) else { break };

        let crc = crc32c(batches);
        if length >= COMBINED_BYTES {
            group_crc = combine(append(group_crc, &group[covered..start]), crc, length.into());
            covered = start + batches.len();
        }
        entries.push((log, Entry { target, source: position + start as u64, length, crc }));
    }
    (entries, append(group_crc, &group[covered..]))
}

/// Adds an entry to a log's replay list. A write to another segment or an earlier position clears
/// the list, because the log synced all earlier writes first.
fn add_entry(entries: &mut Vec<Entry>, entry: Entry) {
    let SegmentPosition { segment, position } = entry.target;
    if !entries.last().is_some_and(|last| last.target.segment == segment && last.end() <= position)
    {
        entries.clear();
    }
    if entry.length > 0 {
        entries.push(entry);
    }
}

/// Decodes a write-ahead log that is in memory.
pub fn decode(file: &Bytes) -> Result<Content, FormatError> {
    let slice = |position: u64, length: u32| {
        let position = usize::try_from(position).expect("the position is within the file");
        file.slice(position..position + length as usize)
    };

    let mut scanner = Scanner::new(file.len() as u64);
    while let Some((position, length)) = scanner.next_read() {
        scanner.feed(&slice(position, length))?;
    }

    let write = |entry: &Entry| Write {
        target: entry.target,
        chunks: vec![slice(entry.source, entry.length)],
    };
    let tails =
        scanner.entries.iter().map(|(log, entries)| (*log, entries.iter().map(write).collect()));
    Ok(Content { tails: tails.collect(), damaged_groups: scanner.damaged_groups })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::format::{Group, Tails, encode};

    const LOG: PartitionId = PartitionId { topic: Uuid(7), index: 3 };
    const HEADER: FileHeader = FileHeader { salt: 99, half_bytes: 1000, oldest: 4 };

    fn write(segment: i64, position: u64) -> Write {
        Write {
            target: SegmentPosition { segment: Offset(segment), position },
            chunks: vec![Bytes::from_static(b"0123456789")],
        }
    }

    fn group(header: FileHeader, generation: u64, write: Option<&Write>) -> Bytes {
        let mut group = Group::default();
        match write {
            Some(write) => group.push(LOG, write.target, &write.chunks),
            None => group.push_void(LOG),
        }
        group.seal(header, generation)
    }

    /// Builds a file with these groups in its two halves of 1,000 bytes, after the header pages.
    fn file(halves: [&[Bytes]; 2]) -> Vec<u8> {
        let mut file = HEADER.encode();
        for (start, groups) in [8192, 9192].into_iter().zip(halves) {
            file.resize(start, 0);
            file.extend(groups.concat());
        }
        file
    }

    fn writes(file: Vec<u8>) -> Vec<Write> {
        decode(&Bytes::from(file)).expect("it has a head").tails.remove(&LOG).unwrap_or_default()
    }

    #[test]
    fn a_corrupt_group_is_skipped_and_reported_unless_it_is_the_last() {
        let all = [write(0, 0), write(0, 10), write(0, 20)];
        let groups = all.each_ref().map(|write| group(HEADER, 4, Some(write)));
        assert_eq!(writes(file([&groups, &[]])), all);

        for at in 0..groups[1].len() {
            let mut torn = file([&groups, &[]]);
            torn[8192 + groups[0].len() + at] ^= 1;
            let damaged = |file: &[u8]| {
                decode(&Bytes::copy_from_slice(file)).map(|content| content.damaged_groups)
            };
            assert_eq!(damaged(&torn), Ok(1), "byte {at}");
            assert_eq!(damaged(&torn[..8192 + 2 * groups[0].len()]), Ok(0), "byte {at}");
            assert_eq!(writes(torn), [write(0, 0), write(0, 20)], "byte {at}");
        }
    }

    #[test]
    fn groups_of_older_generations_and_of_other_salts_do_not_count() {
        let first = group(HEADER, 4, Some(&write(0, 0)));
        let forged = group(FileHeader { salt: 0, ..HEADER }, 4, Some(&write(0, 10)));
        let retired = group(HEADER, 3, Some(&write(0, 10)));
        assert_eq!(writes(file([&[first, forged], &[retired]])), [write(0, 0)]);
    }

    #[test]
    fn a_void_entry_or_a_new_segment_discards_earlier_entries() {
        let first = [group(HEADER, 4, Some(&write(0, 0)))];
        assert_eq!(writes(file([&first, &[group(HEADER, 5, None)]])), []);
        let rolled = [group(HEADER, 5, Some(&write(8, 50)))];
        assert_eq!(writes(file([&first, &rolled])), [write(8, 50)]);
    }

    #[test]
    fn a_file_without_a_valid_header_is_empty_or_rejected() {
        assert_eq!(decode(&Bytes::new()), Ok(Content::default()));
        assert_eq!(decode(&Bytes::from(vec![0; 20_000])), Ok(Content::default()));

        let tails = Tails::from([(LOG, vec![write(0, 0), write(0, 30)])]);
        let mut file = encode(&tails).to_vec();
        assert_eq!(decode(&Bytes::from(file.clone())), Ok(Content { tails, damaged_groups: 0 }));

        // Byte 11 ends the version. The change counts as corruption until the CRC matches.
        file[11] = 2;
        assert_eq!(decode(&Bytes::from(file.clone())), Err(FormatError::Headers));

        let crc = crc32c(&file[..36]);
        file[36..40].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(decode(&Bytes::from(file)), Err(FormatError::Version(2)));
    }

    #[test]
    fn groups_of_any_size_are_read_about_once_and_unused_space_is_not_read() {
        let header = FileHeader { half_bytes: 32 << 20, ..HEADER };
        let mut file = header.encode();
        file.resize(8192, 0);
        let sizes = [10, 20_000, 300_000, 31_000, 40_000, 900_000, 10].repeat(3);
        for (number, size) in (0..).zip(&sizes) {
            let write = Write { chunks: vec![vec![1; *size].into()], ..write(0, number << 20) };
            file.extend(group(header, 4, Some(&write)));
        }
        let used = file.len() as u64;
        file.resize(usize::try_from(header.file_bytes()).unwrap(), 0);

        let mut scanner = Scanner::new(header.file_bytes());
        let mut read = 0;
        while let Some((position, length)) = scanner.next_read() {
            scanner.feed(&file[usize::try_from(position).unwrap()..][..length as usize]).unwrap();
            read += u64::from(length);
        }

        assert!(scanner.entries[&LOG].iter().map(|entry| entry.length as usize).eq(sizes));
        assert!(read < 2 * used + 3 * SEARCH_BYTES, "{read} bytes were read");

        // The search for the next group crosses several reads.
        file[500_000] ^= 1;
        // One of the 21 groups is lost.
        assert_eq!(writes(file).len(), 20);
    }
}
