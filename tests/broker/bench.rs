//! Runs the `millrace-bench` measurements that need broker metrics, at a small size, and checks that their reports
//! are consistent.

use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use millrace_bench::figures::Figures;
use millrace_bench::html::versus_page;
use millrace_bench::report::{Report, figures_table, read_json, write_json};
use millrace_bench::rounds::Rounds;
use millrace_bench::run::injection::ManagedServer;
use millrace_bench::run::interval_log::IntervalLog;
use millrace_bench::run::recording::record_trace;
use millrace_bench::run::result::RunResult;
use millrace_bench::run::{Progress, Target, run, text};
use millrace_bench::server::{Placement, Server, Spec};
use millrace_bench::suites::{
    CompactionOptions, GROUP_LOAD_SETTINGS, GroupLoadOptions, ReplicasOptions, ReturningOptions,
    ShardsOptions, StartOptions, Suite, SyncedOptions, TransactionsOptions, compaction_figures,
    compaction_quiet, compaction_under_load, failover, group_load, replicas, returning, shards,
    start, synced, transactions,
};
use millrace_bench::versus::{Comparison, Side};
use millrace_load::plan::fault::{EventKind, Fault};
use millrace_load::plan::trace::Trace;
use millrace_load::plan::{AssignmentMode, Pace, Plan};
use millrace_load::workloads::Load;

fn broker(set: &[&str]) -> Spec {
    Spec::Millrace {
        program: concat!(env!("CARGO_MANIFEST_DIR"), "/tests/broker/support/millrace.sh").into(),
        backend: "epoll".to_owned(),
        shards: 1,
        set: set.iter().map(|pair| (*pair).to_owned()).collect(),
    }
}

fn placement(dir: &Path) -> Placement {
    Placement { dir: dir.to_owned(), server_cpu: None }
}

/// Returns a cell of a table as a number.
fn cell<N: FromStr>(figures: &Figures, row: usize, column: &str) -> N {
    let index = figures.columns.iter().position(|name| name == column).expect(column);
    figures.rows[row][index].parse().ok().expect("a number")
}

/// Checks that every row has all columns and that the report survives serialization.
fn assert_reported(report: &Report, dir: &Path) {
    for figures in &report.tables {
        assert!(!figures.rows.is_empty(), "{}", figures.title);
        assert!(figures.rows.iter().all(|row| row.len() == figures.columns.len()), "{figures:?}");
        let shown = figures_table(figures);
        assert!(figures.columns.iter().all(|column| shown.contains(column.as_str())), "{shown}");
    }

    let path = dir.join("report.json");
    write_json(report, &path).expect("written");
    let restored: Report = read_json(&path).expect("read again");
    assert_eq!(format!("{:?}", restored.tables), format!("{:?}", report.tables));
    assert_eq!(restored.compactions.len(), report.compactions.len());
    assert_eq!(restored.latencies.len(), report.latencies.len());
}

#[test]
fn loading_groups_reads_every_commit_fewer_from_a_snapshot_and_each_key_when_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let settings = [&GROUP_LOAD_SETTINGS[..], &["offsets.topic.segment.bytes=1048576"]].concat();
    // The count triggers a snapshot and is not a multiple of the number of commits in flight.
    let options =
        GroupLoadOptions { commits: 70_100, groups: 7, partitions: 100, per_request: 100 };
    let figures = group_load(&broker(&settings), options, &placement(dir.path())).unwrap();

    let from: Vec<&str> = figures.rows.iter().map(|row| row[0].as_str()).collect();
    assert_eq!(from, ["whole log", "snapshot and log tail", "compacted log"]);
    let read = |row| cell::<u64>(&figures, row, "records read");
    let bytes = |row| cell::<u64>(&figures, row, "log MB");
    assert_eq!(read(0), 70_100, "every commit once");
    assert!(read(1) < read(0) / 2, "{} records beside a snapshot", read(1));
    assert!(read(2) >= 700 && read(2) < read(0), "{} records of 700 keys", read(2));
    assert!(bytes(2) < bytes(0), "{} of {} MB are left", bytes(2), bytes(0));

    assert_reported(&Report { tables: vec![figures], ..Report::default() }, dir.path());
}

fn options() -> CompactionOptions {
    CompactionOptions {
        dirty_bytes: 24_000_000,
        keys: 500,
        rates_mb: vec![1.0],
        acks: vec![1],
        record_bytes: 1_000,
        records: 16,
        partitions: 2,
        connections: 2,
        seconds: 0.3,
        pairs: 2,
        cleaner_rate: "8000000".to_owned(),
    }
}

#[test]
fn the_compaction_benchmark_runs_the_requested_number_of_pairs() {
    let dir = tempfile::tempdir().unwrap();
    let options = CompactionOptions { acks: vec![1, -1], ..options() };
    let (results, latencies) =
        compaction_under_load(&[broker(&[])], &options, &placement(dir.path())).unwrap();

    assert_eq!(results.iter().map(|result| result.acks).collect::<Vec<_>>(), options.acks);
    assert_eq!(latencies.len(), 2 * results.len(), "with and without");
    for result in &results {
        assert_eq!(result.pairs.len(), options.pairs);
        for (without, with) in &result.pairs {
            assert!(with.bytes_read > 0.0 && without.bytes_read < with.bytes_read);
            for phase in [without, with] {
                assert!(phase.p50_us > 0.0 && phase.p50_us <= phase.p99_us);
                assert!(phase.p99_us <= phase.p999_us);
                assert!(phase.seconds > 0.0 && phase.cpu_s > 0.0);
            }
        }
        let p99 = &result.p99_ratio;
        assert!(p99.low <= p99.median && p99.median <= p99.high, "{p99:?}");
    }

    let figures = compaction_figures("toy".to_owned(), &results);
    assert_eq!(cell::<usize>(&figures, 0, "pairs"), options.pairs);
    let report =
        Report { compactions: results, latencies, tables: vec![figures], ..Report::default() };
    assert_reported(&report, dir.path());
}

#[test]
fn per_shard_addresses_avoid_nearly_all_cross_shard_requests() {
    let dir = tempfile::tempdir().unwrap();
    let rounds = Rounds { warmup: 1, measured: 2 };
    // Every run has about 45 messages that do not depend on the number of requests.
    let options = ShardsOptions { counts: vec![1, 2], rounds, scale: 0.1 };
    let figures = shards(Suite::Small, &broker(&[]), &options, &placement(dir.path())).unwrap();

    // This column counts the messages between shards.
    let messages_per_request = |row| cell::<f64>(&figures, row, "mail/req");
    assert_eq!(figures.rows.len(), 3, "one shard, two, two with addresses");
    assert!(
        messages_per_request(0) == 0.0
            && messages_per_request(1) > 0.01
            && messages_per_request(2) < messages_per_request(1) / 2.0,
        "{figures:?}"
    );
    assert_reported(&Report { tables: vec![figures], ..Report::default() }, dir.path());

    let broker = broker(&["group.initial.rebalance.delay.ms=0"]);
    let options = ShardsOptions { scale: 0.02, ..options };
    for suite in [Suite::Heartbeats, Suite::Metadata, Suite::LongPolls] {
        let figures = shards(suite, &broker, &options, &placement(dir.path())).unwrap();
        assert!(cell::<f64>(&figures, 2, "req/s") > 0.0, "{figures:?}");
    }
}

#[test]
fn the_same_records_are_measured_with_and_without_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let options = TransactionsOptions {
        producers: 2,
        transactions: 20,
        records: 10,
        record_bytes: 100,
        partitions: 2,
        rounds: 2,
    };
    let figures = transactions(&[broker(&[])], options, &placement(dir.path())).unwrap();

    assert_eq!(figures.rows.len(), 2, "with and without");
    for row in 0..2 {
        let figure = |column| cell::<f64>(&figures, row, column);
        assert!(figure("per second") > 0.0 && figure("p50 ms") <= figure("p99 ms"), "{figures:?}");
    }
    assert_reported(&Report { tables: vec![figures], ..Report::default() }, dir.path());
}

#[test]
fn compaction_on_an_idle_broker_removes_most_dirty_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let placement = placement(dir.path());
    let figures = compaction_quiet(&[broker(&[])], &options(), &placement).unwrap();

    assert_eq!(figures.rows.len(), 1);
    let dirty_mb = cell::<f64>(&figures, 0, "dirty GB") * 1e3;
    let left_mb: f64 = cell(&figures, 0, "MB left");
    assert!((20.0..60.0).contains(&dirty_mb), "{dirty_mb} MB were dirty");
    assert!(left_mb > 0.0 && left_mb < dirty_mb / 2.0, "{left_mb} of {dirty_mb} MB are left");
    assert_reported(&Report { tables: vec![figures], ..Report::default() }, dir.path());
}

/// Runs a workload, and asserts that it had no errors and that every record was verified.
fn load(server: &Server, plan: &Plan, on_second: impl FnMut(Progress<'_>)) -> RunResult {
    let target = Target { bootstrap: server.addr().to_string(), ..Target::default() };
    let result = run(&target, plan, &AtomicBool::new(false), on_second).expect("a run");
    assert!(result.errors.is_empty() && result.integrity.is_intact(), "{}", text::report(&result));
    assert_eq!(result.integrity.checked, result.totals.created, "{}", text::report(&result));
    result
}

#[test]
fn a_transactional_workload_is_committed_and_read_completely() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&broker(&[]), &placement(dir.path())).unwrap();
    let plan = Plan {
        partitions: 3,
        producers: 3,
        pace: Pace::Closed,
        warmup_s: 0.0,
        duration_s: 600.0,
        records_max: Some(3_000),
        // Several batches per partition are in flight before the previous transaction has completed.
        batch_bytes: 4_000,
        transaction_records: 70,
        ..Plan::default()
    };

    let result = load(&server, &plan, |_| {});
    assert_eq!((result.totals.acknowledged, result.totals.received), (3_000, 3_000));
    // The last transaction of each of the three producers may be small.
    assert!((43..=45).contains(&result.totals.transactions), "{}", result.totals.transactions);

    let plan = Plan {
        pace: Pace::constant(500.0),
        records_max: Some(500),
        transaction_records: 0,
        transaction_ms: 100.0,
        ..plan
    };
    let started = std::time::Instant::now();
    let result = load(&server, &plan, |_| {});
    // Each of the three producers commits every 100 ms, and once more at the end.
    let maximum = 3 * (u64::try_from(started.elapsed().as_millis()).unwrap() / 100 + 1);
    assert!((3..=maximum).contains(&result.totals.transactions), "{}", result.totals.transactions);
    server.stop().unwrap();
}

#[test]
fn a_pause_shows_in_the_latency_of_all_records_that_were_due() {
    let result = run_with_fault(Fault::Halt { ms: 1_000 }, |_| {});
    assert_eq!(event_kinds(&result), [EventKind::Halted, EventKind::Resumed]);
    // One record is due per millisecond, and 30 of 3,000 are above the 99th percentile, which is thus about 970 ms.
    // On a busy machine, the broker stops some time after the signal, which shortens the pause.
    let report = text::report(&result);
    assert!(result.publish.p99 / 1e3 >= 500.0, "{report}");
}

/// Runs for 3 s on a new broker while injecting a fault, and checks that no acknowledged record is lost.
fn run_with_fault(fault: Fault, on_second: impl FnMut(Progress<'_>)) -> RunResult {
    let dir = tempfile::tempdir().expect("a directory");
    let server = Server::start(&broker(&[]), &placement(dir.path())).expect("a broker");
    let bootstrap = server.addr().to_string();
    let mut target = Target { bootstrap, ..Target::default() };

    let pace = Pace::constant(1_000.0);
    let fault = Some(fault);
    let stop = AtomicBool::new(false);
    let plan =
        Plan { pace, warmup_s: 0.0, duration_s: 3.0, linger_ms: 0.0, fault, ..Plan::default() };
    // A fault can only be injected into a broker whose process the benchmark manages.
    assert!(run(&target, &plan, &stop, |_| {}).is_err(), "not to one that is known by its address");

    target.managed = Some(Arc::new(ManagedServer::new(server)));
    let result = run(&target, &plan, &stop, on_second).expect("a run");
    assert!(
        result.integrity.is_intact() && result.integrity.checked > 0,
        "{}",
        text::report(&result)
    );
    result
}

#[test]
fn a_group_reads_every_record_once_across_rebalances_and_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let spec = broker(&["group.initial.rebalance.delay.ms=0", "offsets.topic.num.partitions=1"]);
    let server = Server::start(&spec, &placement(dir.path())).unwrap();
    let bootstrap = server.addr().to_string();
    let managed = Some(Arc::new(ManagedServer::new(server)));
    let target = Target { bootstrap, managed, ..Target::default() };

    for fault in [Fault::Rebalance, Fault::Kill] {
        let plan = Plan {
            assignment: AssignmentMode::Group,
            groups: 2,
            consumers: 3,
            threads: 2,
            pace: Pace::constant(500.0),
            warmup_s: 0.0,
            duration_s: 3.0,
            fault: Some(fault),
            ..Plan::default()
        };
        let result = run(&target, &plan, &AtomicBool::new(false), |_| {}).unwrap();

        let integrity = &result.integrity;
        let report = text::report(&result);
        assert!(
            integrity.is_intact() && integrity.checked > 0 && integrity.unread == 0,
            "{report}"
        );
        if fault == Fault::Rebalance {
            assert_eq!(result.totals.received, 2 * result.totals.acknowledged, "{report}");
            assert!(result.totals.assignments > 0, "{report}");
        }
    }
}

#[test]
fn workers_of_a_queue_receive_and_acknowledge_every_record_once() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&broker(&[]), &placement(dir.path())).unwrap();
    let plan = Plan {
        assignment: AssignmentMode::Share,
        groups: 2,
        consumers: 20,
        partitions: 2,
        threads: 2,
        warmup_s: 0.0,
        records_max: Some(3000),
        ..Plan::default()
    };

    let result = load(&server, &plan, |_| {});
    assert!(result.integrity.is_intact() && result.errors.is_empty(), "{}", text::report(&result));
    // Each of the two groups receives all records.
    assert_eq!(result.totals.received, 6000);
}

#[test]
fn a_named_group_resumes_at_its_committed_offsets() {
    let dir = tempfile::tempdir().unwrap();
    let spec = broker(&["group.initial.rebalance.delay.ms=0", "offsets.topic.num.partitions=1"]);
    let server = Server::start(&spec, &placement(dir.path())).unwrap();
    let plan = Plan { topic: Some("t".to_owned()), warmup_s: 0.0, ..Plan::default() };
    let assignment = AssignmentMode::Group;
    let group_id = Some("g".to_owned());
    let reader = Plan { producers: 0, assignment, group_id, ..plan.clone() };

    for records in [300, 200] {
        load(&server, &Plan { records_max: Some(records), ..plan.clone() }, |_| {});
        assert_eq!(load(&server, &reader, |_| {}).totals.received, records);
    }
}

#[test]
fn a_run_on_an_existing_topic_does_not_report_settings_that_it_could_not_apply() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&broker(&[]), &placement(dir.path())).unwrap();
    let topic = Some("t".to_owned());
    let plan =
        Plan { topic, partitions: 3, warmup_s: 0.0, records_max: Some(10), ..Plan::default() };
    load(&server, &plan, |_| {});

    let topic_configs = vec![("retention.ms".to_owned(), "99999".to_owned())];
    let report =
        text::report(&load(&server, &Plan { partitions: 2, topic_configs, ..plan }, |_| {}));

    assert!(report.contains("3 partitions") && !report.contains("retention.ms"), "{report}");
    assert!(report.contains("kept its replicas and settings"), "{report}");
}

#[test]
fn a_started_broker_has_kafkas_contract_unless_a_setting_chooses_another() {
    let dir = tempfile::tempdir().unwrap();
    // A named topic keeps the contract of its broker.
    let topic = Some("t".to_owned());
    let plan = Plan { topic, warmup_s: 0.0, records_max: Some(10), ..Plan::default() };
    let side = |name: &str, set: &[&str]| {
        let server = Server::start(&broker(set), &placement(dir.path())).unwrap();
        let runs = vec![load(&server, &plan, |_| {})];
        Side { name: name.to_owned(), runs, acks: None, lacks: None }
    };

    let sides = vec![side("usual", &[]), side("synced", &["millrace.durability=auto"])];
    let report = text::report(&sides[0].runs[0]);
    assert!(report.contains("contract page-cache with 1 replica"), "{report}");

    let load = Load { name: "both".to_owned(), description: String::new(), plan };
    let page = versus_page(&[Comparison { load, sides, raw_cpu_s_per_gb: None }]);
    assert!(page.contains("differ in what they guarantee"), "{page}");
    assert!(page.contains("synced has auto with 1 replica"), "{page}");
}

fn event_kinds(result: &RunResult) -> Vec<EventKind> {
    result.events.iter().map(|event| event.kind).collect()
}

#[test]
fn a_broker_killed_during_a_run_restarts_and_the_report_marks_it() {
    let result = run_with_fault(Fault::Kill, |_| {});
    assert_eq!(event_kinds(&result)[..2], [EventKind::Killed, EventKind::Responds]);

    let load =
        Load { name: "crash".to_owned(), description: String::new(), plan: result.plan.clone() };
    let side = Side { name: "it".to_owned(), runs: vec![result], acks: None, lacks: None };
    let page = versus_page(&[Comparison { load, sides: vec![side], raw_cpu_s_per_gb: Some(0.5) }]);
    assert!(page.contains("it is killed") && page.contains("raw limit"), "{page}");
}

#[test]
fn logs_leave_the_page_cache_and_each_second_goes_to_the_interval_log() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("latency.hlog");
    let mut log = IntervalLog::new(&path);

    let result = run_with_fault(Fault::Cold, |progress| log.record(progress));
    log.finish().unwrap();
    assert_eq!(event_kinds(&result), [EventKind::Evicted]);

    let text = std::fs::read_to_string(path).unwrap();
    let lines = |prefix: &str| {
        text.lines().filter(|line| line.starts_with(prefix) && line.contains(",HIST")).count()
    };
    assert_eq!(
        (lines(""), lines("Tag=end-to-end,")),
        (2 * result.seconds.len(), result.seconds.len())
    );
    assert_eq!(text.matches("#[StartTime").count(), 1, "{text}");
}

#[test]
fn reconnecting_clients_are_measured_while_another_produces() {
    let dir = tempfile::tempdir().unwrap();
    let options = ReturningOptions { clients: 7, rounds: 1 };
    let figures = returning(&[broker(&[])], options, &placement(dir.path())).unwrap();

    assert!(cell::<f64>(&figures, 0, "CPU-ms each") > 0.0);
    assert_reported(&Report { tables: vec![figures], ..Report::default() }, dir.path());
}

#[test]
fn a_recorded_workload_is_replayed_with_its_sizes_and_keys() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(&broker(&[]), &placement(dir.path())).unwrap();
    let plan = Plan {
        topic: Some("orders".to_owned()),
        pace: Pace::constant(1_000.0),
        warmup_s: 0.0,
        duration_s: 1.0,
        sizes: "100-900".parse().unwrap(),
        keys: "20:1".parse().unwrap(),
        ..Plan::default()
    };
    let original = load(&server, &plan, |_| {});

    let target = Target { bootstrap: server.addr().to_string(), ..Target::default() };
    let trace =
        record_trace(&target.bootstrap, &target.security, "orders", 600.0, 1_000_000).unwrap();
    assert_eq!(trace.entries().len() as u64, original.totals.acknowledged);
    let keys = trace.entries().iter().map(|entry| entry.key);
    let keys: std::collections::BTreeSet<u64> = keys.collect();
    assert!(keys.len() <= 20 && !keys.contains(&0), "{keys:?}");

    let path = dir.path().join("orders.trace");
    std::fs::write(&path, trace.text()).unwrap();
    assert_eq!(Trace::read(&path).unwrap(), trace);

    let pace = Pace::Trace { path, speed: 4.0 };
    let replayed = load(&server, &Plan { pace, topic: None, threads: 2, ..plan }, |_| {});
    assert_eq!(replayed.totals.acknowledged, original.totals.acknowledged);
    let values =
        |trace: &Trace| trace.entries().iter().map(|entry| entry.bytes as u64).sum::<u64>();
    let key_bytes = "key-00000000".len() as u64 * replayed.totals.acknowledged;
    assert_eq!(replayed.totals.acknowledged_bytes, values(&trace) + key_bytes);
}

#[test]
fn synced_acknowledgements_are_measured_with_their_syncs() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = SyncedOptions { partitions: 20, rate: 200, seconds: 1, rounds: 1, brief: false };
    let specs = [broker(&["millrace.wal.bytes=1048576"])];
    let (figures, latencies) = synced(&specs, options, &placement(dir.path())).expect("measured");

    assert!(cell::<u64>(&figures, 0, "syncs/s") > 0);
    assert_eq!((figures.rows.len(), latencies.len()), (8, 1));
    assert_reported(&Report { tables: vec![figures], latencies, ..Report::default() }, dir.path());
}

#[test]
fn a_start_after_a_kill_under_load_is_measured_for_both_contracts() {
    let dir = tempfile::tempdir().expect("a directory");
    let options = StartOptions { partitions: 70, repeats: 1, load_mb: 5 };
    let tables = start(&[broker(&[])], options, &placement(dir.path())).expect("measured");

    for (row, contract) in ["page-cache", "group-commit"].into_iter().enumerate() {
        assert_eq!(tables[1].rows[row][0], contract);
        assert!(cell::<u64>(&tables[1], row, "MB in the logs") >= 5);
    }
}

#[test]
fn small_and_large_fetch_sessions_are_compared() {
    use millrace_bench::suites::{SessionsOptions, sessions};
    let dir = tempfile::tempdir().expect("a directory");
    let options = SessionsOptions { partitions: 20, fetches: 3, pairs: 1 };
    let costs = sessions(&broker(&[]), options, &placement(dir.path())).expect("measured");

    assert_eq!(costs.rows.len(), 6);
    assert!(cell::<f64>(&costs, 5, "20 partitions") > 0.0);
}

#[test]
fn three_nodes_are_measured_under_load_and_during_a_failover() {
    let dir = tempfile::tempdir().expect("a directory");
    let specs = [broker(&[])];
    let placement = placement(dir.path());
    let options = ReplicasOptions { batches: 12, rounds: Rounds { warmup: 0, measured: 1 } };
    let (costs, latencies) = replicas(&specs, options, &placement).expect("measured");
    assert!(cell::<f64>(&costs, 0, "CPU-s/GB") > 0.0);

    let times = failover(&specs[0], &[3], &placement).expect("measured");
    assert_eq!(times.rows.len(), 2);
    assert_reported(
        &Report { tables: vec![costs, times], latencies, ..Report::default() },
        dir.path(),
    );
}

#[test]
fn overload_adds_producers_with_the_load_and_is_plotted() {
    use millrace_bench::suites::{OverloadOptions, overload};
    let dir = tempfile::tempdir().expect("a directory");
    let duration = std::time::Duration::from_millis(40);
    let options = OverloadOptions { producers: 2, duration, warmup: 0, rounds: 1 };
    let result = overload(&broker(&[]), options, &placement(dir.path())).expect("measured");

    // The steps range from half to ten times the load of the two producers.
    let producers: Vec<usize> = result.steps.iter().map(|step| step.producers).collect();
    assert_eq!(producers, [1, 2, 4, 6, 10, 20]);
    assert!(result.capacity.runs[0].in_flight_mb > 0.6, "ten batches are in flight: {result:?}");
    for run in result.steps.iter().flat_map(|step| &step.runs) {
        assert!(run.mb_per_s > 0.0 && run.wait_shard_cpu_ms.is_some(), "{run:?}");
    }

    let tables = vec![result.figures()];
    let report = Report { tables, overloads: vec![result], ..Report::default() };
    assert_reported(&report, dir.path());
    let files = millrace_bench::plot::draw(&report, dir.path()).expect("drawn");
    let plot = std::fs::read_to_string(&files[0]).expect("written");
    assert!(["millrace epoll", "0.5x", "10x"].iter().all(|text| plot.contains(text)), "{plot}");
}
