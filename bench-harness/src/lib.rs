//! Benchmarks: baseline servers, load generators, CPU accounting and interleaved comparisons.
//!
//! Results are ratios between two servers in one run: the broker, and a baseline that does the
//! minimum work for the same bytes. The main figure is the server's CPU time, because elapsed time
//! is unreliable on a small shared machine.
//!
//! - [`baseline`] has the baseline servers.
//! - [`run`] runs an open-loop workload on any Kafka-protocol broker and verifies every record.
//! - [`perf`] reproduces the output of Kafka's performance tools.
//! - [`millrace_load`] has the launcher, the workloads and the generator of prebuilt requests.
//! - [`server`] starts the baselines, Millrace and Kafka, and [`targets`] starts other brokers.
//! - [`report`] writes tables and JSON, [`plot`] writes SVG files and [`html`] writes pages.
//! - `comparison` is the procedure of every comparison, in the order of [`rounds`]. Its presets
//!   measure running targets for [`versus`], prebuilt requests in [`compare`] for the [`suites`], and
//!   clusters for [`table`], [`headline`] and [`fleet`].
//! - [`hosts`] starts those clusters in a [`cgroup`] on any machine, and [`raw`] measures the
//!   baselines' cost for a workload.
//! - [`results`] reads and draws the JSON report of any command.
//!
//! This crate may read clocks, open files and sockets and start processes. It has no `unsafe` code.

#![forbid(unsafe_code)]
#![allow(clippy::cast_precision_loss, reason = "figures are printed, not decided by")]

pub mod baseline;
pub mod canary;
pub mod cgroup;
pub mod chart;
pub mod compare;
pub mod comparison;
pub mod figures;
pub mod fleet;
pub mod headline;
pub mod hosts;
pub mod html;
mod leash;
mod machine;
mod membership;
pub mod perf;
pub mod plot;
pub mod raw;
pub mod report;
pub mod results;
pub mod rounds;
pub mod run;
pub mod security;
pub mod server;
pub mod suites;
pub mod table;
pub mod targets;
pub mod units;
pub mod versus;
