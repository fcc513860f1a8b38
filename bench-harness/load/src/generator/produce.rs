//! Produce requests that are built once and sent repeatedly.

use std::fs::File;
use std::io::{self, IoSlice, Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use millrace_net::header::request_frame;
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_uring::sys::{self, More};

use super::Plan;
use super::batch::{BatchShape, build_batch};

/// The parameters of the produce requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProduceShape {
    /// The name of the topic.
    pub topic: String,
    /// The number of partitions, which are used in rotation.
    pub partitions: i32,
    /// The shape of each batch.
    pub batch: BatchShape,
    /// The acks setting: 1 or -1 (all).
    pub acks: i16,
}

/// The last version that names topics instead of using ids, so that baselines and brokers get the
/// same bytes.
const VERSION: i16 = 12;
/// The approximate size of all frames, which is too large for the second-level cache.
const BLOB_BYTES: usize = 16 << 20;
/// The limit on the number of distinct frames.
const FRAMES_MAX: usize = 1024;
/// Batches of at least this size are sent from a memory file.
const SENDFILE_BYTES: usize = 32 * 1024;
/// The position of the topic's name in a response. It follows the length, the correlation ID, the
/// tags, the topic count and the name's length.
const NAME_AT: usize = 4 + 4 + 1 + 1 + 1;

/// The prebuilt frames, which are sent in rotation.
#[derive(Debug)]
pub struct ProducePlan {
    /// The frames for each leader.
    rings: Vec<Ring>,
    batch_bytes: usize,
    /// The position of the error code in a response.
    error_at: usize,
    responded: u64,
    /// The distance between the first frames of consecutive connections.
    stride: usize,
}

/// Frames for the partitions of one leader, in one piece of memory.
#[derive(Debug)]
struct Ring {
    blob: Vec<u8>,
    /// The same bytes as a memory file, if frames are large.
    file: Option<File>,
    /// The end of each frame in the blob.
    ends: Vec<usize>,
}

/// One connection's position in the frames and its partly received response.
#[derive(Debug)]
pub struct ProduceConnection {
    ring: usize,
    /// The frame that is queued next.
    next: usize,
    /// The number of queued frames that are not completely sent.
    queued: usize,
    /// The position in the blob up to which bytes were sent.
    sent: usize,
    /// The frame whose response is expected next.
    due: usize,
    input: Vec<u8>,
    filled: usize,
}

impl ProducePlan {
    /// Builds the frames.
    pub fn new(shape: &ProduceShape) -> Result<Self> {
        let partitions: Vec<i32> = (0..shape.partitions.max(1)).collect();
        Self::over(shape, &[&partitions])
    }

    /// Builds the frames of each leader for the partitions that it leads.
    pub fn over(shape: &ProduceShape, led: &[&[i32]]) -> Result<Self> {
        let mut rings = Vec::new();
        let mut batch_bytes = 0;
        for partitions in led {
            let (ring, bytes) = Ring::new(shape, partitions)?;
            rings.push(ring);
            batch_bytes = bytes;
        }
        ensure!(!rings.is_empty(), "no partition has a leader");

        // The partition count and the partition's index follow the name.
        let error_at = NAME_AT + shape.topic.len() + 1 + 4;
        Ok(Self { rings, batch_bytes, error_at, responded: 0, stride: 1 })
    }

    /// Starts the connections `partitions` apart, so that concurrent requests go to different
    /// partitions.
    pub const fn spread(&mut self, partitions: usize) {
        self.stride = partitions;
    }

    /// Returns the size of one batch.
    pub const fn batch_bytes(&self) -> usize {
        self.batch_bytes
    }

    /// Corrupts a byte near the end of every batch, so that its CRC is wrong. Tests use this.
    pub fn damage(&mut self) {
        for Ring { blob, file, ends } in &mut self.rings {
            for end in ends {
                // A frame ends with the tags of its partition, topic and request, after the records.
                blob[*end - 6] ^= 1;
            }
            // The memory file still holds the intact frames.
            *file = None;
        }
    }

    /// Checks a response's error code and its correlation ID, which is the index of its frame.
    fn check(&self, connection: &ProduceConnection, response: &[u8]) -> Result<()> {
        let correlation_id = field_i32(response, 4)?;
        let due = i32::try_from(connection.due).context("frames")?;
        ensure!(correlation_id == due, "expected correlation ID {due}, got {correlation_id}");

        let code =
            response.get(self.error_at..self.error_at + 2).context("the response is truncated")?;
        let code = i16::from_be_bytes([code[0], code[1]]);
        ensure!(code == 0, "the server returned error code {code}");
        Ok(())
    }
}

impl Ring {
    /// Builds frames for the partitions in rotation, and also returns the size of a batch.
    fn new(shape: &ProduceShape, partitions: &[i32]) -> Result<(Self, usize)> {
        let mut blob = Vec::new();
        let mut ends: Vec<usize> = Vec::new();
        let mut batch_bytes = 0;
        // The ring holds whole rotations, so that wrapping around keeps the order of partitions.
        while (ends.len() < FRAMES_MAX && blob.len() < BLOB_BYTES)
            || !ends.len().is_multiple_of(partitions.len())
        {
            let seed = 0x9e37_79b9 * (ends.len() as u64 + 1);
            let (batch, _) = build_batch(shape.batch, seed);
            batch_bytes = batch.len();
            let request = ProduceRequest {
                transactional_id: None,
                acks: shape.acks,
                timeout_ms: 30_000,
                topic_data: vec![TopicProduceData {
                    name: shape.topic.clone(),
                    partition_data: vec![PartitionProduceData {
                        index: partitions[ends.len() % partitions.len()],
                        records: Some(Bytes::from(batch)),
                    }],
                    ..TopicProduceData::default()
                }],
            };

            let correlation_id = i32::try_from(ends.len()).context("frames")?;
            blob.extend_from_slice(&request_frame(
                &request,
                VERSION,
                correlation_id,
                Some("bench"),
            ));
            ends.push(blob.len());
        }

        let file = if batch_bytes >= SENDFILE_BYTES { Some(memory_file(&blob)?) } else { None };
        Ok((Self { blob, file, ends }, batch_bytes))
    }
}

/// Returns an unnamed file in memory that holds `bytes`.
fn memory_file(bytes: &[u8]) -> Result<File> {
    let mut file = tempfile::tempfile_in("/dev/shm").or_else(|_| tempfile::tempfile())?;
    file.write_all(bytes)?;
    Ok(file)
}

/// Reads a big-endian integer at a fixed position.
pub(super) fn field_i32(frame: &[u8], position: usize) -> Result<i32> {
    let bytes = frame.get(position..position + 4).and_then(|bytes| bytes.first_chunk());
    Ok(i32::from_be_bytes(*bytes.context("the response is truncated")?))
}

impl Plan for ProducePlan {
    type Connection = ProduceConnection;

    fn connect(&self, index: usize) -> ProduceConnection {
        // Connections start at different frames, so that they do not all meet at one partition.
        let ring = self.server(index);
        let ends = &self.rings[ring].ends;
        let first = index / self.rings.len() * self.stride % ends.len();
        let sent = if first == 0 { 0 } else { ends[first - 1] };
        let input = vec![0; 64 * 1024];
        ProduceConnection { ring, next: first, queued: 0, sent, due: first, input, filled: 0 }
    }

    fn server(&self, index: usize) -> usize {
        index % self.rings.len()
    }

    fn queue(&mut self, connection: &mut ProduceConnection) {
        connection.next = (connection.next + 1) % self.rings[connection.ring].ends.len();
        connection.queued += 1;
    }

    /// Returns whether the socket accepted all queued requests.
    fn send(&mut self, connection: &mut ProduceConnection, stream: &TcpStream) -> io::Result<bool> {
        let Ring { blob, file, ends } = &self.rings[connection.ring];
        while connection.queued > 0 {
            // One call sends the queued frames up to the point where the ring wraps around.
            let past_last =
                if connection.next == 0 { ends.len() } else { connection.next }.min(ends.len());
            // The queued frames are those just before `next` in the ring.
            let first =
                (connection.next + ends.len() - connection.queued % ends.len()) % ends.len();
            let is_contiguous = past_last > first;
            let end = if is_contiguous { ends[past_last - 1] } else { blob.len() };
            let length = end - connection.sent;

            let sent = match file {
                Some(file) => {
                    sys::sendfile(stream.as_fd(), file.as_fd(), connection.sent as u64, length)
                }
                None => {
                    let part = IoSlice::new(&blob[connection.sent..end]);
                    sys::send_vectored(stream.as_fd(), &[part], More::Last)
                }
            };
            match sent {
                Ok(count) => connection.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }

            // The frames that are now completely sent leave the queue.
            let mut frame = first;
            while connection.queued > 0 && connection.sent >= ends[frame] {
                connection.queued -= 1;
                frame += 1;
                if frame == ends.len() {
                    connection.sent = 0;
                    break;
                }
            }
        }
        Ok(true)
    }

    /// Reads once. Returns the number of completed responses, or `None` if no data is available.
    fn receive(
        &mut self,
        connection: &mut ProduceConnection,
        stream: &TcpStream,
    ) -> Result<Option<usize>> {
        match (&*stream).read(&mut connection.input[connection.filled..]) {
            Ok(0) => bail!("the server closed a connection"),
            Ok(count) => connection.filled += count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            Err(error) => return Err(error.into()),
        }

        let mut start = 0;
        let mut responses = 0;
        while connection.filled - start >= 4 {
            let frame_bytes =
                4 + usize::try_from(field_i32(&connection.input, start)?).context("length")?;
            ensure!(
                frame_bytes <= connection.input.len(),
                "invalid response size: {frame_bytes} bytes"
            );
            if connection.filled - start < frame_bytes {
                break;
            }
            self.check(connection, &connection.input[start..start + frame_bytes])?;
            connection.due = (connection.due + 1) % self.rings[connection.ring].ends.len();
            start += frame_bytes;
            responses += 1;
        }

        connection.input.copy_within(start..connection.filled, 0);
        connection.filled -= start;
        self.responded += responses as u64;
        Ok(Some(responses))
    }

    fn record_bytes(&self) -> u64 {
        self.responded * self.batch_bytes as u64
    }
}
