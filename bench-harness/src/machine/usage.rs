//! The resources that a node has used.

use serde::{Deserialize, Serialize};

use super::hardware::HostUse;
use crate::cgroup::CpuUsage;

/// What a node has used during an interval.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) seconds: f64,
    pub(crate) cpu: CpuUsage,
    /// The part of the CPU time that a JVM's compiler threads used.
    pub(crate) compiler_s: f64,
    /// The growth of the node's files in bytes.
    pub(crate) stored: u64,
    /// The growth of the segments of the benchmark's topics in bytes.
    #[serde(default)]
    pub(crate) appended: u64,
    /// The traffic of the node's link in bytes, if it is counted.
    #[serde(default)]
    pub(crate) link_bytes: u64,
    /// The CPU steal of the host, in percent.
    pub(crate) steal: f64,
    /// The share of the time in which the node's busiest thread ran, in percent.
    #[serde(default)]
    pub(crate) thread_busy: f64,
    #[serde(default)]
    pub(crate) host: HostUse,
}

impl Usage {
    /// Returns the bytes of records that the node has added to its files.
    pub(crate) const fn written(&self) -> u64 {
        // Segment lengths exclude reserved blocks, but another broker may have no such files.
        if self.appended > 0 { self.appended } else { self.stored }
    }

    pub(crate) fn cores(&self) -> f64 {
        self.cpu.cpu_s / self.seconds
    }
}
