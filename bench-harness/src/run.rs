//! One measured run against a Kafka-protocol broker, or against a broker listed in [`protocol`].
//!
//! Records follow a fixed schedule (open loop), and latency is measured from the scheduled time. A
//! 100 ms stall therefore shows in every record scheduled during it. Each record carries its
//! producer, a sequence number and a checksum (`stamp`), and consumers verify all of them
//! ([`ledger`]). The generator also measures its own delay, and [`verdict`] decides whether the
//! results are valid.

mod batch;
pub mod bottleneck;
pub mod broker;
mod collector;
mod consumer;
pub mod contract;
#[cfg(feature = "foreign")]
mod foreign;
mod gauge;
mod group;
mod host;
pub mod injection;
pub mod interval_log;
pub mod jvm;
pub mod leaders;
pub mod ledger;
mod link;
pub mod max;
mod outcome;
pub mod parts;
mod producer;
pub mod protocol;
mod quota;
pub mod recorder;
pub mod recording;
pub mod result;
pub mod search;
mod share;
mod shared;
mod stock;
mod target;
pub mod text;
mod topics;
pub mod verdict;
mod warmup;
pub mod watch;

pub use host::Host;
pub use result::Progress;
pub(crate) use stock::install_client;
pub use target::Target;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::thread::JoinHandle;

use anyhow::{Result, anyhow, bail, ensure};
use millrace_load::meter::SyscallCounter;
use millrace_load::plan::content::Pool;
use millrace_load::plan::fault::Fault;
use millrace_load::plan::trace::Trace;
use millrace_load::plan::{Pace, Plan, codec_named};
use millrace_uring::sys;

use broker::Broker;
use collector::Collector;
use group::Members;
use group::state::Group;
use leaders::{EARLIEST, LATEST, Leaders};
use ledger::ProducerLedger;
use outcome::{RunStart, integrity_of};
use protocol::{Address, without_login};
use quota::Quota;
use result::{Integrity, RunResult, State};
use share::membership::Membership;
use shared::{HEAD_START_NS, Shared, spawn_worker};
use topics::Topics;
use watch::Watch;

/// The start of a temporary topic's name.
pub(crate) const TOPIC_PREFIX: &str = "millrace-bench-";
/// A run creates this many topics between two checks for an interruption.
const TOPICS_PER_STEP: usize = 500;

/// Runs `plan` against `target` and calls `on_second` after each second. Setting `stop` ends the
/// run early with the results so far.
pub fn run(
    target: &Target,
    plan: &Plan,
    stop: &AtomicBool,
    mut on_second: impl FnMut(Progress<'_>),
) -> Result<RunResult> {
    validate(plan)?;
    if let Some(feature) = target.lacks(plan) {
        bail!("{} does not support {feature}", without_login(&target.bootstrap));
    }

    // A fleet has more connections than the usual soft limit allows.
    sys::raise_open_files()?;

    let warmup_verdict = warmup::until_stable(plan, stop, |trial| {
        run_once(target, trial, stop, &mut |progress| {
            on_second(Progress { is_warmup: true, ..progress });
        })
    })?;

    let mut result = run_once(target, plan, stop, &mut on_second)?;
    result.add_warmup(warmup_verdict);
    Ok(result)
}

/// Runs `plan` once, from the creation of its topic to the verdicts.
fn run_once(
    target: &Target,
    plan: &Plan,
    stop: &AtomicBool,
    on_second: &mut dyn FnMut(Progress<'_>),
) -> Result<RunResult> {
    if let Some(generators) = &target.generators {
        let plans = target.parts_of(plan);
        if plans.len() > 1 || !generators.hosts.is_empty() {
            return parts::run(target, generators, plan, &plans, stop, on_second);
        }
    }

    if let Some(address) = Address::parse(&target.bootstrap)? {
        #[cfg(feature = "foreign")]
        return foreign::run(target, address, plan, stop, on_second);
        #[cfg(not(feature = "foreign"))]
        bail!("{address}: {}", protocol::WITHOUT_FOREIGN);
    }

    check_open_files(plan)?;
    if let Some(managed) = &target.managed {
        managed.prepare_for(plan.fault)?;
    }

    let started = RunStart::now();
    let mut broker = Broker::connect(&target.bootstrap, &target.security)?;
    let shared = prepare(target, plan, started.run(), &mut broker, stop).map(Arc::new);
    let mut addresses = vec![target.bootstrap.clone()];
    let mut contract = None;
    let outcome = shared.and_then(|shared| {
        contract = contract::establish(&mut broker, &shared.topics.names, shared.is_own_topic);
        let outcome = if plan.has_stock_clients() {
            stock::run_load(target, &shared, stop, on_second)
        } else {
            run_load(target, &shared, stop, on_second)
        };
        // This ends the attempts to reconnect to a target that is gone.
        shared.stop.store(true, Ordering::Relaxed);
        // If the bootstrap broker is gone, any leader can still take the topic's deletion.
        addresses.extend_from_slice(&shared.leaders.map().brokers);
        outcome
    });

    // The temporary topic is deleted even if the run could not start.
    let names = Topics::names_of(plan, started.run());
    let deleted = if plan.topic.is_none() {
        Broker::connect(&addresses.join(","), &target.security)
            .and_then(|mut broker| broker.delete_topics(&names))
    } else {
        Ok(())
    };

    let (result, integrity) = outcome?;
    let topic = &names[0];
    let mut result = started.evaluate(RunResult { contract, ..result }, target, integrity, stop);
    if result.plan.replicas != plan.replicas || result.plan.topic_configs != plan.topic_configs {
        let explanation =
            format!("{topic} existed before this run, and kept its replicas and settings");
        result.verdicts.push(verdict::verdict("topic", State::Unchecked, explanation));
    }
    if let Err(error) = deleted {
        let explanation = format!("cannot delete the temporary topic {topic}: {error:#}");
        result.verdicts.push(verdict::verdict("cleanup", State::Unchecked, explanation));
    }
    Ok(result)
}

/// Connects the producers and consumers, runs them, and collects their results.
fn run_load(
    target: &Target,
    shared: &Arc<Shared>,
    stop: &AtomicBool,
    mut on_second: &mut dyn FnMut(Progress<'_>),
) -> Result<(RunResult, Integrity)> {
    let plan = &shared.plan;
    // Without producers, the first rebalance is part of the measurement, as in Kafka's tool.
    let is_join_measured = plan.producers == 0 && plan.joins_groups();
    let members = if is_join_measured { None } else { Some(Members::start(shared)?) };
    if let Some(members) = &members {
        members.await_stable(stop)?;
    }

    let mut share_groups = Vec::new();
    if plan.is_queue() {
        for group in 0..plan.groups {
            share_groups.push(Membership::join(shared, group, stop)?);
        }
    }

    let (buckets, receiver) = channel();
    let mut producers = Vec::new();
    let mut consumers = Vec::new();
    let mut share_consumers = Vec::new();
    for thread in 0..plan.producing_threads() {
        producers.push(producer::Worker::new(Arc::clone(shared), thread, buckets.clone())?);
    }

    let consuming_threads = if plan.consumers > 0 { plan.threads } else { 0 };
    for thread in 0..consuming_threads {
        let shared = Arc::clone(shared);
        let buckets = buckets.clone();
        if plan.is_queue() {
            share_consumers.push(share::Worker::new(shared, &share_groups, thread, buckets)?);
        } else {
            consumers.push(consumer::Worker::new(shared, thread, buckets)?);
        }
    }
    // The collector ends when all senders are gone, so only the workers may hold one.
    drop(buckets);

    let mut watch = target.watch_cluster(&shared.brokers);
    let calls = if plan.counts_calls { watch.as_ref().map(Watch::count_calls) } else { None };
    let quota = Quota::apply(target, plan)?;
    shared.producing.store(producers.len() as u64, Ordering::Release);
    parts::await_start();
    let start_ns = sys::mono().0 + if is_join_measured { 0 } else { HEAD_START_NS };
    // The members leave their groups when this is dropped, at the end of the run.
    let _members = members.map_or_else(|| Members::start(shared), Ok)?;

    let mut threads = Threads::default();
    for worker in producers {
        let shared = Arc::clone(shared);
        threads.producers.push(spawn_worker("producers", plan, move || {
            let written = worker.run(start_ns);
            shared.producing.fetch_sub(1, Ordering::AcqRel);
            written
        })?);
    }
    for worker in consumers {
        threads.consumers.push(spawn_worker("consumers", plan, move || worker.run(start_ns))?);
    }
    for worker in share_consumers {
        threads.consumers.push(spawn_worker("consumers", plan, move || worker.run(start_ns))?);
    }

    let mut collector = Collector::new(plan, start_ns);
    let events = std::thread::scope(|scope| {
        let managed = target.managed.as_deref();
        let injector = plan
            .fault
            .map(|fault| scope.spawn(move || injection::inject(fault, managed, shared, start_ns)));
        collector.follow(&receiver, &shared.stop, stop, watch.as_mut(), &mut on_second);
        let Some(injector) = injector else { return Ok(Vec::new()) };
        injector.join().map_err(|_| anyhow!("the fault injection thread panicked"))?
    });

    let outcome = threads.join(shared);
    let calls = calls.and_then(SyscallCounter::finish);
    let verdicts = quota.and_then(Quota::finish).into_iter().collect();
    Ok((
        RunResult { events: events?, verdicts, ..collector.finish(plan, watch.as_ref(), calls) },
        outcome?,
    ))
}

/// Refuses a plan that cannot run on any target.
pub fn validate(plan: &Plan) -> Result<()> {
    if let Some(feature) = plan.client_lacks() {
        bail!("millrace-bench does not support {feature}; use --client built-in");
    }

    ensure!(plan.producers + plan.consumers > 0, "at least one producer or consumer is required");
    ensure!(
        plan.threads > 0 && plan.in_flight > 0 && plan.groups > 0,
        "--threads, --in-flight and --groups must be above 0"
    );
    ensure!(plan.partitions > 0 || plan.topic.is_some(), "--partitions must be above 0");
    ensure!([0, 1, -1].contains(&plan.acks), "--acks must be 0, 1 or -1 (all)");
    ensure!(!plan.has_transactions() || plan.acks == -1, "transactions need --acks all");

    ensure!(plan.producers > 0 || plan.topic.is_some(), "a run without producers needs --topic");
    ensure!(
        plan.fault != Some(Fault::Rebalance) || plan.consumers > 0,
        "--fault rebalance needs consumers"
    );
    ensure!(plan.fault.is_none() || plan.producers > 0, "--fault needs producers");
    let is_plain = plan.topic.is_none() && plan.fault.is_none() && plan.late <= 0.0;
    ensure!(
        !plan.is_queue() || (is_plain && !plan.has_transactions()),
        "--assignment share does not support --topic, --fault, a late group or transactions"
    );

    validate_topics(plan)?;

    if let Some((smallest, _)) = plan.sizes.bounds() {
        let stamp = plan.stamp_bytes();
        ensure!(
            smallest >= stamp || plan.producers == 0,
            "records of {smallest} bytes are too small for the {stamp}-byte integrity stamp; \
             use larger records or --consumers 0"
        );
    }
    Ok(())
}

/// Refuses a plan whose clients and partitions cannot be divided among its topics.
pub fn validate_topics(plan: &Plan) -> Result<()> {
    let topics = plan.topics;
    ensure!(topics > 0, "--topics must be above 0");
    if topics == 1 {
        return Ok(());
    }

    ensure!(
        plan.supports_several_topics(),
        "--topics does not support --topic, stock clients or --assignment share"
    );
    ensure!(
        (plan.partitions as usize).is_multiple_of(topics),
        "--partitions counts those of all {topics} topics, and must be a multiple of that number"
    );
    ensure!(
        plan.producers >= topics && (plan.consumers == 0 || plan.consumers >= topics),
        "each client uses one topic, so --producers and --consumers must be at least {topics}"
    );
    Ok(())
}

/// Refuses a plan whose clients cannot have one connection each.
fn check_open_files(plan: &Plan) -> Result<()> {
    // A consumer without a partition may need no connection.
    let consumers = plan.consumers.min(plan.partitions.unsigned_abs() as usize);
    let connections = plan.producers.saturating_add(consumers.saturating_mul(plan.groups));
    let limit = sys::open_files_max().unwrap_or(usize::MAX);
    ensure!(
        connections < limit,
        "the clients need at least {connections} connections, but this process may open {limit} \
         files; raise `ulimit -n` here and for the brokers, or use fewer --producers and --consumers"
    );
    Ok(())
}

/// Creates the topic if necessary, and finds its leaders and start offsets.
fn prepare(
    target: &Target,
    plan: &Plan,
    run: u32,
    broker: &mut Broker,
    stop: &AtomicBool,
) -> Result<Shared> {
    let codec = codec_named(&plan.codec)
        .ok_or_else(|| anyhow!("unknown codec {}; see --codec in --help", plan.codec))?;
    let pool = Arc::new(Pool::new(&plan.content, &plan.sizes)?);
    let trace = Arc::new(match &plan.pace {
        Pace::Trace { path, .. } => Trace::read(path)?,
        Pace::Open(_) | Pace::Closed => Trace::default(),
    });

    let names = Topics::names_of(plan, run);
    let name = &names[0];
    let mut applied = plan.clone();
    let topic = if plan.topic.is_some() && broker.topic(name)?.is_some() {
        // The topic keeps its settings, so the report must not name the plan's.
        let topic = broker.await_topic(name)?;
        applied.partitions = topic.leaders.len().try_into()?;
        applied.replicas = Plan::default().replicas;
        applied.topic_configs.clear();
        topic
    } else {
        ensure!(plan.producers > 0, "topic {name} does not exist");
        let partitions = plan.partitions / i32::try_from(plan.topics)?;
        for (step, step_names) in names.chunks(TOPICS_PER_STEP).enumerate() {
            // A run with few topics goes on, and ends with an empty report.
            ensure!(step == 0 || !stop.load(Ordering::Relaxed), "interrupted");
            broker.create_topics(step_names, partitions, plan.replicas, &plan.topic_configs)?;
        }
        broker.await_topics(&names, usize::try_from(plan.partitions).unwrap_or(1))?
    };

    let leaders = Leaders::follow(names.clone(), &topic, &target.security)?;
    let topics = Topics { partitions: topic.leaders.len() / names.len(), names };
    // Existing records are read only by a run without producers.
    let start = if plan.producers == 0 && !plan.reads_from_end { EARLIEST } else { LATEST };
    let from = leaders.map().offsets(&topics, start, &target.security)?;
    let groups = (0..plan.groups).map(|index| Group::new(plan, run, index, &from)).collect();
    Ok(Shared {
        codec,
        security: target.security.clone(),
        topics,
        brokers: topic.brokers,
        is_own_topic: plan.topic.is_none(),
        leaders,
        from,
        run,
        pool,
        headers: plan.headers.encode(),
        trace,
        stop: AtomicBool::new(false),
        producing: AtomicU64::new(0),
        acknowledged: AtomicU64::new(0),
        groups,
        plan: applied,
    })
}

#[derive(Default)]
struct Threads {
    producers: Vec<JoinHandle<Result<ProducerLedger>>>,
    /// Each thread returns whether it reached the end of its partitions.
    consumers: Vec<JoinHandle<Result<bool>>>,
}

impl Threads {
    /// Waits for all threads, and compares the consumed records with the produced ones.
    fn join(self, shared: &Shared) -> Result<Integrity> {
        let mut producer_ledger = ProducerLedger::default();
        for thread in self.producers {
            producer_ledger.add(thread.join().map_err(|_| anyhow!("a producer thread panicked"))??);
        }

        let mut reached_end = true;
        for thread in self.consumers {
            reached_end &= thread.join().map_err(|_| anyhow!("a consumer thread panicked"))??;
        }

        let groups = shared.groups.iter().map(Group::take_ledger).collect();
        Ok(integrity_of(&shared.plan, &producer_ledger, groups, reached_end))
    }
}
