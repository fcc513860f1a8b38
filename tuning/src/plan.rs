//! Formats the recommended changes as a script or as configuration files.

use std::fmt::Write as _;

use millrace_host_checks::{Change, Finding};

/// The output format of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// A shell script whose changes last until the next reboot.
    Script,
    /// A file for `/etc/sysctl.d`.
    Sysctl,
    /// A file for `/etc/tmpfiles.d`, with the changes that are not sysctls.
    Tmpfiles,
    /// A drop-in for the broker's systemd unit.
    Systemd,
}

/// The changes that the findings recommend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Each change with its reason.
    pub changes: Vec<(Change, &'static str)>,
}

impl Plan {
    /// Collects the changes of all findings. If two set the same file, the later one wins, because
    /// the checks that use measurements run last.
    pub fn of(findings: &[Finding]) -> Self {
        let changes = findings.iter().flat_map(|finding| {
            finding.changes.iter().map(move |change| (change.clone(), finding.reason))
        });
        // The changes are visited in reverse, so the first one seen for a path is its last.
        let mut paths = std::collections::BTreeSet::new();
        let is_last = |(change, _): &(Change, _)| match change {
            Change::Write { path, .. } => paths.insert(path.clone()),
            Change::Unit { .. } => true,
        };
        let mut changes: Vec<_> = changes.rev().filter(is_last).collect();
        changes.reverse();
        Self { changes }
    }

    /// Returns the changes that `form` can express, each preceded by its reason.
    pub fn render(&self, form: Form) -> String {
        let mut text = match form {
            Form::Script => "#!/bin/sh\nset -e\n".to_owned(),
            Form::Systemd => "[Service]\n".to_owned(),
            Form::Sysctl | Form::Tmpfiles => String::new(),
        };

        let mut last_reason = "";
        for (change, reason) in &self.changes {
            let Some(line) = line(change, form) else { continue };
            if last_reason != *reason {
                let _ = writeln!(text, "# {reason}");
                last_reason = reason;
            }
            let _ = writeln!(text, "{line}");
        }
        text
    }
}

/// Formats a change, or returns `None` if it belongs in another form.
fn line(change: &Change, form: Form) -> Option<String> {
    let parameter = |path: &str| Some(path.strip_prefix("/proc/sys/")?.replace('/', "."));
    match (change, form) {
        (Change::Write { path, value, .. }, Form::Script) => {
            Some(format!("echo '{value}' > {path}"))
        }
        (Change::Write { path, value, .. }, Form::Sysctl) => {
            parameter(path).map(|name| format!("{name} = {value}"))
        }
        (Change::Write { path, value, .. }, Form::Tmpfiles) => match parameter(path) {
            Some(_) => None,
            None => Some(format!("w {path} - - - - {value}")),
        },
        (Change::Unit { key, value }, Form::Systemd) => Some(format!("{key}={value}")),
        (Change::Write { .. }, Form::Systemd) | (Change::Unit { .. }, _) => None,
    }
}
