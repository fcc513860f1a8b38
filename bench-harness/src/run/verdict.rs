//! The validity checks of a run, which appear at the top of every report with failures first.

use super::found::{Found, Second, State, Verdict};
use super::setup::Pace;
use crate::stats::median;

/// The generator's lateness that no latency notices, µs.
const LATE_US: f64 = 1_000.0;
/// The share of the publish latency that the generator's lateness may be.
const LATE_SHARE: f64 = 0.1;
/// The share of its time a thread may wait for a CPU, percent.
const WAITED_MAX: f64 = 5.0;
/// The share of its time the busiest thread may run, percent.
pub(crate) const BUSY_MAX: f64 = 90.0;
/// The share of the machine's time its hypervisor may give to others, percent.
pub(crate) const STEAL_MAX: f64 = 1.0;
/// How far the two halves of a run may lie apart, p50 and throughput.
const HALVES_MAX: f64 = 1.2;
/// The share of the asked rate that must be reached.
const RATE_SHARE: f64 = 0.99;
/// The same for stock clients, whose counts arrive in steps, and the share that consumers must read.
const STOCK_RATE_SHARE: f64 = 0.95;
/// The median publish latency above which a target has a backlog, in seconds.
const BEHIND_S_MAX: f64 = 1.0;
/// The share of its CPU quota that a target must use to count as the bottleneck.
const QUOTA_SHARE: f64 = 0.9;

/// Judges a run; failures come first.
pub fn judge(found: &Found) -> Vec<Verdict> {
    let mut verdicts = vec![integrity(found), rate(found), generator(found), noise(found)];
    verdicts.sort_by_key(|verdict| verdict.state);
    verdicts
}

pub(crate) fn verdict(about: &str, state: State, says: String) -> Verdict {
    Verdict { about: about.to_owned(), state, says }
}

pub(crate) fn state(is_good: bool) -> State {
    if is_good { State::Passed } else { State::Failed }
}

fn integrity(found: &Found) -> Verdict {
    let it = &found.integrity;
    if found.plan.producers == 0 {
        return verdict("integrity", State::Unchecked, "this run produced no records".to_owned());
    }
    if found.plan.consumers == 0 {
        let says = "the run had no consumers, so no record was verified";
        return verdict("integrity", State::Unchecked, says.to_owned());
    }
    let kinds = [
        (it.lost, "lost"),
        (it.doubled, "duplicated"),
        (it.reordered, "out of order"),
        (it.changed, "corrupted"),
        (it.unread, "not read in time"),
    ];
    let is_stock = found.plan.has_stock_clients();
    let found_kinds = kinds.iter().filter(|(count, _)| *count > 0);
    let reported: Vec<String> =
        found_kinds.map(|(count, kind)| format!("{count} {kind}")).collect();
    let of = format!("of {} acknowledged records", it.checked);
    if it.checked == 0 && reported.is_empty() {
        return verdict("integrity", State::Unchecked, "no record was acknowledged".to_owned());
    }
    if reported.is_empty() {
        let says = if is_stock {
            format!("each group consumed as many records as were stored: {}", it.checked)
        } else {
            format!("{of} each arrived once, in order and unchanged")
        };
        return verdict("integrity", State::Passed, says);
    }
    let excuse = if found.plan.acks == 0 { " (acks=0 does not guarantee delivery)" } else { "" };
    // Counts cannot tell a skipped record from an unread one.
    let state = if it.is_whole() && (!is_stock || found.is_interrupted) {
        State::Unchecked
    } else {
        State::Failed
    };
    verdict("integrity", state, format!("{}{excuse}, {of}", reported.join(", ")))
}

fn rate(found: &Found) -> Verdict {
    let refused: u64 = found.errors.values().sum();
    let errors = found.errors.iter().map(|(reason, count)| format!("{count} {reason}"));
    let errors = errors.collect::<Vec<_>>().join(", ");
    if let Some(says) = shortfall(found).filter(|_| refused == 0) {
        return verdict("rate", State::Failed, says);
    }
    if found.plan.pace == Pace::Closed {
        let says = "closed loop: no record is scheduled while the broker stalls, so the latency \
            understates its pauses";
        return if refused > 0 {
            verdict("rate", State::Failed, errors)
        } else {
            verdict("rate", State::Unchecked, says.to_owned())
        };
    }
    let counts = &found.totals;
    let due = counts.made + counts.unmade;
    if due == 0 {
        return verdict("rate", State::Unchecked, "no record was scheduled".to_owned());
    }
    let share = counts.acknowledged as f64 / due as f64;
    if refused > 0 && found.recovered_s().is_some() {
        return verdict("rate", State::Unchecked, format!("rejected during the fault: {errors}"));
    }
    if refused > 0 {
        return verdict("rate", State::Failed, format!("rejected: {errors}"));
    }
    if counts.unmade as f64 > due as f64 * (1.0 - RATE_SHARE) || share < RATE_SHARE {
        let says = format!(
            "the target did not keep up: {} records were scheduled and {} acknowledged, so \
             the latency reflects only the length of the run",
            due, counts.acknowledged
        );
        return verdict("rate", State::Failed, says);
    }
    // Acknowledgements after the end of the load count too, so a backlog shows only in the latency.
    let behind_s = found.publish.p50 / 1e6;
    if found.plan.fault.is_none() && behind_s > BEHIND_S_MAX {
        let says =
            format!("the target fell behind: half of the records waited {behind_s:.1} s or more");
        return verdict("rate", State::Failed, says);
    }
    let per_s = counts.acknowledged as f64 / found.steady_s.max(1e-9);
    verdict("rate", State::Passed, format!("kept up with the schedule: {per_s:.0} records/s"))
}

/// Describes how far stock clients, or consumers under a CPU quota, fell behind during the load.
fn shortfall(found: &Found) -> Option<String> {
    let plan = &found.plan;
    let written = steady_mean(found, |one| one.counts.acknowledged as f64)?;
    let read = steady_mean(found, |one| one.counts.received as f64)? / plan.groups as f64;
    if let Some(rate) = plan.constant_rate().filter(|_| plan.has_stock_clients())
        && written < rate * STOCK_RATE_SHARE
    {
        return Some(format!("only {written:.0} of {rate:.0} records/s were acknowledged"));
    }
    let is_checked = plan.has_stock_clients() || plan.cpu_quota.is_some();
    (is_checked && plan.consumers > 0 && plan.late == 0.0 && read < written * STOCK_RATE_SHARE)
        .then(|| format!("the consumers read only {read:.0} of {written:.0} records/s"))
}

/// Returns the full seconds of the measured time.
pub(crate) fn steady_seconds(found: &Found) -> Vec<&Second> {
    let measured = found.plan.warmup_s..=found.plan.warmup_s + found.steady_s - 1.0;
    found.seconds.iter().filter(|one| measured.contains(&(one.second as f64))).collect()
}

pub(crate) fn steady_mean(found: &Found, figure: fn(&Second) -> f64) -> Option<f64> {
    let all = steady_seconds(found);
    (!all.is_empty()).then(|| all.iter().copied().map(figure).sum::<f64>() / all.len() as f64)
}

fn generator(found: &Found) -> Verdict {
    if let Some(quota) = found.plan.cpu_quota.filter(|_| found.plan.pace == Pace::Closed) {
        let share = steady_mean(found, |one| one.target_cpus.unwrap_or(0.0)).unwrap_or(0.0) / quota;
        let is_limit = share >= QUOTA_SHARE;
        let advice = if is_limit { "" } else { ", so it was not the bottleneck; lower the quota" };
        let says = format!("the target used {:.0} % of its CPU quota{advice}", share * 100.0);
        return verdict("generator", state(is_limit), says);
    }
    if found.plan.has_stock_clients() {
        let (thread, machine) =
            (found.generator_busy, steady_mean(found, |one| one.busy).unwrap_or(0.0));
        let has_cpu = thread.max(machine) <= BUSY_MAX;
        let advice = if has_cpu {
            ""
        } else {
            ": the clients may be the bottleneck; use a lower --rate or `compare --cpu-quota`"
        };
        let says = format!(
            "the busiest client thread ran {thread:.0} % of the time, and the machine was {machine:.0} % busy{advice}"
        );
        return verdict("generator", state(has_cpu), says);
    }
    let late = found.lateness.p99;
    let says = format!(
        "records were sent {late:.0} us late (p99); the busiest generator thread ran {:.0} % \
         of the time and waited {:.1} % for a CPU",
        found.generator_busy, found.generator_waited
    );
    let is_punctual = late <= LATE_US.max(LATE_SHARE * found.publish.p99);
    let has_cpu = found.generator_waited <= WAITED_MAX && found.generator_busy <= BUSY_MAX;
    let advice = if is_punctual && has_cpu {
        ""
    } else {
        ": the load generator distorts the results; give it a dedicated CPU, more --threads \
         or a lower rate"
    };
    verdict("generator", state(is_punctual && has_cpu), format!("{says}{advice}"))
}

fn noise(found: &Found) -> Verdict {
    compare_halves(found, true)
}

/// The noise check of a run under a CPU quota, whose latency is not reported. The caller
/// checks CPU steal.
pub(crate) fn throughput_noise(found: &Found) -> Verdict {
    compare_halves(found, false)
}

fn compare_halves(found: &Found, with_latency: bool) -> Verdict {
    let steady = steady_seconds(found);
    let steal = steady_mean(found, |one| one.steal).unwrap_or(0.0);
    if steady.len() < 6 {
        let says = format!("{} full seconds are too few to measure noise", steady.len());
        return verdict("noise", State::Unchecked, says);
    }
    let (first, second) = steady.split_at(steady.len() / 2);
    let apart = |figure: &dyn Fn(&Second) -> f64| {
        let of = |half: &[&Second]| median(&half.iter().map(|one| figure(one)).collect::<Vec<_>>());
        let (first, second) = (of(first), of(second));
        if first.min(second) <= 0.0 { 1.0 } else { first.max(second) / first.min(second) }
    };
    let p50 = |one: &Second| one.publish.or(one.end_to_end).map_or(0.0, |four| four[0]);
    let records = |one: &Second| one.counts.acknowledged.max(one.counts.received) as f64;
    let (p50, records) = (apart(&p50), apart(&records));
    let is_quiet =
        records <= HALVES_MAX && (!with_latency || (steal <= STEAL_MAX && p50 <= HALVES_MAX));
    let latency =
        if with_latency { format!("{p50:.2} in median latency and ") } else { String::new() };
    let says = format!(
        "the two halves of the run differ by a factor of {latency}{records:.2} in throughput; \
         CPU steal was {steal:.1} %"
    );
    let advice = if is_quiet {
        ""
    } else {
        ": repeat the run on a quieter machine or with a longer --duration"
    };
    verdict("noise", state(is_quiet), format!("{says}{advice}"))
}
