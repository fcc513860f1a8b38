//! Formats results as tables and as JSON.

use std::path::Path;

use anyhow::{Context as _, Result};
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use serde::{Deserialize, Serialize};

use crate::canary::Canaries;
use crate::compare::SuiteResult;
use crate::figures::Figures;
use crate::suites::{CompactionResult, LatencyResult, OverloadResult};

/// The results of one invocation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The version and commit of `millrace-bench`.
    #[serde(default)]
    pub bench_version: String,
    /// A description of the machine.
    pub machine: String,
    /// The start time, in seconds since the Unix epoch.
    pub started_s: u64,
    /// The command line.
    pub command: Vec<String>,
    /// The canaries from before the first suite and after the last.
    pub canaries: Vec<Canaries>,
    /// The results of the suites.
    pub suites: Vec<SuiteResult>,
    /// The open-loop latency results.
    #[serde(default)]
    pub latencies: Vec<LatencyResult>,
    /// The results of producing during compaction.
    #[serde(default)]
    pub compactions: Vec<CompactionResult>,
    /// The throughput of each broker under overload.
    #[serde(default)]
    pub overloads: Vec<OverloadResult>,
    /// Additional tables.
    pub tables: Vec<Figures>,
}

fn table(columns: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(columns);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// Formats the canaries as a table.
pub fn canary_table(canaries: &[Canaries]) -> String {
    let mut out = table(&[
        "canaries",
        "new memory s/GB",
        "reused",
        "new file s/GB",
        "reused",
        "memcpy s/GB",
        "echo p50 us",
    ]);

    for (index, canary) in canaries.iter().enumerate() {
        out.add_row(vec![
            (if index == 0 { "before" } else { "after" }).to_owned(),
            format!("{:.3}", canary.fresh_memory),
            format!("{:.3}", canary.warm_memory),
            format!("{:.3}", canary.fresh_file),
            format!("{:.3}", canary.warm_file),
            format!("{:.3}", canary.memcpy),
            format!("{:.1}", canary.echo_us),
        ]);
    }
    out.to_string()
}

/// Formats a suite as two tables: the figures of each arm, and its ratios to the baselines.
pub fn suite_table(suite: &SuiteResult) -> String {
    let mut out = table(&[
        "arm",
        "CPU-s/GB",
        "CPU-us/req",
        "user %",
        "req/s",
        "MB/s",
        "p50 us",
        "p99 us",
        "syscalls/req",
        "client/server CPU",
        "steal %",
        "RSS MB",
    ]);

    for arm in &suite.arms {
        out.add_row(vec![
            arm.name.clone(),
            format!("{:.3}", arm.median_of(|sample| sample.cpu_s_per_gb)),
            format!("{:.2}", arm.median_of(|sample| sample.cpu_us_per_request)),
            format!("{:.0}", arm.median_of(|sample| sample.user_percent)),
            format!("{:.0}", arm.median_of(|sample| sample.requests_per_s)),
            format!("{:.0}", arm.median_of(|sample| sample.mb_per_s)),
            format!("{:.0}", arm.median_of(|sample| sample.p50_us)),
            format!("{:.0}", arm.median_of(|sample| sample.p99_us)),
            arm.syscalls_per_request.map_or("-".to_owned(), |value| format!("{value:.3}")),
            format!("{:.2}", arm.median_of(|sample| sample.client_cpu_ratio)),
            format!("{:.1}", arm.median_of(|sample| sample.steal_percent)),
            format!("{:.0}", arm.memory.resident as f64 / 1e6),
        ]);
    }

    let mut ratios = table(&["baseline CPU / arm CPU", "median", "95 % interval"]);
    for arm in suite.arms.iter().filter(|arm| !arm.baseline) {
        for (baseline, ratio) in &arm.ratios {
            ratios.add_row(vec![
                format!("{baseline} / {}", arm.name),
                format!("{:.3}", ratio.median),
                format!("{:.3} - {:.3}", ratio.low, ratio.high),
            ]);
        }
    }
    format!("{}: {}\ngoal: {}\n{out}\n{ratios}", suite.name, suite.workload, suite.goal)
}

/// Formats a table with its title.
pub fn figures_table(figures: &Figures) -> String {
    let columns: Vec<&str> = figures.columns.iter().map(String::as_str).collect();
    let mut out = table(&columns);
    for row in &figures.rows {
        out.add_row(row.clone());
    }
    format!("{}\n{out}", figures.title)
}

/// Reads a JSON file of results, in any encoding that an editor may have given it.
pub fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Result<T> {
    let read = || -> Result<T> {
        let text = millrace_text::decode::decode(&std::fs::read(path)?);
        Ok(serde_json::from_str(&text?)?)
    };
    read().with_context(|| format!("cannot read {}", path.display()))
}

/// Writes the whole report as JSON.
pub fn write_json(report: &Report, path: &Path) -> Result<()> {
    let text = serde_json::to_string_pretty(report)?;
    std::fs::write(path, text)?;
    Ok(())
}
