//! Runs every command under `docs/seccomp.json`.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use clap::CommandFactory;
use millrace_cli::Arguments;
use tempfile::TempDir;

use super::broker::{CliBroker, text};
use super::conventions::leaves;
use crate::support::{
    ANY_PORT, Broker, MILLRACE, Process, file_names, require_programs, reserve_address, wait_until,
};

const PROFILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/seccomp.json");
const LAUNCHER: &str = include_str!("seccomp.py");

/// Returns the program under the profile, with an environment that has only `PATH`.
pub(super) fn confined() -> Command {
    let mut command = Command::new("python3");
    command.args(["-I", "-c", LAUNCHER, PROFILE, MILLRACE]);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    command
}

/// A working directory in which commands run under the profile.
struct Container {
    directory: TempDir,
    bootstrap: String,
    /// The command lines that have run.
    history: BTreeSet<String>,
}

impl Container {
    fn command(&mut self, line: &str) -> Command {
        self.history.insert(format!("{line} "));
        let mut command = confined();
        command.args(line.split(' '));
        command.env("HOME", self.directory.path()).env("MILLRACE_BOOTSTRAP", &self.bootstrap);
        command.current_dir(&self.directory).stdin(Stdio::null());
        command
    }

    /// Runs a command whose exit status depends on the machine or on timing.
    fn run(&mut self, line: &str) -> Output {
        let output = self.command(line).output().unwrap();
        assert!(output.status.code().is_some(), "{line}: {}", output.status);
        output
    }

    /// Runs one command for each line. All must succeed.
    fn ok(&mut self, script: &str) {
        for line in script.lines().map(str::trim) {
            let output = self.run(line);
            assert!(output.status.success(), "{line}: {}", text(&output.stderr));
        }
    }

    /// Repeats a command until it succeeds.
    fn eventually(&mut self, line: &str) {
        wait_until(line, || self.run(line).status.success());
    }

    fn write(&self, name: &str, content: &str) {
        std::fs::write(self.directory.path().join(name), content).unwrap();
    }

    fn start(&mut self, line: &str, data: &str) -> Broker {
        let store = format!("--set=millrace.tier.url=file://{}/store", self.path());
        let arguments = [
            "--shards=1",
            &store,
            "--set=millrace.tier.upload.interval.ms=1000",
            "--set=millrace.segment.compression.lag.ms=0",
            "--set=group.initial.rebalance.delay.ms=0",
            "--set=authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
            "--set=super.users=User:ANONYMOUS",
        ];
        let broker =
            Broker::try_start(&mut self.command(line), ANY_PORT, data.as_ref(), &arguments);
        let broker = broker.expect("the broker starts");

        self.ok(&format!("health --wait 60 --admin {}", broker.admin()));
        broker
    }

    fn path(&self) -> String {
        self.directory.path().display().to_string()
    }
}

#[test]
fn every_command_works_under_seccomp() {
    let Some(()) = require_programs(&["python3"]) else { return };
    let directory = tempfile::tempdir().unwrap();
    let bootstrap = reserve_address().to_string();
    let mut container = Container { directory, bootstrap, history: BTreeSet::new() };

    let broker = container.start("serve", "data");
    container.bootstrap = broker.address.to_string();
    use_topics(&mut container);
    administer(&mut container);
    mirror(&mut container);
    add_and_remove_a_node(&mut container);
    container.eventually(&format!("tier status logs --url file://{}/store", container.path()));
    assert!(broker.stop());

    use_files(&mut container);
    recover(&mut container);
    tune(&mut container);
    develop(&mut container);

    for (name, _) in leaves(&Arguments::command(), "") {
        let has_run = container.history.iter().any(|line| line.starts_with(&format!("{name} ")));
        // The search needs the whole machine, so its own test runs it under the profile.
        assert!(has_run || name == "tune search", "add `{name}` to this test");
    }
}

fn use_topics(container: &mut Container) {
    container.write("lines", &format!("{}\n", "x".repeat(200)).repeat(20_000));
    container.ok("topic create logs --preset compressed-logs --config segment.bytes=1048576
        produce logs --file lines --compression none
        consume logs --group readers --max 10
        topic list
        topic describe logs
        topic analyze logs --duration 0
        topic alter logs --partitions 2
        topic trim logs:0 --before 1 --execute
        partition list
        partition offsets logs
        partition move logs --to 1 --execute
        partition moves
        partition cancel logs
        partition throttle --off
        partition elect --all
        group list
        group describe readers
        group reset readers --to-earliest --all-topics --execute
        group delete-offsets readers --topic logs
        group reset others --to-earliest --topic logs --execute
        group delete others
        transaction list
        transaction producers logs");

    // These fail after their requests, because there is no transaction.
    container.run("transaction describe payments");
    container.run("transaction abort payments");
    container.run("transaction abort-hanging logs:0 --start-offset 0");

    let partition = container.directory.path().join("data/logs-0");
    wait_until("a segment is compressed", || {
        file_names(&partition).iter().any(|name| name.ends_with(".zstd.log"))
    });
}

fn administer(container: &mut Container) {
    container.write("password", "example-password");
    container.ok("config set --broker all log.retention.ms=100000000
        config describe --broker 1
        config delete --broker all log.retention.ms
        user create alice --password-file password
        user list
        user delete alice
        acl allow alice --produce logs
        acl deny alice --consume logs
        acl list
        acl remove alice --all
        quota set --user alice producer_byte_rate=1MB
        quota list
        quota delete --user alice
        feature list
        feature set share.version=1
        cluster status
        cluster quorum
        cluster log-dirs
        bundle
        tune bottleneck --duration 2");

    // The status depends on the machine's disk.
    container.run("doctor");
}

fn mirror(container: &mut Container) {
    let source = CliBroker::start();
    source.ok(&["produce", "orders"], b"1\n");

    container.ok(&format!("mirror create --from {} --topics orders", source.listen));
    container.ok("mirror list
        mirror status
        mirror alter --throttle 10MB
        mirror pause
        mirror resume
        mirror promote
        mirror delete default
        topic delete orders");
}

fn add_and_remove_a_node(container: &mut Container) {
    let second = container.start(&format!("cluster join {}", container.bootstrap), "second");

    container.ok("cluster balance");
    container.eventually("cluster drain 2 --execute");
    assert!(second.stop());
    container.eventually("cluster leave 2");
}

fn use_files(container: &mut Container) {
    let url = format!("--url file://{}/store", container.path());
    container.ok(&format!(
        "tier verify {url}
        tier backups {url}
        tier repair {url}
        tier download {url} --data-dir data
        tier restore {url} --data-dir drill --rehearse
        log dump data/logs-0 --records --max 1
        log verify data
        log decompress data
        certs make certs --keep-ca
        certs renew certs
        profile set local -b 127.0.0.1:9092
        profile use local
        profile list
        profile describe local
        profile delete local
        completion bash"
    ));
}

fn recover(container: &mut Container) {
    let mut nodes = CliBroker::cluster(&[]);
    for node in &mut nodes {
        node.end("KILL");
    }

    container
        .ok(&format!("cluster recover --data-dir {} --execute", nodes[0].data.path().display()));
}

fn tune(container: &mut Container) {
    container.ok("tune plan --data-dir data
        tune rollback --journal journal");

    // The results depend on the machine. Without --yes, the last two do not change it.
    container.run("tune check --data-dir data");
    container.run("tune probe --data-dir data --seconds 1");
    container.run("tune apply --data-dir data --journal journal");
    container.run("tune verify --data-dir data --journal journal");
}

fn develop(container: &mut Container) {
    let mut command = container.command(&format!("dev --listen {ANY_PORT} --admin {ANY_PORT}"));
    let mut broker = Process::spawn(command.stdout(Stdio::piped()));
    let mut lines = BufReader::new(broker.child.stdout.take().unwrap()).lines();
    lines.next().expect("the broker prints its address").unwrap();

    broker.signal("INT");
    assert!(broker.wait().success());
}
