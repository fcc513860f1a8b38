//! Serves reads and sends of compressed segments from decoded blocks.
//!
//! Readers of one block share its load. A send leaves in pieces, each after the kernel has taken the
//! previous one, so its memory does not depend on the size of the response.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::task::Priority;
use millrace_io::{Chunk, CloseReason, Completion, IoError, Op, SocketId, Token};

use crate::cache::BlockKey;
use crate::file::CompressedFile;
use crate::table::Entry;

/// The most blocks that a shard loads from one log directory at a time.
const LOADS_MAX: usize = 4;
/// The size of a send's pieces while the cache lends no more blocks.
const COPIED_BYTES_MAX: usize = 128 << 10;

/// The operations for the driver and the completions for the shard that are ready.
#[derive(Debug)]
pub(crate) struct Output<M> {
    pub(crate) ops: Vec<Op<M>>,
    pub(crate) completions: VecDeque<Completion<M>>,
}

/// A block that must be read and decoded.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) file: Arc<CompressedFile>,
    pub(crate) entry: Entry,
    pub(crate) priority: Priority,
}

impl Load {
    fn key(&self) -> BlockKey {
        (self.file.id(), self.entry.original_position)
    }
}

#[derive(Debug)]
pub(crate) struct Read {
    pub(crate) token: Token,
    pub(crate) file: Arc<CompressedFile>,
    pub(crate) priority: Priority,
    /// The range that is left to copy into `bytes`.
    pub(crate) range: Range<u64>,
    pub(crate) bytes: Vec<u8>,
}

#[derive(Debug)]
enum Waiter {
    Read(Read),
    Send(SocketId),
}

#[derive(Debug, Default)]
struct LoadQueue {
    running: usize,
    /// Each load has a waiter, and the waiters' owners bound their number.
    waiting: VecDeque<Load>,
}

#[derive(Debug, Default)]
pub(crate) struct Readers {
    waiters: BTreeMap<BlockKey, Vec<Waiter>>,
    /// The loads of each log directory, so that a stalled disk delays no other.
    queues: BTreeMap<PathBuf, LoadQueue>,
    /// The chunks of each send that the driver has not been given yet.
    sends: BTreeMap<SocketId, VecDeque<Chunk>>,
}

impl Readers {
    /// Continues a read. `loaded` is the block for which it has waited, which another shard may
    /// already have evicted.
    pub(crate) fn read<M>(
        &mut self,
        mut read: Read,
        mut loaded: Option<Bytes>,
        output: &mut Output<M>,
    ) {
        while !read.range.is_empty()
            && let Some(entry) = read.file.stored.table.find(read.range.start)
        {
            let load = Load { file: Arc::clone(&read.file), entry, priority: read.priority };
            let cached = read.file.cache.get(load.key(), read.range.end < entry.original_end());
            let Some(block) = loaded.take().or(cached) else {
                return self.wait(load, Waiter::Read(read));
            };

            read.bytes.extend_from_slice(&block[entry.range_of(&read.range)]);
            read.range.start = entry.original_end();
        }

        let result = Ok(read.bytes.into());
        output.completions.push_back(Completion::Read { token: read.token, result });
    }

    pub(crate) fn send<M>(&mut self, socket: SocketId, chunks: Vec<Chunk>, output: &mut Output<M>) {
        self.sends.insert(socket, chunks.into());
        self.continue_send(socket, None, output);
    }

    #[inline]
    pub(crate) fn is_sending(&self, socket: SocketId) -> bool {
        !self.sends.is_empty() && self.sends.contains_key(&socket)
    }

    pub(crate) fn cancel_send(&mut self, socket: SocketId) {
        self.sends.remove(&socket);
    }

    /// Submits the next piece of a send, unless its socket has been closed. The completion of the
    /// last piece is that of the whole send.
    pub(crate) fn continue_send<M>(
        &mut self,
        socket: SocketId,
        loaded: Option<Bytes>,
        output: &mut Output<M>,
    ) {
        let Some(rest) = self.sends.get_mut(&socket) else { return };

        match take_piece(rest, loaded) {
            Ok(chunks) => {
                if rest.is_empty() {
                    self.sends.remove(&socket);
                }
                output.ops.push(Op::Send { socket, chunks });
            }
            Err(Unavailable::Uncached(load)) => self.wait(load, Waiter::Send(socket)),
            Err(Unavailable::BeyondEnd) => self.fail_send(socket, IoError::SHORT_READ, output),
        }
    }

    /// Ends a connection, because its peer already expects the whole length.
    fn fail_send<M>(&mut self, socket: SocketId, error: IoError, output: &mut Output<M>) {
        if self.sends.remove(&socket).is_some() {
            let reason = CloseReason::Error(error);
            output.completions.push_back(Completion::Closed { socket, reason });
        }
    }

    fn wait(&mut self, load: Load, waiter: Waiter) {
        let waiters = self.waiters.entry(load.key()).or_default();
        if waiters.is_empty() {
            self.queues.entry(load.file.log_dir().to_owned()).or_default().waiting.push_back(load);
        }
        waiters.push(waiter);
    }

    /// Takes a load that may start now. [`Self::on_loaded`] must follow.
    pub(crate) fn next_load(&mut self) -> Option<Load> {
        self.queues.values_mut().filter(|queue| queue.running < LOADS_MAX).find_map(|queue| {
            let load = queue.waiting.pop_front()?;
            queue.running += 1;
            Some(load)
        })
    }

    pub(crate) fn on_loaded<M>(
        &mut self,
        load: &Load,
        result: Result<Bytes, IoError>,
        output: &mut Output<M>,
    ) {
        self.queues.get_mut(load.file.log_dir()).expect("the load was queued").running -= 1;
        if let Ok(block) = &result {
            load.file.cache.insert(load.key(), block.clone());
        }

        for waiter in self.waiters.remove(&load.key()).unwrap_or_default() {
            match (waiter, result.clone()) {
                (Waiter::Read(read), Ok(block)) => self.read(read, Some(block), output),
                (Waiter::Send(socket), Ok(block)) => {
                    self.continue_send(socket, Some(block), output);
                }
                (Waiter::Read(Read { token, .. }), result @ Err(_)) => {
                    output.completions.push_back(Completion::Read { token, result });
                }
                (Waiter::Send(socket), Err(error)) => self.fail_send(socket, error, output),
            }
        }
    }
}

/// Why the next piece of a send cannot be taken.
enum Unavailable {
    Uncached(Load),
    BeyondEnd,
}

/// Takes the first chunks of a send, with a part of at most one block in the place of its range.
fn take_piece(
    rest: &mut VecDeque<Chunk>,
    loaded: Option<Bytes>,
) -> Result<Vec<Chunk>, Unavailable> {
    let compressed = rest.iter_mut().enumerate().find_map(|(index, chunk)| {
        let Chunk::File { file, position, length } = chunk else { return None };
        Some((index, Arc::clone(CompressedFile::of(file)?), position, length))
    });
    let Some((index, file, position, length)) = compressed else {
        return Ok(rest.drain(..).collect());
    };

    let wanted = *position..*position + u64::from(*length);
    let entry = file.stored.table.find(wanted.start).ok_or(Unavailable::BeyondEnd)?;
    let load = Load { file: Arc::clone(&file), entry, priority: Priority::Foreground };
    let key = load.key();
    let block = loaded.or_else(|| file.cache.get(key, true)).ok_or(Unavailable::Uncached(load))?;

    let range = entry.range_of(&wanted);
    let bytes = file.cache.lend(&block, range.clone()).unwrap_or_else(|| {
        Bytes::copy_from_slice(&block[range.start..range.end.min(range.start + COPIED_BYTES_MAX)])
    });
    *position += bytes.len() as u64;
    *length -= u32::try_from(bytes.len()).expect("the bytes are a part of the range");
    if *position == entry.original_end() {
        file.cache.get(key, false);
    }

    let mut piece: Vec<_> = rest.drain(..index).collect();
    piece.push(Chunk::Bytes(bytes));
    rest.pop_front_if(|range| range.is_empty());
    while let Some(next) = rest.pop_front_if(|next| matches!(next, Chunk::Bytes(_))) {
        piece.push(next);
    }
    Ok(piece)
}
