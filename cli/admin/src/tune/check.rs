//! `millrace tune check` prints the findings of this host, or those of a cluster's running nodes.

use millrace_cli_base::error::CliError;
use millrace_cli_base::output::Output;
use millrace_host_checks::{Grade, LocatedFinding};
use millrace_status::report::{HostCheckReport, NodeReport};
use serde_json::json;

use super::target::Target;

/// The findings of one broker's host.
struct CheckedHost {
    node: Option<i32>,
    /// Says which directories and whose limits were checked.
    subject: String,
    directory_count: usize,
    checks: Vec<HostCheckReport>,
}

/// Prints the findings, including good ones with `all`, and fails if any is a warning or worse.
pub(super) fn run(target: &Target, all: bool, output: Output) -> Result<(), CliError> {
    let (hosts, hint) = if let Some(reports) = target.host_reports()? {
        let hint = "run `millrace tune plan` on a node's host to see the recommended changes";
        (reports.into_iter().map(of_node).collect(), Some(hint))
    } else {
        let (host, has_changes) = of_this_host(target)?;
        (
            vec![host],
            has_changes.then_some("run `millrace tune plan` to see the recommended changes"),
        )
    };
    print(&hosts, all, output)?;

    let checks = || hosts.iter().flat_map(|host| &host.checks);
    let is_harmless = |grade: &str| [Grade::Good.name(), Grade::Advice.name()].contains(&grade);
    let bad = checks().filter(|check| !is_harmless(&check.grade)).count();
    if bad == 0 {
        return Ok(());
    }

    let error = CliError::refused(format!("{bad} of {} checks need attention", checks().count()));
    Err(hint.into_iter().fold(error, CliError::hint))
}

fn of_node(report: NodeReport) -> CheckedHost {
    let directories = report.host.directories;
    CheckedHost {
        node: Some(report.node_id),
        subject: format!(
            "node {} checked {} and its own limits",
            report.node_id,
            directories.join(", ")
        ),
        directory_count: directories.len(),
        checks: report.host.checks,
    }
}

/// Checks this host, and returns also whether `tune plan` has any change for it.
fn of_this_host(target: &Target) -> Result<(CheckedHost, bool), CliError> {
    let broker = target.locate()?;
    let findings = broker.check()?;
    let has_changes = findings.iter().any(|located| !located.finding.changes.is_empty());

    let limits = match broker.pid {
        Some(pid) => format!("the limits of the broker's process {pid}"),
        None => "the limits of this shell, because it sees no broker running there; --bootstrap asks a running one".to_owned(),
    };
    let directories: Vec<_> =
        broker.directories.iter().map(|path| path.display().to_string()).collect();
    let host = CheckedHost {
        node: None,
        subject: format!("checked {} and {limits}", directories.join(", ")),
        directory_count: directories.len(),
        checks: findings.into_iter().map(LocatedFinding::into_report).collect(),
    };
    Ok((host, has_changes))
}

fn print(hosts: &[CheckedHost], all: bool, output: Output) -> Result<(), CliError> {
    let has_nodes = hosts.iter().any(|host| host.node.is_some());
    let has_directories = output.is_json() || hosts.iter().any(|host| host.directory_count > 1);
    let mut names = Vec::from_iter(has_nodes.then_some("node"));
    names.extend(["name", "grade", "found", "wanted", "who", "why"]);
    names.extend(has_directories.then_some("directories"));

    let mut rows = Vec::new();
    for host in hosts {
        for check in host.checks.iter().filter(|check| all || check.grade != Grade::Good.name()) {
            let HostCheckReport { name, grade, found, wanted, who, why, directories } = check;
            let mut row = Vec::from_iter(host.node.map(|node| json!(node)));
            row.extend([name, grade, found, wanted, who, why].map(|text| json!(text)));
            if !output.is_json() && directories.len() == host.directory_count {
                row.extend(has_directories.then(|| json!("all")));
            } else {
                row.push(json!(directories));
            }
            rows.push(row);
        }
    }

    let count: usize = hosts.iter().map(|host| host.checks.len()).sum();
    output.rows(&names, rows, &format!("no problems were found in {count} checks"))?;
    hosts.iter().try_for_each(|host| output.note(&host.subject))
}
