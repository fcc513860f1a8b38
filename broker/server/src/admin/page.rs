//! The admin page, and the JSON routes that describe only this node.
//!
//! The page is one response without external resources, so it works without internet access.

use std::cmp::Reverse;
use std::path::PathBuf;

use millrace_collections::SharedSort as _;
use millrace_host::{Host, Process};
use millrace_host_checks::{Finding, Grade, check_here};
use millrace_shard::metrics::topics::totals;
use millrace_uring::sys;
use serde_json::{Value, json};

use super::MetricSources;

pub(super) const PAGE: &str = concat!(
    include_str!("page/body.html"),
    "<style>\n",
    include_str!("page/style.css"),
    "</style>\n<script>\n'use strict';\n",
    include_str!("page/widgets.js"),
    include_str!("page/cluster.js"),
    include_str!("page/operations.js"),
    include_str!("page/local.js"),
    include_str!("page/main.js"),
    "</script>\n</html>\n"
);

/// The maximum number of topics in `/topics`.
const TOPICS_MAX: usize = 20;

/// Renders `/topics`: the busiest topics, then the largest, counting their replicas on this node.
pub(super) fn topics(sources: &MetricSources) -> String {
    let mut topics = totals(&sources.counters());
    topics.sort_shared_by_key(|(_, totals)| Reverse((totals.records_per_s, totals.bytes)));

    let rows = topics.iter().take(TOPICS_MAX).map(|(topic, totals)| {
        json!({
            "topic": &**topic,
            "partitions": totals.partitions,
            "bytes": totals.bytes,
            "records_per_second": totals.records_per_s,
        })
    });
    text(&rows.collect())
}

/// Renders `/storage`: the free space of each log directory, the host's page cache, and this
/// process's disk I/O since startup. A value that cannot be read is null. Sources: proc_meminfo(5),
/// proc_pid_io(5).
pub(super) fn storage(sources: &MetricSources) -> String {
    let log_dirs = sources.log_dirs.iter().map(|dir| {
        let info = sys::fs_info_at(dir).ok();
        json!({
            "path": dir.to_string_lossy(),
            "bytes": info.map(|info| info.bytes_total),
            "bytes_free": info.map(|info| info.bytes_free),
        })
    });

    let host = Host::here();
    let io = Process::own().io();

    text(&json!({
        "log_dirs": log_dirs.collect::<Value>(),
        "cached_bytes": host.memory_bytes("Cached"),
        "dirty_bytes": host.memory_bytes("Dirty"),
        "writeback_bytes": host.memory_bytes("Writeback"),
        "read_bytes": io.map(|io| io.read_bytes),
        "written_bytes": io.map(|io| io.write_bytes),
    }))
}

/// Renders `/host`: the problems that `millrace tune check` finds.
pub(super) fn host(sources: &MetricSources) -> String {
    let data_dir: PathBuf = sources.log_dirs.first().cloned().unwrap_or_default();
    let findings = check_here(&data_dir).unwrap_or_default();
    let problems = findings.iter().filter(|finding| finding.grade > Grade::Good);

    let rows = problems.map(|Finding { name, grade, current, recommended, reason, role, .. }| {
        json!({
            "name": name, "grade": grade.name(), "found": current, "wanted": recommended, "why": reason,
            "who": role.name(),
        })
    });
    text(&rows.collect())
}

fn text(value: &Value) -> String {
    format!("{value}\n")
}
