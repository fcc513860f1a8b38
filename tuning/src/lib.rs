//! What a host, a container or a control group does to a log broker: found out, changed, and taken back.
//!
//! - [`check`] reads what the kernel tells below `/proc` and `/sys` and says what is in the way.
//! - [`Plan`] has the changes that would help, in the forms in which people keep them.
//! - [`apply`] makes them and writes down first what was there; [`rollback`] puts that back.
//!
//! - [`verify`] measures what each change brings, and keeps those that help.
//! - [`Probe`] measures disk, memory and wake-ups, and tells the broker that starts there.
//! - [`search`] finds the broker's own settings for a [`Workload`]; [`grade`] holds that against all of them.
//!
//! A host is a folder ([`Host`]), so that tests can set one up. Only [`broker_cost`] and [`cost_over_defaults`] start
//! brokers, of their own.

#![forbid(unsafe_code)]
#![allow(clippy::cast_precision_loss, reason = "figures for people")]

mod check;
mod disk;
mod finding;
mod grid;
mod host;
mod journal;
mod plan;
mod probe;
mod search;
mod surface;
mod trial;
mod verify;
mod workload;

pub use check::{Kernel, Space, check, check_here, existing};
pub use finding::{Change, Finding, Grade, Who};
pub use grid::{Graded, grade};
pub use host::Host;
pub use journal::{Applied, JournalError, apply, rollback};
pub use millrace_bench::stats::Estimate;
pub use plan::{Form, Plan};
pub use probe::{DiskSpeed, MachineSpeed, PROBE_FILE, PROBE_STEPS, Probe};
pub use search::{Found, Knob, Step, search};
pub use trial::{broker_cost, cost_over_defaults};
pub use verify::{Cost, Verdict, Verified, verify};
pub use workload::Workload;
