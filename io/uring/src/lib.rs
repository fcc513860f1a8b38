//! The drivers, which turn [`millrace_io::Op`]s into system calls and their results into
//! [`millrace_io::Completion`]s.
//!
//! Each shard has one [`Driver`] on its own thread, and the [`Mesh`] connects them. There are two
//! backends: io_uring, and epoll with positional I/O for the many environments that forbid
//! io_uring. [`probe`] reports which one this machine supports, and why.
//!
//! ```text
//!  Mesh ─ resources ─▶ thread 0: Driver 0 ◀─ rings, wake-ups ─▶ Driver 1: thread 1
//!   │                   │ Backend: Uring | Epoll                    │
//!   └── helper threads ◀┴──── slow file operations ────────────────┘
//! ```
//!
//! A driver that has little work for a sleeping shard runs that shard inline (see
//! [`InlineRunner`]).
//!
//! This is the only crate with `unsafe` code, and the only one that reads clocks, opens files and
//! sockets or starts threads. The only Millrace crate that it imports is `millrace-io`.

mod alarm;
mod allocator;
mod append_method;
mod append_probe;
mod background;
mod clock;
mod config;
mod connect;
mod connection;
mod containment;
mod counters;
mod device;
mod driver;
mod epoll;
mod file_pool;
mod files;
mod handoff;
mod helpers;
mod lock;
mod low_mark;
mod memory_release;
mod mesh;
mod monitor;
mod parking;
mod probe;
mod read_buffers;
mod receive_buffers;
mod residency;
mod send;
mod shards;
mod spsc;
mod store_pool;
mod sync;
pub mod sys;
mod uring;
mod waker;

pub use allocator::MapLargeBlocks;
pub use append_method::{AppendMethod, keeps_reservations, set_append_method};
pub use append_probe::{AppendReport, Times, probe_append};
pub use config::{AppendPolicy, Backend, DriverConfig, UnknownBackend};
pub use containment::abort_on_panic;
pub use counters::{Counter, CounterValues, Counters};
pub use driver::Driver;
pub use file_pool::FilePool;
pub use files::{FileHandle, handle};
pub use handoff::{InlineRunner, Step};
pub use lock::{DirectoryLock, LOCK_FILE, lock_directory};
pub use monitor::ShardMonitor;
pub use probe::{ProbeReport, probe};
pub use shards::{Mesh, ShardResources, Shards, StopHandle, start_shards};
pub use store_pool::StorePool;
