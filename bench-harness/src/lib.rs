//! Benchmarks: baselines, a light load generator, CPU accounting, interleaved comparisons.
//!
//! Everything is measured as a ratio between two servers in one run: the broker, and a baseline
//! that does the least a server could do for the same bytes. What counts is CPU time of the
//! server's process, because wall time on a small shared machine says little.
//!
//! - [`baseline`]: `sink`, `sink-co`, `crcsink`, `source`, `echo`.
//! - [`run`]: a load by schedule on any Kafka-protocol broker, every record checked.
//! - [`perf`]: what Kafka's own measuring tools print.
//! - [`load`]: requests built beforehand, pushed down many connections by one thread.
//! - [`server`]: the servers as child processes, and what they used; [`targets`]: foreign brokers' scripts.
//! - [`report`]: tables and JSON; [`plot`]: pictures of them; [`html`]: the page of a run.
//! - [`compare`]: A-B-B-A pairs, medians, bootstrap intervals; [`suites`] are made of it.
//! - [`versus`]: the same for loads by schedule, on any targets; [`workloads`] has such loads by name,
//!   [`raw`] what the baselines take for one.
//!
//! This crate may read clocks, open files and sockets and start processes; it has no `unsafe`.

#![forbid(unsafe_code)]
#![allow(clippy::cast_precision_loss, reason = "figures are printed, not decided by")]

pub mod baseline;
pub mod canary;
pub mod chart;
pub mod client;
pub mod compare;
pub mod figures;
pub mod html;
pub mod load;
pub mod meter;
pub mod perf;
pub mod plot;
pub mod raw;
pub mod report;
pub mod run;
pub mod security;
pub mod server;
pub mod stats;
pub mod suites;
pub mod targets;
pub mod units;
pub mod versus;
pub mod workloads;
