//! The drivers: what turns [`millrace_io::Op`]s into system calls and their answers into
//! [`millrace_io::Completion`]s.
//!
//! One [`Driver`] per shard, on the shard's own thread; the [`Mesh`] joins them. Two kinds of driver
//! stand behind one interface: io_uring, and epoll with positional I/O for the many places where
//! io_uring is refused. [`probe`] says which this machine gets, and why.
//!
//! ```text
//!  Mesh ── seats ──▶ thread 0: Driver 0 ◀─ mail rings, bells ─▶ Driver 1: thread 1
//!   │                   │ Backend: Uring | Epoll                    │
//!   └── helper threads ◀┴──── slow file operations ────────────────┘
//! ```
//!
//! A driver that has a little work for a shard that sleeps does it itself ([`InlineRunner`]).
//!
//! This is the only crate with `unsafe`, and the only one that reads clocks, opens files and
//! sockets or makes threads. It imports `millrace-io` and nothing else of Millrace's.

mod append_probe;
mod append_way;
mod background;
mod clock;
mod config;
mod connect;
mod connection;
mod containment;
mod counters;
mod driver;
mod epoll;
mod files;
mod handoff;
mod helpers;
mod lock;
mod low_mark;
mod mesh;
mod oversubscription;
mod parking;
mod probe;
mod returns;
mod send;
mod shards;
mod spsc;
mod sync;
pub mod sys;
mod table;
mod uring;
mod waker;

pub use append_probe::{AppendReport, Times, probe_append};
pub use append_way::{AppendWay, keeps_reservations, set_append_way};
pub use config::{AppendPolicy, Backend, DriverConfig};
pub use connect::connect_stream;
pub use containment::abort_on_panic;
pub use counters::{Counter, CounterValues, Counters};
pub use driver::Driver;
pub use files::{FileHandle, handle};
pub use handoff::{InlineRunner, Step};
pub use lock::{DirectoryLock, LOCK_FILE, lock_directory};
pub use probe::{ProbeReport, probe};
pub use shards::{Mesh, Seat, Shards, StopHandle, start_shards};
