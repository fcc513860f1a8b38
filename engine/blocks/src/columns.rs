//! Separates batch headers from their records, and stores them so that they compress well.
//!
//! Each field of a header is replaced by its difference from a prediction, which is mostly zero.
//! The first bytes of all headers are then stored together, then the second bytes, and so on. All
//! arithmetic wraps, so any header is restored exactly.

use millrace_engine::batch::HEADER_BYTES;
use millrace_engine::crc::crc32c;

/// The positions of the fields in a batch header.
const BASE_OFFSET: usize = 0;
const LENGTH: usize = 8;
const LEADER_EPOCH: usize = 12;
const CRC: usize = 17;
const ATTRIBUTES: usize = 21;
const LAST_OFFSET_DELTA: usize = 23;
const BASE_TIMESTAMP: usize = 27;
const MAX_TIMESTAMP: usize = 35;
const PRODUCER_ID: usize = 43;
const BASE_SEQUENCE: usize = 53;
const RECORD_COUNT: usize = 57;

/// The bytes of the header that its length field counts.
const COUNTED_HEADER_BYTES: u32 = 49;
/// Producers whose ids are equal modulo this number share a predicted sequence.
const PRODUCER_SLOTS: usize = 4096;

#[derive(Clone, Copy)]
struct Row([u8; HEADER_BYTES]);

impl Row {
    #[inline]
    fn int(&self, at: usize) -> u32 {
        u32::from_be_bytes(*self.0[at..].first_chunk().expect("the field is in the header"))
    }

    #[inline]
    fn long(&self, at: usize) -> i64 {
        i64::from_be_bytes(*self.0[at..].first_chunk().expect("the field is in the header"))
    }

    #[inline]
    fn set_int(&mut self, at: usize, value: u32) {
        self.0[at..at + 4].copy_from_slice(&value.to_be_bytes());
    }

    #[inline]
    fn set_long(&mut self, at: usize, value: i64) {
        self.0[at..at + 8].copy_from_slice(&value.to_be_bytes());
    }

    fn offset_count(&self) -> u32 {
        self.int(LAST_OFFSET_DELTA).wrapping_add(1)
    }

    fn producer_slot(&self) -> usize {
        self.int(PRODUCER_ID + 4) as usize % PRODUCER_SLOTS
    }

    fn record_bytes(&self) -> usize {
        self.int(LENGTH).wrapping_sub(COUNTED_HEADER_BYTES) as usize
    }

    /// Predicts the length field of a batch with one record, which begins with its own length.
    fn predicted_length(&self, records: &[u8]) -> u32 {
        let record_bytes = match *records {
            _ if self.offset_count() != 1 => 0,
            [low @ ..0x80, ..] => 1 + u32::from(low) / 2,
            [low, high, ..] => 2 + (u32::from(high) << 7 | u32::from(low & 0x7f)) / 2,
            _ => 0,
        };
        COUNTED_HEADER_BYTES + record_bytes
    }
}

/// What the earlier batches of a block predict about the next one.
struct Predictor {
    offset: i64,
    leader_epoch: u32,
    timestamp: i64,
    sequences: Vec<u32>,
}

impl Predictor {
    fn new() -> Self {
        Self { offset: 0, leader_epoch: 0, timestamp: 0, sequences: vec![0; PRODUCER_SLOTS] }
    }

    /// Returns the predictions for the 32-bit fields. They use only fields that are stored as is.
    fn ints(&self, row: &Row, records: &[u8]) -> [(usize, u32); 4] {
        [
            (LENGTH, row.predicted_length(records)),
            (LEADER_EPOCH, self.leader_epoch),
            (BASE_SEQUENCE, self.sequences[row.producer_slot()]),
            (RECORD_COUNT, row.offset_count()),
        ]
    }

    fn subtract(&mut self, header: &Row, records: &[u8]) -> Row {
        let mut row = *header;
        for (at, predicted) in self.ints(header, records) {
            row.set_int(at, header.int(at).wrapping_sub(predicted));
        }

        // The clocks of producers differ, so the step has either sign and is zigzag encoded.
        let timestamp = header.long(BASE_TIMESTAMP);
        let step = timestamp.wrapping_sub(self.timestamp);
        row.set_long(BASE_TIMESTAMP, step << 1 ^ step >> 63);
        row.set_long(MAX_TIMESTAMP, header.long(MAX_TIMESTAMP).wrapping_sub(timestamp));
        row.set_long(BASE_OFFSET, header.long(BASE_OFFSET).wrapping_sub(self.offset));
        row.set_int(CRC, 0);

        self.advance(header);
        row
    }

    /// Undoes [`Self::subtract`], except for the CRC.
    fn add(&mut self, row: &Row, records: &[u8]) -> Row {
        let mut header = *row;
        for (at, predicted) in self.ints(row, records) {
            header.set_int(at, row.int(at).wrapping_add(predicted));
        }

        let zigzag = row.long(BASE_TIMESTAMP);
        let step = (zigzag as u64 >> 1) as i64 ^ -(zigzag & 1);
        let timestamp = self.timestamp.wrapping_add(step);
        header.set_long(BASE_TIMESTAMP, timestamp);
        header.set_long(MAX_TIMESTAMP, row.long(MAX_TIMESTAMP).wrapping_add(timestamp));
        header.set_long(BASE_OFFSET, row.long(BASE_OFFSET).wrapping_add(self.offset));

        self.advance(&header);
        header
    }

    fn advance(&mut self, header: &Row) {
        self.offset = header.long(BASE_OFFSET).wrapping_add(header.offset_count().into());
        self.leader_epoch = header.int(LEADER_EPOCH);
        self.timestamp = header.long(BASE_TIMESTAMP);

        if header.long(PRODUCER_ID) >= 0 {
            let next = header.int(BASE_SEQUENCE).wrapping_add(header.offset_count());
            self.sequences[header.producer_slot()] = next;
        }
    }
}

/// Returns the header columns and the records of whole batches of format 2.
pub(crate) fn split(batches: &[&[u8]]) -> (Vec<u8>, Vec<u8>) {
    let records = batches.iter().map(|batch| &batch[HEADER_BYTES..]).collect::<Vec<_>>().concat();
    let mut columns = vec![0; batches.len() * HEADER_BYTES];
    let mut predictor = Predictor::new();

    let mut rest = &records[..];
    for (index, batch) in batches.iter().enumerate() {
        let header = Row(*batch.first_chunk().expect("a batch has a header"));
        for (column, byte) in predictor.subtract(&header, rest).0.iter().enumerate() {
            columns[column * batches.len() + index] = *byte;
        }
        rest = &rest[header.record_bytes()..];
    }
    (columns, records)
}

/// Undoes [`split`]. Returns `None` if the headers do not account for the records.
pub(crate) fn join(columns: &[u8], mut records: &[u8]) -> Option<Vec<u8>> {
    let count = columns.len() / HEADER_BYTES;
    let mut batches = Vec::with_capacity(columns.len() + records.len());
    let mut predictor = Predictor::new();

    let mut row = Row([0; HEADER_BYTES]);
    for index in 0..count {
        for (column, byte) in row.0.iter_mut().enumerate() {
            *byte = columns[column * count + index];
        }
        let header = predictor.add(&row, records);

        let start = batches.len();
        batches.extend_from_slice(&header.0);
        batches.extend_from_slice(records.split_off(..header.record_bytes())?);
        let crc = crc32c(&batches[start + ATTRIBUTES..]);
        batches[start + CRC..start + ATTRIBUTES].copy_from_slice(&crc.to_be_bytes());
    }
    records.is_empty().then_some(batches)
}
