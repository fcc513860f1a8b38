//! The `budgets` command, which counts the cost of requests and checks it against a file.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum as _};
use millrace_bench::report::{figures_table, read_json};
use millrace_bench::server::{Placement, Spec};
use millrace_bench::suites::{Case, Costs, cost_figures, costs, over_budget};

use crate::{PlacementArgs, print_line};

#[derive(Args)]
pub(crate) struct BudgetsArgs {
    /// The cases to measure [default: all].
    #[arg(long, value_delimiter = ',')]
    cases: Vec<Case>,
    /// Fail if a count is more than 3% above that in this file, which --json wrote.
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
    /// Save a callgrind profile of each case in this directory.
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
    /// The broker executable, with symbols [default: the one next to this program].
    #[arg(long)]
    millrace: Option<PathBuf>,
    /// Broker settings, as `key=value`.
    #[arg(long)]
    set: Vec<String>,
    #[command(flatten)]
    placement: PlacementArgs,
}

pub(crate) fn budgets_command(args: &BudgetsArgs) -> Result<()> {
    let budgets = args.check.as_deref().map(read_json::<Costs>);
    let budgets = budgets.transpose()?;

    let adjacent = std::env::current_exe()?.with_file_name("millrace");
    let spec = Spec::Millrace {
        program: args.millrace.clone().unwrap_or(adjacent),
        backend: "epoll".to_owned(),
        shards: 1,
        set: args.set.clone(),
    };

    // The brokers inherit this thread's CPU, so they never run at the same time as their client.
    let placement = Placement { server_cpu: None, ..args.placement.placement()? };
    let cases = if args.cases.is_empty() { Case::value_variants() } else { &args.cases };
    let costs = costs(&spec, cases, &placement, args.profiles.as_deref())?;
    print_line(&figures_table(&cost_figures(&costs)))?;

    if let Some(path) = &args.placement.json {
        std::fs::write(path, serde_json::to_string_pretty(&costs)? + "\n")
            .with_context(|| format!("cannot write {}", path.display()))?;
    }

    let messages = budgets.map_or_else(Vec::new, |budgets| over_budget(&costs, &budgets));
    ensure!(messages.is_empty(), "the budgets are exceeded:\n{}", messages.join("\n"));
    Ok(())
}
