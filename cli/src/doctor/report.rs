//! The findings of `millrace doctor`, as text and as JSON.

use std::fmt::Display;

use serde_json::{Value, json};

use super::snapshot::Outcome;
use crate::error::CliError;
use crate::output::{self, Output};

/// The text names at most this many subjects of a finding. The JSON has all.
const SUBJECTS_MAX: usize = 8;

/// A kind of problem.
#[derive(Clone, Copy, Debug)]
pub(super) struct Check {
    /// Scripts may match this name.
    id: &'static str,
    is_error: bool,
    problem: &'static str,
    remedy: &'static str,
}

/// Defines a problem that affects clients or has reduced redundancy.
pub(super) const fn error(id: &'static str, problem: &'static str, remedy: &'static str) -> Check {
    Check { id, is_error: true, problem, remedy }
}

/// Defines a risk, or a state that may be intended.
pub(super) const fn warning(
    id: &'static str,
    problem: &'static str,
    remedy: &'static str,
) -> Check {
    Check { id, is_error: false, problem, remedy }
}

impl Check {
    const fn severity(&self) -> &'static str {
        if self.is_error { "error" } else { "warning" }
    }
}

const INCOMPLETE: Check = warning(
    "incomplete",
    "Some checks could not run.",
    "Fix the other problems first. A large cluster may need a higher --timeout, and a secured one a user with more rights.",
);

/// The failed checks, each with the subjects that it applies to.
#[derive(Default)]
pub(crate) struct Report {
    findings: Vec<(Check, Vec<String>)>,
    pub(super) cluster_id: Option<String>,
    pub(super) brokers: usize,
    pub(super) partitions: usize,
}

impl Report {
    /// Records that `subject` has a problem. Errors precede warnings. Otherwise the order is that
    /// of the checks, which puts causes before their effects.
    pub(super) fn add(&mut self, check: Check, subject: impl Display) {
        if let Some((_, subjects)) =
            self.findings.iter_mut().find(|(other, _)| other.id == check.id)
        {
            subjects.push(subject.to_string());
        } else {
            self.findings.push((check, vec![subject.to_string()]));
            self.findings.sort_by_key(|(check, _)| (!check.is_error, check.id == INCOMPLETE.id));
        }
    }

    /// Returns the result of a query, or reports that it is missing.
    pub(super) fn require<'a, T>(
        &mut self,
        query: impl Display,
        outcome: &'a Outcome<T>,
    ) -> Option<&'a T> {
        outcome
            .as_ref()
            .inspect_err(|error| self.add(INCOMPLETE, format_args!("{query}: {}", error.message())))
            .ok()
    }

    /// Returns the names of the errors, and with `is_strict` also of the warnings.
    pub(super) fn failed(&self, is_strict: bool) -> Vec<&'static str> {
        let checks = self.findings.iter().map(|(check, _)| check);
        checks.filter(|check| is_strict || check.is_error).map(|check| check.id).collect()
    }

    pub(crate) fn json(&self) -> Value {
        let findings = self.findings.iter().map(|(check, subjects)| {
            json!({
                "check": check.id,
                "severity": check.severity(),
                "problem": check.problem,
                "subjects": subjects,
                "remedy": check.remedy,
            })
        });
        json!({
            "healthy": self.failed(false).is_empty(),
            "cluster_id": self.cluster_id,
            "brokers": self.brokers,
            "partitions": self.partitions,
            "findings": findings.collect::<Value>(),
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
                check.severity().to_uppercase(),
                check.id,
                check.problem
            ));
            lines
                .extend(subjects.iter().take(SUBJECTS_MAX).map(|subject| format!("  - {subject}")));
            if subjects.len() > SUBJECTS_MAX {
                lines.push(format!(
                    "  - and {} more, which --json lists",
                    subjects.len() - SUBJECTS_MAX
                ));
            }
            lines.extend([format!("  What to do: {}", check.remedy), String::new()]);
        }

        let Self { brokers, partitions, .. } = self;
        let errors = self.failed(false).len();
        let warnings = self.findings.len() - errors;
        if let Some(id) = &self.cluster_id {
            lines.push(format!(
                "cluster {id}  brokers {brokers}  partitions {partitions}  errors {errors}  warnings {warnings}"
            ));
        }
        lines.iter().try_for_each(output::line)
    }
}
