//! Renders `/metrics` in the Prometheus text exposition format, and lists the metric families.

use millrace_shard::HANDLED;
use millrace_shard::metrics::counters::{Counters, Kind, STAGES, UNBOUNDED};
use millrace_shard::metrics::latency::{LATENCY_BUCKETS, Latency};
use millrace_text::version;
use millrace_uring::CounterValues;

use super::MetricSources;
use super::exposition::Exposition;
use super::process::ProcessUsage;

/// The name, type and description of a metric.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Family {
    /// The full Prometheus name.
    pub(super) name: String,
    /// The type: `counter`, `gauge` or `histogram`.
    pub(super) kind: &'static str,
    /// The description, on one line.
    pub(super) help: String,
}

impl Family {
    pub(super) fn new(name: &str, kind: &'static str, help: &str) -> Self {
        Self { name: name.to_owned(), kind, help: help.trim().replace('\n', " ") }
    }
}

/// Whether the label `user` has its value.
#[derive(Clone, Copy, Debug)]
pub(super) enum UserNames {
    Shown,
    Hidden,
}

impl UserNames {
    /// Returns the value of the label for a user.
    pub(super) const fn label(self, user: &str) -> &str {
        match self {
            Self::Shown => user,
            Self::Hidden => "",
        }
    }
}

pub(super) const COUNTER: &str = "counter";
pub(super) const GAUGE: &str = "gauge";

/// Returns the shard metrics, in the order of [`Counters::DESCRIBED`].
pub(super) fn broker_families() -> Vec<Family> {
    let family = |described: &millrace_shard::metrics::counters::Described| match described.kind {
        Kind::Counter => {
            Family::new(&format!("millrace_{}_total", described.name), COUNTER, described.help)
        }
        Kind::Millis => {
            let name = described.name.trim_end_matches("_ms");
            Family::new(&format!("millrace_{name}_seconds_total"), COUNTER, described.help)
        }
        Kind::Gauge | Kind::Max => {
            Family::new(&format!("millrace_{}", described.name), GAUGE, described.help)
        }
    };
    Counters::DESCRIBED.iter().map(family).collect()
}

/// Returns the driver metrics in the order of [`CounterValues::DESCRIBED`], followed by the total
/// of system calls.
pub(super) fn driver_families() -> Vec<Family> {
    let counters = CounterValues::DESCRIBED.iter();
    let sum = ("syscalls", " System calls of all kinds made by shard threads.");
    counters
        .chain([&sum])
        .map(|(name, help)| Family::new(&format!("millrace_driver_{name}_total"), COUNTER, help))
        .collect()
}

/// Returns the histogram of request latency by API.
pub(super) fn latency_family() -> Family {
    Family::new(
        "millrace_request_seconds",
        "histogram",
        "Time from the start of processing a request until its response is ready, by API. A Fetch \
         includes its wait for records.",
    )
}

/// Returns the histogram of latency by stage.
pub(super) fn stage_family() -> Family {
    Family::new(
        "millrace_stage_seconds",
        "histogram",
        "Time that requests spend in each stage: queue (waiting behind earlier requests of the \
         connection), append (a Produce until its last partition completes), sync (one round of \
         fsyncs of one log), replicate (a batch waits for the ISR), park (a Fetch waits for \
         records), send (until the kernel has accepted the responses).",
    )
}

/// Returns the process metrics, in the order of [`write_process_metrics`].
pub(super) fn process_families() -> [Family; 10] {
    [
        Family::new("millrace_shards", GAUGE, "Number of shards."),
        Family::new(
            "millrace_build_info",
            GAUGE,
            "Always 1; the labels have the version, the I/O backend and the commit.",
        ),
        Family::new(
            "millrace_log_lines_dropped_total",
            COUNTER,
            "Log lines dropped because standard error failed or was read too slowly.",
        ),
        Family::new(
            "millrace_log_lines_suppressed_total",
            COUNTER,
            "Repeated log lines suppressed by `millrace.logging.repeats.max`.",
        ),
        Family::new("process_cpu_seconds_total", COUNTER, "CPU time, user and system."),
        Family::new("process_resident_memory_bytes", GAUGE, "Resident memory."),
        Family::new("process_virtual_memory_bytes", GAUGE, "Address space in use."),
        Family::new("process_open_fds", GAUGE, "Open file descriptors."),
        Family::new("process_threads", GAUGE, "Number of threads."),
        Family::new(
            "process_start_time_seconds",
            GAUGE,
            "Start time of the process, in seconds since the Unix epoch.",
        ),
    ]
}

/// Renders all metrics.
pub(super) fn text(sources: &MetricSources, users: UserNames) -> String {
    let shards = sources.counters();
    let mut out = Exposition::default();

    write_broker_metrics(&mut out, &shards);
    write_api_latencies(&mut out, &shards);
    write_stage_latencies(&mut out, &shards);
    sources.percentiles.write(&mut out, &shards, millrace_uring::sys::mono());
    super::errors::write(&mut out, &shards);
    super::overload::write(&mut out, sources);
    super::slow_followers::write(&mut out, &shards);
    super::resources::write(&mut out, sources);
    super::groups::write(&mut out, &super::lag::of_own_groups(sources));
    super::quotas::write(&mut out, &shards, users);
    write_driver_metrics(&mut out, sources);
    write_process_metrics(&mut out, sources);
    super::clients::write(&mut out, &sources.telemetry.pushed(), users);
    out.into_text()
}

fn write_broker_metrics(out: &mut Exposition, shards: &[&Counters]) {
    let totals = Counters::DESCRIBED.iter().zip(aggregate(shards));
    for (family, (described, total)) in broker_families().iter().zip(totals) {
        let value = match described.kind {
            Kind::Millis => seconds(total.saturating_mul(1000)),
            _ if total == UNBOUNDED => "+Inf".to_owned(),
            Kind::Counter | Kind::Gauge | Kind::Max => total.to_string(),
        };
        out.scalar(family, value);
    }
}

/// Combines each counter over the shards, in the order of [`Counters::DESCRIBED`].
fn aggregate(shards: &[&Counters]) -> [u64; Counters::DESCRIBED.len()] {
    let mut totals = [0_u64; Counters::DESCRIBED.len()];
    for shard in shards {
        for (index, value) in shard.values().into_iter().enumerate() {
            let total = totals[index];
            totals[index] = match Counters::DESCRIBED[index].kind {
                Kind::Gauge if total == UNBOUNDED || value == UNBOUNDED => UNBOUNDED,
                Kind::Counter | Kind::Millis | Kind::Gauge => total.wrapping_add(value),
                Kind::Max => total.max(value),
            };
        }
    }
    totals
}

fn write_driver_metrics(out: &mut Exposition, sources: &MetricSources) {
    let per_driver = sources.drivers.iter().map(|counters| counters.values());
    let totals = per_driver.fold(CounterValues::default(), |sum, values| sum.plus(&values));

    let values = totals.iter().map(|(_, value)| value).chain([totals.syscalls()]);
    for (family, value) in driver_families().iter().zip(values) {
        out.scalar(family, value);
    }
}

fn write_process_metrics(out: &mut Exposition, sources: &MetricSources) {
    let [shards, build, dropped, suppressed, cpu, resident, address_space, fds, threads, start] =
        process_families();
    out.scalar(&shards, sources.shards.len());

    out.begin(&build);
    let commit = version::commit();
    out.sample(
        &[("version", version::NUMBER), ("io_backend", sources.backend), ("commit", commit)],
        1,
    );

    out.scalar(&dropped, millrace_logging::lines_dropped());
    out.scalar(&suppressed, millrace_logging::lines_suppressed());

    let usage = ProcessUsage::read();
    out.scalar(&cpu, seconds(usage.cpu_us));
    out.scalar(&resident, usage.resident_bytes);
    out.scalar(&address_space, usage.virtual_bytes);
    out.scalar(&fds, usage.open_fds);
    out.scalar(&threads, usage.threads);
    out.scalar(&start, seconds(usage.start_us));
}

fn write_api_latencies(out: &mut Exposition, shards: &[&Counters]) {
    out.begin(&latency_family());
    for key in HANDLED {
        let per_shard = shards.iter().map(|shard| shard.api(*key));
        write_histogram(out, ("api", key.name()), per_shard);
    }
}

fn write_stage_latencies(out: &mut Exposition, shards: &[&Counters]) {
    out.begin(&stage_family());
    for stage in STAGES {
        let per_shard = shards.iter().map(|shard| shard.stage(stage));
        write_histogram(out, ("stage", stage.name()), per_shard);
    }
}

/// Appends one histogram, summed over the shards.
fn write_histogram<'a, const PRECISION_BITS: u32, const BUCKETS: usize>(
    out: &mut Exposition,
    label: (&str, &str),
    latencies: impl Iterator<Item = &'a Latency<PRECISION_BITS, BUCKETS>>,
) {
    let mut counts = [0_u64; LATENCY_BUCKETS];
    let mut sum_ns = 0_u64;
    for latency in latencies {
        for (count, shard_count) in counts.iter_mut().zip(latency.counts_by_power_of_two()) {
            *count += shard_count;
        }
        sum_ns = sum_ns.wrapping_add(latency.sum_ns());
    }

    // A bucket ends at `2^power` µs, and the last one has no bound.
    let mut cumulative = 0;
    for (power, count) in counts.iter().enumerate() {
        cumulative += count;
        let le = if power + 1 < counts.len() { seconds(1 << power) } else { "+Inf".to_owned() };
        out.suffixed("_bucket", &[label, ("le", &le)], &cumulative);
    }
    out.suffixed("_sum", &[label], &seconds(sum_ns / 1000));
    out.suffixed("_count", &[label], &cumulative);
}

/// Formats microseconds as a decimal number of seconds.
pub(super) fn seconds(us: u64) -> String {
    let text = format!("{}.{:06}", us / 1_000_000, us % 1_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, OnceLock};

    use millrace_net::ApiKey;
    use millrace_shard::metrics::counters::Stage;

    use super::*;

    fn sources() -> MetricSources {
        let shard = |requests| {
            let counters = Counters::default();
            counters.requests.add(requests);
            counters.api(ApiKey::Produce).observe(3_000);
            Arc::new(OnceLock::from(Arc::new(counters)))
        };
        MetricSources {
            shards: vec![shard(2), shard(40), Arc::default()],
            drivers: vec![Arc::default()],
            backend: "epoll",
            ..MetricSources::default()
        }
    }

    #[test]
    fn shards_are_summed() {
        // Two shards have counted 2 and 40 requests, and a third has not started.
        let text = text(&sources(), UserNames::Shown);
        assert!(text.contains("\nmillrace_requests_total 42\n"), "{text}");
        assert!(text.contains("\nmillrace_shards 3\n"));
    }

    #[test]
    fn a_histogram_is_cumulative_and_ends_at_infinity() {
        // Two shards have each recorded one Produce request of 3 µs.
        let text = text(&sources(), UserNames::Shown);
        let bucket = |le: &str| {
            let start = format!("millrace_request_seconds_bucket{{api=\"Produce\",le=\"{le}\"}} ");
            let line = text.lines().find_map(|line| line.strip_prefix(start.as_str()));
            line.map(str::to_owned)
        };

        assert_eq!(bucket("0.000002").as_deref(), Some("0"));
        assert_eq!(bucket("0.000004").as_deref(), Some("2"));
        assert_eq!(bucket("+Inf").as_deref(), Some("2"));
        assert!(text.contains("millrace_request_seconds_sum{api=\"Produce\"} 0.000006\n"));
    }

    #[test]
    fn stages_are_histograms_of_their_own() {
        let sources = sources();
        let counters = sources.shards[0].get().expect("begun");
        counters.stage(Stage::Sync).observe(5_000_000);

        let text = text(&sources, UserNames::Shown);
        assert!(text.contains("millrace_stage_seconds_count{stage=\"sync\"} 1\n"), "{text}");
        assert!(text.contains("millrace_stage_seconds_sum{stage=\"sync\"} 0.005\n"));
        assert!(text.contains("millrace_stage_seconds_count{stage=\"park\"} 0\n"));
    }

    #[test]
    fn a_decimal_has_no_needless_digits() {
        assert_eq!(seconds(1), "0.000001");
        assert_eq!(seconds(1_048_576), "1.048576");
        assert_eq!(seconds(67_000_000), "67");
        assert_eq!(seconds(0), "0");
    }
}
