//! Merges the threads' measurements and the target's resource use for each second, and computes the
//! totals.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hdrhistogram::Histogram;
use millrace_uring::sys;

use super::found::{Found, Integrity, Latency, Process, Progress, Second};
use super::host::Host;
use super::protocol::without_login;
use super::setup::Plan;
use super::tape::{Counts, SECOND_NS, Sheet, histogram};
use super::watch::{Use, Watch};
use crate::meter::Machine;

/// The seconds as they come in.
pub(super) struct Log {
    start_ns: u64,
    /// The same since 1970.
    began: Duration,
    warmup_s: f64,
    load_s: f64,
    /// Sheets of seconds that are not over for all threads.
    open: BTreeMap<u64, Sheet>,
    seconds: Vec<Second>,
    /// What the target and the machine did, by second.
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
    /// When the records began of which some before are left out, ns from the start.
    settled_ns: u64,
    pub(super) errors: BTreeMap<String, u64>,
    /// By thread: CPU time and waiting over the seconds that count, ns.
    threads: BTreeMap<usize, (u64, u64)>,
}

#[derive(Clone, Copy, Default)]
struct Sample {
    used: Option<Use>,
    steal: f64,
    busy: f64,
}

/// How long a second's report waits for silent threads before it is printed without them, s.
const SECONDS_OPEN: u64 = 2;

impl Log {
    pub(super) fn new(plan: &Plan, start_ns: u64) -> Self {
        Self {
            start_ns,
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
        }
    }

    /// Takes sheets until all threads have ended, and looks at the machine once a second.
    pub(super) fn follow(
        &mut self,
        sheets: &Receiver<Sheet>,
        ends_load: &AtomicBool,
        stop: &AtomicBool,
        mut watch: Option<&mut Watch>,
        on_second: &mut impl FnMut(Progress<'_>),
    ) {
        let mut machine = Machine::read().unwrap_or_default();
        let first = watch.as_deref_mut().map(Watch::read);
        self.samples.insert(0, Sample { used: first, ..Sample::default() });
        let mut second = 1;
        loop {
            let now = sys::mono().0;
            if stop.load(Ordering::Relaxed) {
                ends_load.store(true, Ordering::Relaxed);
                self.stopped_ns.get_or_insert(now.saturating_sub(self.start_ns));
            }
            if now >= self.start_ns + second * SECOND_NS {
                let next = Machine::read().unwrap_or_default();
                let sample = Sample {
                    used: watch.as_deref_mut().map(Watch::read),
                    steal: next.steal_percent_since(machine),
                    busy: next.busy_percent_since(machine),
                };
                self.samples.insert(second, sample);
                machine = next;
                second = (now - self.start_ns) / SECOND_NS + 1;
                self.close(second.saturating_sub(SECONDS_OPEN), on_second);
            }
            let next_sample = (self.start_ns + second * SECOND_NS).saturating_sub(now);
            match sheets.recv_timeout(Duration::from_nanos(next_sample.min(SECOND_NS / 10))) {
                Ok(sheet) => self.take(sheet),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        let busy = Machine::read().map_or(0.0, |last| last.busy_percent_since(machine));
        let sample = Sample { used: watch.map(Watch::read), busy, ..Sample::default() };
        self.samples.entry(second).or_insert(sample);
        self.close(u64::MAX, on_second);
    }

    fn take(&mut self, sheet: Sheet) {
        if sheet.second as f64 >= self.warmup_s {
            let (cpu, waited) = self.threads.entry(sheet.thread).or_default();
            *cpu += sheet.counts.cpu_ns;
            *waited += sheet.counts.waited_ns;
        }
        match self.open.get_mut(&sheet.second) {
            Some(all) => all.add(&sheet),
            None => {
                self.open.insert(sheet.second, sheet);
            }
        }
    }

    /// Ends the seconds below `end`.
    fn close(&mut self, end: u64, on_second: &mut impl FnMut(Progress<'_>)) {
        while let Some(entry) = self.open.first_entry()
            && *entry.key() < end
        {
            let sheet = entry.remove();
            let is_warmup = (sheet.second as f64) < self.warmup_s;
            let mut second = Second::of(&sheet);
            let at = |second: u64| self.samples.get(&second).copied().unwrap_or_default();
            let (before, after) = (at(sheet.second), at(sheet.second + 1));
            (second.steal, second.busy) = (after.steal, after.busy);
            second.target_memory = after.used;
            second.target_cpus =
                before.used.zip(after.used).map(|(before, after)| after.cpu_s - before.cpu_s);
            for (reason, count) in &sheet.errors {
                *self.errors.entry(reason.clone()).or_default() += count;
            }
            self.last_ns = self.last_ns.max(sheet.last_ns);
            self.settled_ns = self.settled_ns.max(sheet.settled_ns);
            if !is_warmup {
                self.totals.add(&sheet.counts);
                let both = [
                    (&mut self.publish, &sheet.publish),
                    (&mut self.settled, &sheet.settled),
                    (&mut self.service, &sheet.service),
                    (&mut self.end_to_end, &sheet.end_to_end),
                    (&mut self.lateness, &sheet.lateness),
                ];
                for (all, one) in both {
                    all.add(one).expect("a histogram that grows takes all");
                }
            }
            on_second(Progress {
                second: &second,
                sheet: &sheet,
                began: self.began,
                seconds: self.load_s,
                is_warmup,
            });
            self.seconds.push(second);
        }
    }

    pub(super) fn finish(self, plan: &Plan, watch: Option<&Watch>, calls: Option<u64>) -> Found {
        let ended =
            self.seconds.iter().filter(|one| one.counts.made > 0 || one.counts.received > 0);
        let mut ended = ended.map(|one| (one.second + 1) as f64).fold(0.0, f64::max);
        if plan.records_max.is_some() || plan.producers == 0 {
            // Such a run ends within a second, which may be its only one.
            ended = ended.min(self.last_ns as f64 / SECOND_NS as f64);
        }
        if plan.has_stock_clients() {
            // Their scheduled records are unknown, so a stall at the end must not shorten the run.
            ended = self.seconds.len() as f64;
        }
        let load_s =
            self.stopped_ns.map_or(self.load_s, |ns| self.load_s.min(ns as f64 / SECOND_NS as f64));
        let steady_s = (ended.min(load_s) - self.warmup_s).max(0.0);
        // What a thread does while the last answers come is no load.
        let wall_ns = (ended - self.warmup_s).max(1e-9) * SECOND_NS as f64;
        let share = |ns: u64| ns as f64 / wall_ns * 100.0;
        let most = |figure: &dyn Fn(&(u64, u64)) -> u64| {
            share(self.threads.values().map(figure).max().unwrap_or(0))
        };
        Found {
            target: String::new(),
            bootstrap: String::new(),
            command: std::env::args().map(|argument| without_login(&argument)).collect(),
            started_s: 0,
            host: Host::default(),
            plan: plan.clone(),
            is_interrupted: false,
            steady_s,
            totals: self.totals,
            publish: Latency::of(&self.publish),
            settled: Latency::of(&self.settled),
            settled_after_s: self.settled_ns as f64 / SECOND_NS as f64,
            service: Latency::of(&self.service),
            end_to_end: Latency::of(&self.end_to_end),
            lateness: Latency::of(&self.lateness),
            process: watch.map(|watch| process(watch, &self.seconds, self.warmup_s, calls)),
            integrity: Integrity::default(),
            generator_busy: most(&|(cpu, _)| *cpu),
            generator_waited: most(&|(_, waited)| *waited),
            verdicts: Vec::new(),
            events: Vec::new(),
            errors: self.errors,
            seconds: self.seconds,
        }
    }
}

fn process(watch: &Watch, seconds: &[Second], warmup_s: f64, calls: Option<u64>) -> Process {
    let records: u64 = seconds.iter().map(|one| one.counts.acknowledged).sum();
    let steady = || seconds.iter().filter(|one| one.second as f64 >= warmup_s);
    let memory = steady().filter_map(|one| one.target_memory.map(|used| used.anonymous));
    Process {
        pid: watch.pid(),
        name: watch.name(),
        cpu_s: steady().filter_map(|one| one.target_cpus).sum(),
        anonymous_max: memory.max().unwrap_or(0),
        calls_per_record: calls.filter(|_| records > 0).map(|calls| calls as f64 / records as f64),
    }
}
