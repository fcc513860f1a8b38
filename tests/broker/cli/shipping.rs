//! `millrace produce` as a log shipper, and `consume --follow`. For any input and any broker failure, each line is
//! either stored once and in order, or reported.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use serde_json::Value;

use super::broker::{CliBroker, run, spawn, start_closing_server, text};
use crate::support::{ANY_PORT, Process, millrace, read_frame, wait_until};

/// The numbers of a text of numbered lines.
fn numbers(text: &str) -> Vec<u64> {
    text.lines().map(|line| line.parse().unwrap()).collect()
}

#[test]
fn a_long_line_is_accepted_after_any_other_input() {
    let broker = CliBroker::start();
    let short = |count| "short\n".repeat(count);
    let input = format!("{}{}\n{}", short(2_400), "L".repeat(900_000), short(10));

    let arguments = ["produce", "t", "--linger", "60000", "--batch-bytes", "5000000"];
    broker.ok(&arguments, input.as_bytes());
    assert!(broker.ok(&["consume", "t"], b"") == input);
}

#[test]
fn only_an_oversized_line_is_rejected_and_reported() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t", "-c", "max.message.bytes=1000"], b"");

    let input = format!("a\nb\n{}\nc\nd", "x".repeat(2_000));
    let output = broker.run(&["produce", "t", "--json"], input.as_bytes());

    assert_eq!(output.status.code(), Some(1));
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&summary["records"], &summary["refused"]), (&4.into(), &1.into()));
    let stderr = text(&output.stderr);
    for part in ["line 3 of 2,000 bytes", "MESSAGE_TOO_LARGE", "1 of 5 lines were rejected"] {
        assert!(stderr.contains(part), "{part}: {stderr}");
    }
    assert_eq!(broker.ok(&["consume", "t"], b""), "a\nb\nc\nd\n");
}

#[test]
fn only_the_line_that_the_broker_names_is_rejected() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t", "-c", "cleanup.policy=compact"], b"");

    let output = broker.run(&["produce", "t", "-k", "\\t"], b"k\t1\nno key\nk\t2\n");

    assert_eq!(output.status.code(), Some(1));
    let stderr = text(&output.stderr);
    assert!(stderr.contains("line 2 of 6 bytes"), "{stderr}");
    assert!(stderr.contains("1 lines contain no '\\t'"), "{stderr}");
    assert_eq!(broker.ok(&["consume", "t", "--format", "{key}={value} "], b""), "k=1 k=2 ");
}

#[test]
fn a_null_marker_stands_for_null() {
    let broker = CliBroker::start();
    let arguments = ["produce", "t", "-k", "=", "--null-marker", "-"];
    broker.ok(&arguments, b"a=-\nb=\n-=c\nd=--\n");

    let output = broker.ok(&["consume", "t", "--json"], b"");
    let record = |line| -> [Value; 2] {
        let mut record: Value = serde_json::from_str(line).unwrap();
        [record["key"].take(), record["value"].take()]
    };
    let records: Vec<[Value; 2]> = output.lines().map(record).collect();
    let null = Value::Null;
    assert_eq!(
        records,
        [
            ["a".into(), null.clone()],
            ["b".into(), "".into()],
            [null, "c".into()],
            ["d".into(), "--".into()]
        ]
    );
}

#[test]
fn input_without_lines_creates_no_topic() {
    let broker = CliBroker::start();
    let directory = broker.data.path();
    // The first file starts like gzip data, and the second is UTF-16.
    std::fs::write(directory.join("packed"), b"\x1f\x8b\x08\0\n").unwrap();
    std::fs::write(directory.join("wide"), b"\xff\xfea\0\n\0").unwrap();
    std::fs::write(directory.join("empty"), b"").unwrap();

    for (name, code, part) in [
        ("missing", 1, "No such file"),
        (".", 1, "is a directory"),
        ("packed", 1, "zcat"),
        ("wide", 1, "UTF-16"),
        ("empty", 0, ""),
    ] {
        let path = directory.join(name);
        let output = broker.run(&["produce", "t", "-f", path.to_str().unwrap()], b"");
        let stderr = text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{name}: {stderr}");
        assert!(stderr.contains(part), "{name}: {stderr}");
    }

    assert_eq!(broker.ok(&["topic", "list"], b""), "no topics\n");
}

#[test]
fn a_single_line_is_sent_while_the_input_stays_open() {
    let broker = CliBroker::start();
    let mut produce = spawn(&["produce", "t", "-f", "-", "--bootstrap", &broker.listen]);
    let mut input = produce.stdin.take().unwrap();

    input.write_all(b"one\n").unwrap();
    wait_until("the topic exists", || broker.ok(&["topic", "list"], b"").contains("t "));
    assert_eq!(broker.ok(&["consume", "t", "--follow", "-n", "1"], b""), "one\n");

    input.write_all(b"two\nhalf of").unwrap();
    let two = ["consume", "t", "--follow", "-n", "1", "--from", "1"];
    assert_eq!(broker.ok(&two, b""), "two\n");

    assert!(Command::new("kill").arg(produce.id().to_string()).status().unwrap().success());
    let output = produce.wait_with_output().unwrap();
    assert!(text(&output.stdout).starts_with("2 records"), "{}", text(&output.stdout));
    assert!(text(&output.stderr).contains("line 3 was incomplete"), "{}", text(&output.stderr));
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn every_line_is_stored_once_and_in_order_however_often_the_broker_dies() {
    let mut broker = CliBroker::start();
    broker.ok(&["topic", "create", "t"], b"");
    let arguments = ["produce", "t", "--batch-bytes", "500", "--linger", "0", "--json"];
    let mut produce = spawn(&[&arguments[..], &["--bootstrap", &broker.listen]].concat());
    let mut input = produce.stdin.take().unwrap();

    let lines = 60_000;
    // Lines keep arriving after each restart, however fast the earlier ones were stored.
    let (resume, resumed) = std::sync::mpsc::channel();
    let writer = std::thread::spawn(move || {
        for number in 0..lines {
            writeln!(input, "{number}").unwrap();
            if number % 12_000 == 11_999 && number + 1 < lines {
                resumed.recv().unwrap();
            }
        }
    });

    let mut restarts = 0;
    while produce.try_wait().unwrap().is_none() {
        // The broker dies with batches in flight, some of them stored but not acknowledged.
        let signal = if restarts % 3 == 2 { "TERM" } else { "KILL" };
        let before = stored(&broker);
        // The send fails once the writer has finished.
        let _ = resume.send(());
        while stored(&broker) < (before + 2_000).min(lines) {}
        broker.end(signal);
        broker.start_again();
        restarts += 1;
    }

    writer.join().unwrap();
    let output = produce.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    let summary: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(summary["records"], lines);
    assert!(restarts > 3, "it died {restarts} times");
    let stored_numbers = numbers(&broker.ok(&["consume", "t"], b""));
    assert!(stored_numbers.iter().copied().eq(0..lines), "{} lines", stored_numbers.len());
}

/// A proxy between clients and a broker. From a certain response on, it withholds all responses until the broker
/// closes the connections.
struct MutingProxy {
    address: String,
    broker_address: Mutex<String>,
    responses_until_mute: AtomicUsize,
    is_mute: AtomicBool,
}

impl MutingProxy {
    fn start(responses_until_mute: usize) -> Arc<Self> {
        let listener = TcpListener::bind(ANY_PORT).unwrap();
        let proxy = Arc::new(Self {
            address: listener.local_addr().unwrap().to_string(),
            broker_address: Mutex::default(),
            responses_until_mute: AtomicUsize::new(responses_until_mute),
            is_mute: AtomicBool::new(false),
        });

        let acceptor = Arc::clone(&proxy);
        std::thread::spawn(move || {
            for client in listener.incoming() {
                Arc::clone(&acceptor).serve(client.unwrap());
            }
        });
        proxy
    }

    /// Starts a thread for each direction. If the broker is down, it closes the client's connection.
    fn serve(self: Arc<Self>, client: TcpStream) {
        let Ok(broker) = TcpStream::connect(&*self.broker_address.lock().unwrap()) else { return };

        let mut from_client = client.try_clone().unwrap();
        let mut to_broker = broker.try_clone().unwrap();
        std::thread::spawn(move || std::io::copy(&mut from_client, &mut to_broker));
        std::thread::spawn(move || self.forward_responses(broker, client));
    }

    /// Forwards responses until `responses_until_mute` reaches zero, and discards them while the
    /// proxy is mute.
    fn forward_responses(&self, mut broker: TcpStream, mut client: TcpStream) {
        while let Ok(frame) = read_frame(&mut broker) {
            let count_before =
                self.responses_until_mute.try_update(SeqCst, SeqCst, |count| count.checked_sub(1));
            if !self.is_mute.load(SeqCst) && client.write_all(&frame).is_err() {
                break;
            }
            if count_before == Ok(1) {
                self.is_mute.store(true, SeqCst);
            }
        }
        let _ = client.shutdown(std::net::Shutdown::Both);
    }
}

#[test]
fn unacknowledged_batches_of_a_stopped_broker_are_not_stored_twice() {
    // The proxy goes silent after 40 responses, when the upload is in progress.
    let proxy = MutingProxy::start(40);
    let mut broker = CliBroker::start_with(&["--shards", "1", "--advertise", &proxy.address]);
    proxy.broker_address.lock().unwrap().clone_from(&broker.listen);

    let arguments = ["produce", "t", "--batch-bytes", "100", "--bootstrap", &proxy.address];
    let mut produce = spawn(&arguments);
    let input = (0..2_000).map(|number| number.to_string()).collect::<Vec<_>>().join("\n");
    produce.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    wait_until("the proxy withholds responses", || {
        assert!(produce.try_wait().unwrap().is_none());
        proxy.is_mute.load(SeqCst)
    });

    broker.end("TERM");
    proxy.is_mute.store(false, SeqCst);
    broker.start_again();

    let output = produce.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert!(text(&output.stdout).starts_with("2,000 records"), "{}", text(&output.stdout));
    let stored_numbers = numbers(&broker.ok(&["consume", "t"], b""));
    assert!(stored_numbers.iter().copied().eq(0..2_000), "{stored_numbers:?}");
}

#[test]
fn a_signal_during_an_outage_explains_the_wait_and_a_second_one_reports_the_loss() {
    let mut broker = CliBroker::start();
    broker.ok(&["topic", "create", "t"], b"");
    let mut produce = Process { child: spawn(&["produce", "t", "--bootstrap", &broker.listen]) };
    let mut input = produce.child.stdin.take().unwrap();
    let mut messages = BufReader::new(produce.child.stderr.take().unwrap()).lines();
    let mut prints = |part| messages.any(|message| message.unwrap().contains(part));
    writeln!(input, "stored").unwrap();
    wait_until("the first line is stored", || stored(&broker) == 1);

    broker.end("KILL");
    writeln!(input, "lost").unwrap();
    assert!(prints("retrying"));

    produce.signal("INT");
    assert!(prints("a second signal ends the wait"));
    produce.signal("INT");
    assert!(prints("lines were read but not acknowledged"));
    assert_eq!(produce.wait().code(), Some(130));
}

/// Returns the number of records in topic `t`.
fn stored(broker: &CliBroker) -> u64 {
    broker.json(&["topic", "describe", "t"])[0]["partitions"][0]["records"].as_u64().unwrap()
}

#[test]
fn following_survives_a_restart_and_finds_new_partitions() {
    let mut broker = CliBroker::start();
    broker.ok(&["produce", "t", "-p", "0"], b"1\n");
    let mut follow =
        Process { child: spawn(&["consume", "t", "--follow", "--bootstrap", &broker.listen]) };
    let mut lines = BufReader::new(follow.child.stdout.take().unwrap()).lines();
    let mut next = || lines.next().unwrap().unwrap();
    assert_eq!(next(), "1");

    for (signal, line) in [("TERM", "2"), ("KILL", "3")] {
        broker.end(signal);
        broker.start_again();
        broker.ok(&["produce", "t", "-p", "0"], format!("{line}\n").as_bytes());
        assert_eq!(next(), line);
    }

    broker.ok(&["topic", "alter", "t", "--partitions", "2"], b"");
    broker.ok(&["produce", "t", "-p", "1"], b"4\n");
    assert_eq!(next(), "4");
}

#[test]
fn valid_records_before_a_corrupt_one_are_shown() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t", "-p", "2"], b"");
    for line in ["one\n", "two\n", "three\n"] {
        broker.ok(&["produce", "t", "-p", "0"], line.as_bytes());
    }
    broker.ok(&["produce", "t", "-p", "1"], b"other\n");

    let file = broker.data.path().join("t-0/00000000000000000000.log");
    let bytes = std::fs::read(&file).unwrap();
    let position = bytes.windows(3).position(|window| window == b"two").unwrap();
    let file = std::fs::File::options().write(true).open(file).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, b"x", position as u64).unwrap();

    let output = broker.run(&["consume", "t"], b"");
    assert_eq!(output.status.code(), Some(4));
    let mut printed: Vec<&str> = text(&output.stdout).lines().collect();
    printed.sort_unstable();
    assert_eq!(printed, ["one", "other"]);
    let stderr = text(&output.stderr);
    assert!(stderr.contains("t partition 0 offset 1: CRC mismatch"), "{stderr}");
    assert!(stderr.contains("--partition 0 --from 2"), "{stderr}");
    assert_eq!(broker.ok(&["consume", "t", "-p", "0", "--from", "2"], b""), "three\n");
}

#[test]
fn a_closed_output_pipe_is_not_an_error() {
    let broker = CliBroker::start();
    let input = "line\n".repeat(100_000);
    broker.ok(&["produce", "t"], input.as_bytes());

    let mut consume = spawn(&["consume", "t", "--bootstrap", &broker.listen]);
    let mut first = [0; 5];
    // The pipe is closed at the end of this statement, while most of the output is unwritten.
    consume.stdout.take().unwrap().read_exact(&mut first).unwrap();

    let output = consume.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), ""));
}

#[test]
fn an_address_comes_from_the_environment_and_in_several_forms() {
    let broker = CliBroker::start();
    let list = |arguments: &[&str], variable: &str| {
        let mut command = millrace();
        command
            .args(["topic", "list"])
            .args(arguments)
            .env_clear()
            .env("MILLRACE_BOOTSTRAP", variable);
        command.output().unwrap().status.code()
    };
    let closing = &start_closing_server().to_string();

    // Status 3 means that no broker is reachable, and 2 that the address is invalid.
    assert_eq!(list(&[], &broker.listen), Some(0));
    assert_eq!(list(&[], closing), Some(3));
    let several = format!("{closing}, PLAINTEXT://{}", broker.listen);
    for name in ["--bootstrap-server", "--bootstrap", "--broker-list", "-b"] {
        assert_eq!(list(&[name, &several], closing), Some(0), "{name}");
    }
    assert_eq!(list(&["-b", "127.0.0.1:none"], closing), Some(2));

    let output = run(&["topic", "list", "--help"], b"");
    assert!(text(&output.stdout).contains("MILLRACE_BOOTSTRAP"));
}
