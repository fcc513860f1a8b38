//! The rows of the headline table, and the medians and ranges of their valid runs.

use std::collections::BTreeSet;

use millrace_load::plan::{Pace, Plan};
use millrace_load::stats::Spread;
use serde::{Deserialize, Serialize};

use crate::comparison::attempt::Attempt;
use crate::figures::Figures;
use crate::html::Page;
use crate::plot::bars::BarChart;
use crate::plot::marked;
use crate::report::figures_table;
use crate::run::bottleneck::Resource;
use crate::run::text::plan_line;
use crate::targets::settings::{self, Sizing};
use crate::units::bytes;

/// The conditions that all rows share.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conditions {
    /// The number of valid runs that a figure needs.
    pub runs: usize,
    /// The number of remote hosts.
    pub hosts: usize,
    /// The values of `--set`.
    pub set: Vec<String>,
    /// A description of the generator's machine.
    pub machine: String,
    /// Whether every run has filled the page cache before its measured time.
    #[serde(default)]
    pub is_sustained: bool,
    /// The limit on each node's memory in bytes.
    #[serde(default)]
    pub memory: Option<u64>,
    /// How the other brokers are configured.
    #[serde(default)]
    pub sizing: Sizing,
    /// The remote machines that generate the load.
    #[serde(default)]
    pub generators: Vec<String>,
}

/// The results, including the runs that were not valid.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Table {
    /// The conditions that all rows share.
    pub conditions: Conditions,
    /// A description of each generator's machine.
    #[serde(default)]
    pub generator_machines: Vec<String>,
    rows: Vec<Row>,
}

/// The runs of one workload on one cluster.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) workload: String,
    pub(super) broker: String,
    pub(super) version: String,
    pub(super) nodes: u8,
    pub(super) machines: Vec<String>,
    /// The settings of the broker, as `key=value`.
    #[serde(default)]
    pub(super) settings: Vec<String>,
    pub(super) plan: Plan,
    /// A description of a JVM's warm-up.
    pub(super) warmup: Option<String>,
    pub(super) attempts: Vec<Attempt>,
    /// A feature of the workload that the broker does not support.
    pub(super) lacks: Option<String>,
    /// The error that ended the row, which voids its runs.
    pub(super) error: Option<String>,
}

struct Column {
    name: &'static str,
    applies: fn(&Plan) -> bool,
    /// The checks that do not affect this figure.
    irrelevant: &'static [&'static str],
    value: fn(&Attempt) -> f64,
}

/// The checks that concern only latency.
const TIMING: &[&str] = &["compiler", "generator", "noise"];
const THROUGHPUT: Column =
    Column { name: "MB/s", applies: |_| true, irrelevant: TIMING, value: |run| run.mb_per_s };
const CPU: Column = Column { name: "CPU s/GB", value: Attempt::cpu_s_per_gb, ..THROUGHPUT };
const LATENCY: Column = Column {
    name: "End-to-end p99 ms",
    applies: |plan| plan.pace != Pace::Closed && plan.consumers > 0 && !plan.has_stock_clients(),
    irrelevant: &[],
    value: |run| run.end_to_end_p99_us / 1e3,
};
const MEMORY: Column =
    Column { name: "Memory MB", value: |run| run.memory as f64 / 1e6, ..THROUGHPUT };
const COLUMNS: &[Column] = &[THROUGHPUT, CPU, LATENCY, MEMORY];

fn columns_of(plan: &Plan) -> impl Iterator<Item = &'static Column> {
    COLUMNS.iter().filter(|column| (column.applies)(plan))
}

impl Column {
    fn valid<'a>(&self, attempts: &'a [Attempt]) -> impl Iterator<Item = &'a Attempt> {
        attempts.iter().filter(|run| run.failures(self.irrelevant).is_empty())
    }
}

/// Returns whether each figure of `plan` has `runs` valid runs.
pub(super) fn has_all_figures(plan: &Plan, attempts: &[Attempt], runs: usize) -> bool {
    columns_of(plan).all(|column| column.valid(attempts).count() >= runs)
}

/// Describes the failed checks that concern any figure of `plan`.
fn failures(attempt: &Attempt, plan: &Plan) -> Vec<String> {
    attempt.failures(if (LATENCY.applies)(plan) { &[] } else { TIMING })
}

/// Describes a run in a line of progress.
pub(super) fn summary(attempt: &Attempt, plan: &Plan) -> String {
    let figures =
        columns_of(plan).map(|column| format!("{} {:.2}", column.name, (column.value)(attempt)));
    let failures = failures(attempt, plan).into_iter().map(|check| format!("failed {check}"));
    figures.chain(failures).collect::<Vec<_>>().join(", ")
}

/// Shortens an error. That of a broker which has exited ends with its log, and so with the cause.
fn first_and_last_line(error: &str) -> String {
    let mut lines = error.trim().lines();
    let ends = [lines.next(), lines.next_back()];
    ends.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

impl Row {
    fn name(&self) -> String {
        format!("{} {}", self.broker, self.version).trim().to_owned()
    }

    fn is_comparable(&self, other: &Self) -> bool {
        self.workload == other.workload && self.nodes == other.nodes
    }

    /// Returns a figure if it has `runs` valid runs. Only their checks select them.
    fn figure(&self, column: &Column, runs: usize) -> Option<Spread> {
        if self.error.is_some() || !(column.applies)(&self.plan) {
            return None;
        }

        let values: Vec<f64> = column.valid(&self.attempts).map(column.value).collect();
        if values.len() < runs { None } else { Spread::of(&values) }
    }

    pub(super) fn is_complete(&self, runs: usize) -> bool {
        self.error.is_none() && has_all_figures(&self.plan, &self.attempts, runs)
    }

    /// Returns whether a figure is the throughput of unthrottled runs that the generator may have
    /// limited.
    fn is_lower_bound(&self, column: &Column) -> bool {
        column.name == THROUGHPUT.name
            && self.plan.pace == Pace::Closed
            && self.attempts.iter().any(|run| run.has_failed("generator"))
    }

    fn cell(&self, column: &Column, runs: usize) -> String {
        match self.figure(column, runs) {
            Some(figure) if self.is_lower_bound(column) => {
                format!("at least {figure}")
            }
            Some(figure) => figure.to_string(),
            None if (column.applies)(&self.plan) => "left out".to_owned(),
            None => "-".to_owned(),
        }
    }

    /// Says why a figure is left out, if it is.
    fn omission(&self, column: &Column, runs: usize) -> Option<String> {
        let is_expected = self.lacks.is_none() && (column.applies)(&self.plan);
        if !is_expected || self.figure(column, runs).is_some() {
            return None;
        }

        let verdicts = self.attempts.iter().flat_map(|run| run.failed_checks(column.irrelevant));
        let failed = verdicts.map(|verdict| verdict.check.as_str());
        let error = self.error.is_some().then_some("an error, see the report");
        Some(marked(&format!("{} is left out", self.name()), failed.chain(error)))
    }

    /// Describes the row's load, warm-up, unsupported feature, limits, invalid runs and error, one
    /// per line.
    fn notes(&self) -> Vec<String> {
        let mut notes: Vec<String> = self.warmup.iter().cloned().collect();
        notes.extend(self.lacks.iter().map(|feature| format!("not run: it lacks {feature}")));
        for (attempt, number) in self.attempts.iter().zip(1..) {
            let failures = failures(attempt, &self.plan).join(", ");
            if !failures.is_empty() {
                notes.push(format!("run {number} of {} failed {failures}", self.attempts.len()));
            }
            if let Some(limit) = &attempt.limit
                && limit.resource != Resource::OfferedRate
            {
                notes.push(format!("limit of run {number}: {limit}"));
            }
        }
        if !self.attempts.is_empty() {
            notes.push(format!(
                "{}; threads per generator: {}",
                plan_line(&self.plan),
                self.plan.threads
            ));
        }
        notes.extend(self.error.as_deref().map(first_and_last_line));

        notes.iter().map(|note| self.with_subject(note)).collect()
    }

    fn with_subject(&self, note: &str) -> String {
        format!("{} x {}, {}: {note}", self.name(), self.nodes, self.workload)
    }
}

impl Table {
    /// Creates an empty table.
    pub const fn new(conditions: Conditions) -> Self {
        Self { conditions, generator_machines: Vec::new(), rows: Vec::new() }
    }

    /// Returns whether every supported workload has all of its figures.
    pub fn is_complete(&self) -> bool {
        self.rows.iter().all(|row| row.lacks.is_some() || row.is_complete(self.conditions.runs))
    }

    /// Returns the first error that has ended a row.
    pub fn first_error(&self) -> Option<String> {
        self.rows.iter().find_map(|row| {
            let error = first_and_last_line(row.error.as_ref()?);
            Some(row.with_subject(&error))
        })
    }

    /// Adds a row after those that it is compared with, or replaces its earlier result.
    pub(super) fn insert(&mut self, row: Row) {
        let earlier = self
            .rows
            .iter()
            .position(|other| other.is_comparable(&row) && other.broker == row.broker);
        if let Some(index) = earlier {
            self.rows[index] = row;
        } else {
            let last = self.rows.iter().rposition(|other| other.is_comparable(&row));
            self.rows.insert(last.map_or(self.rows.len(), |index| index + 1), row);
        }
    }

    /// Returns the table. Each CPU ratio is relative to the first row with the same workload and
    /// nodes.
    fn figures(&self) -> Figures {
        let runs = self.conditions.runs;
        let mut columns = ["Workload", "Replicas", "Broker"].map(str::to_owned).to_vec();
        columns.extend(COLUMNS.iter().map(|column| column.name.to_owned()));
        columns.extend(["CPU ratio", "Limit"].map(str::to_owned));

        let mut rows = Vec::new();
        for group in self.rows.chunk_by(Row::is_comparable) {
            for row in group.iter().filter(|row| row.lacks.is_none()) {
                let mut cells = vec![row.workload.clone(), row.nodes.to_string(), row.name()];
                cells.extend(COLUMNS.iter().map(|column| row.cell(column, runs)));

                // Merged rows can have different rates, and the cost per GB depends on the rate.
                let is_same_pace = group[0].plan.pace == row.plan.pace;
                let base = if is_same_pace { group[0].figure(&CPU, runs) } else { None };
                let ratio =
                    row.figure(&CPU, runs).zip(base).map(|(own, base)| own.median / base.median);
                cells.push(ratio.map_or("-".to_owned(), |ratio| format!("{ratio:.1}")));
                let limits = THROUGHPUT.valid(&row.attempts).filter_map(|run| run.limit.as_ref());
                cells.push(Resource::list(limits));
                rows.push(cells);
            }
        }

        let title = format!("Medians of at least {runs} valid runs, with their range\n");
        Figures { title, columns, rows }
    }

    fn conditions_text(&self) -> String {
        let Conditions { hosts, machine, is_sustained, memory, .. } = &self.conditions;
        let mut lines = vec![
            "Bytes are payload before compression. CPU and memory cover all nodes, without JIT \
             compilation and the page cache."
                .to_owned(),
        ];

        let cache = if *is_sustained {
            "Before each valid run, every node had written more than its memory holds."
        } else {
            "The runs did not fill the page cache, so MB/s is the rate of a burst; see --sustained."
        };
        lines.push(cache.to_owned());
        lines.push(settings::describe_contract(&self.conditions.set));
        lines.extend(memory.map(|limit| {
            format!(
                "Each node is limited to {} of memory, including the page cache.",
                bytes(limit as f64)
            )
        }));

        let machines: BTreeSet<_> = self.rows.iter().flat_map(|row| &row.machines).collect();
        if *hosts == 0 {
            let machine = machines.first().copied().unwrap_or(machine);
            lines.push(format!("All nodes and clients share one machine: {machine}."));
        } else {
            // An older report describes only the machine that wrote it.
            let own = self.generator_machines.is_empty().then_some(machine);
            let generators = self.generator_machines.iter().chain(own);
            lines.extend(generators.map(|machine| format!("Clients run on {machine}.")));
            lines.extend(machines.iter().map(|machine| format!("Brokers run on {machine}.")));
        }

        // An older report has the settings only among its conditions.
        let started =
            self.rows.iter().filter(|row| row.attempts.iter().any(|run| run.limit.is_some()));
        if started.clone().next().is_none() {
            lines.extend(self.conditions.set.iter().map(|setting| settings::describe(setting)));
        }
        let settings = started.map(|row| {
            let listed = if row.settings.is_empty() {
                "its defaults".to_owned()
            } else {
                row.settings.join(", ")
            };
            format!("{} x {} runs with {listed}.", row.broker, row.nodes)
        });
        lines.extend(settings.collect::<BTreeSet<_>>());
        lines.join("\n")
    }

    /// Returns the table, its conditions, and the notes on warm-ups and invalid runs.
    pub fn markdown(&self) -> String {
        let notes = self.rows.iter().flat_map(Row::notes).map(|note| format!("- {note}"));
        let notes = notes.collect::<Vec<_>>().join("\n");
        [figures_table(&self.figures()), self.conditions_text(), notes].join("\n\n")
    }

    /// Returns the table, its conditions and its notes as an HTML page.
    pub fn html(&self) -> String {
        let notes = Figures {
            title: "Loads, warm-ups, limits and invalid runs".to_owned(),
            columns: Vec::new(),
            rows: self.rows.iter().flat_map(Row::notes).map(|note| vec![note]).collect(),
        };
        let page = Page {
            title: "Brokers compared".to_owned(),
            lead: self.conditions_text(),
            tables: vec![self.figures(), notes],
            charts: Vec::new(),
        };
        page.html(&[])
    }

    /// Returns a chart for each workload, cluster size and figure.
    pub(crate) fn charts(&self) -> Vec<BarChart> {
        let mut charts = Vec::new();
        for group in self.rows.chunk_by(Row::is_comparable) {
            for column in COLUMNS {
                let bar = |row: &Row| {
                    let mark = if row.is_lower_bound(column) { " (at least)" } else { "" };
                    Some((row.name() + mark, row.figure(column, self.conditions.runs)?))
                };
                charts.push(BarChart {
                    title: format!("{} x {}: {}", group[0].workload, group[0].nodes, column.name),
                    bars: group.iter().filter_map(bar).collect(),
                    notes: group
                        .iter()
                        .filter_map(|row| row.omission(column, self.conditions.runs))
                        .collect(),
                });
            }
        }
        charts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::result::State;
    use crate::run::verdict::verdict;

    fn attempt(value: f64, failed: &[&str]) -> Attempt {
        let failure = |check: &&str| verdict(check, State::Failed, "a reason".to_owned());
        let verdicts = failed.iter().map(failure).collect();
        Attempt { mb_per_s: value, end_to_end_p99_us: value * 1e3, verdicts, ..Attempt::default() }
    }

    #[test]
    fn a_figure_needs_enough_runs_that_pass_the_checks_which_concern_it() {
        // A failed "backlog" check voids every figure, and "generator" only the latency.
        let attempts = vec![
            attempt(100.0, &[]),
            attempt(900.0, &["backlog"]),
            attempt(400.0, &["generator"]),
            attempt(200.0, &[]),
        ];
        let mut row = Row { attempts, ..Row::default() };
        assert_eq!(row.cell(&THROUGHPUT, 3), "200 (100-400)");
        assert_eq!(row.cell(&LATENCY, 3), "left out");
        assert!(row.is_complete(2) && !row.is_complete(3));
        assert!(row.notes()[0].ends_with("run 2 of 4 failed backlog (a reason)"));

        row.plan.pace = Pace::Closed;
        assert_eq!(row.cell(&THROUGHPUT, 3), "at least 200 (100-400)");
        assert_eq!(row.cell(&LATENCY, 3), "-");

        row.error = Some("a run failed the integrity check".to_owned());
        assert_eq!(row.cell(&THROUGHPUT, 1), "left out");
    }

    #[test]
    fn a_chart_names_each_broker_that_is_left_out() {
        let mut table = Table::new(Conditions { runs: 1, ..Conditions::default() });
        let row = |broker: &str, failed: &[&str]| Row {
            broker: broker.to_owned(),
            attempts: vec![attempt(1.0, failed)],
            ..Row::default()
        };
        table.insert(row("valid", &["noise"]));
        table.insert(row("slow", &["rate", "noise"]));
        table.insert(Row { error: Some("exited:\nstart\ncause\n".to_owned()), ..row("dead", &[]) });

        let throughput = table.charts()[0].svg();
        assert!(throughput.contains("slow is left out (invalid: rate)"), "{throughput}");
        assert!(
            throughput.contains("dead is left out") && !throughput.contains("valid is left out")
        );
        assert!(table.first_error().unwrap().ends_with("exited: cause"));
    }

    #[test]
    fn rows_are_grouped_by_workload_and_replaced_when_repeated() {
        let mut table = Table::new(Conditions::default());
        for (workload, broker) in [("a", "1"), ("b", "1"), ("a", "2"), ("a", "1")] {
            table.insert(Row {
                workload: workload.into(),
                broker: broker.into(),
                ..Row::default()
            });
        }

        let names: Vec<_> =
            table.rows.iter().map(|row| row.workload.clone() + &row.broker).collect();
        assert_eq!(names, ["a1", "a2", "b1"]);
    }
}
