//! The parts of the benchmark that the tuner also uses. The broker links this crate, so it has no
//! command line, reports or plots.
//!
//! - [`process`] launches a server, [`retry`] waits for it, and [`client`] prepares its topics.
//! - [`generator`] sends prebuilt requests over many connections from one thread.
//! - [`plan`] describes a workload, and [`workloads`] has the named ones.
//! - [`meter`] reads the CPU time and memory of a process, and [`stats`] summarizes the samples.
//!
//! This crate may read clocks, open files and sockets and start processes.

#![forbid(unsafe_code)]
#![allow(clippy::cast_precision_loss, reason = "measurements are far less precise than an f64")]

pub mod client;
pub mod generator;
pub mod meter;
pub mod plan;
pub mod process;
pub mod retry;
pub mod rng;
pub mod stats;
pub mod workloads;
