//! Arranges the help. `-h` shows the main commands and the common flags, and `--help` adds the rest.

use clap::{Arg, Command};

/// The main commands and their examples.
const MAIN: [(&str, &[&str]); 6] = [
    (
        "run",
        &[
            "-b localhost:9092 --rate 50MB --html report.html",
            "--profile staging --payload-file app.log --codec lz4",
            "-b millrace --workload orders.yaml --duration 60",
        ],
    ),
    (
        "max",
        &[
            "-b localhost:9092 --p99 20",
            "--profile staging --workload logs --json max.json",
            "-b millrace,kafka --workload logs --html max.html",
        ],
    ),
    (
        "compare",
        &[
            "-b millrace -b kafka --workload json-lz4 --json report.json",
            "--profile old --profile new --workload latency,logs --runs 6",
            "-b millrace -b script@peer.sh --workload iggy",
        ],
    ),
    (
        "table",
        &[
            "-b millrace,kafka --json table.json",
            "--sustained --memory 8GiB --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --generators load1,load2",
            "-b kafka --replicas 3 --workload peak --json table.json --merge",
        ],
    ),
    ("workloads", &["", "iggy orders.yaml"]),
    ("plot", &["report.json --out charts"]),
];

/// The flags that `-h` shows for the main commands, in this order.
const COMMON: [&str; 25] = [
    "bootstrap",
    "target",
    "profile",
    "command-config",
    "workload",
    "payload-file",
    "client",
    "rate",
    "p99",
    "duration",
    "runs",
    "partitions",
    "replicas",
    "producers",
    "consumers",
    "record-size",
    "codec",
    "acks",
    "sustained",
    "hosts",
    "generators",
    "json",
    "html",
    "merge",
    "out",
];

/// Gives a specialized command's flag the name that it has in the main commands, as an alias.
fn with_common_name(flag: Arg) -> Arg {
    match flag.get_long() {
        Some("pairs" | "repeats" | "rounds") => flag.visible_alias("runs"),
        Some("seconds") => flag.visible_alias("duration"),
        _ => flag,
    }
}

/// Sorts a flag by its position in [`COMMON`]. Other flags come last, and only in `--help`.
fn common_first(flag: Arg) -> Arg {
    // Positional arguments are always shown.
    let Some(name) = flag.get_long() else { return flag };
    match COMMON.iter().position(|common| *common == name) {
        Some(index) => flag.display_order(index),
        None => flag.display_order(COMMON.len()).hide_short_help(true),
    }
}

fn example(command: &str, arguments: &str) -> String {
    format!("  millrace-bench {command} {arguments}").trim_end().to_owned()
}

/// Adds the examples, and moves the specialized commands to a list that only `--help` shows.
pub(crate) fn arrange(program: Command) -> Command {
    let mut specialized = Vec::new();
    let program = program.mut_subcommands(|command| {
        if let Some((name, examples)) = MAIN.iter().find(|(name, _)| *name == command.get_name()) {
            let examples: Vec<_> = examples.iter().map(|words| example(name, words)).collect();
            return command
                .mut_args(common_first)
                .after_help(format!("Examples:\n{}", examples.join("\n")));
        }

        if !command.is_hide_set()
            && let Some(about) = command.get_about()
        {
            specialized.push(format!("  {:<14} {about}", command.get_name()));
        }
        command.hide(true).mut_args(with_common_name)
    });

    let examples = MAIN.map(|(name, examples)| example(name, examples[0])).join("\n");
    program
        .help_template(format!(
            "{{about}}\n\n{{usage-heading}} {{usage}}\n\nExamples:\n{examples}\n\n\
             Options:\n{{options}}\n\nCommands:\n{{subcommands}}{{after-help}}"
        ))
        .after_long_help(format!(
            "The remaining commands are specialized. Most of them measure one part of Millrace.\n{}",
            specialized.join("\n")
        ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_flags_are_consistent_and_every_example_parses() {
        let program = arrange(crate::Cli::command());
        program.clone().debug_assert();

        for (name, examples) in MAIN {
            for arguments in examples {
                // The parser opens a payload file.
                let line = example(name, arguments).replace("app.log", "Cargo.toml");
                program.clone().try_get_matches_from(line.split_whitespace()).expect(&line);
            }
        }
    }
}
