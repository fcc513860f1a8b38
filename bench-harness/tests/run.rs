//! Tests the generator against deliberately faulty targets and on a machine that starves it of CPU
//! time. No assertion depends on timing.
//!
//! `MILLRACE_RECORDS=1000000 cargo test --release -p millrace-bench --test run` tests one corrupt
//! record in a million.

#![allow(clippy::unwrap_used, reason = "a test")]

mod cli;
mod mock;

use std::sync::atomic::{AtomicBool, Ordering};

use millrace_bench::baseline::{Files, Kind, Loop};
use millrace_bench::compare::Rounds;
use millrace_bench::perf::end_to_end::{Records, end_to_end};
use millrace_bench::run::content::Sizes;
use millrace_bench::run::found::{Found, Integrity, State};
use millrace_bench::run::max::{Event, MaxOptions, find};
use millrace_bench::run::schedule::Step;
use millrace_bench::run::search::Bound;
use millrace_bench::run::setup::{Pace, Plan};
use millrace_bench::run::{Target, run, text};
use millrace_bench::server::{Place, Server, Spec};
use millrace_bench::versus::{self, Load};
use millrace_bench::{html, raw};
use millrace_uring::sys;
use mock::Fault;

fn records() -> u64 {
    std::env::var("MILLRACE_RECORDS").map_or(20_000, |text| text.parse().unwrap())
}

/// So many records as fast as they go, small ones, all of them read.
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

fn play(plan: &Plan, fault: Fault) -> Found {
    let bootstrap = mock::start(fault).to_string();
    let target = Target { bootstrap, ..Target::default() };
    run(&target, plan, &AtomicBool::new(false), |_| {}).unwrap()
}

fn state(found: &Found, about: &str) -> State {
    found.verdicts.iter().find(|verdict| verdict.about == about).unwrap().state
}

#[test]
fn one_spoiled_record_is_found_whatever_was_done_to_it() {
    let at = records() / 2;
    let whole = Integrity { checked: records(), ..Integrity::default() };
    for (fault, expected) in [
        (Fault::None, whole.clone()),
        (Fault::Drop(at), Integrity { lost: 1, ..whole.clone() }),
        (Fault::Double(at), Integrity { doubled: 1, ..whole.clone() }),
        (Fault::Reorder(at), Integrity { reordered: 1, ..whole.clone() }),
        (Fault::Change(at), Integrity { changed: 1, ..whole.clone() }),
    ] {
        let found = play(&plan(), fault);
        let examples = found.integrity.examples.clone();
        assert_eq!(
            found.integrity,
            Integrity { examples: examples.clone(), ..expected },
            "{fault:?}"
        );
        assert_eq!(examples.is_empty(), fault == Fault::None, "{fault:?}: {examples:?}");
        let (judged, said) = (state(&found, "integrity"), text::report(&found));
        if fault == Fault::None {
            assert_eq!(judged, State::Passed);
        } else {
            assert_eq!(judged, State::Failed);
            assert!(said.starts_with("FAILED"), "the worst stands first: {said}");
        }
    }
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
        let found = play(&plan, Fault::None);
        assert!(found.integrity.is_whole(), "{codec}: {:?}", found.integrity);
        assert_eq!(found.totals.acknowledged, 3_001, "{codec}");
        assert_eq!(found.totals.received, 2 * 3_001, "{codec}");
        assert_eq!(found.publish.count, 3_001);
        assert!(found.steady_s > 0.0, "nothing moves before the run has begun");
        assert!(
            found.totals.batch_bytes < found.totals.acknowledged_bytes * 9 / 10,
            "{codec} packs"
        );
    }
}

#[test]
fn a_generator_without_a_cpu_of_its_own_says_so() {
    // All threads that are made from here on share one processor, and most of them do nothing but take it.
    let cpu = sys::allowed_cpus()[0];
    sys::pin_thread(cpu).unwrap();
    let is_over = AtomicBool::new(false);
    let steps = vec![Step { rate: 20_000.0, seconds: f64::INFINITY }];
    let plan = Plan { pace: Pace::Open(steps), duration_s: 2.0, records_max: None, ..plan() };
    let found = std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let found = play(&plan, Fault::None);
        is_over.store(true, Ordering::Relaxed);
        found
    });
    assert_eq!(state(&found, "generator"), State::Failed, "{}", text::report(&found));
}

#[test]
fn a_target_that_stands_still_shows_in_all_that_was_due_meanwhile() {
    const STALL_MS: u32 = 100;
    const RATE: f64 = 4_000.0;
    let steps = vec![Step { rate: RATE, seconds: f64::INFINITY }];
    let plan = Plan {
        pace: Pace::Open(steps),
        duration_s: 2.0,
        records_max: None,
        linger_ms: 0.0,
        ..plan()
    };
    let found = play(&plan, Fault::Stall(2_000, STALL_MS.into()));
    let (ms, says) = (f64::from(STALL_MS), text::report(&found));
    // The record that came first has waited for all of it. Of 8,000 records 8 are slower than the 99.9th percentile:
    // those that were due in the 2 ms behind that one. A machine with other work makes it only longer.
    assert!(found.publish.max >= ms * 1e3, "{says}");
    assert!(found.publish.p999 >= (ms - 2.5) * 1e3, "{says}");
    assert!(found.end_to_end.max >= ms * 1e3, "{says}");
}

#[test]
fn the_highest_rate_is_one_that_the_target_can_take() {
    // 3,333 records a second.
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
    let maximum = find(&target, &plan, options, &AtomicBool::new(false), |event| {
        if let Event::Tried(tried) = event {
            reported.push(tried.rate);
        }
    });
    let maximum = maximum.unwrap();
    assert_eq!(reported.len(), maximum.tried.len());
    assert!(maximum.tried.iter().any(|one| one.limit.is_some()), "{reported:?}");
    // What waits at the end of a run may be as much as the bound allows, so more than it takes may pass for 1 s.
    let most = 1e6 / f64::from(US_EACH) * 1.2;
    assert!(maximum.rate.is_none_or(|rate| rate <= most), "{:?} of {reported:?}", maximum.rate);
    let page = html::max_page(&maximum);
    assert!(page.contains("Tested rates") && page.ends_with("</html>\n"));
    assert!(text::tried_figures(&maximum).rows.len() == reported.len());
}

#[test]
fn targets_are_compared_and_one_that_loses_records_says_so_first() {
    let target = |name: &str, fault| Target {
        name: name.to_owned(),
        bootstrap: mock::start(fault).to_string(),
        ..Target::default()
    };
    let at = records() / 2;
    let targets = [target("good", Fault::None), target("bad", Fault::Drop(at))];
    let load = Load { name: "toy".to_owned(), why: "a test".to_owned(), plan: plan() };
    let rounds = Rounds { warmup: 0, measured: 2 };
    let mut order = Vec::new();
    let compared = versus::play(&targets, &load, rounds, &AtomicBool::new(false), |running| {
        if order.last() != Some(&running.target.to_owned()) {
            order.push(running.target.to_owned());
        }
    });
    let compared = compared.unwrap();
    assert_eq!(order, ["good", "bad", "good"], "A-B-B-A");
    assert!(compared.sides.iter().all(|side| side.runs.len() == 2));
    let first = &compared.verdicts()[0];
    assert_eq!((first.about.as_str(), first.state), ("bad: integrity", State::Failed));
    let all = [compared];
    let (figures, ratios) = (versus::figures(&all), versus::ratios(&all));
    let verdicts: Vec<bool> =
        figures.rows.iter().map(|row| row.last().unwrap().contains("integrity")).collect();
    assert_eq!(verdicts, [false, true]);
    for table in [&figures, &ratios] {
        assert!(!table.rows.is_empty());
        assert!(table.rows.iter().all(|row| row.len() == table.columns.len()), "{table:?}");
    }
    let page = html::versus_page(&all);
    assert!(page.find("class=\"failed\"").unwrap() < page.find("<table").unwrap());
    assert!(page.ends_with("</html>\n") && !page.contains("NaN"));
    // However much else has failed, each loss is seen first.
    let mut many = vec![all[0].clone(); 5];
    for run in many.iter_mut().flat_map(|one| &mut one.sides).flat_map(|side| &mut side.runs) {
        for verdict in run.verdicts.iter_mut().filter(|one| one.about == "generator") {
            verdict.state = State::Failed;
        }
    }
    let page = html::versus_page(&many);
    let (before, _) = page.split_once("<b>generator failed</b>in 10 cases").unwrap();
    assert_eq!(before.matches("bad: integrity failed").count(), 5);
}

#[test]
fn readers_alone_read_what_is_there_and_no_more_than_they_were_to() {
    let bootstrap = mock::start(Fault::None).to_string();
    let target = Target { bootstrap, ..Target::default() };
    let stop = AtomicBool::new(false);
    let written = run(&target, &plan(), &stop, |_| {}).unwrap();
    let alone = Plan { producers: 0, topic: Some("t".to_owned()), records_max: None, ..plan() };
    let found = run(&target, &alone, &stop, |_| {}).unwrap();
    assert_eq!(found.totals.received, records());
    assert_eq!(found.totals.received_bytes, written.totals.acknowledged_bytes);
    assert!(found.steady_s > 0.0 && found.steady_s < 600.0);
    let some = Plan { records_max: Some(10), partition_fetch_bytes: 16_384, ..alone };
    let found = run(&target, &some, &stop, |_| {}).unwrap();
    assert!((10..2_000).contains(&found.totals.received), "an answer more at most");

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
fn the_paper_s_batches_have_fifty_records() {
    let load = millrace_bench::workloads::named("paper-50").unwrap().load(1);
    let plan = Plan { warmup_s: 0.0, duration_s: 600.0, records_max: Some(5_000), ..load.plan };
    let found = play(&plan, Fault::None);
    assert!(found.totals.batches >= 100, "{:?}", found.totals);
    // The last ones may go before they are full.
    assert!(found.totals.batches <= 104, "{:?}", found.totals);
}

#[test]
fn iggys_producers_send_one_batch_of_250_records_per_request() {
    let load = millrace_bench::workloads::named("iggy").unwrap().load(1);
    for (records, batches) in [(500, 2), (501, 3)] {
        let records_max = Some(records);
        let plan =
            Plan { producers: 1, partitions: 2, warmup_s: 0.0, records_max, ..load.plan.clone() };
        let totals = play(&plan, Fault::None).totals;
        // Batches for different partitions would share a request.
        assert_eq!((totals.batches, totals.requests), (batches, batches));
    }
}

#[test]
fn a_run_that_is_stopped_tells_what_it_measured() {
    let steps = vec![Step { rate: 2_000.0, seconds: f64::INFINITY }];
    let plan = Plan { pace: Pace::Open(steps), records_max: None, ..plan() };
    let target = Target { bootstrap: mock::start(Fault::None).to_string(), ..Target::default() };
    let stop = AtomicBool::new(false);
    let mut seconds = 0;
    let found = run(&target, &plan, &stop, |progress| {
        seconds += 1;
        stop.store(progress.second.counts.acknowledged > 0, Ordering::Relaxed);
    });
    let found = found.unwrap();
    assert!(found.is_interrupted && found.publish.count > 0 && found.integrity.is_whole());
    assert_eq!(seconds, found.seconds.len());
    // The last second counted whole, however little of it there was.
    let due = u32::try_from(found.totals.made + found.totals.unmade).unwrap();
    let rate = f64::from(due) / found.steady_s;
    assert!(rate > 1_800.0, "{rate} records were due a second");
    let page = html::page(&[found]);
    assert!(page.contains("ended early") && page.contains("<svg") && page.ends_with("</html>\n"));
    let from_elsewhere = ["<script", "src=", "href=", "@import", "url("];
    assert!(from_elsewhere.iter().all(|part| !page.contains(part)), "the page needs nothing else");
}

#[test]
fn text_of_users_stays_text_in_the_page() {
    let mut found = play(&Plan { records_max: Some(10), ..plan() }, Fault::None);
    found.target = "<img src=x onerror=alert(1)>".to_owned();
    found.errors.insert("</table><script>".to_owned(), 1);
    found.command = vec!["a".to_owned(), "<b>\"'".to_owned()];
    let page = html::page(&[found.clone(), found]);
    assert!(!page.contains("<img") && !page.contains("<script") && !page.contains("<b>&quot;"));
    assert!(page.contains("&lt;img src=x onerror=alert(1)&gt;"));
}

#[test]
fn the_relay_baseline_delivers_every_record_at_the_tail_and_from_its_files() {
    let dir = tempfile::tempdir().unwrap();
    let place = Place { dir: dir.path().to_owned(), server_cpu: None };
    let spec = Spec::Baseline {
        kind: Kind::Relay,
        serve: Loop::Epoll,
        files: Files::Fresh,
        fetch_bytes: 0,
    };
    let server = Server::start(&spec, &place).unwrap();
    let target = Target { bootstrap: server.addr().to_string(), ..Target::default() };
    let pace = Pace::Open(vec![Step { rate: 4_000.0, seconds: f64::INFINITY }]);
    let paced = Plan { pace, duration_s: 1.0, late: 0.7, ..plan() };
    for plan in [paced, plan()] {
        let plan =
            Plan { groups: 2, consumers: 2, partitions: 3, partition_fetch_bytes: 20_000, ..plan };
        let found = run(&target, &plan, &AtomicBool::new(false), |_| {}).unwrap();
        assert_eq!(state(&found, "integrity"), State::Passed, "{}", text::report(&found));
        assert_eq!((found.totals.received, found.errors.len()), (2 * found.totals.made, 0));
    }
}

#[test]
fn the_raw_limit_grows_with_the_readers_and_a_warm_up_says_how_it_went() {
    let found = play(&Plan { records_max: Some(500), until_stable_s: 1.0, ..plan() }, Fault::None);
    assert_eq!(state(&found, "warm-up"), State::Failed, "one trial agrees with no other");
    let dir = tempfile::tempdir().unwrap();
    let place = Place { dir: dir.path().to_owned(), server_cpu: None };
    let limit = |groups| {
        let found = Found { plan: Plan { groups, ..plan() }, ..found.clone() };
        raw::cpu_s_per_gb(&found, &place).unwrap().unwrap()
    };
    assert!(limit(1) > 0.0 && limit(1_000_000) > 1_000.0);
}
