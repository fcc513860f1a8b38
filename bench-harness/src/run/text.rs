//! Formats a run for a terminal: first the validity checks, then the figures.

use std::fmt::Write as _;

use millrace_load::plan::{Pace, Plan};

use super::max::{Maximum, RateTrial};
use super::result::{Latency, Percentiles, RunResult, Second};
use super::stock::changed_properties;
use crate::figures::Figures;
use crate::plot::marked;
use crate::units::{bytes, short, time};

/// Describes a plan in one line.
pub fn plan_line(plan: &Plan) -> String {
    let load = match &plan.pace {
        Pace::Closed => "unthrottled (closed loop)".to_owned(),
        Pace::Trace { path, speed } => {
            format!("replayed from {} at {speed}x speed", path.display())
        }
        Pace::Open(steps) => {
            let rates: Vec<String> = steps.iter().map(|step| short(step.rate)).collect();
            format!("{} records/s open loop ({:?})", rates.join(", then "), plan.arrivals)
        }
    };
    let keys = if plan.keys.count == 0 {
        "no keys".to_owned()
    } else {
        format!("{} keys, skew {}", short(plan.keys.count as f64), plan.keys.skew)
    };
    let size = match plan.sizes.bounds() {
        None => "one line".to_owned(),
        Some((min, max)) if min == max => format!("{min} B"),
        Some((min, max)) => format!("{min} to {max} B"),
    };
    let acks = if plan.acks == -1 { "all".to_owned() } else { plan.acks.to_string() };

    let mut extras = String::new();
    for (key, value) in &plan.topic_configs {
        // Writing to a string does not fail.
        let _written = write!(extras, ", {key}={value}");
    }
    if plan.headers.count > 0 {
        let _written =
            write!(extras, "; {} headers of {} B", plan.headers.count, plan.headers.value_bytes);
    }
    if let Some(fault) = plan.fault {
        let _written = write!(extras, "; fault {fault}");
    }
    if plan.transaction_records > 0 {
        let _written = write!(extras, "; transactions of {} records", plan.transaction_records);
    }
    if plan.transaction_ms > 0.0 {
        let _written = write!(extras, "; transactions of {} ms", plan.transaction_ms);
    }
    if plan.late > 0.0 {
        let _written =
            write!(extras, "; the last group starts after {:.0} s", plan.late * plan.load_s());
    }
    if plan.topics > 1 {
        let _written = write!(extras, "; divided among {} topics", plan.topics);
    }
    if plan.pins_producers {
        extras.push_str("; one partition per producer");
    }
    if plan.joins_groups() {
        extras.push_str("; group protocol");
    } else if plan.is_queue() {
        extras.push_str("; competing consumers");
    }
    if let Some(cores) = plan.cpu_quota {
        let _written = write!(extras, "; broker limited to {cores} cores");
    }

    let settings = if plan.has_stock_clients() {
        let defaults = format!("{} clients with their defaults", plan.client.name());
        [vec![defaults], changed_properties(plan)].concat().join(", ")
    } else {
        let batch = bytes(plan.batch_bytes as f64);
        format!(
            "acks={acks}, codec {}, linger {} ms, batches up to {batch}",
            plan.codec, plan.linger_ms
        )
    };

    format!(
        "{load}; {size} each, {keys}; {} producers, {} x {} consumers, {} partitions; {settings}{extras}",
        plan.producers, plan.groups, plan.consumers, plan.partitions,
    )
}

/// Describes a run's plan and its durability contract in one line.
pub(crate) fn run_line(result: &RunResult) -> String {
    let plan = plan_line(&result.plan);
    match &result.contract {
        Some(contract) => format!("{plan}; contract {contract}"),
        None => plan,
    }
}

/// Returns the full report.
pub fn report(result: &RunResult) -> String {
    let mut out = String::new();
    // Writing to a string does not fail.
    for verdict in &result.verdicts {
        let mark = verdict.state.mark();
        let _written = writeln!(out, "{mark} {}: {}", verdict.check, verdict.explanation);
    }
    if result.is_interrupted && !result.ended_in_warmup() {
        let _written =
            writeln!(out, "The run ended early. The results cover only the completed part.");
    }
    for example in result.integrity.examples.iter().take(8) {
        let _written = writeln!(out, "          {example}");
    }

    if result.ended_in_warmup() {
        return out + "The run ended during its warm-up, so nothing was measured.\n";
    }

    let _written = writeln!(out, "\n{}: {}", result.target, run_line(result));
    for (name, latency) in [
        ("publish", &result.publish),
        ("end-to-end", &result.end_to_end),
        ("request only", &result.service),
        ("generator delay", &result.lateness),
    ] {
        if latency.count > 0 {
            let _written = writeln!(out, "{name:>16}  {}", latency_line(latency));
        }
    }
    let _written = writeln!(out, "{:>16}  {}", "throughput", throughput_line(result));

    if let Some(seconds) = result.caught_up_s() {
        let _written =
            writeln!(out, "{:>16}  {seconds:.0} s after it started reading", "caught up");
    }
    for event in &result.events {
        let _written = writeln!(out, "{:>14.2} s  the target {}", event.at_s, event.kind);
    }
    if let Some(us) = result.rebalance_us() {
        let count = result.totals.assignments;
        let repeated = result.totals.redelivered;
        let _written = writeln!(
            out,
            "{:>16}  {count} assignments after {} on average; {repeated} uncommitted records repeated",
            "rebalances",
            time(us)
        );
    }

    // The cost is per produced record, however many groups read it.
    let (records, volume) = if result.plan.producers > 0 {
        (result.totals.acknowledged, result.totals.acknowledged_bytes)
    } else {
        (result.totals.received, result.totals.received_bytes)
    };
    if let Some(process) = &result.process
        && records > 0
    {
        let gb = volume as f64 / 1e9;
        let million = records as f64 / 1e6;
        let _written = writeln!(
            out,
            "{:>16}  {:.2} CPU-s ({:.2} CPUs), {:.2} CPU-s/GB, {:.2} CPU-s per million \
             records; {} of memory excluding the page cache",
            process.name,
            process.cpu_s,
            result.per_second().target_cpus.unwrap_or(0.0),
            process.cpu_s / gb.max(1e-9),
            process.cpu_s / million.max(1e-9),
            bytes(process.anonymous_max as f64)
        );
        if let Some(calls) = process.calls_per_record {
            let _written = writeln!(out, "{:>16}  {calls:.3} per record", "system calls");
        }
    }

    let generator = result.per_second().generator_cpus;
    let _written = writeln!(out, "{:>16}  {generator:.2} CPUs", "generator");
    if let Some(limit) = &result.limit {
        let _written = writeln!(out, "{:>16}  {limit}", "limit");
    }
    out
}

fn latency_line(latency: &Latency) -> String {
    let Latency { p50, p95, p99, p999, p9999, max, .. } = latency;
    let percentiles = [
        ("p50", p50),
        ("p95", p95),
        ("p99", p99),
        ("p99.9", p999),
        ("p99.99", p9999),
        ("max", max),
    ];
    // Stock clients do not report the p99.99.
    let reported = percentiles.iter().filter(|(name, us)| *name != "p99.99" || **us > 0.0);
    reported.map(|(name, us)| format!("{name} {}", time(**us))).collect::<Vec<_>>().join("  ")
}

fn throughput_line(result: &RunResult) -> String {
    let counts = &result.totals;
    let rates = result.per_second();
    let batch = counts.batch_bytes as f64 / counts.batches.max(1) as f64;

    let mut parts = Vec::new();
    if counts.acknowledged > 0 {
        let records = short(rates.acknowledged);
        let volume = bytes(rates.acknowledged_bytes);
        let part = parts.push_mut(format!("{records} records/s acknowledged, {volume}/s"));
        // Stock clients do not report their batches.
        if counts.batches > 0 {
            let per_batch = counts.acknowledged as f64 / counts.batches as f64;
            let _written = write!(part, ", batches of {per_batch:.1} records, {}", bytes(batch));
        }
    }
    if counts.transactions > 0 {
        parts.push(format!("{} transactions/s", short(rates.transactions)));
    }
    if counts.received > 0 {
        parts.push(format!(
            "{} records/s read, {}/s",
            short(rates.received),
            bytes(rates.received_bytes)
        ));
    }
    if parts.is_empty() { "nothing".to_owned() } else { parts.join("; ") }
}

/// Returns the progress line for one second.
pub fn second_line(second: &Second) -> String {
    let p99 =
        |latency: Option<Percentiles>| latency.map_or("-".to_owned(), |latency| time(latency.p99));
    format!(
        "{} records/s  p99 {}  end-to-end {}",
        short(second.counts.acknowledged.max(second.counts.received) as f64),
        p99(second.publish),
        p99(second.end_to_end)
    )
}

/// Describes a tested rate in one line.
pub fn tried_line(tried: &RateTrial) -> String {
    let outcome = tried.limit.as_ref().map_or("sustained", |limit| limit.description());
    let suffix = if tried.is_confirmation { " (confirmation)" } else { "" };
    format!("{:>8} records/s{suffix}: {outcome}", short(tried.rate))
}

/// Describes the result of a search in one line.
pub fn maximum_line(maximum: &Maximum) -> String {
    if maximum.is_interrupted {
        return match maximum.unconfirmed_rate() {
            Some(rate) => {
                format!("interrupted: {} records/s passed, but is unconfirmed", short(rate))
            }
            None => "interrupted before a sustainable rate was found".to_owned(),
        };
    }

    let bound = time(maximum.options.bound.p99_us);
    let caveat = maximum.generator_limit.map_or(String::new(), |rate| {
        format!(
            "; the generator was the limit at {} records/s, so the target may handle more",
            short(rate)
        )
    });
    let Some(RateTrial { rate, result, .. }) = maximum.confirmation() else {
        return format!("no rate kept the p99 below {bound}{caveat}");
    };

    let volume = result.per_second().acknowledged_bytes;
    let p99 = time(result.publish.p99);
    format!(
        "{} records/s ({}/s) with a p99 of {p99}, limit {bound}{caveat}",
        short(*rate),
        bytes(volume)
    )
}

/// Returns the table of the results of several targets. It omits those that tested no rate.
pub fn maxima_figures(maxima: &[Maximum]) -> Figures {
    let columns = ["target", "result", "limit at higher rates", "contract"];
    let rows = maxima.iter().filter_map(|maximum| {
        let reported = maximum.reported()?;
        let limit = maximum.limit().map_or("", |limit| limit.description());
        let result = marked(&maximum_line(maximum), reported.failed_checks());
        let contract =
            reported.contract.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string);
        Some(vec![reported.target.clone(), result, limit.to_owned(), contract])
    });
    Figures {
        title: "Highest sustained rates".to_owned(),
        columns: columns.map(str::to_owned).to_vec(),
        rows: rows.collect(),
    }
}

/// Returns the table of all tested rates, in order.
pub fn tried_figures(maximum: &Maximum) -> Figures {
    let columns =
        ["records/s", "bytes/s", "p50", "p99", "p99.9", "end-to-end p99", "CPUs", "outcome"];
    let rows = maximum.tried.iter().map(|trial| {
        let result = &trial.result;
        let rates = result.per_second();
        let cpus = rates.target_cpus.map(|cpus| format!("{cpus:.2}"));
        vec![
            short(trial.rate),
            bytes(rates.acknowledged_bytes),
            time(result.publish.p50),
            time(result.publish.p99),
            time(result.publish.p999),
            if result.end_to_end.count > 0 { time(result.end_to_end.p99) } else { "-".to_owned() },
            cpus.unwrap_or("-".to_owned()),
            trial.limit.as_ref().map_or("sustained", |limit| limit.description()).to_owned(),
        ]
    });
    let title = "Tested rates".to_owned();
    let rows = rows.collect();
    Figures { title, columns: columns.map(str::to_owned).to_vec(), rows }
}
