//! The rows of the headline table, and their presentation as Markdown.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::comparison::attempt::{Attempt, compiler_share};
use crate::figures::Figures;
use crate::report::figures_table;
use crate::targets::node::Product;
use crate::targets::settings;

/// The conditions that all rows of a table share.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Method {
    /// The quotas per node, in cores. The first gives the capacity, and the others show its scaling.
    pub quotas: Vec<f64>,
    /// The fixed rate in records per second.
    pub rate: u32,
    /// The measured time of each run.
    pub duration_s: u32,
    /// The number of remote hosts.
    pub hosts: usize,
    /// Millrace's settings, as `key=value`.
    pub set: Vec<String>,
    /// A description of the generator's machine.
    pub machine: String,
}

/// The results, including the attempts that were not valid.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Headline {
    /// The conditions that all rows share.
    pub method: Method,
    pub(super) rows: Vec<Row>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) product: Product,
    pub(super) nodes: u8,
    pub(super) version: String,
    pub(super) machines: Vec<String>,
    pub(super) warmup_s: f64,
    pub(super) fixed_rate: Vec<Attempt>,
    /// The attempts for each quota.
    pub(super) capacity: Vec<Vec<Attempt>>,
    /// The error that ended the row early.
    pub(super) error: Option<String>,
}

/// A figure of the table and the plot.
pub(super) struct Column {
    pub(super) name: &'static str,
    pub(super) unit: &'static str,
    pub(super) is_capacity: bool,
    /// The checks that do not affect this figure.
    irrelevant: &'static [&'static str],
    value: fn(&Attempt) -> f64,
}

pub(super) const LEFT_OUT: &str = "left out";
pub(super) const COLUMNS: [Column; 4] = [
    Column {
        name: "Capacity",
        unit: "MB/s per core",
        is_capacity: true,
        irrelevant: &[],
        value: Attempt::mb_per_core_s,
    },
    Column {
        name: "End-to-end p99",
        unit: "ms",
        is_capacity: false,
        irrelevant: &[],
        value: |attempt| attempt.end_to_end_p99_us / 1e3,
    },
    Column {
        name: "CPU",
        unit: "s per GB",
        is_capacity: false,
        irrelevant: &["compiler", "generator", "noise"],
        value: Attempt::cpu_s_per_gb,
    },
    Column {
        name: "Memory",
        unit: "MB",
        is_capacity: false,
        irrelevant: &["compiler", "generator", "noise", "steal", "warm-up"],
        value: |attempt| attempt.memory as f64 / 1e6,
    },
];

/// Formats a figure, without more digits than a measurement supports.
pub(super) fn number(value: f64) -> String {
    format!("{value:.*}", usize::from(value < 20.0))
}

impl Row {
    pub(super) const fn new(product: Product, nodes: u8) -> Self {
        Self {
            product,
            nodes,
            version: String::new(),
            machines: Vec::new(),
            warmup_s: 0.0,
            fixed_rate: Vec::new(),
            capacity: Vec::new(),
            error: None,
        }
    }

    pub(super) fn name(&self) -> String {
        format!("{} {}", self.product.name(), self.version).trim().to_owned()
    }

    /// Returns a figure if it is valid.
    pub(super) fn figure(&self, column: &Column) -> Option<f64> {
        let attempts = if column.is_capacity { self.capacity.first()? } else { &self.fixed_rate };
        self.valid(attempts, column.irrelevant).map(column.value)
    }

    /// Selects an attempt by its checks, and never by its result. Damaged records void the row.
    fn valid<'a>(&self, attempts: &'a [Attempt], irrelevant: &[&str]) -> Option<&'a Attempt> {
        let is_damaged = self.measurements().flatten().any(Attempt::is_damaged);
        attempts.iter().rfind(|attempt| !is_damaged && attempt.failures(irrelevant).is_empty())
    }

    /// Returns the attempts at the fixed rate, followed by those for each quota.
    fn measurements(&self) -> impl Iterator<Item = &Vec<Attempt>> {
        std::iter::once(&self.fixed_rate).chain(&self.capacity)
    }

    /// Lists every attempt that was not valid, and the error.
    fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for attempts in self.measurements() {
            for (attempt, count) in attempts.iter().zip(1..) {
                let run =
                    attempt.quota.map_or("fixed rate".to_owned(), |quota| format!("quota {quota}"));
                let failures = attempt.failures(&[]).join(", ");
                let total = attempts.len();
                if !failures.is_empty() {
                    notes.push(format!("{run}, attempt {count} of {total}: {failures}"));
                }
            }
        }

        notes.extend(self.error.iter().filter_map(|error| Some(error.lines().next()?.to_owned())));
        notes.iter().map(|note| format!("- {} x {}, {note}", self.name(), self.nodes)).collect()
    }
}

impl Headline {
    /// Creates an empty table.
    pub const fn new(method: Method) -> Self {
        Self { method, rows: Vec::new() }
    }

    /// Returns whether an error ended any row early.
    pub fn has_errors(&self) -> bool {
        self.rows.iter().any(|row| row.error.is_some())
    }

    /// Adds a row, or replaces its earlier result.
    pub(super) fn insert(&mut self, row: Row) {
        self.rows.retain(|other| (other.nodes, other.product) != (row.nodes, row.product));
        self.rows.push(row);
        self.rows.sort_by_key(|other| (other.nodes, other.product));
    }

    /// Describes the conditions in a few lines.
    pub(super) fn conditions(&self) -> Vec<String> {
        let Method { quotas, rate, duration_s, hosts, set, machine } = &self.method;
        let mut lines = vec![
            "Records of 1,000 B are produced and consumed. Figures cover all nodes, \
             except for JIT compilation. A JVM's heap size is a setting."
                .to_owned(),
            format!(
                "Capacity is measured with a quota of {} cores per node, and the rest at {rate} \
                 records/s without one, for {duration_s} s each.",
                quotas[0]
            ),
        ];

        if *hosts == 0 {
            lines.push(format!("All nodes and the generator share one machine: {machine}."));
        } else {
            let machines: BTreeSet<_> = self.rows.iter().flat_map(|row| &row.machines).collect();
            lines.push(format!("Generator: {machine}. Broker hosts: {hosts}."));
            lines.extend(machines.iter().map(|machine| format!("Broker host: {machine}.")));
        }
        lines.push(settings::describe_contract(set));
        lines.extend(set.iter().map(|setting| settings::describe(setting)));
        lines
    }

    /// Returns the tables, the conditions, and the reasons for retries and missing figures.
    pub fn markdown(&self) -> String {
        let mut main = Vec::new();
        let mut scaling = Vec::new();
        for row in &self.rows {
            let labels = [row.name(), row.nodes.to_string()];
            let cells =
                COLUMNS.map(|column| row.figure(&column).map_or(LEFT_OUT.to_owned(), number));
            main.push([&labels[..], &cells].concat());
            for attempt in row.capacity.iter().filter_map(|attempts| row.valid(attempts, &[])) {
                let cells = [
                    attempt.quota.unwrap_or_default().to_string(),
                    format!("{:.3}", attempt.cores()),
                    number(attempt.mb_per_s),
                    number(attempt.mb_per_core_s()),
                    format!("{:.0}", row.warmup_s),
                    format!("{:.0}", compiler_share(&attempt.nodes) * 100.0),
                ];
                scaling.push([&labels[..], &cells].concat());
            }
        }

        let table = |title: &str, columns: &[String], rows| {
            let columns = [&["Broker".to_owned(), "Replicas".to_owned()], columns].concat();
            figures_table(&Figures { title: format!("## {title}\n"), columns, rows })
        };
        let details =
            ["Quota per node", "Cores used", "MB/s", "MB/s per core", "Warm-up, s", "JIT, %"];
        let mut parts = vec![
            table(
                "Results",
                &COLUMNS.map(|column| format!("{}, {}", column.name, column.unit)),
                main,
            ),
            self.conditions().join("\n"),
            table("Capacity by quota", &details.map(str::to_owned), scaling),
        ];

        let notes: Vec<String> = self.rows.iter().flat_map(Row::notes).collect();
        if !notes.is_empty() {
            parts.push(format!("## Failed checks and errors\n\n{}", notes.join("\n")));
        }
        parts.join("\n\n") + "\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::result::State;
    use crate::run::verdict::verdict;

    fn attempt(p99_ms: f64, check: &str, state: State) -> Attempt {
        let verdicts = vec![verdict(check, state, "a reason".to_owned())];
        Attempt { end_to_end_p99_us: p99_ms * 1e3, mb_per_s: 1.0, verdicts, ..Attempt::default() }
    }

    #[test]
    fn only_valid_figures_are_shown_and_retries_are_disclosed() {
        let mut row = Row { version: "<1>".to_owned(), ..Row::new(Product::Kafka, 3) };
        row.fixed_rate.push(attempt(1234.0, "noise", State::Unchecked));
        // Capacity has no attempt, and the noise check applies to the p99 but not to CPU or memory.
        assert_eq!(COLUMNS.map(|column| row.figure(&column).is_some()), [false, false, true, true]);

        row.fixed_rate.push(attempt(5678.0, "noise", State::Passed));
        let mut headline = Headline::new(Method { quotas: vec![0.25], ..Method::default() });
        headline.insert(row.clone());
        let markdown = headline.markdown();
        let svg = headline.svg();
        for text in [&markdown, &svg] {
            assert!(text.contains("5678") && text.contains(LEFT_OUT) && !text.contains("1234"));
        }
        assert!(markdown.contains("attempt 1 of 2: noise (a reason)") && svg.contains("&lt;1&gt;"));

        row.capacity.push(vec![attempt(1.0, "integrity", State::Failed)]);
        assert!(COLUMNS.iter().all(|column| row.figure(column).is_none()));
    }
}
