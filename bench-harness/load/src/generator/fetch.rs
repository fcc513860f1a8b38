//! Fetch requests for data that the generator has produced itself, so the offsets are known.

use std::io::{self, IoSlice, Read as _};
use std::net::TcpStream;
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result, bail, ensure};
use millrace_net::header::request_frame;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_uring::sys::{self, More};

use super::Plan;
use super::produce::field_i32;

/// What the client does with the fetched bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consume {
    /// The kernel discards the bytes, which is the cheapest possible consumer.
    Discard,
    /// The bytes are copied from the socket, as a real consumer does.
    Copy,
}

/// The parameters of the fetch requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchShape {
    /// The name of the topic.
    pub topic: String,
    /// The number of partitions. Connection `n` reads partition `n` modulo this.
    pub partitions: i32,
    /// The bytes per request, a multiple of the batch size.
    pub fetch_bytes: u32,
    /// The size of each batch in the log.
    pub batch_bytes: u32,
    /// The number of records in each batch.
    pub batch_records: i32,
    /// The number of batches in each partition.
    pub batches: u32,
    /// What the client does with the fetched bytes.
    pub consume: Consume,
    /// The index of each partition's leader. A missing entry means the first leader.
    pub leaders: Vec<usize>,
}

/// The last version that names topics instead of using ids.
const VERSION: i16 = 12;
/// A marker that shows the position of the fetch offset in an encoded request.
const OFFSET_MARK: i64 = 0x7a5a_5a5a_5a5a_5a5a;
/// The position of the topic's name in a response. It follows the length, the correlation ID, the
/// tags, the throttle time, the error, the session, the topic count and the name's length.
const NAME_AT: usize = 4 + 4 + 1 + 4 + 2 + 4 + 1 + 1;
/// The partition count and index lie between the name and the error code.
const ERROR_AFTER_NAME: usize = 1 + 4;
/// The records' length follows the error code, three offsets, the aborted transactions and the
/// preferred replica.
const LENGTH_AFTER_ERROR: usize = 2 + 8 + 8 + 8 + 1 + 4;
/// The minimum size of the rest: an empty records field and three tag sections.
const TAIL_BYTES: usize = 4;

/// Fetches the existing data repeatedly, wrapping around at the end.
#[derive(Debug)]
pub struct FetchPlan {
    shape: FetchShape,
    scratch: Vec<u8>,
    head_bytes: usize,
    record_bytes: u64,
}

/// One connection's request and its partly received response.
#[derive(Debug)]
pub struct FetchConnection {
    request: Vec<u8>,
    offset_at: usize,
    /// The index of the batch at which the next fetch starts.
    batch: u32,
    /// The number of unsent bytes of the current request.
    unsent: usize,
    /// The number of requests after the current one.
    queued: usize,
    head: Vec<u8>,
    /// The number of bytes after the response's head that have yet to arrive.
    rest: usize,
}

impl FetchPlan {
    /// Validates the shape and creates the plan.
    pub fn new(shape: FetchShape) -> Result<Self> {
        ensure!(
            shape.fetch_bytes.is_multiple_of(shape.batch_bytes),
            "the fetch size must be a multiple of the batch size"
        );
        ensure!(
            shape.batches * shape.batch_bytes >= shape.fetch_bytes,
            "the partition holds less data than one fetch"
        );

        // Only the head of a response is parsed. It includes the error code and the length of the
        // records.
        let error_at = NAME_AT + shape.topic.len() + ERROR_AFTER_NAME;
        let head_bytes = error_at + LENGTH_AFTER_ERROR + TAIL_BYTES;
        Ok(Self { shape, scratch: vec![0; 256 * 1024], head_bytes, record_bytes: 0 })
    }

    /// Encodes a request whose fetch offset is [`OFFSET_MARK`], which each send overwrites.
    fn request(&self, partition: i32) -> Vec<u8> {
        let bytes = i32::try_from(self.shape.fetch_bytes).unwrap_or(i32::MAX);
        let request = FetchRequest {
            replica_id: -1,
            max_wait_ms: 500,
            min_bytes: 1,
            max_bytes: bytes,
            session_id: 0,
            session_epoch: -1,
            topics: vec![FetchTopic {
                topic: self.shape.topic.clone(),
                partitions: vec![FetchPartition {
                    partition,
                    current_leader_epoch: -1,
                    fetch_offset: OFFSET_MARK,
                    last_fetched_epoch: -1,
                    log_start_offset: -1,
                    partition_max_bytes: bytes,
                    ..FetchPartition::default()
                }],
                ..FetchTopic::default()
            }],
            ..FetchRequest::default()
        };
        request_frame(&request, VERSION, 1, Some("bench"))
    }

    /// Parses the head of a response, counts its record bytes and advances the fetch position.
    fn on_head(&mut self, connection: &mut FetchConnection) -> Result<()> {
        let head = &connection.head;
        let frame_bytes = 4 + usize::try_from(field_i32(head, 0)?).context("length")?;
        let error_at = NAME_AT + self.shape.topic.len() + ERROR_AFTER_NAME;
        let code = &head[error_at..error_at + 2];
        let code = i16::from_be_bytes([code[0], code[1]]);
        ensure!(code == 0, "the server returned error code {code}");

        let mut reader = millrace_wire::Reader::new(&head[error_at + LENGTH_AFTER_ERROR..]);
        // A compact length is encoded as the length plus one.
        let record_bytes = reader.uvarint()?.saturating_sub(1);
        ensure!(
            record_bytes.is_multiple_of(self.shape.batch_bytes),
            "{record_bytes} bytes is not a whole number of batches"
        );
        connection.rest =
            frame_bytes.checked_sub(self.head_bytes).context("the response is truncated")?;

        let batches = record_bytes / self.shape.batch_bytes;
        // The reader wraps around when the rest of the log is too short for a full response.
        connection.batch += batches;
        let per_fetch = self.shape.fetch_bytes / self.shape.batch_bytes;
        if batches == 0 || connection.batch + per_fetch > self.shape.batches {
            connection.batch = 0;
        }
        self.record_bytes += u64::from(record_bytes);
        Ok(())
    }
}

impl Plan for FetchPlan {
    type Connection = FetchConnection;

    fn connect(&self, index: usize) -> FetchConnection {
        let partitions = usize::try_from(self.shape.partitions).unwrap_or(1).max(1);
        let partition = i32::try_from(index % partitions).unwrap_or(0);
        let request = self.request(partition);
        // The mark locates the fetch offset in the encoded request, where each send overwrites it.
        let mark = OFFSET_MARK.to_be_bytes();
        let offset_at =
            request.windows(8).position(|bytes| bytes == mark).expect("the request holds its mark");
        FetchConnection {
            request,
            offset_at,
            batch: 0,
            unsent: 0,
            queued: 0,
            head: Vec::with_capacity(self.head_bytes),
            rest: 0,
        }
    }

    fn server(&self, index: usize) -> usize {
        let partition = index % usize::try_from(self.shape.partitions).unwrap_or(1).max(1);
        self.shape.leaders.get(partition).copied().unwrap_or(0)
    }

    fn queue(&mut self, connection: &mut FetchConnection) {
        connection.queued += 1;
    }

    /// Returns whether the socket accepted all queued requests.
    fn send(&mut self, connection: &mut FetchConnection, stream: &TcpStream) -> io::Result<bool> {
        loop {
            if connection.unsent == 0 {
                if connection.queued == 0 {
                    return Ok(true);
                }
                connection.queued -= 1;
                let offset = i64::from(connection.batch) * i64::from(self.shape.batch_records);
                connection.request[connection.offset_at..connection.offset_at + 8]
                    .copy_from_slice(&offset.to_be_bytes());
                connection.unsent = connection.request.len();
            }

            let part =
                IoSlice::new(&connection.request[connection.request.len() - connection.unsent..]);
            match sys::send_vectored(stream.as_fd(), &[part], More::Last) {
                Ok(count) => connection.unsent -= count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads once. Returns the number of completed responses, or `None` if no data is available.
    fn receive(
        &mut self,
        connection: &mut FetchConnection,
        mut stream: &TcpStream,
    ) -> Result<Option<usize>> {
        // A response is read in two parts: a head of fixed size, which is parsed, and the rest.
        let received = if connection.rest == 0 {
            let have = connection.head.len();
            let want = self.head_bytes;
            connection.head.resize(want, 0);
            let received = stream.read(&mut connection.head[have..]);
            connection.head.truncate(have + received.as_ref().copied().unwrap_or(0));
            received
        } else if self.shape.consume == Consume::Discard {
            sys::receive_discard(stream.as_fd(), connection.rest)
        } else {
            let length = connection.rest.min(self.scratch.len());
            stream.read(&mut self.scratch[..length])
        };

        let count = match received {
            Ok(0) => bail!("the server closed a connection"),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        if connection.rest > 0 {
            connection.rest -= count;
        } else if connection.head.len() == self.head_bytes {
            self.on_head(connection)?;
        } else {
            return Ok(Some(0));
        }

        if connection.rest > 0 {
            return Ok(Some(0));
        }
        connection.head.clear();
        Ok(Some(1))
    }

    fn record_bytes(&self) -> u64 {
        self.record_bytes
    }
}
