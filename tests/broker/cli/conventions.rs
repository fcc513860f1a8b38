//! What scripts and users may expect of every command: examples, `--json` and exit statuses.

use std::process::Command;

use clap::CommandFactory;
use millrace_cli::Arguments;

use super::broker::{CliBroker, start_closing_server, text};
use crate::support::millrace;

/// These commands run a broker, are interactive, or print a file for another program.
const WITHOUT_JSON: [&str; 11] = [
    "serve",
    "dev",
    "cluster join",
    "cluster recover",
    "certs make",
    "completion",
    "tune search",
    "tune plan",
    "tune apply",
    "tune verify",
    "tune rollback",
];

/// Returns the commands without subcommands, each with its full name.
pub(super) fn leaves<'a>(
    command: &'a clap::Command,
    path: &str,
) -> Vec<(String, &'a clap::Command)> {
    if !command.has_subcommands() {
        return vec![(path.trim().to_owned(), command)];
    }
    command
        .get_subcommands()
        .filter(|child| child.get_name() != "help")
        .flat_map(|child| leaves(child, &format!("{path} {}", child.get_name())))
        .collect()
}

/// Returns the arguments of each example, without comments and redirections.
fn examples(command: &clap::Command) -> Vec<Vec<String>> {
    let help = command.get_after_help().map_or_default(ToString::to_string).replace("\\\n", "");
    help.lines().filter(|line| line.starts_with("  ")).filter_map(example_arguments).collect()
}

/// Splits the `millrace` command in a line of help text into arguments, as a shell would.
fn example_arguments(line: &str) -> Option<Vec<String>> {
    let (_, command) = line.split_once("millrace ")?;
    let without_comment = command.split("  ").next()?;
    let without_redirection = without_comment.split(['<', '>']).next()?;

    let mut arguments = Vec::new();
    for (index, part) in without_redirection.split('\'').enumerate() {
        let is_quoted = index % 2 == 1;
        if is_quoted {
            arguments.push(part.to_owned());
        } else {
            arguments.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    Some(arguments)
}

#[test]
fn every_command_has_valid_examples_json_and_the_documented_exit_statuses() {
    let closing = start_closing_server().to_string();
    let mut root = Arguments::command();
    let directory = tempfile::tempdir().unwrap();
    root.build();
    let mut parser = root.clone();
    let manual = include_str!("../../../docs/CLI.md");

    for (name, command) in leaves(&root, "") {
        let has = |flag| command.get_arguments().any(|argument| argument.get_long() == Some(flag));
        assert!(has("json") || WITHOUT_JSON.contains(&&*name), "{name} lacks --json");

        let mut examples = examples(command);
        for arguments in &examples {
            let parsed = parser
                .try_get_matches_from_mut([&["millrace".to_owned()], &arguments[..]].concat());
            parsed.unwrap_or_else(|error| panic!("{arguments:?}: {error}"));
        }
        examples.retain(|arguments| arguments.join(" ").starts_with(&name));
        assert!(!examples.is_empty(), "{name} has no example");
        assert!(manual.contains(&format!("`{}", examples[0][0])), "the manual lacks {name}");

        // Only the commands that connect to a broker have this flag.
        if !has("profile") {
            continue;
        }
        // Status 3 means that no broker is reachable, and 2 that the input is invalid.
        for (flags, status) in [(["-b", &closing], 3), (["--profile", "missing"], 2)] {
            let mut program = millrace();
            program.env_clear().env("HOME", directory.path()).current_dir(directory.path());
            program.args(&examples[0]).args(flags).args(has("json").then_some("--json"));
            let output = program.output().unwrap();
            let stdout = text(&output.stdout);
            let stderr = text(&output.stderr);
            assert_eq!(output.status.code(), Some(status), "{name}: {stderr}");
            assert!(stderr.contains("error: "), "{name}: {stderr}");
            assert!(
                stdout.is_empty() || stdout.parse::<serde_json::Value>().is_ok(),
                "{name}: {stdout}"
            );
        }
    }
}

#[test]
fn a_bundle_on_standard_output_is_only_the_archive() {
    let broker = CliBroker::start();
    let output = broker.run(&["bundle", "--output", "-", "--timeout", "1m"], b"");
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, output.stdout).unwrap();

    let listed = Command::new("tar").arg("-tzf").arg(file.path()).output().unwrap();

    assert!(output.status.success() && listed.status.success(), "{}", text(&listed.stderr));
    assert!(text(&listed.stdout).contains("/manifest.json"));
    broker.fails("bundle --output - --json", 2, "omit --json");
}

#[test]
fn bad_input_is_explained_and_changes_nothing() {
    let broker = CliBroker::with_authorizer();
    broker.query("topic create t -p 2");
    broker.ok(&["produce", "t", "-p", "0"], b"1\n2\n3\n");
    let state = || {
        // The retention is a forecast, which appears only after a while.
        let mut topics = broker.query("topic describe t");
        topics[0]["retention"].take();

        let lists = ["topic list", "group list", "acl list", "quota list", "feature list"];
        (topics, lists.map(|line| broker.query(line)))
    };
    let before = state();

    // Status 1 means that the operation was refused, and 2 that the command line is invalid.
    for (line, status, part) in [
        ("topic trim t --before 2 --execute", 1, "partition 1 ends at offset 0"),
        ("topic trim t:0,2 --before end --execute", 1, "has no partition 2"),
        ("topic trim t: --before end --execute", 2, "is not TOPIC"),
        ("topic trim t --before yesterday --execute", 2, "is not one of"),
        ("topic alter t -p 3 --set retention.ms=soon", 1, "retention.ms"),
        ("topic alter t -p 1 --set retention.ms=5", 1, "INVALID_PARTITIONS"),
        ("topic alter t --replication-factor 2 --execute", 1, "need 2 brokers"),
        ("topic alter t --replication-factor 0 --execute", 2, "not in 1.."),
        ("topic alter t --replication-factor 1 -p 3", 2, "cannot be used with"),
        ("partition move t:0 --to 1,1 --execute", 2, "twice"),
        ("partition move t:0 --to 1,9 --throttle 1MB --execute", 1, "broker 9 is not running"),
        ("partition move t:0 --to 1 --throttle 1Mb", 2, "such as"),
        ("partition move t:0 --broker 1 --log-dir nowhere --execute", 1, "no log directory"),
        ("partition cancel", 2, "required"),
        ("partition cancel u", 1, "does not exist"),
        ("partition throttle 1MB", 1, "no moves"),
        ("partition elect t --leader 2", 1, "not an in-sync replica"),
        ("quota set producer_byte_rate=1", 2, "no entity"),
        ("quota set --user a producer_byte_rate=1 consumer_rate=1", 2, "consumer_byte_rate"),
        ("quota set --user a request_percentage=NaN", 2, "positive"),
        ("quota set --user a --default-ip connection_creation_rate=1", 2, "cannot be used with"),
        ("acl deny a --consume t --host app1", 2, "IP address"),
        ("acl deny a --consume t --produce=", 2, "empty"),
        ("acl deny a --operation Read,Write --group g", 2, "does not apply"),
        ("acl deny a --topic t --consume u", 2, "cannot be used with"),
        ("acl remove a --all --operation Read --topic t", 2, "cannot be used with"),
        ("acl remove a --all --produce t", 2, "cannot be used with"),
        ("feature set share.version=0 --execute", 1, "--downgrade"),
        ("feature set share.version=0 group.version=99 --downgrade --execute", 1, "group.version"),
        ("feature set shares=1 --execute", 1, "no feature shares"),
        ("consume t u --group g", 1, "'u' does not exist"),
        ("consume t --group g -p 0", 2, "cannot be used with"),
        ("consume --regex t[", 2, "it ends in a class"),
        ("group delete-offsets g --topic t", 1, "GROUP_ID_NOT_FOUND"),
        ("transaction abort-hanging t:0 --start-offset 0", 1, "no open transaction"),
    ] {
        broker.fails(line, status, part);
    }

    // These succeed without a change: two are dry runs, and one names a time before all records.
    for harmless in [
        "topic trim t --before end",
        "topic trim t --before @-1 --execute",
        "feature set share.version=0 --downgrade",
    ] {
        broker.query(harmless);
    }

    assert_eq!(state(), before);
}
