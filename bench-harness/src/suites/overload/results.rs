//! The results of the overload measurement, and their table.

use millrace_load::stats::median_by;
use serde::{Deserialize, Serialize};

use crate::figures::Figures;

/// A generator that is busy for this share of the time hardly ever waits for the broker.
const GENERATOR_BUSY_MAX: f64 = 0.9;

/// One run at one load.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct OverloadRun {
    /// The acknowledged throughput.
    pub mb_per_s: f64,
    /// The size of the unacknowledged requests at the end of the run.
    pub in_flight_mb: f64,
    /// The share of the time in which the generator was running or waiting for a CPU.
    pub generator_busy: f64,
    /// The light client's longest wait.
    pub wait_ms: f64,
    /// The most CPU time that a shard used during one of the light client's requests.
    pub wait_shard_cpu_ms: Option<f64>,
}

/// All runs at one load.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OverloadStep {
    /// The offered load, as a multiple of the capacity.
    pub load: f64,
    /// The number of producers.
    pub producers: usize,
    /// The runs.
    pub runs: Vec<OverloadRun>,
}

impl OverloadStep {
    /// Returns the median of the acknowledged throughput.
    pub(crate) fn mb_per_s(&self) -> f64 {
        self.median_of(|run| run.mb_per_s)
    }

    fn median_of(&self, figure: fn(&OverloadRun) -> f64) -> f64 {
        median_by(&self.runs, figure)
    }

    fn is_generator_limited(&self) -> bool {
        self.median_of(|run| run.generator_busy) >= GENERATOR_BUSY_MAX
    }
}

/// The results of one broker.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OverloadResult {
    /// The name of the broker.
    pub server: String,
    /// The unthrottled runs, whose throughput is the capacity.
    pub capacity: OverloadStep,
    /// The runs at multiples of the capacity, in ascending order.
    pub steps: Vec<OverloadStep>,
}

impl OverloadResult {
    /// Returns whether any throughput may be the generator's limit instead of the broker's.
    pub(crate) fn is_generator_limited(&self) -> bool {
        self.all_steps().any(OverloadStep::is_generator_limited)
    }

    /// Returns the table of all loads.
    pub fn figures(&self) -> Figures {
        let columns = [
            "offered load",
            "producers",
            "in flight MB",
            "acknowledged MB/s",
            "range",
            "% of peak",
            "longest wait ms",
            "in shard CPU ms",
            "generator busy %",
        ];
        let mut rows = vec![self.row("capacity".to_owned(), &self.capacity)];
        rows.extend(self.steps.iter().map(|step| self.row(format!("{}x", step.load), step)));
        Figures {
            title: format!("{}: throughput, and the wait of a light client", self.server),
            columns: columns.map(str::to_owned).into(),
            rows,
        }
    }

    /// States the lowest throughput under overload, and whether the generator was the limit.
    pub fn summary(&self) -> String {
        let overloads = self.steps.iter().filter(|step| step.load > 1.0);
        let lowest = overloads.map(|step| self.percent_of_peak(step)).fold(100.0, f64::min);
        let verdict = if self.is_generator_limited() {
            "INVALID: the generator was the limit in the marked rows."
        } else {
            "The generator was not the limit."
        };
        format!("Under overload, the throughput was at least {lowest:.0} % of the peak. {verdict}")
    }

    fn all_steps(&self) -> impl Iterator<Item = &OverloadStep> {
        self.steps.iter().chain([&self.capacity])
    }

    fn percent_of_peak(&self, step: &OverloadStep) -> f64 {
        let peak = self.all_steps().map(OverloadStep::mb_per_s).fold(0.0, f64::max);
        step.mb_per_s() / peak * 100.0
    }

    fn row(&self, name: String, step: &OverloadStep) -> Vec<String> {
        let runs = || step.runs.iter();
        let slowest = runs().map(|run| run.mb_per_s).fold(f64::INFINITY, f64::min);
        let fastest = runs().map(|run| run.mb_per_s).fold(0.0, f64::max);
        let wait_ms = runs().map(|run| run.wait_ms).fold(0.0, f64::max);
        let shard_cpu_ms = runs().filter_map(|run| run.wait_shard_cpu_ms).reduce(f64::max);
        let mark = if step.is_generator_limited() { " (limit)" } else { "" };

        vec![
            name,
            step.producers.to_string(),
            format!("{:.0}", step.median_of(|run| run.in_flight_mb)),
            format!("{:.0}", step.mb_per_s()),
            format!("{slowest:.0}-{fastest:.0}"),
            format!("{:.0}", self.percent_of_peak(step)),
            format!("{wait_ms:.0}"),
            shard_cpu_ms.map_or("-".to_owned(), |ms| format!("{ms:.0}")),
            format!("{:.0}{mark}", step.median_of(|run| run.generator_busy) * 100.0),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(load: f64, mb_per_s: f64) -> OverloadStep {
        let run = OverloadRun { mb_per_s, generator_busy: 0.4, ..OverloadRun::default() };
        OverloadStep { load, producers: 1, runs: vec![run] }
    }

    #[test]
    fn summary_reports_the_worst_overload_and_a_saturated_generator() {
        let mut result = OverloadResult {
            server: "broker".to_owned(),
            capacity: step(1.0, 180.0),
            steps: vec![step(0.5, 90.0), step(2.0, 200.0), step(10.0, 150.0)],
        };
        // The peak is 200 MB/s, and the lowest throughput above a load of 1 is 150 MB/s.
        assert!(result.summary().ends_with("75 % of the peak. The generator was not the limit."));

        result.capacity.runs[0].generator_busy = 0.97;
        assert!(result.summary().contains("INVALID"));
        assert_eq!(result.figures().rows[0].last().unwrap(), "97 (limit)");
    }
}
