//! Records operations and completions in the trace.

use bytes::Bytes;
use millrace_io::{Chunk, Completion, Op, ShardId, SocketId};

use super::World;

impl<M> World<M> {
    /// Adds an operation to the trace, which must be the same in every run of a seed. Encryption
    /// keys do not depend on the seed, so only the length of encrypted data is recorded.
    pub(super) fn record_op(&mut self, shard: ShardId, op: &Op<M>) {
        let trace = &mut self.trace;
        trace.number(u64::from(shard.0) << 32 | self.time);
        match op {
            Op::Write { token, position, chunks, .. } => {
                trace.number(u64::from(token.seq));
                trace.number(*position);
                for chunk in chunks {
                    trace.bytes(chunk);
                }
            }
            Op::WriteWhole { path, content, .. } => {
                trace.bytes(path.as_os_str().as_encoded_bytes());
                trace.bytes(content);
            }
            Op::Send { socket, chunks } => {
                trace.number(u64::from(socket.slot));
                for chunk in chunks {
                    match chunk {
                        Chunk::Bytes(bytes) if self.is_encrypted => {
                            trace.number(bytes.len() as u64);
                        }
                        Chunk::Bytes(bytes) => trace.bytes(bytes),
                        Chunk::Tls(step) => trace.number(step.bytes() as u64),
                        Chunk::File { position, length, .. } => {
                            trace.number(*position);
                            trace.number(u64::from(*length));
                        }
                    }
                }
            }
            Op::Open { .. }
            | Op::Read { .. }
            | Op::ReadBackground { .. }
            | Op::WriteBackground { .. }
            | Op::ReadBulk { .. }
            | Op::WriteBulk { .. }
            | Op::Sync { .. }
            | Op::Writeback { .. }
            | Op::DropCache { .. }
            | Op::Prefetch { .. }
            | Op::Allocate { .. }
            | Op::Truncate { .. }
            | Op::ReadWhole { .. }
            | Op::Rename { .. }
            | Op::Remove { .. }
            | Op::Touch { .. }
            | Op::MakeDir { .. }
            | Op::SyncDir { .. }
            | Op::List { .. }
            | Op::Compute { .. }
            | Op::ComputeOffloaded { .. }
            | Op::ComputeBulk { .. }
            | Op::Store { .. }
            | Op::Receive { .. }
            | Op::ReceiveStop { .. }
            | Op::ReceiveInto { .. }
            | Op::Close { .. }
            | Op::HandOver { .. }
            | Op::LimitSocket { .. }
            | Op::Connect { .. }
            | Op::MessageBatch { .. } => trace.bytes(describe_op(op).as_bytes()),
        }

        if trace.is_logging() {
            trace.line(format_args!("{} {} > {}", self.time, shard.0, describe_op(op)));
        }
    }

    /// Adds a completion to the trace. Encrypted data differs between the runs of a seed, so only
    /// its length is recorded.
    pub(super) fn record_completion(&mut self, shard: ShardId, completion: &Completion<M>) {
        let trace = &mut self.trace;
        match completion {
            Completion::Received { data, .. } if self.is_encrypted => {
                trace.number(data.len() as u64);
            }
            Completion::Received { data, .. } => trace.bytes(data),
            Completion::Filled { buffer, .. } if self.is_encrypted => {
                trace.number(buffer.len() as u64);
            }
            Completion::Filled { buffer, .. } => trace.bytes(buffer),
            Completion::Read { result, .. } => trace.bytes(result.as_deref().unwrap_or_default()),
            Completion::Wrote { token, result, .. } | Completion::Done { token, result } => {
                trace.number(u64::from(token.seq) << 1 | u64::from(result.is_ok()));
            }
            Completion::Opened { .. }
            | Completion::Listed { .. }
            | Completion::Computed { .. }
            | Completion::Stored { .. }
            | Completion::Connected { .. }
            | Completion::Accepted { .. }
            | Completion::Sent { .. }
            | Completion::Closed { .. }
            | Completion::MessageBatch { .. }
            | Completion::Stop => trace.bytes(describe_completion(completion).as_bytes()),
        }

        if trace.is_logging() {
            let description = describe_completion(completion);
            trace.line(format_args!("{} {} < {description}", self.time, shard.0));
        }
    }
}

fn describe_op<M>(op: &Op<M>) -> String {
    match op {
        Op::Open { path, mode, .. } => format!("open {} {mode:?}", path.display()),
        Op::Read { file, position, length, .. }
        | Op::ReadBackground { file, position, length, .. }
        | Op::ReadBulk { file, position, length, .. } => {
            format!("read {file:?} {position}+{length}")
        }
        Op::Write { file, position, chunks, .. }
        | Op::WriteBackground { file, position, chunks, .. }
        | Op::WriteBulk { file, position, chunks, .. } => {
            let length: usize = chunks.iter().map(Bytes::len).sum();
            format!("write {file:?} {position}+{length}")
        }
        Op::Sync { file, .. } => format!("sync {file:?}"),
        Op::Writeback { file, position, length } => {
            format!("writeback {file:?} {position}+{length}")
        }
        Op::DropCache { file, position, length } => {
            format!("drop cache {file:?} {position}+{length}")
        }
        Op::Prefetch { file, position, length, .. } => {
            format!("prefetch {file:?} {position}+{length}")
        }
        Op::Allocate { file, position, length, .. } => {
            format!("allocate {file:?} {position}+{length}")
        }
        Op::Truncate { file, length, .. } => format!("truncate {file:?} {length}"),
        Op::ReadWhole { path, .. } => format!("read whole {}", path.display()),
        Op::WriteWhole { path, content, .. } => {
            format!("write whole {} {}", path.display(), content.len())
        }
        Op::Rename { from, to, .. } => format!("rename {} {}", from.display(), to.display()),
        Op::Remove { path, .. } => format!("remove {}", path.display()),
        Op::Touch { path, .. } => format!("touch {}", path.display()),
        Op::MakeDir { path, .. } => format!("make dir {}", path.display()),
        Op::SyncDir { path, .. } => format!("sync dir {}", path.display()),
        Op::List { path, .. } => format!("list {}", path.display()),
        Op::Store { token, request } => {
            format!("store {token:?} {} {}", request.action.name(), request.key)
        }
        Op::Compute { token, .. } => format!("compute {token:?}"),
        Op::ComputeBulk { token, .. } => format!("compute bulk {token:?}"),
        Op::ComputeOffloaded { token, .. } => format!("compute aside {token:?}"),
        Op::Receive { socket } => format!("receive {}", socket_name(*socket)),
        Op::ReceiveStop { socket } => format!("receive stop {}", socket_name(*socket)),
        Op::ReceiveInto { socket, bytes_min, bytes_max, .. } => {
            format!("receive into {} {bytes_min}..={bytes_max}", socket_name(*socket))
        }
        Op::Send { socket, chunks } => {
            let length: usize = chunks.iter().map(Chunk::len).sum();
            format!("send {} {length}", socket_name(*socket))
        }
        Op::Close { socket } => format!("close {}", socket_name(*socket)),
        Op::LimitSocket { socket, limit } => format!("limit {} to {limit:?}", socket_name(*socket)),
        Op::HandOver { socket, to } => format!("hand over {} to {}", socket_name(*socket), to.0),
        Op::Connect { host, port, .. } => format!("connect {host}:{port}"),
        Op::MessageBatch { to, .. } => format!("mail to {}", to.0),
    }
}

fn describe_completion<M>(completion: &Completion<M>) -> String {
    match completion {
        Completion::Opened { token, result } => format!("opened {token:?} {result:?}"),
        Completion::Read { token, result } => {
            format!("read {token:?} {:?}", result.as_ref().map(Bytes::len))
        }
        Completion::Wrote { token, result, .. } => format!("wrote {token:?} {result:?}"),
        Completion::Done { token, result } => format!("done {token:?} {result:?}"),
        Completion::Listed { token, result } => {
            format!("listed {token:?} {:?}", result.as_ref().map(Vec::len))
        }
        Completion::Stored { token, result } => {
            format!("stored {token:?} {:?}", result.as_ref().as_ref().err())
        }
        Completion::Computed { token, result } => {
            format!("computed {token:?} {}", result.is_ok())
        }
        Completion::Connected { token, result } => {
            format!("connected {token:?} {:?}", result.map(socket_name))
        }
        Completion::Accepted { socket, listener, peer, .. } => {
            format!("accepted {} {} {peer}", socket_name(*socket), listener.0)
        }
        Completion::Received { socket, data } => {
            format!("received {} {}", socket_name(*socket), data.len())
        }
        Completion::Filled { socket, buffer } => {
            format!("filled {} {}", socket_name(*socket), buffer.len())
        }
        Completion::Sent { socket } => format!("sent {}", socket_name(*socket)),
        Completion::Closed { socket, reason } => {
            format!("closed {} {reason:?}", socket_name(*socket))
        }
        Completion::MessageBatch { from, .. } => format!("mail from {}", from.0),
        Completion::Stop => "stop".to_owned(),
    }
}

fn socket_name(socket: SocketId) -> String {
    format!("{}.{}", socket.slot, socket.generation)
}
