//! `millrace tune` checks the host, applies changes that help a broker, rolls them back, and finds a bottleneck.

mod bottleneck;
mod check;
mod probe;
mod search;
mod target;

use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use indicatif::ProgressBar;
use millrace_cli_base::error::CliError;
use millrace_cli_base::examples;
use millrace_cli_base::output::{self, Output};
use millrace_host::Host;
use millrace_host_checks::Change;
use millrace_text::units::Unit;
use millrace_tuning::{
    Applied, Estimate, Form, JournalError, Plan, Verified, Workload, apply, broker_cost, rollback,
    verify,
};
use serde_json::{Value, json};
use target::Target;

/// The plan shows this reason for a change that no check proposed.
const TRIED: &str = "requested with --try";
/// The default journal, in a directory that belongs to root.
const JOURNAL: &str = "/var/lib/millrace-tuning/tuning.json";
/// The default journal of earlier versions, in the directory of the service user.
const EARLIER_JOURNAL: &str = "/var/lib/millrace/tuning.json";

#[derive(Debug, Subcommand)]
pub enum Tune {
    /// Check the host for settings that hurt a broker. Exits with status 1 on warnings or faults.
    #[command(after_help = examples![
"tune check --all",
"tune check -b 127.0.0.1:9092    let each running node check its own host",
"tune check --config server.properties",
])]
    Check {
        #[command(flatten)]
        target: Target,
        /// Also show the checks that pass.
        #[arg(long)]
        all: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Watch a running cluster, and name its bottleneck and the change that would help.
    Bottleneck(bottleneck::Options),
    /// Measure the disk, memory and thread wake-ups, and save the result for the broker's next
    /// start.
    #[command(after_help = examples!["tune probe", "tune probe --data-dir /var/lib/millrace"])]
    Probe {
        #[command(flatten)]
        target: Target,
        /// The approximate duration of the disk measurement.
        #[arg(long, value_name = "N", default_value_t = 5, value_parser = Unit::SECONDS.within::<u64>(1..=3600))]
        seconds: u64,
        /// Also measure the round-trip time to this PLAINTEXT listener of any Kafka-compatible
        /// broker.
        #[arg(long, value_name = "HOST:PORT")]
        peer: Option<String>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Search for the best broker settings for a workload with temporary brokers, and print them as
    /// properties.
    #[command(after_help = examples!["tune search --workload workload.properties"])]
    Search {
        #[command(flatten)]
        target: Target,
        /// A workload file (partitions, batch.bytes, record.bytes, consumers, reads, acks, rate), a
        /// recording from `millrace-bench record`, or a name from `millrace-bench workloads`.
        #[arg(long, value_name = "FILE")]
        workload: PathBuf,
        #[command(flatten)]
        effort: search::Effort,
    },
    /// Show what `apply` would change, and why.
    #[command(after_help = examples!["tune plan --format sysctl"])]
    Plan {
        #[command(flatten)]
        target: Target,
        /// The output format.
        #[arg(long, value_enum, default_value_t = Format::Table)]
        format: Format,
    },
    /// Apply the changes until the next reboot or `rollback`.
    #[command(after_help = examples!["tune apply", "tune apply --config server.properties"])]
    Apply {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        journal: Journal,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Measure the effect of each change with a temporary broker, and keep the changes that help.
    #[command(after_help = examples!["tune verify", "tune verify --config server.properties"])]
    Verify {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        journal: Journal,
        /// The number of runs with and without each change; doubled for a change that appears to
        /// help.
        #[arg(long, value_name = "N", default_value_t = 12)]
        pairs: usize,
        /// Also try this value of a kernel parameter; may be repeated.
        #[arg(long = "try", value_name = "NAME=VALUE", value_parser = millrace_cli_base::key_value)]
        tries: Vec<(String, String)>,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
    },
    /// Restore the values that `apply` and `verify` changed.
    #[command(after_help = examples!["tune rollback"])]
    Rollback {
        #[command(flatten)]
        journal: Journal,
    },
}

#[derive(Clone, Debug, Args)]
pub struct Journal {
    /// The file that records the original values for `rollback`.
    #[arg(long, value_name = "FILE", default_value = JOURNAL)]
    journal: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// A table with the reason for each change.
    Table,
    /// A shell script.
    Script,
    /// A file for /etc/sysctl.d.
    Sysctl,
    /// A file for /etc/tmpfiles.d.
    Tmpfiles,
    /// A drop-in for the broker's systemd unit.
    Systemd,
}

impl Tune {
    pub(crate) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Check { target, all, json } => check::run(&target, all, Output::new(json)),
            Self::Bottleneck(options) => options.run(),
            Self::Probe { target, seconds, peer, json } => probe::run(
                &target.locate()?.directories,
                seconds,
                peer.as_deref(),
                Output::new(json),
            ),
            Self::Search { target, workload, effort } => {
                search::run(&workload, effort, &target.locate()?.existing_dir()?)
            }
            Self::Plan { target, format } => {
                let plan = target.locate()?.plan()?;
                let form = match format {
                    Format::Table => return show(&plan),
                    Format::Script => Form::Script,
                    Format::Sysctl => Form::Sysctl,
                    Format::Tmpfiles => Form::Tmpfiles,
                    Format::Systemd => Form::Systemd,
                };
                output::raw(plan.render(form).as_bytes())
            }
            Self::Apply { target, journal, yes } => run_apply(&target, &journal.journal, yes),
            Self::Verify { target, journal, pairs, tries, yes } => {
                run_verify(&target, &journal.journal, pairs, &tries, yes)
            }
            Self::Rollback { journal } => run_rollback(&journal.journal),
        }
    }
}

fn run_apply(target: &Target, journal: &Path, is_confirmed: bool) -> Result<(), CliError> {
    let plan = target.locate()?.plan()?;
    show(&plan)?;
    let mut changes: Vec<_> = plan.changes.into_iter().map(|(change, _)| change).collect();
    // Settings of the systemd unit are only shown, because they cannot be applied at run time.
    changes.retain(|change| matches!(change, Change::Write { .. }));
    if changes.is_empty() || !(is_confirmed || confirm()?) {
        return Ok(());
    }

    let applied = apply(&Host::here(), &changes, journal);
    report(&applied.map_err(|error| journal_error(journal, &error))?)?;
    output::line(&format!(
        "the original values are saved in {}; `millrace tune rollback` or a reboot restores them. \
         To make the changes permanent, see `millrace tune plan --format sysctl`",
        journal.display()
    ))
}

/// Measures the recommended changes and the kernel parameters in `tries`, each with `pairs` pairs
/// of runs. It leaves out settings of the systemd unit, which cannot change at run time.
fn run_verify(
    target: &Target,
    journal: &Path,
    pairs: usize,
    tries: &[(String, String)],
    is_confirmed: bool,
) -> Result<(), CliError> {
    let broker = target.locate()?;
    let mut plan = broker.plan()?;
    plan.changes.extend(tries.iter().map(|(name, value)| (Change::sysctl(name, value), TRIED)));
    plan.changes.retain(|(change, _)| matches!(change, Change::Write { .. }));
    show(&plan)?;
    if plan.changes.is_empty() || !(is_confirmed || confirm()?) {
        return Ok(());
    }

    let changes: Vec<_> = plan.changes.into_iter().map(|(change, _)| change).collect();
    measure_changes(&broker.existing_dir()?, &changes, journal, pairs)
}

fn run_rollback(journal: &Path) -> Result<(), CliError> {
    // The earlier journal has the older values, so it comes last.
    let earlier = (journal == Path::new(JOURNAL)).then_some(Path::new(EARLIER_JOURNAL));
    let mut count = 0;
    for path in std::iter::once(journal).chain(earlier) {
        let undone = rollback(&Host::here(), path).map_err(|error| journal_error(path, &error))?;
        report(&undone)?;
        count += undone.len();
    }

    if count == 0 {
        return output::line("nothing to roll back");
    }
    Ok(())
}

fn show(plan: &Plan) -> Result<(), CliError> {
    let host = Host::here();
    let rows = plan.changes.iter().map(|(change, reason)| match change {
        Change::Write { path, value, .. } => {
            vec![json!(path), json!(host.choice(path)), json!(value), json!(reason)]
        }
        Change::Unit { key, value } => {
            vec![
                json!(format!("{key} in the systemd unit")),
                Value::Null,
                json!(value),
                json!(reason),
            ]
        }
    });
    let names = ["what", "from", "to", "why"];
    Output::TEXT.rows(&names, rows.collect(), "nothing to change")
}

/// Measures each change, leaves those that help in effect, and prints the results.
fn measure_changes(
    directory: &Path,
    changes: &[Change],
    journal: &Path,
    pairs: usize,
) -> Result<(), CliError> {
    let failed = |error: &dyn std::fmt::Display| {
        CliError::refused(error.to_string())
            .hint("run `millrace tune rollback` to restore the original values")
    };

    let program = std::env::current_exe().map_err(|error| failed(&error))?;
    // Each change has one warm-up run, and two runs for each pair.
    let bar = ProgressBar::new((changes.len() * (1 + 2 * pairs)) as u64);
    let measure = || broker_cost(&program, directory, &[], Workload::default());
    let on_progress = || {
        // An apparent gain is measured a second time, which extends the bar.
        if bar.length() == Some(bar.position()) {
            bar.inc_length(2 * pairs as u64);
        }
        bar.inc(1);
    };
    let verified = verify(&Host::here(), changes, journal, pairs, measure, on_progress);
    bar.finish_and_clear();
    let (verified, refused) = verified.map_err(|error| failed(&format!("{error:#}")))?;

    let ratio = |ratio: Estimate| {
        json!(format!("{:.2} ({:.2} - {:.2})", ratio.median, ratio.low, ratio.high))
    };
    let rows = verified.iter().map(|change| {
        let Verified { path, from, to, cpu, wall, verdict } = change;
        vec![json!(path), json!(from), json!(to), ratio(*cpu), ratio(*wall), json!(verdict.name())]
    });
    let names = ["what", "from", "to", "cpu_time_after/before", "time_after/before", "verdict"];
    Output::TEXT.rows(&names, rows.collect(), "nothing was measured")?;
    report(&refused)
}

/// Prints the result of each change, and fails if any was refused.
fn report(applied: &[Applied]) -> Result<(), CliError> {
    for Applied { path, value, refused } in applied {
        match refused {
            None => output::line(&format!("{path}: {value}"))?,
            Some(reason) => output::warn(&format!("{path}: {reason}")),
        }
    }

    let refused = applied.iter().filter(|change| change.refused.is_some()).count();
    if refused == 0 {
        return Ok(());
    }
    let error =
        CliError::refused(format!("{refused} of {} settings could not be changed", applied.len()));
    Err(error.hint("run the command as root on the host, not in a container"))
}

fn confirm() -> Result<bool, CliError> {
    let input = std::io::stdin();
    if !input.is_terminal() {
        return Err(CliError::usage(
            "cannot ask for confirmation: standard input is not a terminal",
        )
        .hint("use --yes to apply the changes"));
    }

    let mut out = std::io::stdout().lock();
    let prompted = write!(out, "apply these changes? [y/N] ").and_then(|()| out.flush());
    prompted.map_err(|error| CliError::output(&error))?;

    let mut response = String::new();
    input.read_line(&mut response).map_err(|error| CliError::usage(error.to_string()))?;
    Ok(["y", "yes"].contains(&response.trim().to_lowercase().as_str()))
}

fn journal_error(path: &Path, error: &JournalError) -> CliError {
    let hint = match error {
        JournalError::Untrusted => {
            "remove it; to use its values, copy it as root with mode 0600, check the copy, and \
             pass that to --journal"
        }
        JournalError::Io(_) | JournalError::Damaged(_) | JournalError::Exposed(_) => {
            "use --journal FILE to choose another location"
        }
    };
    CliError::refused(format!("{}: {error}; nothing was changed", path.display())).hint(hint)
}
