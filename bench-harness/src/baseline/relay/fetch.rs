//! The long-polling fetches of the `relay` baseline, with one fetch session per connection.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{IoSlice, Write as _};
use std::net::TcpStream;
use std::os::fd::AsFd as _;

use anyhow::{Result, ensure};
use millrace_net::fetch_request::FetchRequestView;
use millrace_net::header::RequestHeader;
use millrace_uring::sys::{self, More};
use millrace_wire::{Reader, Writer};

use super::partition::Topic;

#[derive(Default)]
pub(super) struct Session {
    /// The fetch offset and the byte limit of each partition.
    positions: BTreeMap<i32, (i64, usize)>,
    /// The partitions of the next response.
    dirty: BTreeSet<i32>,
    waiting: Option<Waiting>,
    buffer: Vec<u8>,
}

struct Waiting {
    correlation_id: i32,
    session_epoch: i32,
    deadline_ns: u64,
}

impl Session {
    /// Applies a Fetch request to the session, and parks it until it has records or times out.
    pub(super) fn request(
        &mut self,
        header: &RequestHeader<'_>,
        mut reader: Reader<'_>,
        topic: &Topic,
        now: u64,
    ) -> Result<()> {
        let request = FetchRequestView::decode(&mut reader, header.version)?;
        for requested in request.topics() {
            for partition in requested.partitions() {
                let index = partition.partition;
                let end_offset = topic.partition(index)?.end_offset;
                let bytes_max = usize::try_from(partition.partition_max_bytes)?;
                self.positions.insert(index, (partition.fetch_offset, bytes_max));
                if partition.fetch_offset < end_offset {
                    self.dirty.insert(index);
                }
            }
        }

        self.waiting = Some(Waiting {
            correlation_id: header.correlation_id,
            session_epoch: request.session_epoch,
            deadline_ns: now + u64::try_from(request.max_wait_ms)? * 1_000_000,
        });
        Ok(())
    }

    /// Registers that a partition has new records.
    pub(super) fn wake(&mut self, partition: i32) {
        if self.positions.contains_key(&partition) {
            self.dirty.insert(partition);
        }
    }

    /// Returns whether a fetch is waiting, and has records or has timed out.
    pub(super) fn is_due(&self, now: u64) -> bool {
        self.waiting
            .as_ref()
            .is_some_and(|waiting| !self.dirty.is_empty() || now >= waiting.deadline_ns)
    }

    /// Sends a version 7 response to the waiting fetch.
    pub(super) fn respond(&mut self, topic: &Topic, mut stream: &TcpStream) -> Result<()> {
        let Some(waiting) = self.waiting.take() else { return Ok(()) };
        // Epochs 0 and -1 mark a full fetch, whose response lists every partition.
        if waiting.session_epoch <= 0 {
            self.dirty.extend(self.positions.keys());
        }

        self.buffer.clear();
        let mut out = Writer::over(std::mem::take(&mut self.buffer));
        out.i32(0); // The frame's length is set below.
        out.i32(waiting.correlation_id);
        out.i32(0); // throttle_time_ms
        out.i16(0); // error_code
        out.i32(i32::from(waiting.session_epoch >= 0)); // session_id
        out.array_count(Some(1));
        out.nullable_string(Some(&topic.name));
        out.array_count(Some(self.dirty.len()));

        // Each entry is a position in the response at which a file range is spliced in.
        let mut from_files = Vec::new();
        while let Some(index) = self.dirty.pop_first() {
            let log = topic.partition(index)?;
            let (offset, bytes_max) = self.positions[&index];
            out.i32(index);
            out.i16(0); // error_code
            out.i64(log.end_offset); // high_watermark
            out.i64(log.end_offset); // last_stable_offset
            out.i64(0); // log_start_offset
            out.array_count(None); // aborted_transactions
            let range = log.range(offset, bytes_max);
            if let Some(bytes) = log.cached(&range) {
                out.nullable_bytes(Some(bytes));
            } else {
                out.i32(i32::try_from(range.len())?);
                from_files.push((out.len(), &log.file, range));
            }
        }

        self.buffer = out.into_vec();
        let file_bytes: usize = from_files.iter().map(|(_, _, range)| range.len()).sum();
        let length = self.buffer.len() - 4 + file_bytes;
        self.buffer[..4].copy_from_slice(&i32::try_from(length)?.to_be_bytes());

        let mut sent = 0;
        for (end, file, mut range) in from_files {
            let head = [IoSlice::new(&self.buffer[sent..end])];
            // This call does not block. `write_all` sends the rest, or reports the error.
            sent += sys::send_vectored(stream.as_fd(), &head, More::Follows).unwrap_or(0);
            stream.write_all(&self.buffer[sent..end])?;
            sent = end;
            while !range.is_empty() {
                let count =
                    sys::sendfile(stream.as_fd(), file.as_fd(), range.start as u64, range.len())?;
                ensure!(count > 0, "the file ends at {}", range.start);
                range.start += count;
            }
        }
        Ok(stream.write_all(&self.buffer[sent..])?)
    }
}
