//! Merges the threads' measurements and the target's resource use for each second, and computes the
//! totals.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hdrhistogram::Histogram;
use millrace_host::ThreadTimes;
use millrace_load::meter::Machine;
use millrace_load::plan::schedule::Arrivals;
use millrace_load::plan::{Pace, Plan};
use millrace_uring::sys;

use super::bottleneck::{Bottleneck, Load};
use super::gauge::Gauge;
use super::host::Host;
use super::protocol::without_login;
use super::recorder::{Bucket, Counts, SECOND_NS, histogram};
use super::result::{Integrity, Latency, Process, Progress, Rates, RunResult, Second};
use super::verdict::QUOTA_SHARE;
use super::watch::{ResourceUse, Watch};

/// Collects the measurements of a run as they arrive.
pub(super) struct Collector {
    start_ns: u64,
    /// The start of the load, since the Unix epoch.
    began: Duration,
    warmup_s: f64,
    load_s: f64,
    /// The merged buckets of the seconds that some threads may not have reported yet.
    open: BTreeMap<u64, Bucket>,
    seconds: Vec<Second>,
    /// The resource use of the target and the machine, by second.
    samples: BTreeMap<u64, Sample>,
    publish: Histogram<u64>,
    settled: Histogram<u64>,
    service: Histogram<u64>,
    end_to_end: Histogram<u64>,
    lateness: Histogram<u64>,
    totals: Counts,
    /// When the last record was acknowledged or received, ns from the start.
    last_ns: u64,
    /// When the load was ended early, ns from the start.
    stopped_ns: Option<u64>,
    /// When the warm-up records ended, in ns from the start.
    settled_ns: u64,
    pub(super) errors: BTreeMap<String, u64>,
    /// The times of each thread in each second after the warm-up.
    threads: BTreeMap<usize, BTreeMap<u64, ThreadTimes>>,
    gauge: Option<Gauge>,
}

/// The target's counters at the start of a second, and the machine's load in the second before.
#[derive(Clone, Copy, Default)]
struct Sample {
    used: Option<ResourceUse>,
    steal: f64,
    busy: f64,
}

/// The seconds for which a report waits for silent threads before it is printed without them.
const SECONDS_OPEN: u64 = 2;

impl Collector {
    pub(super) fn new(plan: &Plan, start_ns: u64) -> Self {
        Self {
            start_ns,
            // This is the wall-clock time of `start_ns`, which may be in the future.
            began: SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
                + Duration::from_nanos(start_ns.saturating_sub(sys::mono().0)),
            warmup_s: plan.warmup_s,
            load_s: plan.warmup_s + plan.duration_s,
            open: BTreeMap::new(),
            seconds: Vec::new(),
            samples: BTreeMap::new(),
            publish: histogram(),
            settled: histogram(),
            service: histogram(),
            end_to_end: histogram(),
            lateness: histogram(),
            totals: Counts::default(),
            last_ns: 0,
            stopped_ns: None,
            settled_ns: 0,
            errors: BTreeMap::new(),
            threads: BTreeMap::new(),
            gauge: None,
        }
    }

    /// Receives buckets until all threads have ended, and samples the machine once per second.
    /// When the caller's `stop` is set, this sets `ends_load` for the threads.
    pub(super) fn follow(
        &mut self,
        buckets: &Receiver<Bucket>,
        ends_load: &AtomicBool,
        stop: &AtomicBool,
        mut watch: Option<&mut Watch>,
        on_second: &mut impl FnMut(Progress<'_>),
    ) {
        let mut machine = Machine::read().unwrap_or_default();
        let first = watch.as_deref_mut().map(Watch::read);
        self.samples.insert(0, Sample { used: first, ..Sample::default() });
        self.gauge = watch.as_deref().map(Gauge::new);
        self.read_gauge(0, watch.as_deref(), first);

        let mut second = 1;
        loop {
            let now = sys::mono().0;
            if stop.load(Ordering::Relaxed) {
                ends_load.store(true, Ordering::Relaxed);
                self.mark_stopped();
            }

            if now >= self.start_ns + second * SECOND_NS {
                let next = Machine::read().unwrap_or_default();
                let sample = Sample {
                    used: watch.as_deref_mut().map(Watch::read),
                    steal: next.steal_percent_since(machine),
                    busy: next.busy_percent_since(machine),
                };
                self.samples.insert(second, sample);
                self.read_gauge(second, watch.as_deref(), sample.used);
                machine = next;
                second = (now - self.start_ns) / SECOND_NS + 1;

                // Sampling can take seconds on a busy machine, in which buckets queue up.
                for bucket in buckets.try_iter() {
                    self.merge(bucket);
                }
                // The latest second stays open for threads that have not reported it yet.
                self.close(second.saturating_sub(SECONDS_OPEN), on_second);
            }

            let until_sample_ns = (self.start_ns + second * SECOND_NS).saturating_sub(now);
            // The wait is bounded, so that `stop` is noticed soon.
            match buckets.recv_timeout(Duration::from_nanos(until_sample_ns.min(SECOND_NS / 10))) {
                Ok(bucket) => self.merge(bucket),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }

        // The last second is partial, and still needs a sample at its end.
        let busy = Machine::read().map_or(0.0, |last| last.busy_percent_since(machine));
        let sample = Sample { used: watch.map(Watch::read), busy, ..Sample::default() };
        self.samples.entry(second).or_insert(sample);
        self.close(u64::MAX, on_second);
    }

    /// Reads the gauge at both ends of the measured time, and at least every ten seconds between
    /// them in case the run ends early.
    fn read_gauge(&mut self, second: u64, watch: Option<&Watch>, used: Option<ResourceUse>) {
        let time_s = second as f64;
        let is_due =
            time_s < self.warmup_s + 2.0 || time_s + 1.0 > self.load_s || second.is_multiple_of(10);
        if is_due
            && (self.warmup_s..=self.load_s).contains(&time_s)
            && self.stopped_ns.is_none()
            && let Some(gauge) = &mut self.gauge
            && let Some((watch, used)) = watch.zip(used)
        {
            gauge.read(watch, used.cpu_s);
        }
    }

    /// Records that the load ends early. Only the first call counts.
    pub(super) fn mark_stopped(&mut self) {
        self.stopped_ns.get_or_insert(sys::mono().0.saturating_sub(self.start_ns));
    }

    /// Adds one thread's bucket to its second, and keeps that thread's times for the generator
    /// check.
    pub(super) fn merge(&mut self, bucket: Bucket) {
        if bucket.second as f64 >= self.warmup_s {
            let times =
                self.threads.entry(bucket.thread).or_default().entry(bucket.second).or_default();
            times.running_ns += bucket.counts.cpu_ns;
            times.waiting_ns += bucket.counts.waited_ns;
        }

        match self.open.get_mut(&bucket.second) {
            Some(merged) => merged.add(&bucket),
            None => {
                self.open.insert(bucket.second, bucket);
            }
        }
    }

    /// Completes and reports the seconds before `end`.
    pub(super) fn close(&mut self, end: u64, on_second: &mut impl FnMut(Progress<'_>)) {
        while let Some(entry) = self.open.first_entry()
            && *entry.key() < end
        {
            let bucket = entry.remove();
            let is_warmup = (bucket.second as f64) < self.warmup_s;

            let mut second = Second::of(&bucket);
            let sample_at = |second: u64| self.samples.get(&second).copied().unwrap_or_default();
            let before = sample_at(bucket.second);
            let after = sample_at(bucket.second + 1);
            second.steal = after.steal;
            second.busy = after.busy;
            second.target_memory = after.used;
            second.target_cpus =
                before.used.zip(after.used).map(|(before, after)| after.cpu_s - before.cpu_s);

            for (reason, count) in &bucket.errors {
                *self.errors.entry(reason.clone()).or_default() += count;
            }
            self.last_ns = self.last_ns.max(bucket.last_ns);
            self.settled_ns = self.settled_ns.max(bucket.settled_ns);
            if !is_warmup {
                self.totals.add(&bucket.counts);
                let histograms = [
                    (&mut self.publish, &bucket.publish),
                    (&mut self.settled, &bucket.settled),
                    (&mut self.service, &bucket.service),
                    (&mut self.end_to_end, &bucket.end_to_end),
                    (&mut self.lateness, &bucket.lateness),
                ];
                for (total, part) in histograms {
                    total.add(part).expect("a histogram that grows takes all");
                }
            }

            on_second(Progress {
                second: &second,
                bucket: &bucket,
                began: self.began,
                seconds: self.load_s,
                is_warmup,
            });

            // A thread that was silent for too long reports a second that is complete already.
            match self.seconds.binary_search_by_key(&second.second, |known| known.second) {
                Ok(index) => self.seconds[index].add(&second),
                Err(index) => self.seconds.insert(index, second),
            }
        }
    }

    /// Returns when the load ended, in seconds from its start.
    fn load_end_s(&self, plan: &Plan) -> f64 {
        let in_seconds = |ns: u64| ns as f64 / SECOND_NS as f64;
        let planned_s = self.stopped_ns.map_or(self.load_s, |ns| self.load_s.min(in_seconds(ns)));
        if plan.has_stock_clients() {
            return planned_s.min(self.seconds.len() as f64);
        }

        // Only a run that has no more records to send ends early. A stall must not shorten it.
        let created: u64 = self.seconds.iter().map(|second| second.counts.created).sum();
        let is_exhausted =
            plan.producers == 0 || plan.records_max.is_some_and(|max| created >= max);
        if is_exhausted { planned_s.min(in_seconds(self.last_ns)) } else { planned_s }
    }

    /// Returns the target's CPU time from the end of the warm-up to the start of second `end`.
    fn target_cpu_s(&self, end: f64) -> Option<f64> {
        // A sample is missing if this thread was delayed for more than a second.
        let at = |time: f64| {
            let later = self.samples.iter().find(|(second, _)| **second as f64 >= time);
            Some(later.or(self.samples.last_key_value())?.1.used?.cpu_s)
        };
        Some(at(end)? - at(self.warmup_s)?)
    }

    /// Returns the rates from the end of the warm-up to `end_s`. They exclude later responses, and
    /// what the target only made up for after a stall during the warm-up.
    fn rates(&self, plan: &Plan, end_s: f64) -> Rates {
        let mut counts = Counts::default();
        let mut is_active_at_end = false;
        for second in &self.seconds {
            let start_s = second.second as f64;
            if (self.warmup_s..end_s).contains(&start_s) {
                counts.add(&second.counts);
                is_active_at_end |= start_s + 1.0 > end_s && second.counts.acknowledged > 0;
            }
        }

        // If the load ends within a second, the rest of that second may have responses too.
        let last_s = (self.last_ns as f64 / SECOND_NS as f64).clamp(end_s, end_s.ceil());
        let seconds = if is_active_at_end { last_s } else { end_s } - self.warmup_s;
        let mut rates = Rates::of(&counts, self.target_cpu_s(end_s), seconds);

        let scheduled = (self.totals.created + self.totals.uncreated) as f64 / seconds.max(1e-9);
        let offered = match plan.constant_rate() {
            Some(rate) if plan.arrivals == Arrivals::Constant && self.warmup_s > 0.0 => rate,
            _ if plan.pace != Pace::Closed && scheduled > 0.0 => scheduled,
            _ => return rates,
        };

        let share = (offered / rates.acknowledged).min(1.0);
        rates.acknowledged *= share;
        rates.acknowledged_bytes *= share;
        // A late group is meant to read faster than the producers write.
        if plan.late <= 0.0 {
            let share = (offered * plan.groups as f64 / rates.received).min(1.0);
            rates.received *= share;
            rates.received_bytes *= share;
        }
        rates
    }

    /// Returns the measurements. The caller adds the target, the host and the checks.
    /// `calls` is the number of the target's system calls, if they were counted.
    pub(super) fn finish(
        self,
        plan: &Plan,
        watch: Option<&Watch>,
        calls: Option<u64>,
    ) -> RunResult {
        let end_s = self.load_end_s(plan);
        let steady_s = (end_s - self.warmup_s).max(0.0);

        // The wait for the last responses is not part of the load.
        let wall_ns = (end_s - self.warmup_s).max(1e-9) * SECOND_NS as f64;
        let highest_thread_percent = |figure: fn(&ThreadTimes) -> u64| {
            let totals = self.threads.values().map(|seconds| {
                let loaded = seconds.iter().filter(|(second, _)| (**second as f64) < end_s);
                loaded.map(|(_, times)| figure(times)).sum::<u64>()
            });
            // The last bucket may extend beyond the end of the load.
            (totals.max().unwrap_or(0) as f64 / wall_ns * 100.0).min(100.0)
        };

        let result = RunResult {
            target: String::new(),
            bootstrap: String::new(),
            command: std::env::args().map(|argument| without_login(&argument)).collect(),
            started_s: 0,
            host: Host::default(),
            plan: plan.clone(),
            contract: None,
            is_interrupted: false,
            steady_s,
            totals: self.totals,
            rates: Some(self.rates(plan, end_s)),
            publish: Latency::of(&self.publish),
            settled: Latency::of(&self.settled),
            settled_after_s: self.settled_ns as f64 / SECOND_NS as f64,
            service: Latency::of(&self.service),
            end_to_end: Latency::of(&self.end_to_end),
            lateness: Latency::of(&self.lateness),
            process: watch.map(|watch| self.process(watch, calls)),
            integrity: Integrity::default(),
            generator_busy: highest_thread_percent(|times| times.running_ns),
            generator_waited: highest_thread_percent(|times| times.waiting_ns),
            verdicts: Vec::new(),
            events: Vec::new(),
            errors: self.errors,
            seconds: self.seconds,
            limit: None,
        };

        let usage = self.gauge.and_then(|gauge| gauge.usage);
        let mut load = Load::of(&result, watch.is_some());
        load.has_used_quota = plan
            .cpu_quota
            .zip(usage)
            .is_some_and(|(quota, usage)| usage.cores() >= QUOTA_SHARE * quota);
        RunResult { limit: Some(Bottleneck::of(load, usage.as_slice())), ..result }
    }

    /// Summarizes the target's resource use after the warm-up. The system calls in `calls` cover the
    /// whole run, so they are divided by all records.
    fn process(&self, watch: &Watch, calls: Option<u64>) -> Process {
        let records: u64 = self.seconds.iter().map(|second| second.counts.acknowledged).sum();
        let steady = self.seconds.iter().filter(|second| second.second as f64 >= self.warmup_s);
        let memory = steady.filter_map(|second| second.target_memory.map(|used| used.anonymous));
        Process {
            pid: watch.pid(),
            name: watch.name(),
            cpu_s: self.target_cpu_s(f64::INFINITY).unwrap_or(0.0),
            anonymous_max: memory.max().unwrap_or(0),
            calls_per_record: if records > 0 {
                calls.map(|calls| calls as f64 / records as f64)
            } else {
                None
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result for a target that uses half a CPU and acknowledges these numbers of
    /// records of 100 B in consecutive seconds.
    fn result_of(plan: &Plan, acknowledged: &[u64]) -> RunResult {
        let mut collector = Collector::new(plan, 0);
        for (second, &records) in (0..).zip(acknowledged) {
            let mut bucket = Bucket::new(0, second);
            bucket.counts.created = records;
            bucket.counts.acknowledged = records;
            bucket.counts.acknowledged_bytes = 100 * records;
            bucket.last_ns = if records > 0 { (second + 1) * SECOND_NS } else { 0 };
            collector.merge(bucket);
        }
        for second in 0..=acknowledged.len() as u64 {
            let used = ResourceUse { cpu_s: second as f64 / 2.0, ..ResourceUse::default() };
            collector.samples.insert(second, Sample { used: Some(used), ..Sample::default() });
        }

        collector.close(u64::MAX, &mut |_| {});
        collector.finish(plan, Some(&Watch::process(0)), None)
    }

    #[test]
    fn rates_count_only_what_was_offered_and_completed_in_the_measured_time() {
        let open = Plan {
            pace: Pace::constant(1000.0),
            warmup_s: 2.0,
            duration_s: 2.0,
            ..Plan::default()
        };
        let closed = Plan { pace: Pace::Closed, ..open.clone() };
        let counted =
            Plan { records_max: Some(600), warmup_s: 0.0, duration_s: 9.0, ..closed.clone() };
        let fractional = Plan { duration_s: 1.5, ..closed.clone() };

        for (case, plan, acknowledged, expected) in [
            ("steady", &open, &[1000, 1000, 1000, 1000][..], 1000.0),
            ("paused until after the end", &open, &[1000, 0, 0, 0, 0, 3000], 0.0),
            ("paused in the warm-up", &open, &[0, 0, 3000, 1000], 1000.0),
            ("overloaded", &open, &[400; 10], 400.0),
            ("paused in the second half", &closed, &[800, 800, 800, 0, 0, 10], 400.0),
            ("paused between its records", &counted, &[300, 0, 300], 200.0),
            ("busy after a fractional end", &fractional, &[800; 5], 800.0),
        ] {
            let rates = result_of(plan, acknowledged).per_second();
            assert!((rates.acknowledged - expected).abs() < 1e-6, "{case}: {rates:?}");
            assert!((rates.acknowledged_bytes - 100.0 * expected).abs() < 1e-6, "{case}");
            assert!((rates.target_cpus.unwrap() - 0.5).abs() < 1e-6, "{case}: {rates:?}");
        }
    }

    fn bucket_of(thread: usize, second: u64, latency_ns: u64) -> Bucket {
        let mut bucket = Bucket::new(thread, second);
        bucket.counts.acknowledged = 1;
        bucket.publish.record(latency_ns).unwrap();
        bucket
    }

    #[test]
    fn a_delayed_collector_reports_each_second_once() {
        let (sender, buckets) = std::sync::mpsc::channel();
        for thread in 0..2 {
            sender.send(bucket_of(thread, 0, 1000)).unwrap();
        }
        drop(sender);

        let unset = AtomicBool::new(false);
        let mut reported = Vec::new();
        let mut collector = Collector::new(&Plan::default(), sys::mono().0 - 5 * SECOND_NS);
        collector.follow(&buckets, &unset, &unset, None, &mut |progress| {
            reported.push(progress.second.counts.acknowledged);
        });
        assert_eq!(reported, [2]);
    }

    #[test]
    fn a_late_bucket_joins_the_row_of_its_second() {
        let mut collector = Collector::new(&Plan::default(), 0);
        for (thread, second, latency_ns) in [(0, 0, 1000), (0, 2, 1000), (1, 0, 2000), (1, 1, 1000)]
        {
            collector.merge(bucket_of(thread, second, latency_ns));
            collector.close(u64::MAX, &mut |_| {});
        }

        let rows = collector.seconds.iter().map(|row| (row.second, row.counts.acknowledged));
        assert_eq!(rows.collect::<Vec<_>>(), [(0, 2), (1, 1), (2, 1)]);
        let first = &collector.seconds[0];
        assert!((first.publish.unwrap().max - 2.0).abs() < 0.01, "{first:?}");
        assert!((first.publish_mean - 1.5).abs() < 0.01, "{first:?}");
    }

    #[test]
    fn waiting_after_the_load_does_not_count_against_the_generator() {
        let plan = Plan { warmup_s: 0.0, duration_s: 2.0, ..Plan::default() };
        let mut collector = Collector::new(&plan, 0);
        // The thread waits for 10 % of each second, but creates records only in the first two.
        for second in 0..60 {
            let mut bucket = Bucket::new(0, second);
            bucket.counts.created = u64::from(second < 2);
            bucket.counts.waited_ns = SECOND_NS / 10;
            collector.merge(bucket);
        }
        collector.close(u64::MAX, &mut |_| {});

        assert!((collector.finish(&plan, None, None).generator_waited - 10.0).abs() < 0.01);
    }
}
