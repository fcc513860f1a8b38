//! Tests the generator against deliberately faulty targets and on a machine that starves it of CPU
//! time. No assertion depends on timing.
//!
//! `MILLRACE_RECORDS=1000000 cargo test --release -p millrace-bench --test run` tests one corrupt
//! record in a million.

#![allow(clippy::unwrap_used, reason = "a test")]

mod cli;
mod known;
mod mock;

use std::sync::atomic::{AtomicBool, Ordering};

use millrace_bench::baseline::{Files, Kind};
use millrace_bench::comparison::targets::run_rounds;
use millrace_bench::perf::end_to_end::{Records, end_to_end};
use millrace_bench::rounds::Rounds;
use millrace_bench::run::broker::Broker;
use millrace_bench::run::max::{Event, MaxOptions, find};
use millrace_bench::run::result::{Integrity, RunResult, State};
use millrace_bench::run::search::Bound;
use millrace_bench::run::{Target, run, text};
use millrace_bench::server::{Placement, Server, Spec};
use millrace_bench::versus;
use millrace_bench::{html, raw};
use millrace_load::plan::content::{Content, Sizes};
use millrace_load::plan::{Pace, Plan};
use millrace_load::workloads::{self, FLEET, Load};
use millrace_uring::sys;
use mock::Fault;

fn records() -> u64 {
    std::env::var("MILLRACE_RECORDS").map_or(20_000, |text| text.parse().unwrap())
}

/// Returns an unthrottled plan for a fixed number of small records.
fn plan() -> Plan {
    Plan {
        partitions: 2,
        producers: 2,
        pace: Pace::Closed,
        warmup_s: 0.0,
        duration_s: 600.0,
        records_max: Some(records()),
        sizes: Sizes::Mix(vec![(60, 1.0)]),
        linger_ms: 1.0,
        ..Plan::default()
    }
}

fn run_on_mock(plan: &Plan, fault: Fault) -> RunResult {
    let bootstrap = mock::start(fault).to_string();
    let target = Target { bootstrap, ..Target::default() };
    run(&target, plan, &AtomicBool::new(false), |_| {}).unwrap()
}

fn state(result: &RunResult, check: &str) -> State {
    result.verdicts.iter().find(|verdict| verdict.check == check).unwrap().state
}

#[test]
fn shippers_send_the_batches_of_their_pattern() {
    // Six lines go to one partition together, and twenty are spread over the mock's two.
    for (workload, lines_per_batch) in FLEET.iter().zip([1, 6, 10]) {
        let Plan { shippers, arrivals, content, sizes, batch_bytes, .. } = workload.load(1).plan;
        let pattern = Plan { shippers, arrivals, content, sizes, batch_bytes, ..plan() };
        let plan = Plan { producers: 20, records_max: Some(120), linger_ms: 60_000.0, ..pattern };

        let result = run_on_mock(&plan, Fault::None);
        assert_eq!(state(&result, "integrity"), State::Passed);
        assert_eq!(result.totals.batches, 120 / lines_per_batch, "{}", workload.name);
        assert_eq!(result.totals.fetched_bytes, result.totals.batch_bytes);
    }
}

#[test]
fn saturating_workloads_fill_their_batches_instead_of_waiting_for_the_linger() {
    for (name, records_per_batch) in [("bulk", 760), ("medium", 48), ("fleet", 6), ("keyed", 3)] {
        let workload = workloads::named(name).unwrap().load(1).plan;
        let open_batches = u64::from(workload.partitions.unsigned_abs());
        let records = 50 * open_batches * records_per_batch;
        let plan = Plan {
            producers: 1,
            records_max: Some(records),
            warmup_s: 0.0,
            duration_s: 60.0,
            linger_ms: 600_000.0,
            ..workload
        };

        // Only the last batch of each partition may be partial.
        let result = run_on_mock(&plan, Fault::None);
        assert_eq!(result.integrity.checked, records, "{name}");
        let partial = result.totals.batches - records / records_per_batch;
        assert!(partial <= open_batches, "{name} has {partial} batches too many");
    }
}

#[test]
fn each_kind_of_damage_to_one_record_is_detected() {
    let middle = records() / 2;
    let intact = Integrity { checked: records(), ..Integrity::default() };
    for (fault, expected) in [
        (Fault::None, intact.clone()),
        (Fault::Drop(middle), Integrity { lost: 1, ..intact.clone() }),
        (Fault::Duplicate(middle), Integrity { duplicated: 1, ..intact.clone() }),
        (Fault::Reorder(middle), Integrity { reordered: 1, ..intact.clone() }),
        (Fault::Corrupt(middle), Integrity { corrupted: 1, ..intact.clone() }),
    ] {
        let result = run_on_mock(&plan(), fault);
        let examples = result.integrity.examples.clone();
        assert_eq!(
            result.integrity,
            Integrity { examples: examples.clone(), ..expected },
            "{fault:?}"
        );
        assert_eq!(examples.is_empty(), fault == Fault::None, "{fault:?}: {examples:?}");

        let outcome = state(&result, "integrity");
        let report = text::report(&result);
        if fault == Fault::None {
            assert_eq!(outcome, State::Passed);
        } else {
            assert_eq!(outcome, State::Failed);
            assert!(report.starts_with("FAILED"), "the worst stands first: {report}");
        }
    }
}

#[test]
fn the_lines_of_a_log_compress_as_in_the_file_and_are_still_verified() {
    // Five adjacent lines share a random ID, so only their original order compresses well.
    let mut rng = millrace_load::rng::Rng::new(1);
    let ids =
        (0..4_000).map(|_| format!("trace={:032x} ok\n", u128::from(rng.below(u64::MAX)).pow(2)));
    let log = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&log, ids.map(|line| line.repeat(5)).collect::<String>()).unwrap();
    let plan = Plan {
        content: Content::File(log.path().to_owned()),
        sizes: Sizes::Lines,
        codec: "zstd".to_owned(),
        linger_ms: 60_000.0,
        records_max: Some(4_000),
        ..plan()
    };

    let result = run_on_mock(&plan, Fault::None);
    assert_eq!(state(&result, "integrity"), State::Passed, "{}", text::report(&result));
    assert_eq!(
        (result.totals.acknowledged_bytes, result.totals.received_bytes),
        (164_000, 164_000)
    );
    // A line with its own ID would take at least 16 bytes, and a stamp at least 4 more.
    assert!(result.totals.batch_bytes < 9 * 4_000, "{:?}", result.totals);

    for fault in [Fault::Drop, Fault::Duplicate, Fault::Reorder, Fault::Corrupt] {
        let result = run_on_mock(&plan, fault(2_000));
        assert_eq!(state(&result, "integrity"), State::Failed, "{:?}", fault(0));
    }
}

#[test]
fn each_topic_gets_the_records_of_its_own_producers() {
    let address = mock::start(Fault::None).to_string();
    let target = Target { bootstrap: address, ..Target::default() };
    let plan = Plan { topics: 3, partitions: 6, producers: 4, consumers: 4, groups: 2, ..plan() };

    let result = run(&target, &plan, &AtomicBool::new(false), |_| {}).unwrap();

    assert_eq!(state(&result, "integrity"), State::Passed, "{}", text::report(&result));
    assert_eq!(result.totals.received, 2 * records());
    // The first topic has two of the four producers.
    assert_eq!(
        mock::records_by_topic(&target.bootstrap),
        [2, 1, 1].map(|share| share * records() / 4)
    );
}

#[test]
fn a_closed_loop_waits_for_consumers_that_lag() {
    // The group reads nothing during the load, so the producers stop soon after 2 x 100 records.
    let plan = Plan {
        late: 1.0,
        duration_s: 1.0,
        batch_bytes: 1_000,
        backlog_bytes_max: Some(6_000),
        ..plan()
    };
    let result = run_on_mock(&plan, Fault::None);

    assert_eq!(state(&result, "integrity"), State::Passed);
    assert!(result.totals.created < 1_000, "{:?}", result.totals);
}

#[test]
fn keys_codecs_sizes_and_several_readers_lose_nothing() {
    for (codec, acks) in [("lz4", -1), ("gzip", 1), ("snappy", 0), ("zstd", 1)] {
        let plan = Plan {
            keys: "50:1".parse().unwrap(),
            sizes: "100-900".parse().unwrap(),
            codec: codec.to_owned(),
            acks,
            groups: 2,
            consumers: 2,
            threads: 2,
            producers: 3,
            records_max: Some(3_001),
            ..plan()
        };

        let result = run_on_mock(&plan, Fault::None);

        assert!(result.integrity.is_intact(), "{codec}: {:?}", result.integrity);
        assert_eq!(result.totals.acknowledged, 3_001, "{codec}");
        assert_eq!(result.totals.received, 2 * 3_001, "{codec}");
        assert_eq!(result.publish.count, 3_001);
        assert!(result.steady_s > 0.0, "nothing moves before the run has begun");
        assert!(
            result.totals.batch_bytes < result.totals.acknowledged_bytes * 9 / 10,
            "{codec} packs"
        );
    }
}

#[test]
fn generator_check_fails_without_a_dedicated_cpu() {
    // All later threads inherit this CPU, and most of them only spin.
    let cpu = sys::allowed_cpus()[0];
    sys::pin_thread(cpu).unwrap();
    let is_over = AtomicBool::new(false);
    let plan =
        Plan { pace: Pace::constant(20_000.0), duration_s: 2.0, records_max: None, ..plan() };

    let result = std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let result = run_on_mock(&plan, Fault::None);
        is_over.store(true, Ordering::Relaxed);
        result
    });

    assert_eq!(state(&result, "generator"), State::Failed, "{}", text::report(&result));
}

#[test]
fn stall_shows_in_the_latency_of_all_records_due_during_it() {
    const STALL_MS: u32 = 100;
    const RATE: f64 = 4_000.0;
    let plan =
        Plan { pace: Pace::constant(RATE), records_max: Some(8_000), linger_ms: 0.0, ..plan() };

    let result = run_on_mock(&plan, Fault::Stall { after: 2_000, ms: STALL_MS.into() });

    let ms = f64::from(STALL_MS);
    let report = text::report(&result);
    // The first record waits for the whole stall. Of 8,000 records, 8 exceed the p99.9: those that
    // were due in the next 2 ms. Other load on the machine only increases the latency.
    assert!(result.publish.max >= ms * 1e3, "{report}");
    assert!(result.publish.p999 >= (ms - 2.5) * 1e3, "{report}");
    assert!(result.end_to_end.max >= ms * 1e3, "{report}");
}

#[test]
fn the_highest_rate_is_one_that_the_target_can_take() {
    // This gives a capacity of 3,333 records per second.
    const US_EACH: u32 = 300;
    let target = Target {
        bootstrap: mock::start(Fault::Slow(US_EACH.into())).to_string(),
        ..Target::default()
    };
    let options = MaxOptions {
        bound: Bound { p99_us: 150_000.0 },
        start: 500.0,
        precision: 0.5,
        confirm_s: 1.5,
    };
    let plan = Plan { duration_s: 1.0, records_max: None, partitions: 1, producers: 1, ..plan() };

    let mut reported = Vec::new();
    let searched = find(&[target], &plan, options, &AtomicBool::new(false), |_, event| {
        if let Event::RateTrial(tried) = event {
            reported.push(tried.rate);
        }
    });
    let maximum = searched.unwrap().maxima.remove(0);

    assert_eq!(reported.len(), maximum.tried.len());
    assert!(maximum.tried.iter().any(|trial| trial.limit.is_some()), "{reported:?}");
    // A run may end with a backlog within the latency limit, so a slightly higher rate can pass.
    let capacity = 1e6 / f64::from(US_EACH) * 1.2;
    assert!(maximum.rate.is_none_or(|rate| rate <= capacity), "{:?} of {reported:?}", maximum.rate);

    let page = html::max_page(&maximum);
    assert!(page.contains("Tested rates") && page.ends_with("</html>\n"));
    assert_eq!(text::tried_figures(&maximum).rows.len(), reported.len());
}

#[test]
fn comparison_alternates_targets_and_reports_lost_records_first() {
    let target = |name: &str, fault| Target {
        name: name.to_owned(),
        bootstrap: mock::start(fault).to_string(),
        ..Target::default()
    };
    let middle = records() / 2;
    let targets = [target("good", Fault::None), target("bad", Fault::Drop(middle))];
    let load = Load { name: "toy".to_owned(), description: "a test".to_owned(), plan: plan() };
    let rounds = Rounds { warmup: 0, measured: 2 };

    let mut order = Vec::new();
    let comparison = run_rounds(&targets, &load, rounds, &AtomicBool::new(false), |running| {
        if order.last() != Some(&running.target.to_owned()) {
            order.push(running.target.to_owned());
        }
    });
    let comparison = comparison.unwrap();

    assert_eq!(order, ["good", "bad", "good"], "A-B-B-A");
    assert!(comparison.sides.iter().all(|side| side.runs.len() == 2));
    let first = &comparison.verdicts()[0];
    assert_eq!((first.check.as_str(), first.state), ("bad: integrity", State::Failed));

    let comparisons = [comparison];
    let figures = versus::figures(&comparisons);
    let ratios = versus::ratios(&comparisons);
    let verdicts: Vec<bool> =
        figures.rows.iter().map(|row| row.last().unwrap().contains("integrity")).collect();
    assert_eq!(verdicts, [false, true]);
    for table in [&figures, &ratios] {
        assert!(!table.rows.is_empty());
        assert!(table.rows.iter().all(|row| row.len() == table.columns.len()), "{table:?}");
    }

    let page = html::versus_page(&comparisons);
    assert!(page.find("class=\"failed\"").unwrap() < page.find("<table").unwrap());
    assert!(page.ends_with("</html>\n") && !page.contains("NaN"));

    // Every loss is listed first, however many other checks have failed.
    let mut many = vec![comparisons[0].clone(); 5];
    for run in
        many.iter_mut().flat_map(|comparison| &mut comparison.sides).flat_map(|side| &mut side.runs)
    {
        for verdict in run.verdicts.iter_mut().filter(|verdict| verdict.check == "generator") {
            verdict.state = State::Failed;
        }
    }
    let page = html::versus_page(&many);
    let (before, _) = page.split_once("<b>generator failed</b>in 10 cases").unwrap();
    assert_eq!(before.matches("bad: integrity failed").count(), 5);
}

#[test]
fn run_without_producers_reads_existing_records_up_to_its_limit() {
    let bootstrap = mock::start(Fault::None).to_string();
    let target = Target { bootstrap, ..Target::default() };
    let stop = AtomicBool::new(false);
    Broker::connect(&target.bootstrap, &target.security)
        .unwrap()
        .create_topic("t", 2, 1, &[])
        .unwrap();
    let written =
        run(&target, &Plan { topic: Some("t".to_owned()), ..plan() }, &stop, |_| {}).unwrap();

    let consume_only =
        Plan { producers: 0, topic: Some("t".to_owned()), records_max: None, ..plan() };
    let result = run(&target, &consume_only, &stop, |_| {}).unwrap();
    assert_eq!(result.totals.received, records());
    assert_eq!(result.totals.received_bytes, written.totals.acknowledged_bytes);
    assert!(result.steady_s > 0.0 && result.steady_s < 600.0);

    let limited = Plan { records_max: Some(10), partition_fetch_bytes: 16_384, ..consume_only };
    let result = run(&target, &limited, &stop, |_| {}).unwrap();
    // The limit is checked only after a whole fetch response, so more records may arrive.
    assert!((10..2_000).contains(&result.totals.received), "an answer more at most");

    let sent = Records {
        count: 20,
        acks: -1,
        value_bytes: 100,
        key_bytes: Some(8),
        headers: 2,
        header_key_bytes: 4,
        header_value_bytes: None,
    };
    let mut numbers = Vec::new();
    let times = end_to_end(&target, "t", sent, |number, _| numbers.push(number)).unwrap();
    assert_eq!((times.len(), numbers), (20, (0..20).collect()));
}

#[test]
fn paper_workload_has_fifty_records_per_batch() {
    let load = millrace_load::workloads::named("paper-50").unwrap().load(1);
    // The linger lets every batch fill, however long the producer is preempted.
    let plan = Plan {
        warmup_s: 0.0,
        duration_s: 600.0,
        records_max: Some(5_000),
        linger_ms: 60_000.0,
        ..load.plan
    };
    let result = run_on_mock(&plan, Fault::None);

    assert!(result.totals.batches >= 100, "{:?}", result.totals);
    // The last batches may be sent before they are full.
    assert!(result.totals.batches <= 104, "{:?}", result.totals);
}

#[test]
fn iggys_producers_send_one_batch_of_250_records_per_request() {
    let load = millrace_load::workloads::named("iggy").unwrap().load(1);
    for (records, batches) in [(500, 2), (501, 3)] {
        let records_max = Some(records);
        let plan =
            Plan { producers: 1, partitions: 2, warmup_s: 0.0, records_max, ..load.plan.clone() };
        let totals = run_on_mock(&plan, Fault::None).totals;
        // Batches for different partitions would share a request.
        assert_eq!((totals.batches, totals.requests), (batches, batches));
    }
}

#[test]
fn interrupted_run_reports_its_results_so_far() {
    let plan = Plan { pace: Pace::constant(2_000.0), records_max: None, ..plan() };
    let target = Target { bootstrap: mock::start(Fault::None).to_string(), ..Target::default() };
    let stop = AtomicBool::new(false);

    let mut seconds = 0;
    let result = run(&target, &plan, &stop, |progress| {
        seconds += 1;
        stop.store(progress.second.counts.acknowledged > 0, Ordering::Relaxed);
    });
    let result = result.unwrap();

    assert!(result.is_interrupted && result.publish.count > 0 && result.integrity.is_intact());
    assert_eq!(seconds, result.seconds.len());
    // The last, partial second must not count as a whole one.
    let due = u32::try_from(result.totals.created + result.totals.uncreated).unwrap();
    let rate = f64::from(due) / result.steady_s;
    assert!(rate > 1_800.0, "{rate} records were due a second");

    let page = html::page(&[result]);
    assert!(page.contains("ended early") && page.contains("<svg") && page.ends_with("</html>\n"));
    let from_elsewhere = ["<script", "src=", "href=", "@import", "url("];
    assert!(from_elsewhere.iter().all(|part| !page.contains(part)), "the page needs nothing else");
}

#[test]
fn page_escapes_user_text() {
    let mut result = run_on_mock(&Plan { records_max: Some(10), ..plan() }, Fault::None);
    result.target = "<img src=x onerror=alert(1)>".to_owned();
    result.errors.insert("</table><script>".to_owned(), 1);
    result.command = vec!["a".to_owned(), "<b>\"'".to_owned()];

    let page = html::page(&[result.clone(), result]);
    assert!(!page.contains("<img") && !page.contains("<script") && !page.contains("<b>&quot;"));
    assert!(page.contains("&lt;img src=x onerror=alert(1)&gt;"));
}

#[test]
fn the_relay_baseline_delivers_every_record_at_the_tail_and_from_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let placement = Placement { dir: dir.path().to_owned(), server_cpu: None };
    let spec = Spec::epoll_baseline(Kind::Relay, Files::Fresh);
    let server = Server::start(&spec, &placement).unwrap();
    let target = Target { bootstrap: server.addr().to_string(), ..Target::default() };

    let pace = Pace::constant(4_000.0);
    // The late group reads from the files, because its records have left the relay's memory.
    let paced = Plan { pace, duration_s: 1.0, late: 0.7, ..plan() };
    for plan in [paced, plan()] {
        let plan =
            Plan { groups: 2, consumers: 2, partitions: 3, partition_fetch_bytes: 20_000, ..plan };
        let result = run(&target, &plan, &AtomicBool::new(false), |_| {}).unwrap();
        assert_eq!(state(&result, "integrity"), State::Passed, "{}", text::report(&result));
        assert_eq!((result.totals.received, result.errors.len()), (2 * result.totals.created, 0));
    }
}

#[test]
fn raw_limit_grows_with_the_groups_and_a_short_warmup_fails() {
    // A limit of 1 s allows only one warm-up trial, but three must agree.
    let result =
        run_on_mock(&Plan { records_max: Some(500), until_stable_s: 1.0, ..plan() }, Fault::None);
    assert_eq!(state(&result, "warm-up"), State::Failed, "one trial agrees with no other");

    let dir = tempfile::tempdir().unwrap();
    let placement = Placement { dir: dir.path().to_owned(), server_cpu: None };
    let limit = |groups| {
        let result = RunResult { plan: Plan { groups, ..plan() }, ..result.clone() };
        raw::cpu_s_per_gb(&result, &placement).unwrap().unwrap()
    };
    // The raw limit counts the cost of reading once for each group.
    assert!(limit(1) > 0.0 && limit(1_000_000) > 1_000.0);
}

#[test]
fn a_detached_server_has_its_own_process_group() {
    let dir = tempfile::tempdir().unwrap();
    let placement = Placement { dir: dir.path().to_owned(), server_cpu: None };
    let spec = Spec::epoll_baseline(Kind::Relay, Files::Fresh);
    let server = Server::start_detached(&spec, &placement).unwrap();

    let pid = server.pid().to_string();
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    // The fifth field is the process group, whose ID is that of its leader.
    assert_eq!(stat.split(' ').nth(4), Some(pid.as_str()));
}

#[test]
fn an_interrupted_warmup_has_no_figures() {
    let target = Target { bootstrap: mock::start(Fault::None).to_string(), ..Target::default() };
    let plan = Plan { warmup_s: 600.0, ..plan() };

    let report = text::report(&run(&target, &plan, &AtomicBool::new(true), |_| {}).unwrap());
    assert!(report.contains("nothing was measured") && !report.contains('%'), "{report}");
}

#[test]
fn an_interrupted_search_reports_its_unconfirmed_rate() {
    let target = Target { bootstrap: mock::start(Fault::None).to_string(), ..Target::default() };
    let plan = Plan { records_max: None, duration_s: 2.0, consumers: 0, ..plan() };
    let options =
        MaxOptions { bound: Bound { p99_us: 1e9 }, start: 500.0, precision: 0.5, confirm_s: 1.0 };
    let stop = AtomicBool::new(false);

    let searched = find(&[target], &plan, options, &stop, |_, event| {
        stop.fetch_or(matches!(event, Event::RateTrial(_)), Ordering::Relaxed);
    });
    let line = text::maximum_line(&searched.unwrap().maxima[0]);
    assert!(line.starts_with("interrupted: 500"), "{line}");
}
