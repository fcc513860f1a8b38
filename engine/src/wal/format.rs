//! The file format of a write-ahead log. Integers are big-endian.
//!
//! ```text
//! file    header (one page) | header (one page) | half | half    generation g is in half g % 2
//! header  MILLRWAL, version u32, salt u64, half size u64, oldest generation u64, CRC-32C u32
//! half    group | group | … | stale data of an older generation, or zeros
//! group   CRC-32C u32 of the rest, salt u64, generation u64, size of the entries u32, entries
//! entry   topic id u128, partition i32, segment i64, position u64, length u32, batches
//! ```
//!
//! An entry without batches invalidates all earlier entries of its log. A generation's last group
//! is followed by stale data that clients once sent. Clients cannot forge a group in that data,
//! because they do not know the salt.

use std::collections::BTreeMap;

use bytes::{Buf as _, BufMut as _, Bytes};
use millrace_wire::Uuid;

use crate::Offset;
use crate::crc::crc32c;

/// Identifies a partition's log by values that never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogId {
    /// The ID of the partition's topic.
    pub topic: Uuid,
    /// The zero-based partition index.
    pub index: i32,
}

/// The destination of a write within a partition's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// Base offset of the segment.
    pub segment: Offset,
    /// The byte position in the segment file.
    pub position: u64,
}

/// One write to a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The segment and the position that the batches belong at.
    pub place: Place,
    /// The data, which consists of complete batches.
    pub chunks: Vec<Bytes>,
}

impl Write {
    /// Returns the length of the write in bytes.
    pub fn bytes(&self) -> u64 {
        bytes_of(&self.chunks)
    }
}

pub(crate) fn bytes_of(chunks: &[impl AsRef<[u8]>]) -> u64 {
    chunks.iter().map(|chunk| chunk.as_ref().len() as u64).sum()
}

/// The writes to replay for each log. They all go to one segment, in ascending order.
pub type Tails = BTreeMap<LogId, Vec<Write>>;

/// The valid content of a write-ahead log file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The writes in the file's complete groups.
    pub tails: Tails,
    /// The number of corrupt groups. A group that is followed by another was synced, so it cannot
    /// be a torn write.
    pub damaged_groups: u32,
}

/// The reason that a write-ahead log cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormatError {
    /// The file has groups but no valid header that says which of them are current.
    Heads,
    /// The file has a newer format version.
    Version(u32),
}

impl std::fmt::Display for FormatError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Heads => f.write_str("the file header is corrupt"),
            Self::Version(version) => {
                write!(f, "the file has format {version}, which a newer version wrote")
            }
        }
    }
}

/// The file header, which determines the groups that are current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) salt: u64,
    pub(crate) half_bytes: u64,
    /// The oldest current generation. All earlier writes are synced in their own logs.
    pub(crate) oldest: u64,
}

impl Head {
    /// Returns the header's position. Two slots alternate, so a torn write leaves the previous
    /// header.
    pub(crate) const fn position(self) -> u64 {
        self.oldest % 2 * HEAD_BYTES
    }

    /// Returns the position of a generation's first group.
    pub(crate) const fn start_of(self, generation: u64) -> u64 {
        (generation % 2 * self.half_bytes).saturating_add(2 * HEAD_BYTES)
    }

    pub(crate) const fn file_bytes(self) -> u64 {
        2 * (HEAD_BYTES + self.half_bytes)
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let mut bytes = MAGIC.to_vec();
        bytes.put_u32(VERSION);
        bytes.put_u64(self.salt);
        bytes.put_u64(self.half_bytes);
        bytes.put_u64(self.oldest);
        bytes.put_u32(crc32c(&bytes));
        bytes
    }

    fn decode(page: &[u8]) -> Option<Result<Self, FormatError>> {
        let (checked, mut rest) = page.split_at_checked(HEAD_CHECKED_BYTES)?;
        let mut fields = checked.strip_prefix(MAGIC)?;
        (rest.try_get_u32().ok()? == crc32c(checked)).then(|| match fields.get_u32() {
            VERSION => Ok(Self {
                salt: fields.get_u64(),
                half_bytes: fields.get_u64(),
                oldest: fields.get_u64(),
            }),
            other => Err(FormatError::Version(other)),
        })
    }
}

/// A group of entries that are written and synced together.
#[derive(Debug)]
pub(crate) struct Group(Vec<u8>);

impl Default for Group {
    fn default() -> Self {
        Self(vec![0; GROUP_FRONT_BYTES])
    }
}

impl Group {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.len() == GROUP_FRONT_BYTES
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    /// Takes the group and leaves an empty one with slightly more capacity, because consecutive
    /// groups have similar sizes.
    pub(crate) fn take(&mut self) -> Self {
        let mut next = Vec::with_capacity(self.0.len() + self.0.len() / 4);
        next.resize(GROUP_FRONT_BYTES, 0);
        Self(std::mem::replace(&mut self.0, next))
    }

    pub(crate) fn push(&mut self, log: LogId, place: Place, chunks: &[impl AsRef<[u8]>]) {
        self.0.put_u128(log.topic.0);
        self.0.put_i32(log.index);
        self.0.put_i64(place.segment.0);
        self.0.put_u64(place.position);
        self.0.put_u32(u32::try_from(bytes_of(chunks)).expect("a segment is below 4 GiB"));
        for chunk in chunks {
            self.0.extend_from_slice(chunk.as_ref());
        }
    }

    pub(crate) fn push_void(&mut self, log: LogId) {
        self.push(log, Place { segment: Offset(-1), position: 0 }, &[[]]);
    }

    pub(crate) fn seal(mut self, head: Head, generation: u64) -> Bytes {
        let length = u32::try_from(self.0.len() - GROUP_FRONT_BYTES);
        let mut front = &mut self.0[CRC_BYTES..];
        front.put_u64(head.salt);
        front.put_u64(generation);
        front.put_u32(length.expect("a write-ahead log is below 4 GiB"));
        let crc = crc32c(&self.0[CRC_BYTES..]);
        (&mut self.0[..]).put_u32(crc);
        Bytes::from(self.0)
    }
}

/// Decodes a complete write-ahead log file.
pub fn decode(file: &Bytes) -> Result<Content, FormatError> {
    let from = |position: u64| {
        file.slice(usize::try_from(position).map_or(file.len(), |at| at.min(file.len()))..)
    };
    let heads = [0, HEAD_BYTES].into_iter().filter_map(|at| Head::decode(&from(at)));
    let heads = heads.collect::<Result<Vec<_>, _>>()?;
    let is_sure = heads.len() == 2;
    let mut content = Content::default();
    let Some(head) = heads.into_iter().max_by_key(|head| head.oldest) else {
        let is_unused = from(2 * HEAD_BYTES).iter().all(|byte| *byte == 0);
        return if is_unused { Ok(content) } else { Err(FormatError::Heads) };
    };
    // If the other header is corrupt, it may have been the newer one.
    let newest = head.oldest.saturating_add(if is_sure { 1 } else { 2 });
    for generation in head.oldest..=newest {
        let mut half = from(head.start_of(generation));
        half.truncate(usize::try_from(head.half_bytes).unwrap_or(usize::MAX));
        let mark = (u128::from(head.salt) << 64 | u128::from(generation)).to_be_bytes();
        loop {
            while let Some(mut entries) = next_group(&mut half, mark) {
                while let Some((log, write)) = next_entry(&mut entries) {
                    join(content.tails.entry(log).or_default(), write);
                }
            }
            let behind = half.get(CRC_BYTES + 1..).unwrap_or_default();
            let Some(at) = behind.array_windows().position(|it| *it == mark) else { break };
            half.advance(at + 1);
            content.damaged_groups += 1;
        }
    }
    content.tails.retain(|_, writes| !writes.is_empty());
    Ok(content)
}

/// Encodes a file that holds exactly these writes and has no free space.
pub fn encode(tails: &Tails) -> Bytes {
    let mut group = Group::default();
    for (log, writes) in tails {
        for write in writes {
            group.push(*log, write.place, &write.chunks);
        }
    }
    let head = Head { salt: u64::MAX, half_bytes: group.bytes(), oldest: 0 };
    let mut file = head.encode();
    file.resize(usize::try_from(head.start_of(0)).expect("two pages"), 0);
    file.extend_from_slice(&group.seal(head, 0));
    Bytes::from(file)
}

/// Splits the next valid group off `half`. `mark` is the expected salt and generation.
fn next_group(half: &mut Bytes, mark: [u8; 16]) -> Option<Bytes> {
    let mut front = half.get(..GROUP_FRONT_BYTES)?;
    let crc = front.get_u32();
    let is_ours = front.get_u128().to_be_bytes() == mark;
    let end = GROUP_FRONT_BYTES + front.get_u32() as usize;
    let is_whole = is_ours && crc32c(half.get(CRC_BYTES..end)?) == crc;
    is_whole.then(|| half.split_to(end).slice(GROUP_FRONT_BYTES..))
}

fn next_entry(entries: &mut Bytes) -> Option<(LogId, Write)> {
    let mut front = entries.get(..ENTRY_FRONT_BYTES)?;
    let log = LogId { topic: Uuid(front.get_u128()), index: front.get_i32() };
    let (segment, position) = (Offset(front.get_i64()), front.get_u64());
    let end = ENTRY_FRONT_BYTES + front.get_u32() as usize;
    (end <= entries.len() && u32::try_from(position).is_ok()).then(|| {
        let chunks = vec![entries.split_to(end).slice(ENTRY_FRONT_BYTES..)];
        (log, Write { place: Place { segment, position }, chunks })
    })
}

/// Adds a write to a log's replay list. A write to another segment or an earlier position clears
/// the list, because the log synced all earlier writes first.
fn join(writes: &mut Vec<Write>, write: Write) {
    let goes_on = writes.last().is_some_and(|last| {
        last.place.segment == write.place.segment
            && last.place.position + last.bytes() <= write.place.position
    });
    if !goes_on {
        writes.clear();
    }
    if write.bytes() > 0 {
        writes.push(write);
    }
}

const MAGIC: &[u8; 8] = b"MILLRWAL";
const VERSION: u32 = 1;
const HEAD_BYTES: u64 = 4096;
const HEAD_CHECKED_BYTES: usize = 36;
const CRC_BYTES: usize = 4;
/// The size of a group's header in bytes.
pub(crate) const GROUP_FRONT_BYTES: usize = 24;
/// The size of an entry's header in bytes.
pub(crate) const ENTRY_FRONT_BYTES: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: LogId = LogId { topic: Uuid(7), index: 3 };
    const HEAD: Head = Head { salt: 99, half_bytes: 1000, oldest: 4 };

    fn write(segment: i64, position: u64) -> Write {
        Write {
            place: Place { segment: Offset(segment), position },
            chunks: vec![Bytes::from_static(b"0123456789")],
        }
    }

    fn group(head: Head, generation: u64, write: Option<&Write>) -> Bytes {
        let mut group = Group::default();
        match write {
            Some(write) => group.push(LOG, write.place, &write.chunks),
            None => group.push_void(LOG),
        }
        group.seal(head, generation)
    }

    fn file(halves: [&[Bytes]; 2]) -> Vec<u8> {
        let mut file = HEAD.encode();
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
    fn a_wrong_byte_costs_its_group_alone_and_is_told_unless_that_is_the_last() {
        let all = [write(0, 0), write(0, 10), write(0, 20)];
        let groups = all.each_ref().map(|write| group(HEAD, 4, Some(write)));
        assert_eq!(writes(file([&groups, &[]])), all);
        for at in 0..groups[1].len() {
            let mut torn = file([&groups, &[]]);
            torn[8192 + groups[0].len() + at] ^= 1;
            let damaged =
                |file: &[u8]| decode(&Bytes::copy_from_slice(file)).map(|it| it.damaged_groups);
            assert_eq!(damaged(&torn), Ok(1), "byte {at}");
            assert_eq!(damaged(&torn[..8192 + 2 * groups[0].len()]), Ok(0), "byte {at}");
            assert_eq!(writes(torn), [write(0, 0), write(0, 20)], "byte {at}");
        }
    }

    #[test]
    fn groups_of_older_generations_and_of_other_salts_do_not_count() {
        let first = group(HEAD, 4, Some(&write(0, 0)));
        let forged = group(Head { salt: 0, ..HEAD }, 4, Some(&write(0, 10)));
        let retired = group(HEAD, 3, Some(&write(0, 10)));
        assert_eq!(writes(file([&[first, forged], &[retired]])), [write(0, 0)]);
    }

    #[test]
    fn a_void_and_a_new_segment_take_back_what_came_before() {
        let first = [group(HEAD, 4, Some(&write(0, 0)))];
        assert_eq!(writes(file([&first, &[group(HEAD, 5, None)]])), []);
        let rolled = [group(HEAD, 5, Some(&write(8, 50)))];
        assert_eq!(writes(file([&first, &rolled])), [write(8, 50)]);
    }

    #[test]
    fn a_file_without_a_head_is_empty_or_refused() {
        assert_eq!(decode(&Bytes::new()), Ok(Content::default()));
        assert_eq!(decode(&Bytes::from(vec![0; 20_000])), Ok(Content::default()));
        let tails = Tails::from([(LOG, vec![write(0, 0), write(0, 30)])]);
        let mut file = encode(&tails).to_vec();
        assert_eq!(decode(&Bytes::from(file.clone())), Ok(Content { tails, damaged_groups: 0 }));
        file[11] = 2;
        assert_eq!(decode(&Bytes::from(file.clone())), Err(FormatError::Heads));
        let crc = crc32c(&file[..36]);
        file[36..40].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(decode(&Bytes::from(file)), Err(FormatError::Version(2)));
    }
}
