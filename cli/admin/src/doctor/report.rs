//! The findings of `millrace doctor`, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt::Display;

use millrace_cli_base::error::CliError;
use millrace_cli_base::output::{self, Output};
use millrace_status::diagnosis::rank;
use millrace_status::racks::Racks;
use millrace_status::storage::DiskLimit;
use millrace_status::survival::Evidence;
use millrace_status::{Check, Severity};
use serde_json::{Value, json};

use super::snapshot::Outcome;
use crate::placement::usage::disk_limit_json;

/// The text names at most this many subjects of a finding. The JSON has all.
const SUBJECTS_MAX: usize = 8;

/// Checks that could not be made for the same reason.
struct Unchecked {
    checks: Vec<&'static str>,
    subjects: Vec<String>,
    reason: String,
}

/// The failed checks, each with the subjects that it applies to.
#[derive(Default)]
pub(crate) struct Report {
    findings: Vec<(Check, Vec<String>)>,
    unchecked: Vec<Unchecked>,
    pub(super) cluster_id: Option<String>,
    pub(super) brokers: usize,
    pub(super) partitions: usize,
    pub(super) has_trimmable_topic: bool,
    pub(super) racks: Racks,
    /// The topics that each disk limits under retention by disk.
    pub(super) disk_limits: BTreeMap<DiskLimit, Vec<String>>,
    /// What decides whether the cluster would survive the loss of a node.
    pub(super) evidence: Evidence,
}

impl Report {
    /// Records that `subject` has a problem. Errors precede warnings, and causes their effects.
    pub(super) fn add(&mut self, check: Check, subject: impl Display) {
        self.evidence.add_failure(check);

        let found = self.findings.binary_search_by_key(&rank(check), |(other, _)| rank(*other));
        match found {
            Ok(position) => self.findings[position].1.push(subject.to_string()),
            Err(position) => self.findings.insert(position, (check, vec![subject.to_string()])),
        }
    }

    /// Records that checks could not be made for `subject`. This alone is not a problem.
    pub(super) fn skip(&mut self, subject: &str, checks: &[Check], reason: &str) {
        let checks: Vec<_> = checks.iter().map(|check| check.name()).collect();
        let subject = subject.to_owned();
        match self
            .unchecked
            .iter_mut()
            .find(|other| other.checks == checks && other.reason == reason)
        {
            Some(unchecked) => unchecked.subjects.push(subject),
            None => self.unchecked.push(Unchecked {
                checks,
                subjects: vec![subject],
                reason: reason.to_owned(),
            }),
        }
    }

    /// Returns the result of a query, or reports that it is missing and which checks depend on it.
    pub(super) fn require<'a, T>(
        &mut self,
        query: &str,
        dependent: &[Check],
        outcome: &'a Outcome<T>,
    ) -> Option<&'a T> {
        if let Err(error) = outcome {
            self.add(Check::Incomplete, format_args!("{query}: {}", error.message()));
            self.skip(query, dependent, "the query failed");
        }
        outcome.as_ref().ok()
    }

    /// Returns the names of the errors, and with `is_strict` also of the warnings.
    pub(super) fn failed(&self, is_strict: bool) -> Vec<&'static str> {
        let checks = self.findings.iter().map(|(check, _)| check);
        checks
            .filter(|check| is_strict || check.severity() == Severity::Error)
            .map(|check| check.name())
            .collect()
    }

    pub(crate) fn json(&self) -> Value {
        let findings = self.findings.iter().map(|(check, subjects)| {
            json!({
                "check": check.name(),
                "severity": check.severity().name(),
                "problem": check.problem(),
                "subjects": subjects,
                "remedy": check.advice(self.has_trimmable_topic),
            })
        });
        let unchecked = self.unchecked.iter().map(|Unchecked { checks, subjects, reason }| {
            json!({ "checks": checks, "subjects": subjects, "reason": reason })
        });
        let racks = self.racks.losses.iter().map(|loss| {
            json!({
                "rack": loss.rack,
                "brokers": loss.brokers,
                "voters": loss.voters,
                "stops_controller": loss.stops_controller,
                "partitions_offline": loss.offline,
                "partitions_under_min_isr": loss.under_min_isr,
            })
        });

        let disk_limits = self.disk_limits.iter().map(|(limit, topics)| {
            let mut object = disk_limit_json(limit);
            object["topics"] = json!(topics);
            object
        });

        let is_strict = false;
        json!({
            "healthy": self.failed(is_strict).is_empty(),
            "survives_node_loss": self.evidence.verdict().known(),
            "cluster_id": self.cluster_id,
            "brokers": self.brokers,
            "partitions": self.partitions,
            "findings": findings.collect::<Value>(),
            "unchecked": unchecked.collect::<Value>(),
            "racks": racks.collect::<Value>(),
            "disk_limits": disk_limits.collect::<Value>(),
        })
    }

    pub(super) fn print(&self, output: Output) -> Result<(), CliError> {
        if output.is_json() {
            return output::json(&self.json());
        }

        let mut lines = Vec::new();
        for (check, subjects) in &self.findings {
            lines.push(format!(
                "{} [{}] {}",
                check.severity().name().to_uppercase(),
                check.name(),
                check.problem()
            ));
            lines
                .extend(subjects.iter().take(SUBJECTS_MAX).map(|subject| format!("  - {subject}")));
            if subjects.len() > SUBJECTS_MAX {
                lines.push(format!(
                    "  - and {} more, which --json lists",
                    subjects.len() - SUBJECTS_MAX
                ));
            }
            lines.extend([
                format!("  What to do: {}", check.advice(self.has_trimmable_topic)),
                String::new(),
            ]);
        }

        for Unchecked { checks, subjects, reason } in &self.unchecked {
            lines.push(format!("NOT CHECKED {}: {reason}", subjects.join(", ")));
            lines.extend([format!("  {}", checks.join(", ")), String::new()]);
        }

        // The other racks are among the findings.
        let dispensable = self.racks.losses.iter().filter(|loss| !loss.stops_anything());
        lines.extend(dispensable.map(ToString::to_string));

        for (limit, topics) in self.disk_limits.iter().rev().take(SUBJECTS_MAX) {
            let mut names = topics[..topics.len().min(SUBJECTS_MAX)].join(", ");
            if topics.len() > SUBJECTS_MAX {
                names = format!("{names} and {} more", topics.len() - SUBJECTS_MAX);
            }
            lines.push(format!("retention by disk: {limit} decides for {names}"));
        }

        let Self { brokers, partitions, .. } = self;
        let is_strict = false;
        let errors = self.failed(is_strict).len();
        let warnings = self.findings.len() - errors;
        if let Some(id) = &self.cluster_id {
            lines.push(self.evidence.verdict().to_string());
            lines.push(format!(
                "cluster {id}  brokers {brokers}  partitions {partitions}  errors {errors}  warnings {warnings}"
            ));
        }
        lines.iter().try_for_each(output::line)
    }
}
