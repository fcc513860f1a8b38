//! A simulated machine whose disks, sockets, inter-shard messages and clocks execute every
//! [`millrace_io::Op`] deterministically from one seed.
//!
//! A [`World`] acts as a driver: it takes operations and returns completions and the time. One
//! random generator makes every decision that a kernel or network would make, such as completion
//! times and order, stream fragmentation and the effects of a power loss. The same seed and
//! operations therefore give the same trace, which [`World::trace`] summarizes as a hash.
//!
//! This crate knows nothing about Kafka, logs or the broker. Log tests use one shard and
//! [`World::turn`], and the broker simulator runs several shards with [`World::advance`].
//!
//! [`Disk`] describes the durability model, and [`ClientId`] the stream model.

#![forbid(unsafe_code)]

mod disk;
mod faults;
mod net;
mod rng;
mod store;
mod trace;
mod world;

pub use disk::Disk;
pub use faults::{FailingOp, Faults};
pub use net::ClientId;
pub use rng::Rng;
pub use store::{Bucket, Store, StoreFaults};
pub use trace::Trace;
pub use world::{DiskStall, Next, SlowLookups, World, WorldConfig};
