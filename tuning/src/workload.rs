//! The tuner's workload, which produces and fetches batches over loopback for about half a second.

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use millrace_load::plan::content::Pool;
use millrace_load::plan::trace::Trace;
use millrace_load::plan::{Pace, Plan};
use millrace_load::workloads;

/// The most partitions that the tuner writes to.
const PARTITIONS_MAX: u32 = 1000;
/// The smallest record that the tuner writes.
const RECORD_BYTES_MIN: u32 = 16;

/// The shape of an application's producer and consumer traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The number of partitions, which are written in rotation.
    pub partitions: u32,
    /// The size of the batch that a producer accumulates for a partition.
    pub batch_bytes: u32,
    /// The size of a record.
    pub record_bytes: u32,
    /// The number of consumer connections. Each reads one partition.
    pub consumers: u32,
    /// The number of times that each record is read.
    pub reads: u32,
    /// Whether producers use `acks=all`.
    pub acks_all: bool,
    /// The records per second from one producer to one partition, if the rate is fixed.
    pub rate: Option<u32>,
    /// The amount that one measurement writes. Very small batches write less.
    pub written_mib: u32,
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            partitions: 4,
            batch_bytes: 64 << 10,
            record_bytes: 1000,
            consumers: 8,
            reads: 4,
            acks_all: false,
            rate: None,
            written_mib: 128,
        }
    }
}

impl Workload {
    /// Returns the shape of a workload from `millrace-bench workloads` on a machine with `cpus`
    /// CPUs.
    pub fn named(name: &str, cpus: usize) -> Option<Self> {
        let plan = workloads::named(name)?.load(cpus).plan;
        let record_bytes = Pool::new(&plan.content, &plan.sizes).ok()?.mean_bytes(0);
        let rate = match &plan.pace {
            Pace::Open(steps) => steps.first()?.rate,
            Pace::Closed | Pace::Trace { .. } => f64::MAX,
        };
        Some(Self::from_plan(&plan, rate, record_bytes))
    }

    /// Derives the shape of a plan at `rate` records per second, where `f64::MAX` is unlimited. A
    /// batch holds the records that accumulate while a producer lingers.
    #[allow(clippy::cast_possible_truncation, reason = "casts from floats saturate")]
    fn from_plan(plan: &Plan, rate: f64, record_bytes: f64) -> Self {
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let partitions = plan.partitions.unsigned_abs().min(PARTITIONS_MAX);
        // With keys, a producer fills a batch for every partition at once. Otherwise it fills one.
        let open_batches = count(plan.producers) * if plan.keys.count > 0 { partitions } else { 1 };
        let rate_per_open_batch = rate / f64::from(open_batches);
        let bytes_per_linger =
            (rate_per_open_batch * plan.linger_ms / 1000.0 * record_bytes) as u32;
        let record_bytes = (record_bytes as u32).max(RECORD_BYTES_MIN);

        Self {
            partitions,
            batch_bytes: bytes_per_linger.min(count(plan.batch_bytes)).max(record_bytes),
            record_bytes,
            // A trial always measures reads, even if the plan only writes.
            consumers: count(plan.consumers * plan.groups).max(1),
            reads: count(plan.groups).max(1),
            acks_all: plan.acks == -1,
            rate: if rate < f64::MAX { Some(rate_per_open_batch.ceil() as u32) } else { None },
            ..Self::default()
        }
    }

    /// Returns how long a producer takes to fill a batch of `batch_bytes`, if its rate is known.
    pub fn fills_in_ms(self, batch_bytes: u32) -> Option<u32> {
        let records = batch_bytes / self.record_bytes;
        Some(records.saturating_mul(1000).div_ceil(self.rate?.max(1)))
    }

    /// Parses a trace from `millrace-bench record`, or `name = value` lines with `#` comments.
    /// Omitted values take their defaults.
    pub fn parse(text: &str) -> Result<Self> {
        if text.starts_with("millrace-bench trace") {
            let trace = Trace::parse(text)?;
            let records = trace.entries().len() as f64;
            let bytes: usize = trace.entries().iter().map(|entry| entry.bytes).sum();
            let mut plan = Plan::default();
            // The shape depends only on whether there are keys, so the count is 0 or 1.
            plan.keys.count = trace.entries().iter().any(|entry| entry.key != 0).into();
            return Ok(Self::from_plan(&plan, records / trace.seconds(), bytes as f64 / records));
        }

        let mut workload = Self::default();
        for (index, line) in text.lines().enumerate() {
            let line = line.split('#').next().unwrap_or_default().trim();
            if line.is_empty() {
                continue;
            }
            let set = workload.set(line);
            set.with_context(|| format!("line {} is invalid: `{line}`", index + 1))?;
        }

        ensure!(
            workload.record_bytes <= workload.batch_bytes / 2,
            "batch.bytes must be large enough for at least two records"
        );
        Ok(workload)
    }

    /// Applies one `name = value` line.
    fn set(&mut self, line: &str) -> Result<()> {
        let (name, value) =
            line.split_once(['=', ':']).ok_or_else(|| anyhow!("expected `name = value`"))?;
        let name = name.trim();
        let value = value.trim();
        let number = |min: u32, max: u32| {
            let number = value.parse().ok().filter(|number| (min..=max).contains(number));
            number.ok_or_else(|| anyhow!("{name} must be a number from {min} to {max}"))
        };

        match name {
            "partitions" => self.partitions = number(1, PARTITIONS_MAX)?,
            "batch.bytes" => self.batch_bytes = number(256, 8 << 20)?,
            "record.bytes" => self.record_bytes = number(RECORD_BYTES_MIN, 4 << 20)?,
            "consumers" => self.consumers = number(1, 200)?,
            "reads" => self.reads = number(1, 100)?,
            "rate" => self.rate = Some(number(1, 100_000_000)?),
            "acks" => {
                self.acks_all = match value {
                    "all" | "-1" => true,
                    "1" => false,
                    _ => bail!("acks must be 1 or all"),
                }
            }
            _ => bail!(
                "unknown name; expected partitions, batch.bytes, record.bytes, consumers, \
                 reads, acks or rate"
            ),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Workload;

    #[test]
    fn benchmark_workloads_have_their_producers_batch_sizes() {
        let shape = |workload: Workload| {
            (workload.partitions, workload.batch_bytes, workload.record_bytes, workload.reads)
        };
        assert_eq!(Workload::named("paper-1", 2).map(shape), Some((1, 200, 200, 1)));
        assert_eq!(Workload::named("paper-50", 2).map(shape), Some((1, 10_650, 200, 1)));
        assert_eq!(Workload::named("fan-out", 2).map(shape), Some((6, 5_000, 1_000, 10)));
        assert_eq!(Workload::named("none", 2), None);

        // The two records average 200 bytes and are too far apart to share a batch.
        let recorded = Workload::parse("millrace-bench trace 1\r\n0 100 0\r\n500000 300 0\r\n");
        assert_eq!(shape(recorded.expect("a trace")), (6, 200, 200, 1));
    }

    #[test]
    fn parser_accepts_comments_and_names_invalid_lines() {
        let text = "# ours\r\n\r\npartitions = 12\r\nbatch.bytes: 16384 # small\r\nacks=all\r\n";
        let expected =
            Workload { partitions: 12, batch_bytes: 16384, acks_all: true, ..Workload::default() };
        assert_eq!(Workload::parse(text).expect("a workload"), expected);

        for (text, message) in [
            ("partitions=4\nacks=2", "line 2 is invalid: `acks=2`"),
            ("speed", "expected `name = value`"),
            ("consumers=0", "from 1 to 200"),
            ("linger=5", "expected partitions"),
            ("batch.bytes=1024", "two records"),
        ] {
            let error = format!("{:#}", Workload::parse(text).expect_err(text));
            assert!(error.contains(message), "{error}");
        }
    }
}
