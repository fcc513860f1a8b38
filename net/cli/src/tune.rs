//! `millrace tune`: what this host does to a log broker, what would help, and the way back.

mod probe;
mod search;

use std::io::{IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use indicatif::ProgressBar;
use millrace_tuning::{
    Applied, Change, Estimate, Finding, Form, Grade, Host, JournalError, Plan, Verified, Workload,
    apply, broker_cost, check_here, existing, rollback, verify,
};
use serde_json::{Value, json};

use super::error::CliError;
use super::output::{self, Output};

/// Why something is in a plan that no check asked for.
const TRIED: &str = "you want to know";

/// Looks at the host and changes it.
#[derive(Debug, Subcommand)]
pub enum Tune {
    /// Says what is in the broker's way here. Status 1 if there are warnings or faults.
    Check {
        #[command(flatten)]
        place: Place,
        /// Tell what is good as well.
        #[arg(long)]
        all: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Measures disk, memory and wake-ups, and leaves the result for the broker's next start.
    Probe {
        #[command(flatten)]
        place: Place,
        /// About how long the disk is measured.
        #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
        seconds: u64,
        /// Measures the way to this broker, too: any of Kafka's protocol, at a PLAINTEXT listener.
        #[arg(long, value_name = "HOST:PORT")]
        peer: Option<String>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Finds the broker's settings for a workload, with brokers of its own, and prints them as properties.
    Search {
        #[command(flatten)]
        place: Place,
        /// What producers and consumers do: partitions, batch.bytes, record.bytes, consumers, reads, acks, rate.
        /// Or what `millrace-bench record` wrote, or a name that `millrace-bench workloads` lists.
        #[arg(long, value_name = "FILE")]
        workload: PathBuf,
        #[command(flatten)]
        effort: search::Effort,
    },
    /// Shows what `apply` would change, and why.
    Plan {
        #[command(flatten)]
        place: Place,
        /// How it is written: for people, or for where it is to be kept.
        #[arg(long, value_enum, default_value_t = Format::Table)]
        format: Format,
    },
    /// Makes the changes, until the next start of the machine. `rollback` takes them back.
    Apply {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        journal: Journal,
        /// Do not ask.
        #[arg(long)]
        yes: bool,
    },
    /// Measures what each change brings, with a broker of its own, and keeps those that help.
    Verify {
        #[command(flatten)]
        place: Place,
        #[command(flatten)]
        journal: Journal,
        /// How often each is measured with and without; twice as often if it looks like a gain.
        #[arg(long, value_name = "N", default_value_t = 12)]
        pairs: usize,
        /// Also try this value of a kernel parameter, NAME=VALUE; may be repeated.
        #[arg(long = "try", value_name = "NAME=VALUE", value_parser = super::key_value)]
        tries: Vec<(String, String)>,
        /// Do not ask.
        #[arg(long)]
        yes: bool,
    },
    /// Puts back what `apply` and `verify` found.
    Rollback {
        #[command(flatten)]
        journal: Journal,
    },
}

/// Whose disk is looked at.
#[derive(Clone, Debug, Args)]
pub struct Place {
    /// Where the broker's data lies, or will lie.
    #[arg(long, value_name = "DIR", default_value = "data")]
    data_dir: PathBuf,
}

/// Where is written down what was there.
#[derive(Clone, Debug, Args)]
pub struct Journal {
    /// The file with what was there before.
    #[arg(long, value_name = "FILE", default_value = "/var/lib/millrace/tuning.json")]
    journal: PathBuf,
}

/// How a plan is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// With the reasons.
    Table,
    /// A shell script.
    Script,
    /// For /etc/sysctl.d.
    Sysctl,
    /// For /etc/tmpfiles.d.
    Tmpfiles,
    /// A drop-in for the broker's unit.
    Systemd,
}

impl Tune {
    /// Does what is asked.
    pub(crate) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Check { place, all, json } => {
                print_applied(&place.look()?, all, Output::new(json))
            }
            Self::Probe { place, seconds, peer, json } => {
                probe::run(&place.data_dir, seconds, peer.as_deref(), Output::new(json))
            }
            Self::Search { place, workload, effort } => {
                search::run(&workload, effort, &place.there()?)
            }
            Self::Plan { place, format } => {
                let plan = Plan::of(&place.look()?);
                let form = match format {
                    Format::Table => return show(&plan),
                    Format::Script => Form::Script,
                    Format::Sysctl => Form::Sysctl,
                    Format::Tmpfiles => Form::Tmpfiles,
                    Format::Systemd => Form::Systemd,
                };
                output::raw(plan.written(form).as_bytes())
            }
            Self::Apply { place, journal, yes } => {
                let plan = Plan::of(&place.look()?);
                show(&plan)?;
                let is_write = |change: &Change| matches!(change, Change::Write { .. });
                let changes = plan.changes.into_iter().map(|(change, _)| change);
                let changes: Vec<Change> = changes.filter(is_write).collect();
                if changes.is_empty() || !(yes || is_wanted()?) {
                    return Ok(());
                }
                let path = &journal.journal;
                let applied = apply(&Host::here(), &changes, path);
                report(&applied.map_err(|error| journal_error(path, &error))?)?;
                output::line(&format!(
                    "what was there is in {}; `millrace tune rollback` puts it back, and so does a \
                     restart of the machine. To keep the changes: `millrace tune plan --format sysctl`",
                    path.display()
                ))
            }
            Self::Verify { place, journal, pairs, tries, yes } => {
                let mut plan = Plan::of(&place.look()?);
                let tries = tries.iter().map(|(name, value)| (Change::sysctl(name, value), TRIED));
                plan.changes.extend(tries);
                plan.changes.retain(|(change, _)| matches!(change, Change::Write { .. }));
                show(&plan)?;
                if plan.changes.is_empty() || !(yes || is_wanted()?) {
                    return Ok(());
                }
                let changes = plan.changes.into_iter().map(|(change, _)| change);
                prove(&place.there()?, &changes.collect::<Vec<_>>(), &journal.journal, pairs)
            }
            Self::Rollback { journal } => {
                let path = &journal.journal;
                let undone = rollback(&Host::here(), path);
                let undone = undone.map_err(|error| journal_error(path, &error))?;
                if undone.is_empty() {
                    return output::line("nothing to put back");
                }
                report(&undone)
            }
        }
    }
}

impl Place {
    /// The folder, or where it will lie once it is made: the first one above it that is there.
    fn there(&self) -> Result<PathBuf, CliError> {
        existing(&self.data_dir).map_err(|error| self.refused(&error))
    }

    fn look(&self) -> Result<Vec<Finding>, CliError> {
        check_here(&self.data_dir).map_err(|error| self.refused(&error))
    }

    fn refused(&self, error: &std::io::Error) -> CliError {
        CliError::usage(format!("--data-dir {}: {error}", self.data_dir.display()))
    }
}

fn print_applied(findings: &[Finding], all: bool, output: Output) -> Result<(), CliError> {
    let shown = findings.iter().filter(|finding| all || finding.grade > Grade::Good);
    let rows = shown.map(|finding| {
        let Finding { name, grade, found, wanted, why, who, .. } = finding;
        [*name, grade.name(), found, wanted, who.name(), why].map(Value::from).to_vec()
    });
    let names = ["name", "grade", "found", "wanted", "who", "why"];
    let note = format!("nothing is in the way: {} things were looked at", findings.len());
    output.rows(&names, rows.collect(), &note)?;
    let bad = findings.iter().filter(|finding| finding.grade >= Grade::Warning).count();
    if bad == 0 {
        return Ok(());
    }
    let has_changes = findings.iter().any(|finding| !finding.changes.is_empty());
    let error = CliError::refused(format!("{bad} of {} need somebody's care", findings.len()));
    Err(if has_changes { error.hint("`millrace tune plan` shows what would help") } else { error })
}

fn show(plan: &Plan) -> Result<(), CliError> {
    let host = Host::here();
    let rows = plan.changes.iter().map(|(change, why)| match change {
        Change::Write { path, value, .. } => {
            vec![json!(path), json!(host.choice(path)), json!(value), json!(why)]
        }
        Change::Unit { key, value } => {
            vec![json!(format!("{key} in the unit")), Value::Null, json!(value), json!(why)]
        }
    });
    let names = ["what", "from", "to", "why"];
    Output::new(false).rows(&names, rows.collect(), "nothing to change")
}

/// Measures and tells.
fn prove(
    directory: &Path,
    changes: &[Change],
    journal: &Path,
    pairs: usize,
) -> Result<(), CliError> {
    let failed = |error: &dyn std::fmt::Display| {
        CliError::refused(error.to_string())
            .hint("`millrace tune rollback` puts back what was there")
    };
    let program = std::env::current_exe().map_err(|error| failed(&error))?;
    let bar = ProgressBar::new((changes.len() * (1 + 2 * pairs)) as u64);
    let measure = || broker_cost(&program, directory, &[], Workload::default());
    let reported = || {
        // What looks like a gain is measured a second time.
        if bar.length() == Some(bar.position()) {
            bar.inc_length(2 * pairs as u64);
        }
        bar.inc(1);
    };
    let verified = verify(&Host::here(), changes, journal, pairs, measure, reported);
    bar.finish_and_clear();
    let (verified, refused) = verified.map_err(|error| failed(&format!("{error:#}")))?;
    let ratio = |it: Estimate| json!(format!("{:.2} ({:.2} - {:.2})", it.median, it.low, it.high));
    let rows = verified.iter().map(|it| {
        let Verified { path, from, to, cpu, wall, verdict } = it;
        vec![json!(path), json!(from), json!(to), ratio(*cpu), ratio(*wall), json!(verdict.name())]
    });
    let names = ["what", "from", "to", "cpu_time_after/before", "time_after/before", "verdict"];
    Output::new(false).rows(&names, rows.collect(), "nothing was measured")?;
    report(&refused)
}

fn report(applied: &[Applied]) -> Result<(), CliError> {
    for Applied { path, value, refused } in applied {
        match refused {
            None => output::line(&format!("{path}: {value}"))?,
            Some(why) => output::warn(&format!("{path}: {why}")),
        }
    }
    let refused = applied.iter().filter(|it| it.refused.is_some()).count();
    if refused == 0 {
        return Ok(());
    }
    let error = CliError::refused(format!("{refused} of {} could not be set", applied.len()));
    Err(error.hint("it takes root, outside of containers"))
}

fn is_wanted() -> Result<bool, CliError> {
    let input = std::io::stdin();
    if !input.is_terminal() {
        return Err(CliError::usage("nobody can be asked here").hint("--yes makes the changes"));
    }
    let mut out = std::io::stdout().lock();
    let requested = write!(out, "make these changes? [y/N] ").and_then(|()| out.flush());
    requested.map_err(|error| CliError::output(&error))?;
    let mut response = String::new();
    input.read_line(&mut response).map_err(|error| CliError::usage(error.to_string()))?;
    Ok(["y", "yes"].contains(&response.trim().to_lowercase().as_str()))
}

fn journal_error(path: &Path, error: &JournalError) -> CliError {
    CliError::refused(format!("{}: {error}; nothing was changed", path.display()))
        .hint("--journal FILE names another place")
}
