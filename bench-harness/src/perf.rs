//! Reproduces the output of Kafka's performance tools, so that scripts that parse it keep working.
//!
//! The formats are those of `kafka-producer-perf-test`, `kafka-consumer-perf-test` and
//! `kafka-e2e-latency` in Kafka 4.3, where a megabyte is 2^20 bytes.

pub mod end_to_end;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::SystemTime;

use anyhow::{Result, bail};
use millrace_load::plan::Plan;

use crate::run::recorder::Counts;
use crate::run::result::{Latency, RunResult, Second};

const MB: f64 = 1024.0 * 1024.0;

/// The seconds that one progress line covers.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Window {
    seconds: u64,
    records: u64,
    bytes: u64,
    /// The sum of the latencies of all acknowledged records.
    latency_ms: f64,
    latency_ms_max: f64,
}

impl Window {
    /// Adds a second and returns the number of seconds in the window.
    pub fn add(&mut self, second: &Second) -> u64 {
        let counts = &second.counts;
        self.seconds += 1;
        self.records += counts.acknowledged + counts.received;
        self.bytes += counts.acknowledged_bytes + counts.received_bytes;
        self.latency_ms += second.publish_mean / 1e3 * counts.acknowledged as f64;
        self.latency_ms_max =
            self.latency_ms_max.max(second.publish.map_or(0.0, |latency| latency.max / 1e3));
        self.seconds
    }

    /// Returns a producer's progress line.
    pub fn sent_line(&self) -> String {
        let seconds = self.seconds.max(1) as f64;
        format!(
            "{} records sent, {:.1} records/sec ({:.2} MB/sec), {:.1} ms avg latency, {:.1} ms max latency.",
            self.records,
            self.records as f64 / seconds,
            self.bytes as f64 / MB / seconds,
            self.latency_ms / self.records.max(1) as f64,
            self.latency_ms_max
        )
    }
}

/// Returns a producer's summary line. `qualifier` follows the count, and is empty or ` steady state`.
pub fn sent_total(latency: &Latency, bytes: u64, seconds: f64, qualifier: &str) -> String {
    let records = latency.count;
    let seconds = seconds.max(1e-9);
    let ms = |us: f64| us / 1e3;
    format!(
        "{records}{qualifier} records sent, {:.6} records/sec ({:.2} MB/sec), {:.2} ms avg latency, {:.2} ms max latency, \
         {:.0} ms 50th, {:.0} ms 95th, {:.0} ms 99th, {:.0} ms 99.9th.",
        records as f64 / seconds,
        bytes as f64 / MB / seconds,
        ms(latency.mean),
        ms(latency.max),
        ms(latency.p50).floor(),
        ms(latency.p95).floor(),
        ms(latency.p99).floor(),
        ms(latency.p999).floor()
    )
}

/// Returns the header line of a consumer's statistics.
pub fn read_header(is_detailed: bool) -> String {
    let times = if is_detailed { "time, threadId" } else { "start.time, end.time" };
    format!(
        "{times}, data.consumed.in.MB, MB.sec, data.consumed.in.nMsg, nMsg.sec, rebalance.time.ms, fetch.time.ms, \
         fetch.MB.sec, fetch.nMsg.sec"
    )
}

/// Returns the columns after a consumer's timestamps: the total read so far and the rate over the
/// `last` interval of `seconds`. The fetch time is the part of the interval without a rebalance.
pub fn read_figures(total: &Counts, last: &Counts, seconds: f64) -> String {
    // The interval and the fetch time are divisors, so each is at least 1 ms.
    let ms = (seconds * 1e3).round().max(1.0);
    let rebalance_ms = (last.rebalance_ns as f64 / 1e6).round().min(ms - 1.0);
    let fetch_ms = ms - rebalance_ms;
    let mb = last.received_bytes as f64 / MB;
    let records = last.received as f64;

    format!(
        "{:.4}, {:.4}, {}, {:.4}, {rebalance_ms}, {fetch_ms}, {:.4}, {:.4}",
        total.received_bytes as f64 / MB,
        mb / ms * 1e3,
        total.received,
        records / ms * 1e3,
        mb / fetch_ms * 1e3,
        records / fetch_ms * 1e3
    )
}

/// Returns the seconds until a consumer's last record, and its totals for that time. Without
/// records, the time is that of its rebalances.
pub fn read_total(result: &RunResult) -> (f64, String) {
    let mut total = result.totals;
    let mut seconds = result.steady_s;
    if total.received == 0 {
        seconds = total.rebalance_ns as f64 / 1e9;
    } else {
        let within = result.seconds.iter().filter(|second| (second.second as f64) < seconds);
        total.rebalance_ns = within.map(|second| second.counts.rebalance_ns).sum();
    }
    (seconds, read_figures(&total, &total, seconds))
}

/// Formats a UTC time with a Java `SimpleDateFormat` pattern. Only the fields from years to
/// milliseconds are supported.
pub fn date(moment: SystemTime, pattern: &str) -> Result<String> {
    let moment = jiff::tz::Offset::UTC.to_datetime(moment.try_into()?);
    let mut out = String::new();
    let mut symbols = pattern.chars().peekable();
    while let Some(symbol) = symbols.next() {
        let mut width = 1;
        while symbol.is_ascii_alphabetic() && symbols.next_if_eq(&symbol).is_some() {
            width += 1;
        }

        let value = match symbol {
            'y' if width == 2 => moment.year() % 100,
            'y' => moment.year(),
            'M' if width < 3 => moment.month().into(),
            'd' => moment.day().into(),
            'H' => moment.hour().into(),
            'm' => moment.minute().into(),
            's' => moment.second().into(),
            'S' => moment.millisecond(),
            other if other.is_ascii_alphabetic() => {
                bail!("date formats support only y, M, d, H, m, s and S, not {other}")
            }
            other => {
                out.push(other);
                continue;
            }
        };
        // Writing to a string does not fail.
        let _written = write!(out, "{value:0width$}");
    }
    Ok(out)
}

/// Applies Kafka producer properties to a plan, and returns the names of those that are ignored.
pub fn apply_properties(
    plan: &mut Plan,
    properties: &BTreeMap<String, String>,
) -> Result<Vec<String>> {
    let mut unused = Vec::new();
    for (name, value) in properties {
        let number = || {
            value
                .parse::<f64>()
                .map_err(|_| anyhow::anyhow!("{name} must be a number, got {value}"))
        };
        #[allow(clippy::cast_possible_truncation, reason = "sizes and counts far below 2^52")]
        match name.as_str() {
            "acks" if value == "all" => plan.acks = -1,
            "acks" => plan.acks = number()? as i16,
            "batch.size" => plan.batch_bytes = number()? as usize,
            "linger.ms" => plan.linger_ms = number()?,
            "compression.type" => plan.codec.clone_from(value),
            "max.in.flight.requests.per.connection" => plan.in_flight = number()? as usize,
            // The caller uses these and the security properties, so they do not count as ignored.
            "bootstrap.servers" | "transactional.id" => {}
            name if name.starts_with("security.")
                || name.starts_with("ssl.")
                || name.starts_with("sasl.") => {}
            other => unused.push(other.to_owned()),
        }
    }
    Ok(unused)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;
    use crate::run::result::Percentiles;

    #[test]
    fn dates_follow_the_pattern_and_the_calendar() {
        let pattern = "yyyy-MM-dd HH:mm:ss:SSS";
        for (ms, text) in [
            (0, "1970-01-01 00:00:00:000"),
            (951_782_400_001, "2000-02-29 00:00:00:001"),
            (1_109_636_145_678, "2005-03-01 00:15:45:678"),
            (1_798_011_538_511, "2026-12-23 07:38:58:511"),
            (4_107_542_399_999, "2100-02-28 23:59:59:999"),
            (4_107_542_400_000, "2100-03-01 00:00:00:000"),
        ] {
            let moment = UNIX_EPOCH + Duration::from_millis(ms);
            assert_eq!(date(moment, pattern).unwrap(), text);
        }
        assert_eq!(date(UNIX_EPOCH, "d.M.yy").unwrap(), "1.1.70");
        assert!(date(UNIX_EPOCH, "EEE").is_err());
    }

    #[test]
    fn output_matches_kafkas_tools() {
        let mut window = Window::default();
        let counts =
            Counts { acknowledged: 4006, acknowledged_bytes: 400_600, ..Default::default() };
        let publish = Some(Percentiles { p50: 0.0, p99: 0.0, p999: 0.0, max: 27_000.0 });
        window.add(&Second { counts, publish, publish_mean: 7_200.0, ..Second::default() });
        assert_eq!(
            window.sent_line(),
            "4006 records sent, 4006.0 records/sec (0.38 MB/sec), 7.2 ms avg latency, 27.0 ms max latency."
        );

        let latency = Latency {
            count: 20_000,
            mean: 26_940.0,
            max: 682_000.0,
            p50: 6_900.0,
            p95: 168_000.0,
            p99: 179_100.0,
            p999: 182_000.0,
            ..Latency::default()
        };
        assert_eq!(
            sent_total(&latency, 2_000_000, 5.0, ""),
            "20000 records sent, 4000.000000 records/sec (0.38 MB/sec), 26.94 ms avg latency, 682.00 ms max latency, \
             6 ms 50th, 168 ms 95th, 179 ms 99th, 182 ms 99.9th."
        );

        let all = Counts { received: 30_000, received_bytes: 30 << 20, ..Counts::default() };
        let last = Counts {
            received: 10_000,
            received_bytes: 10 << 20,
            rebalance_ns: 1_500_000_000,
            ..all
        };
        assert_eq!(
            read_figures(&all, &last, 2.0),
            "30.0000, 5.0000, 30000, 5000.0000, 1500, 500, 20.0000, 20000.0000"
        );
        assert_eq!(read_header(false).split(", ").count(), 10);
    }
}
