//! Tests the command line: help, profiles, workload files, output paths and plots.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::mock::{self, Fault};

/// A working directory, with a profile named `mock` for a mock broker.
struct Workspace(TempDir);

impl Workspace {
    fn new() -> Self {
        let workspace = Self(tempfile::tempdir().unwrap());
        let profile = format!("bootstrap.servers={}", mock::start(Fault::None));
        workspace.write("millrace/profiles/mock.properties", profile);
        workspace
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn json(&self, name: &str) -> Value {
        serde_json::from_slice(&fs::read(self.0.path().join(name)).unwrap()).unwrap()
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_millrace-bench"));
        command.args(arguments.split(' ')).current_dir(&self.0);
        command.env("XDG_CONFIG_HOME", self.0.path()).env("RUST_LIB_BACKTRACE", "0");
        command
    }

    /// Returns all output of the program, as an error if it failed.
    fn bench(&self, arguments: &str) -> Result<String, String> {
        let output = self.command(arguments).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() { Ok(text) } else { Err(text) }
    }

    #[track_caller]
    fn fails(&self, arguments: &str, reason: &str) {
        let error = self.bench(arguments).unwrap_err();
        assert!(error.contains(reason), "{arguments}: {error}");
    }
}

#[test]
fn specialized_commands_appear_only_in_the_long_help() {
    let workspace = Workspace::new();
    assert!(!workspace.bench("-h").unwrap().contains("failover"));
    assert!(workspace.bench("--help").unwrap().contains("failover"));
    // A specialized command also accepts the main commands' flag names.
    workspace.bench("latency --runs 1 --duration 1 -h").unwrap();
}

#[test]
fn a_renamed_program_starts_its_baselines() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = directory.path().join("bench-amd64");
    fs::hard_link(env!("CARGO_BIN_EXE_millrace-bench"), &program).unwrap();

    let arguments = "latency --no-millrace --no-pin --rates 100 --duration 1 --runs 1 --warmup 1";
    let output = Command::new(program).args(arguments.split(' ')).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("sink"));
}

#[test]
fn a_log_that_is_given_as_a_workload_is_not_quoted() {
    let workspace = Workspace::new();
    workspace.write("app.log", "a line of the log\n".repeat(100));

    let error = workspace.bench("workloads app.log").unwrap_err();
    assert!(error.contains("--payload-file") && !error.contains("a line of the log"), "{error}");
}

#[test]
fn a_bad_output_path_fails_before_a_broker_is_started() {
    let workspace = Workspace::new();
    for command in [
        "run -b millrace@none",
        "max -b millrace@none",
        "compare -b millrace@none",
        "table --millrace none",
        "idle --millrace none",
    ] {
        workspace.fails(&format!("{command} --json missing/a"), "cannot write missing/a");
    }
    workspace.fails("run -b millrace@none --html .", "it is a directory");

    // A run that fails must neither change an existing output nor leave a new one.
    workspace.write("old.json", "1");
    workspace.fails("run -b script@/bin/false --json old.json --html new.html", "exited");
    workspace.fails("run -b script@/bin/false --hdr-log old.json", "exited");
    assert_eq!(workspace.json("old.json"), 1);
    assert!(!workspace.0.path().join("new.html").exists());
}

#[test]
fn a_workload_file_sends_the_users_lines_and_flags_override_it() {
    let workspace = Workspace::new();
    let line = "x".repeat(500);
    workspace.write("loads/app.log", format!("\u{feff}{line}\r\n\r\n{line}\r\n"));
    workspace.write(
        "loads/app.yaml",
        "payload-file: app.log\nwarmup: 0\nduration: 77\nrecords: 5\npartitions: 2\nconsumers: 0\n\
         topic-config:\n  retention.ms: 1000\n",
    );
    workspace.bench("run --profile mock -w loads/app.yaml --records 20 --json run.json").unwrap();

    let run = &workspace.json("run.json")[0];
    assert_eq!(run["totals"]["acknowledged_bytes"], 20 * line.len());
    assert_eq!(run["plan"]["duration_s"], json!(77.0));
    assert_eq!(run["plan"]["topic_configs"], json!([["retention.ms", "1000"]]));
    assert!(workspace.bench("plot run.json").unwrap().contains("latency-by-percentile.svg"));

    let comparison = json!([{
        "load": { "name": "../app", "why": "", "plan": run["plan"] },
        "sides": [{ "name": "mock", "runs": [run] }],
    }]);
    workspace.write("compare.json", comparison.to_string());
    let files = workspace.bench("plot compare.json").unwrap();
    assert!(files.lines().any(|file| file == "./app-publish-latency-by-percentile.svg"), "{files}");
}

#[test]
fn invalid_input_is_rejected_with_its_cause() {
    let workspace = Workspace::new();
    workspace.write("app.gz", b"\x1f\x8b\x08");
    for (text, reason) in [
        ("partition: 3", "--partitions"),
        ("rate: 1\nrate: 2", "duplicate"),
        ("codec: lz5", "unknown codec"),
        ("partitions: 0", "must be above 0"),
        ("duration: -1", "between 0 and"),
        ("duration: 60MB", "a duration such as"),
        ("client: librdkafka\ntopic: x", "use --client built-in"),
        ("rate:", "invalid rate"),
        ("payload-file: app.gz", "decompress"),
        (include_str!("../../openmessaging/drivers/sync.yaml"), "driver file"),
    ] {
        workspace.write("bad.yaml", text);
        workspace.fails("workloads bad.yaml", reason);
    }

    workspace.fails("run --profile other", "profile other does not exist");
    workspace.write("other.json", "[1]");
    workspace.fails("plot other.json", "is not a report");
    workspace.write("run.html", "<html>");
    workspace.fails("plot run.html", "a report that --json wrote");
}

#[test]
fn the_results_are_saved_if_the_output_is_a_closed_pipe() {
    let workspace = Workspace::new();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    let run = "run --profile mock --records 10 --partitions 2 --warmup 0 --json run.json";
    workspace.command(run).stdout(writer).output().unwrap();
    assert_eq!(workspace.json("run.json")[0]["totals"]["acknowledged"], 10);
}

#[test]
fn more_clients_than_open_files_are_refused_before_a_topic_is_created() {
    let address = mock::start(Fault::None).to_string();
    let command = format!("run -b {address} --producers 3000000000 --consumers 2");
    Workspace::new().fails(&command, "at least 3000000002 connections");
    assert!(mock::records_by_topic(&address).is_empty());
}

#[test]
fn an_openmessaging_workload_is_translated() {
    let workspace = Workspace::new();
    let workload = include_str!("../../openmessaging/workloads/fixed-rate.yaml");
    let workload = workload.replace("topics: 1", "topics: 2\nother: 1").replace("GB: 0", "GB: 1");
    workspace.write("omb.yaml", workload);

    // The file has 16 partitions per topic, and 50,000 records of 1,024 B per second, which need
    // 21 s for the backlog of 1 GiB.
    let text = workspace.bench("workloads omb.yaml").unwrap();
    for part in [
        "1024 B each",
        "2 producers, 1 x 2 consumers, 32 partitions",
        "starts after 21 s",
        "divided among 2 topics",
        "after a warm-up of 21 s",
        "other is not supported",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn an_openmessaging_workload_keeps_its_payload() {
    let workspace = Workspace::new();
    let workload = "topics: 2\npartitionsPerTopic: 1\nproducersPerTopic: 1\nsubscriptionsPerTopic: 1\n\
        consumerPerSubscription: 1\nproducerRate: 1000\nmessageSize: 64\ntestDurationMinutes: 1\n\
        payloadFile: payload/64.data\n";
    workspace.write("omb/payload/64.data", [b'\n'; 64]);
    let content = |settings: &str, flags: &str| {
        workspace.write("omb/workloads/tests/a.yaml", format!("{workload}{settings}"));
        let load = "-w omb/workloads/tests/a.yaml --records 10 --warmup 0 --json run.json";
        workspace.bench(&format!("run --profile mock {load}{flags}")).unwrap();
        let plan = &workspace.json("run.json")[0]["plan"];
        (plan["content"].clone(), plan["topics"].clone())
    };

    assert!(content("", "").0["Whole"].as_str().unwrap().ends_with("omb/payload/64.data"));
    let settings =
        "useRandomizedPayloads: true\nrandomBytesRatio: 0.5\nrandomizedPayloadPoolSize: 9";
    let expected = json!({ "PartlyRandom": { "per_mille": 500, "count": 9 } });
    assert_eq!(content(settings, ""), (expected, json!(2)));
    // One producer cannot write to two topics.
    assert_eq!(content("", " --producers 1").1, 1);
}

#[test]
fn several_generators_share_a_load_and_their_results_are_merged() {
    let workspace = Workspace::new();
    workspace.write("shell", "echo Welcome; XDG_CACHE_HOME=$PWD/$1 exec sh -c \"$2\"");
    let run = |fault| {
        let address = mock::start(fault).to_string();
        let load = "--records 2000 --rate 10000 --partitions 4 --warmup 0 --json run.json";
        let mut command = workspace.command(&format!("run -b {address} {load} --generators a,b"));
        let output = command.args(["--remote-shell", "sh shell"]).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        (mock::records_by_topic(&address), workspace.json("run.json")[0].clone())
    };

    let (topics, result) = run(Fault::Stall { after: 500, ms: 100 });
    assert_eq!(topics, [1000, 1000]);
    for count in
        ["/totals/acknowledged", "/publish/count", "/end_to_end/count", "/integrity/checked"]
    {
        assert_eq!(result.pointer(count).unwrap(), 2000, "{count}");
    }
    assert!(result["publish"]["max"].as_f64().unwrap() >= 100_000.0);
    assert_eq!(run(Fault::Drop(500)).1["integrity"]["lost"], 1);

    workspace.fails("run --profile mock --generators a --remote-shell false", "cannot copy");
    workspace.fails("run -b millrace --generators a", "a running broker");
}

#[test]
fn max_does_not_take_a_short_burst_for_a_sustained_rate() {
    let load = "--rate 1000 --records 10 --partitions 2 --consumers 0 --warmup 0";
    Workspace::new().fails(&format!("max --profile mock {load} --p99 60000"), "too soon to test");
}

#[test]
fn max_stops_when_the_generator_cannot_offer_the_rate() {
    let workspace = Workspace::new();
    // All records are due within 50 µs, and no machine creates them that fast. Without
    // acknowledgements and with few bytes, the broker cannot add to the latency.
    let load = "--rate 4e8 --records 20000 --record-size 50 --partitions 2 --consumers 0 \
        --warmup 0 --linger 0 --acks 0 --codec gzip";
    let text = workspace.bench(&format!("max --profile mock {load} --p99 0.1 --json max.json"));

    assert!(text.unwrap().contains("the generator was the limit"));
    // The rate is tested twice before the generator counts as the limit.
    assert_eq!(workspace.json("max.json")["tried"].as_array().unwrap().len(), 2);
    assert!(workspace.bench("plot max.json").unwrap().contains("table.svg"));
}

/// No machine offers this rate, so each target gets two runs that fail the generator check.
const IMPOSSIBLE_LOAD: &str = "--rate 4e8 --records 20000 --record-size 50 --partitions 2 \
    --consumers 0 --warmup 0 --linger 0 --acks 0 --codec gzip --p99 0.1";

#[test]
fn max_alternates_several_targets_and_draws_them_in_one_chart() {
    let workspace = Workspace::new();
    let [first, second] = [(); 2].map(|()| mock::start(Fault::None));
    let load = IMPOSSIBLE_LOAD;
    let targets = format!("-b a={first} -b b={second}");

    let text = workspace.bench(&format!("max {targets} {load} --json max.json --html max.html"));

    let text = text.unwrap();
    let trials = text.lines().filter(|line| line.contains(" records/s: "));
    let order: Vec<&str> = trials.map(|line| &line[..1]).collect();
    assert_eq!(order, ["a", "b", "b", "a"], "{text}");

    assert!(workspace.bench("plot max.json --out plots").unwrap().contains("table.svg"));
    for file in ["max.html", "plots/p99-against-throughput.svg"] {
        let chart = fs::read_to_string(workspace.0.path().join(file)).unwrap();
        assert!(chart.contains("a: no sustained rate") && chart.contains("b: no sustained rate"));
        assert!(!chart.contains("<circle"), "{file} shows an invalid run as valid");
    }
}

#[test]
fn max_finishes_and_reports_the_other_targets_after_one_has_failed() {
    let workspace = Workspace::new();
    let working = mock::start(Fault::None);
    let load = IMPOSSIBLE_LOAD;

    let command = format!("max -b down=127.0.0.1:1 -b up={working} {load} --json max.json");
    workspace.fails(&command, "the search on down has failed");

    let maxima = workspace.json("max.json");
    assert_eq!([0, 1].map(|index| maxima[index]["tried"].as_array().unwrap().len()), [0, 2]);
}

#[test]
fn max_refuses_an_unsuitable_target_before_any_run() {
    let working = mock::start(Fault::None);

    let error =
        Workspace::new().bench(&format!("max -b {working},relay --replicas 3")).unwrap_err();
    assert!(error.contains("relay does not support") && !error.contains("records/s"), "{error}");
}

#[test]
fn max_shortens_the_linger_of_an_unthrottled_workload_and_warns_of_a_long_one() {
    let workspace = Workspace::new();
    let has_warning = |flags: &str| {
        let error = workspace.bench(&format!("max -b 127.0.0.1:1 -w bulk{flags}")).unwrap_err();
        error.contains("ms exceeds --p99")
    };

    assert_eq!(["", " --linger 50"].map(has_warning), [false, true]);
}

#[test]
fn flags_that_describe_one_target_are_refused_with_several() {
    let workspace = Workspace::new();

    workspace.fails("run -b millrace,relay", "only `max` and `compare` take several targets");
    workspace.fails("max -b millrace,relay --name x", "--name and --pid describe one target");
    workspace.fails("max -b millrace,relay --generators host", "--generators needs the address");
}

#[test]
fn an_output_replaces_no_input_and_no_other_output() {
    let workspace = Workspace::new();
    workspace.write("app.log", "line\n");
    workspace.write("app.yaml", "payload-file: app.log");

    for command in ["run --profile mock", "max --profile mock", "compare --profile mock", "table"] {
        workspace.fails(&format!("{command} --json same --html ./same"), "two outputs");
        for input in ["app.log", "app.yaml"] {
            workspace.fails(&format!("{command} -w app.yaml --json ./{input}"), "also an input");
        }
    }
    workspace.fails("run --profile mock --hdr-log millrace/profiles/mock.properties", "an input");
}

#[test]
fn a_run_without_an_acknowledgement_fails_and_reports_its_actual_target() {
    let workspace = Workspace::new();
    let address = mock::start(Fault::Reject).to_string();
    let load = "--records 5 --partitions 2 --consumers 0 --warmup 0 --json run.json";

    workspace.fails(&format!("run --profile mock -b {address} {load}"), "no record was");
    assert_eq!(workspace.json("run.json")[0]["target"], address);
}

#[test]
fn a_missing_payload_causes_no_warning_if_it_is_overridden() {
    let workspace = Workspace::new();
    let workload = include_str!("../../openmessaging/workloads/fixed-rate.yaml");
    // Any existing key is renamed, because a duplicate key is an error.
    workspace.write("omb.yaml", workload.replace("payloadFile", "old") + "\npayloadFile: missing");
    workspace.write("app.log", "line\n");

    let command = "run -b script@/bin/false -w omb.yaml";
    workspace.fails(command, "random bytes");
    let error = workspace.bench(&format!("{command} --payload-file app.log")).unwrap_err();
    assert!(!error.contains("random bytes"), "{error}");
}

#[test]
fn a_small_payload_causes_a_warning_with_either_setting() {
    let workspace = Workspace::new();
    for setting in ["payload-file: app.log", "content: '@app.log'"] {
        workspace.write("app.yaml", setting);

        for (lines, is_small) in [(1, true), (300_000, false)] {
            workspace.write("app.log", "line\n".repeat(lines));
            let output = workspace.bench("workloads app.yaml").unwrap();
            assert_eq!(output.contains("smaller than 1 MB"), is_small, "{setting}: {output}");
        }
    }
}
