//! `millrace tune search` finds broker settings for a workload and prints the evidence for each.

use std::fmt::Write as _;
use std::path::Path;

use clap::Args;
use indicatif::ProgressBar;
use millrace_cli_base::error::CliError;
use millrace_cli_base::output;
use millrace_collections::SharedSort as _;
use millrace_host::{Host, Topology};
use millrace_text::decode::decode;
use millrace_text::units::Unit;
use millrace_tuning::{
    Estimate, Graded, Knob, SearchResult, Workload, broker_cost, cost_over_defaults, grade, search,
};

/// These values of the producer's `batch.size` are tried, starting at Kafka's default.
const BATCHES: [u32; 4] = [16 << 10, 64 << 10, 256 << 10, 1 << 20];
/// Each batch size is measured this many times.
const BATCH_ROUNDS: usize = 3;
/// Smaller batches have lower latency, so one is preferred if its cost is within this factor of the
/// best.
const BATCH_SHARE: f64 = 1.05;
/// The recommended `linger.ms` never exceeds this.
const LINGER_MS_MAX: u32 = 100;

#[derive(Clone, Copy, Debug, Args)]
pub struct Effort {
    /// The amount of data that each measurement writes; less is faster but noisier.
    #[arg(long, value_name = "N", default_value_t = 128, value_parser = Unit::MEBIBYTES.within::<u32>(1..=2048))]
    mebibytes: u32,
    /// Afterwards, measure all combinations and report how close the search came to the best. Takes
    /// about twenty times as long.
    #[arg(long)]
    exhaustive: bool,
}

/// Runs the search and prints a fragment of `server.properties`. `file` is a workload file or the
/// name of a built-in workload. The temporary brokers store their data in `directory`.
pub(super) fn run(file: &Path, effort: Effort, directory: &Path) -> Result<(), CliError> {
    let workload = Workload { written_mib: effort.mebibytes, ..workload_of(file)? };
    let failed = |error: &dyn std::fmt::Display| CliError::refused(format!("{error:#}"));
    let program = std::env::current_exe().map_err(|error| failed(&error))?;

    let bar = ProgressBar::new_spinner();
    let report = |settings: &[String]| {
        bar.inc(1);
        bar.set_message(format!("{}: {}", bar.position(), settings.join(" ")));
    };
    let measure = |settings: &[String], workload| {
        report(settings);
        broker_cost(&program, directory, settings, workload)
    };
    let compare = |settings: &[String]| {
        report(settings);
        cost_over_defaults(&program, directory, settings, workload, default_shards())
    };

    let result = search(&knobs(), compare).map_err(|error| failed(&error))?;
    // With the chosen settings, each batch size that holds two records gets its median cost.
    let mut batches = Vec::new();
    for batch_bytes in BATCHES.into_iter().filter(|bytes| *bytes >= workload.record_bytes * 2) {
        let mut costs = Vec::new();
        for _ in 0..BATCH_ROUNDS {
            let workload = Workload { batch_bytes, ..workload };
            costs.push(
                measure(&result.settings, workload).map_err(|error| failed(&error))?.combined(),
            );
        }
        costs.sort_shared_by(f64::total_cmp);
        batches.push((batch_bytes, costs[BATCH_ROUNDS / 2]));
    }

    bar.suspend(|| output::raw(fragment(&result, &batches, workload).as_bytes()))?;
    if !effort.exhaustive {
        bar.finish_and_clear();
        return Ok(());
    }

    let graded = grade(&knobs(), &result, compare);
    bar.finish_and_clear();
    let graded = graded.map_err(|error| failed(&error))?;
    output::raw(comment(&graded).as_bytes())
}

/// Formats the result of `--exhaustive` as comment lines of a properties file.
fn comment(graded: &Graded) -> String {
    let Graded { best, combinations, measured, reached, over_defaults } = graded;
    format!(
        "# The best of all {combinations} combinations, by {measured} measurements: {}\n\
         # Its cost relative to the search result: {}\n\
         # The cost of the search result relative to the defaults, measured again: {}\n",
        if best.is_empty() { "the defaults".to_owned() } else { best.join(" ") },
        cost(reached),
        cost(over_defaults)
    )
}

fn cost(estimate: &Estimate) -> String {
    format!("{:.2} ({:.2} to {:.2})", estimate.median, estimate.low, estimate.high)
}

/// Reads a workload file. If there is no such file, `file` may name a built-in workload.
fn workload_of(file: &Path) -> Result<Workload, CliError> {
    if !file.is_file()
        && let Some(name) = file.to_str()
        && let Some(workload) = Workload::named(name, cpus())
    {
        return Ok(workload);
    }

    let refuse = |reason: String| CliError::usage(format!("{}: {reason}", file.display()));
    let bytes = std::fs::read(file).map_err(|error| refuse(error.to_string()))?;
    let text = decode(&bytes).map_err(|reason| refuse(reason.to_string()))?;
    Workload::parse(&text).map_err(|error| refuse(format!("{error:#}")))
}

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns the settings to try. None of them changes the broker's guarantees.
fn knobs() -> Vec<Knob> {
    let by_default = usize::from(default_shards());
    let shards =
        [1, 2, 4, 8, 16].into_iter().filter(|count| *count <= cpus() && *count != by_default);
    let knob = |name, values: &[&str]| Knob {
        name,
        values: values.iter().map(|value| (*value).to_owned()).collect(),
    };
    vec![
        Knob { name: "millrace.shards", values: shards.map(|count| count.to_string()).collect() },
        knob("millrace.io.batch.wait.us", &["20", "100"]),
        knob("millrace.io.appends", &["call", "ring"]),
        knob("millrace.io.backend", &["epoll"]),
        knob("millrace.io.buffer.bytes", &["16384", "262144"]),
        knob("socket.send.buffer.bytes", &["262144", "4194304"]),
        knob("socket.receive.buffer.bytes", &["262144", "1048576"]),
    ]
}

/// Formats a result as lines of `server.properties`. `batches` has the cost of each batch size.
fn fragment(result: &SearchResult, batches: &[(u32, f64)], workload: Workload) -> String {
    let SearchResult { settings, steps, ratio, measured } = result;
    let mut text = format!("# Found by `millrace tune search` with {measured} measurements.\n");
    let _ = writeln!(text, "# Cost combines CPU time and elapsed time, relative to the defaults.");
    if settings.is_empty() {
        let _ = writeln!(text, "# Nothing beats the defaults.");
    } else {
        let _ = writeln!(text, "# All settings combined: {}", cost(ratio));
    }

    for step in steps {
        let line = format!("{}={}", step.name, step.value);
        let mark = if settings.contains(&line) { "" } else { "# no gain: " };
        let _ = writeln!(text, "# {}\n{mark}{line}", cost(&step.ratio));
    }

    // The recommended batch size is the smallest whose cost is close to the lowest.
    let least = batches.iter().map(|(_, cost)| *cost).fold(f64::INFINITY, f64::min);
    if let Some((bytes, _)) = batches.iter().find(|(_, cost)| *cost <= least * BATCH_SHARE) {
        let _ = writeln!(text, "# For producers, in their own configuration: batch.size={bytes}");
        if let Some(ms) = workload.fills_in_ms(*bytes) {
            let linger = ms.min(LINGER_MS_MAX);
            let _ = writeln!(text, "# and linger.ms={linger}: such a batch fills in {ms} ms");
        }
    }
    for (bytes, cost) in batches {
        let _ = writeln!(
            text,
            "#   batches of {bytes} bytes: {:.2} times the lowest cost",
            cost / least
        );
    }
    text
}

fn default_shards() -> u16 {
    Topology::read(&Host::here(), &millrace_uring::sys::allowed_cpus()).default_shards(cpus())
}

#[cfg(test)]
mod tests {
    use millrace_tuning::Step;

    use super::*;

    #[test]
    fn fragment_comments_out_settings_without_gain() {
        let ratio = Estimate { median: 0.8, low: 0.7, high: 0.9 };
        let step = |name, is_kept| Step { name, value: "2".to_owned(), ratio, is_kept };
        let result = SearchResult {
            settings: vec!["millrace.shards=2".to_owned()],
            steps: vec![step("millrace.shards", true), step("socket.send.buffer.bytes", false)],
            ratio,
            measured: 30,
        };
        let at_rate = |lines| {
            let workload = Workload::parse(lines).expect("a workload");
            fragment(&result, &[(16384, 2.0), (65536, 1.04), (262_144, 1.0)], workload)
        };

        assert!(at_rate("rate=10000").contains("linger.ms=7:"));
        assert!(at_rate("rate=10").contains("linger.ms=100: such a batch fills in 6500 ms"));

        let text = at_rate("");
        assert!(!text.contains("linger"), "{text}");
        let set: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(set, ["millrace.shards=2"]);
        assert!(text.contains("# no gain: socket.send.buffer.bytes=2"), "{text}");
        assert!(text.contains("batch.size=65536"), "{text}");
    }
}
