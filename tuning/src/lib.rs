//! Changes and restores the host settings that `millrace-host-checks` finds fault with.
//!
//! - [`Plan`] writes the recommended changes as a script or as configuration files.
//! - [`apply`] records the old values and makes the changes, and [`rollback`] restores them.
//! - [`verify`] measures each change and keeps those that help.
//! - [`take_probe`] measures the disk, memory and wake-ups.
//! - [`search`] finds broker settings for a [`Workload`], and [`grade`] compares them with an
//!   exhaustive search.
//!
//! Only [`broker_cost`] and [`cost_over_defaults`] start brokers, and they use private ones.

#![forbid(unsafe_code)]
#![allow(clippy::cast_precision_loss, reason = "figures for people")]

mod grid;
mod journal;
mod plan;
mod probe;
mod search;
mod surface;
mod trial;
mod verify;
mod workload;

pub use grid::{Graded, grade};
pub use journal::{Applied, JournalError, apply, rollback};
pub use millrace_load::stats::Estimate;
pub use plan::{Form, Plan};
pub use probe::{PROBE_STEPS, take_probe};
pub use search::{Knob, SearchResult, Step, search};
pub use trial::{broker_cost, cost_over_defaults};
pub use verify::{Cost, Verdict, Verified, verify};
pub use workload::Workload;
