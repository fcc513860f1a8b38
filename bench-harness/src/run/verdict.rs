//! The validity checks of a run, which appear at the top of every report with failures first.

use millrace_load::plan::Pace;
use millrace_load::stats::median_by;

use super::result::{RunResult, Second, State, Verdict};

/// A generator delay up to this is always acceptable.
const LATE_US: f64 = 1_000.0;
/// The share of the publish latency that a longer generator delay may be.
const LATE_SHARE: f64 = 0.1;
/// The percentage of its time that a thread may wait for a CPU.
const WAITED_MAX: f64 = 5.0;
/// The percentage of its time that the busiest thread may run.
pub(crate) const BUSY_MAX: f64 = 90.0;
/// The limit on CPU steal, in percent.
pub(crate) const STEAL_MAX: f64 = 1.0;
/// The factor by which the two halves of a run may differ in p50 and in throughput.
const HALVES_MAX: f64 = 1.2;
/// The share of the scheduled rate that must be reached.
const RATE_SHARE: f64 = 0.99;
/// The share for stock clients, whose counts arrive in steps, and the share that consumers must read.
const STOCK_RATE_SHARE: f64 = 0.95;
/// The median publish latency above which a target has a backlog, in seconds.
const LAG_S_MAX: f64 = 1.0;
/// The share of its CPU quota that a target must use to count as the bottleneck.
pub(super) const QUOTA_SHARE: f64 = 0.9;
/// The number of full seconds that the noise check needs.
const NOISE_SECONDS_MIN: usize = 6;

/// Returns the verdicts of a run, with failures first.
pub(crate) fn evaluate(result: &RunResult) -> Vec<Verdict> {
    let mut verdicts = vec![integrity(result), rate(result), generator(result), noise(result)];
    verdicts.sort_by_key(|verdict| verdict.state);
    verdicts
}

pub(crate) fn verdict(check: &str, state: State, explanation: String) -> Verdict {
    Verdict { check: check.to_owned(), state, explanation }
}

pub(crate) fn state(is_good: bool) -> State {
    if is_good { State::Passed } else { State::Failed }
}

/// Checks that the consumers received each acknowledged record once, in order and unchanged.
fn integrity(result: &RunResult) -> Verdict {
    let integrity = &result.integrity;
    if result.plan.producers == 0 {
        return verdict("integrity", State::Unchecked, "this run produced no records".to_owned());
    }
    if result.plan.consumers == 0 {
        let explanation = "the run had no consumers, so no record was verified";
        return verdict("integrity", State::Unchecked, explanation.to_owned());
    }

    let kinds = [
        (integrity.lost, "lost"),
        (integrity.duplicated, "duplicated"),
        (integrity.reordered, "out of order"),
        (integrity.corrupted, "corrupted"),
        (integrity.unread, "not read in time"),
    ];
    let is_stock = result.plan.has_stock_clients();
    let problems = kinds.iter().filter(|(count, _)| *count > 0);
    let reported: Vec<String> = problems.map(|(count, kind)| format!("{count} {kind}")).collect();
    let of_total = format!("of {} acknowledged records", integrity.checked);

    if integrity.checked == 0 && reported.is_empty() {
        return verdict("integrity", State::Unchecked, "no record was acknowledged".to_owned());
    }
    if reported.is_empty() {
        let explanation = if is_stock {
            format!("each group consumed as many records as were stored: {}", integrity.checked)
        } else {
            format!("{of_total} each arrived once, in order and unchanged")
        };
        return verdict("integrity", State::Passed, explanation);
    }

    let caveat = if result.plan.acks == 0 { " (acks=0 does not guarantee delivery)" } else { "" };
    // Counts cannot tell a skipped record from an unread one.
    let state = if integrity.is_intact() && (!is_stock || result.is_interrupted) {
        State::Unchecked
    } else {
        State::Failed
    };
    verdict("integrity", state, format!("{}{caveat}, {of_total}", reported.join(", ")))
}

/// Checks that the target acknowledged the scheduled records, without errors or a backlog.
fn rate(result: &RunResult) -> Verdict {
    let refused: u64 = result.errors.values().sum();
    let errors = result.errors.iter().map(|(reason, count)| format!("{count} {reason}"));
    let errors = errors.collect::<Vec<_>>().join(", ");
    if refused == 0 && result.ended_in_warmup() {
        return verdict("rate", State::Unchecked, "nothing was measured".to_owned());
    }
    if refused == 0
        && let Some(explanation) = shortfall(result)
    {
        return verdict("rate", State::Failed, explanation);
    }
    if result.plan.pace == Pace::Closed {
        let explanation = "closed loop: no record is scheduled while the broker stalls, so the latency \
            understates its pauses";
        return if refused > 0 {
            verdict("rate", State::Failed, errors)
        } else {
            verdict("rate", State::Unchecked, explanation.to_owned())
        };
    }

    let counts = &result.totals;
    let due = counts.created + counts.uncreated;
    if due == 0 {
        return verdict("rate", State::Unchecked, "no record was scheduled".to_owned());
    }
    let share = counts.acknowledged as f64 / due as f64;
    if refused > 0 && result.recovered_s().is_some() {
        return verdict("rate", State::Unchecked, format!("rejected during the fault: {errors}"));
    }
    if refused > 0 {
        return verdict("rate", State::Failed, format!("rejected: {errors}"));
    }

    let has_skipped_many = counts.uncreated as f64 > due as f64 * (1.0 - RATE_SHARE);
    if has_skipped_many || share < RATE_SHARE {
        let explanation = format!(
            "the target did not keep up: {} records were scheduled and {} acknowledged, so \
             the latency reflects only the length of the run",
            due, counts.acknowledged
        );
        return verdict("rate", State::Failed, explanation);
    }

    // The totals include acknowledgements after the end of the load, so they show no backlog.
    let lag_s = result.publish.p50 / 1e6;
    if result.plan.fault.is_none() && lag_s > LAG_S_MAX {
        let explanation =
            format!("the target fell behind: half of the records waited {lag_s:.1} s or more");
        return verdict("rate", State::Failed, explanation);
    }

    let per_s = result.per_second().acknowledged;
    let scheduled_per_s = due as f64 / result.steady_s.max(1e-9);
    let behind_s = result.steady_s * (1.0 - per_s / scheduled_per_s);
    if result.plan.fault.is_none() && behind_s > LAG_S_MAX + result.plan.linger_ms / 1e3 {
        let explanation = format!(
            "the target fell behind: it acknowledged {per_s:.0} of {scheduled_per_s:.0} records/s \
             during the run"
        );
        return verdict("rate", State::Failed, explanation);
    }
    verdict("rate", State::Passed, format!("kept up with the schedule: {per_s:.0} records/s"))
}

/// Describes how far stock clients, or consumers under a CPU quota, fell behind during the load.
fn shortfall(result: &RunResult) -> Option<String> {
    let plan = &result.plan;
    let written = steady_mean(result, |second| second.counts.acknowledged as f64)?;
    let read = steady_mean(result, |second| second.counts.received as f64)? / plan.groups as f64;
    if plan.has_stock_clients()
        && let Some(rate) = plan.constant_rate()
        && written < rate * STOCK_RATE_SHARE
    {
        return Some(format!("only {written:.0} of {rate:.0} records/s were acknowledged"));
    }

    let is_checked = plan.has_stock_clients() || plan.cpu_quota.is_some();
    if is_checked && plan.consumers > 0 && plan.late == 0.0 && read < written * STOCK_RATE_SHARE {
        return Some(format!("the consumers read only {read:.0} of {written:.0} records/s"));
    }
    None
}

/// Returns the full seconds of the measured time.
pub(crate) fn steady_seconds(result: &RunResult) -> Vec<&Second> {
    let measured = result.plan.warmup_s..=result.plan.warmup_s + result.steady_s - 1.0;
    result.seconds.iter().filter(|second| measured.contains(&(second.second as f64))).collect()
}

/// Returns the mean of a figure over [`steady_seconds`], or `None` if there are none.
pub(crate) fn steady_mean(result: &RunResult, figure: fn(&Second) -> f64) -> Option<f64> {
    let seconds = steady_seconds(result);
    (!seconds.is_empty())
        .then(|| seconds.iter().copied().map(figure).sum::<f64>() / seconds.len() as f64)
}

/// Checks that the load generator was not the bottleneck and did not distort the latency.
fn generator(result: &RunResult) -> Verdict {
    if result.ended_in_warmup() {
        return verdict("generator", State::Unchecked, "nothing was measured".to_owned());
    }

    if result.plan.pace == Pace::Closed
        && let Some(quota) = result.plan.cpu_quota
    {
        let share =
            steady_mean(result, |second| second.target_cpus.unwrap_or(0.0)).unwrap_or(0.0) / quota;
        let is_limit = share >= QUOTA_SHARE;
        let advice = if is_limit { "" } else { ", so it was not the bottleneck; lower the quota" };
        let explanation =
            format!("the target used {:.0} % of its CPU quota{advice}", share * 100.0);
        return verdict("generator", state(is_limit), explanation);
    }

    if result.plan.has_stock_clients() {
        let thread = result.generator_busy;
        let machine = steady_mean(result, |second| second.busy).unwrap_or(0.0);
        let has_cpu = thread.max(machine) <= BUSY_MAX;
        let advice = if has_cpu {
            ""
        } else {
            ": the clients may be the bottleneck; use a lower --rate or `compare --cpu-quota`"
        };
        let explanation = format!(
            "the busiest client thread ran {thread:.0} % of the time, and the machine was {machine:.0} % busy{advice}"
        );
        return verdict("generator", state(has_cpu), explanation);
    }

    let late = result.lateness.p99;
    let explanation = format!(
        "records were sent {late:.0} us late (p99); the busiest generator thread ran {:.0} % \
         of the time and waited {:.1} % for a CPU",
        result.generator_busy, result.generator_waited
    );

    let is_punctual = late <= LATE_US.max(LATE_SHARE * result.publish.p99);
    let has_cpu = result.generator_waited <= WAITED_MAX && result.generator_busy <= BUSY_MAX;
    let advice = if is_punctual && has_cpu {
        ""
    } else {
        ": the load generator distorts the results; give it a dedicated CPU, more --threads \
         or a lower rate"
    };
    verdict("generator", state(is_punctual && has_cpu), format!("{explanation}{advice}"))
}

fn noise(result: &RunResult) -> Verdict {
    let with_latency = true;
    compare_halves(result, with_latency)
}

/// The noise check of a run under a CPU quota, whose latency is not reported. The caller
/// checks CPU steal.
pub(crate) fn throughput_noise(result: &RunResult) -> Verdict {
    let with_latency = false;
    compare_halves(result, with_latency)
}

/// Checks that both halves of the measured time have a similar throughput. `with_latency` adds
/// their median latency and the CPU steal.
fn compare_halves(result: &RunResult, with_latency: bool) -> Verdict {
    let steady = steady_seconds(result);
    let steal = steady_mean(result, |second| second.steal).unwrap_or(0.0);
    if steady.len() < NOISE_SECONDS_MIN {
        let explanation = format!("{} full seconds are too few to measure noise", steady.len());
        return verdict("noise", State::Unchecked, explanation);
    }

    let (first_half, second_half) = steady.split_at(steady.len() / 2);
    let factor = |figure: &dyn Fn(&Second) -> f64| {
        let early = median_by(first_half, |second| figure(second));
        let late = median_by(second_half, |second| figure(second));
        if early.min(late) <= 0.0 { 1.0 } else { early.max(late) / early.min(late) }
    };
    let p50 =
        |second: &Second| second.publish.or(second.end_to_end).map_or(0.0, |latency| latency.p50);
    let records = |second: &Second| second.counts.acknowledged.max(second.counts.received) as f64;
    let p50_factor = factor(&p50);
    let records_factor = factor(&records);

    let is_quiet = records_factor <= HALVES_MAX
        && (!with_latency || (steal <= STEAL_MAX && p50_factor <= HALVES_MAX));
    let latency = if with_latency {
        format!("{p50_factor:.2} in median latency and ")
    } else {
        String::new()
    };
    let explanation = format!(
        "the two halves of the run differ by a factor of {latency}{records_factor:.2} in \
         throughput; CPU steal was {steal:.1} %"
    );
    let advice = if is_quiet {
        ""
    } else {
        ": repeat the run on a quieter machine or with a longer --duration"
    };
    verdict("noise", state(is_quiet), format!("{explanation}{advice}"))
}
