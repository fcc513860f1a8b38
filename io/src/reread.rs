//! Confirms each short read by another path, so that no component takes it for the end of a file.
//!
//! [`Op::Read`] uses nonblocking calls or io_uring, and some kernels end those early: see BUGS in
//! readv(2). [`Op::ReadBackground`] uses only the blocking `pread`. Components read within lengths
//! that they know, so a healthy machine never needs the second read.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{FileRef, IoError, Op, Token};

#[derive(Debug)]
struct Read {
    token: Token,
    file: FileRef,
    position: u64,
    length: u32,
}

/// The [`Op::Read`] operations in flight, oldest first.
#[derive(Debug, Default)]
pub struct PendingReads(VecDeque<Read>);

impl PendingReads {
    /// Records the reads among operations that are about to be submitted.
    #[inline]
    pub fn record<M>(&mut self, ops: &[Op<M>]) {
        for op in ops {
            if let Op::Read { token, ref file, position, length } = *op {
                self.0.push_back(Read { token, file: file.clone(), position, length });
            }
        }
    }

    /// Handles the result of any read. If it is short, this returns the operation that repeats it,
    /// and the owner must get only the result of that operation.
    pub fn on_result<M>(&mut self, token: Token, result: &Result<Bytes, IoError>) -> Option<Op<M>> {
        let index = self.0.iter().position(|read| read.token == token)?;
        let Read { file, position, length, .. } = self.0.remove(index)?;

        let is_short = result.as_ref().is_ok_and(|bytes| bytes.len() < length as usize);
        is_short.then_some(Op::ReadBackground { token, file, position, length })
    }
}

/// Returns the bytes of a read that lay within the file, or [`IoError::SHORT_READ`].
pub fn exact(result: Result<Bytes, IoError>, length: u32) -> Result<Bytes, IoError> {
    let bytes = result?;
    if bytes.len() < length as usize { Err(IoError::SHORT_READ) } else { Ok(bytes) }
}
