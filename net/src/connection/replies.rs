//! Puts the replies of a connection into request order.
//!
//! A reply whose predecessors are all ready is encoded directly into the buffer of the next send.
//! Any other reply is stored until they are.

use std::collections::VecDeque;
use std::mem::take;

use millrace_io::{Chunk, recycle};
use millrace_wire::Writer;

/// The place of a reply in its connection's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplySlot(pub u64);

/// A reply with its length prefix.
#[derive(Debug)]
enum Reply {
    Chunks(Vec<Chunk>),
    Frame(Vec<u8>),
}

/// Replies are appended to one buffer until it has this size.
pub(super) const COALESCE_BYTES_MAX: usize = 64 * 1024;

/// The replies that have not been passed to the driver.
#[derive(Debug, Default)]
pub(super) struct Replies {
    /// The first slot that has not been taken for a send.
    unsent: u64,
    /// The first slot without a reply.
    missing: u64,
    /// The first slot that has not been reserved.
    end: u64,
    /// The replies from `unsent` to `missing` are these chunks, followed by `tail`.
    chunks: Vec<Chunk>,
    tail: Writer,
    /// The replies after `missing`, as far as any is ready.
    early: VecDeque<Option<Reply>>,
    /// The in-memory size of all stored replies.
    bytes: usize,
}

impl Replies {
    /// Returns the number of reserved slots that have not been sent.
    #[inline]
    pub(super) fn len(&self) -> usize {
        usize::try_from(self.end - self.unsent).unwrap_or(usize::MAX)
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn reserve(&mut self) -> ReplySlot {
        self.end += 1;
        ReplySlot(self.end - 1)
    }

    #[inline]
    pub(super) fn put_chunks(&mut self, slot: ReplySlot, chunks: Vec<Chunk>) {
        self.bytes += memory_bytes(&chunks);
        self.put(slot, Reply::Chunks(chunks));
    }

    /// Stores the reply that `encode` writes. It gets a buffer of its own, unless it is next in
    /// order and `tail` has been started and has room.
    #[inline]
    pub(super) fn encode(&mut self, slot: ReplySlot, encode: impl FnOnce(&mut Writer)) {
        let goes_into_tail =
            slot.0 == self.missing && (1..COALESCE_BYTES_MAX).contains(&self.tail.len());
        let mut separate = if goes_into_tail { None } else { Some(Writer::over(recycle::take())) };
        let writer = separate.as_mut().unwrap_or(&mut self.tail);

        let before = writer.len();
        encode(writer);
        self.bytes += writer.len() - before;

        match separate {
            Some(separate) => self.put(slot, Reply::Frame(separate.into_vec())),
            None => self.advance(),
        }
    }

    /// Appends a reply to the next send if it is next in order, and otherwise keeps it in `early`.
    fn put(&mut self, slot: ReplySlot, reply: Reply) {
        assert!((self.missing..self.end).contains(&slot.0), "{slot:?} expects no reply");
        if slot.0 == self.missing {
            self.append(reply);
            return self.advance();
        }

        // `missing` is the first slot without a reply, and `early` begins with the slot after it.
        let index = usize::try_from(slot.0 - self.missing - 1).unwrap_or(usize::MAX);
        self.early.resize_with(self.early.len().max(index + 1), || None);
        let previous = self.early[index].replace(reply);
        assert!(previous.is_none(), "{slot:?} already has a reply");
    }

    /// Moves past the slot `missing`, whose reply has been appended, and the ready ones after it.
    #[inline]
    fn advance(&mut self) {
        self.missing += 1;
        // An empty entry is removed too. Its slot is the new `missing`, and `early` starts after
        // that.
        while let Some(Some(reply)) = self.early.pop_front() {
            self.append(reply);
            self.missing += 1;
        }
    }

    /// Adds the reply that is next in order to the next send.
    fn append(&mut self, reply: Reply) {
        match reply {
            Reply::Frame(frame)
                if !self.tail.is_empty() && self.tail.len() + frame.len() <= COALESCE_BYTES_MAX =>
            {
                self.tail.raw(&frame);
                recycle::put(frame);
            }
            Reply::Frame(frame) => {
                self.close_tail();
                self.tail = Writer::over(frame);
            }
            Reply::Chunks(mut chunks) => {
                self.close_tail();
                if self.chunks.is_empty() {
                    self.chunks = chunks;
                } else {
                    self.chunks.append(&mut chunks);
                    recycle::put(chunks);
                }
            }
        }
    }

    /// Moves `tail` to the end of `chunks`.
    #[inline]
    fn close_tail(&mut self) {
        if !self.tail.is_empty() {
            if self.chunks.is_empty() {
                self.chunks = recycle::take();
            }
            self.chunks.push(Chunk::Bytes(recycle::share(take(&mut self.tail).into_vec())));
        }
    }

    /// Takes the replies that are ready and in order, with their in-memory size.
    #[inline]
    pub(super) fn take_ready(&mut self) -> Option<(Vec<Chunk>, usize)> {
        self.unsent = self.missing;
        self.close_tail();
        if self.chunks.is_empty() {
            return None;
        }

        let bytes = memory_bytes(&self.chunks);
        self.bytes -= bytes;
        Some((take(&mut self.chunks), bytes))
    }

    pub(super) fn check_invariants(&self) {
        debug_assert!(self.unsent <= self.missing && self.missing <= self.end);
        debug_assert!(
            self.early.is_empty() || self.missing + (self.early.len() as u64) < self.end,
            "a reply has no reserved slot"
        );

        let early_bytes = self.early.iter().flatten().map(|reply| match reply {
            Reply::Chunks(chunks) => memory_bytes(chunks),
            Reply::Frame(frame) => frame.len(),
        });
        debug_assert_eq!(
            self.bytes,
            memory_bytes(&self.chunks) + self.tail.len() + early_bytes.sum::<usize>()
        );
    }
}

/// Returns the in-memory size of a reply, which excludes file ranges.
#[inline]
fn memory_bytes(chunks: &[Chunk]) -> usize {
    chunks.iter().filter(|chunk| matches!(chunk, Chunk::Bytes(_))).map(Chunk::len).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_order_and_form_of_five_replies_is_sent_in_request_order() {
        // `order` numbers the permutations. The low five bits of `forms` choose each reply's form,
        // and the sixth whether replies are taken after each step or only at the end.
        for (mut order, forms) in
            (0..120).flat_map(|order| (0..64).map(move |forms| (order, forms)))
        {
            let mut replies = Replies::default();
            let mut open: Vec<_> = (0..5_u8).map(|byte| (byte, replies.reserve())).collect();
            let mut sent = Vec::new();
            for count in (1..=5).rev() {
                let (byte, slot) = open.remove(order % count);
                order /= count;
                if forms >> byte & 1 == 0 {
                    replies.encode(slot, |writer| writer.u8(byte));
                } else {
                    replies.put_chunks(slot, vec![Chunk::Bytes(vec![byte].into())]);
                }
                replies.check_invariants();
                if forms < 32 && count > 1 {
                    continue;
                }

                for chunk in replies.take_ready().unwrap_or_default().0 {
                    let Chunk::Bytes(bytes) = chunk else { panic!("{chunk:?}") };
                    sent.extend(bytes);
                }
                let first_open = open.first().map_or(5, |(byte, _)| *byte);
                assert_eq!(sent, (0..first_open).collect::<Vec<_>>());
                assert_eq!(replies.len(), 5 - sent.len());
                assert_eq!(replies.bytes(), 5 - sent.len() - open.len());
            }
        }
    }
}
