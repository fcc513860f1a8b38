//! A run against a broker with another protocol, using that protocol's client library.
//!
//! One thread creates batches on schedule (`maker`). Another runs the clients, which write and read
//! them and record the results (`books`).
//!
//! The schedule, batches, stamps and verdicts are the same as in any run. Each partition is a
//! separate stream, queue or topic. A key selects the partition but is not sent.

mod books;
mod client;
mod maker;
mod pulsar_topics;
mod quorum_queues;
mod streams;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::channel;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use millrace_uring::sys;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{sleep, timeout};

use super::content::Pool;
use super::found::{Found, Progress};
use super::log::Log;
use super::outcome::{Begun, integrity_of};
use super::protocol::{Address, Protocol};
use super::schedule::nanos;
use super::setup::Plan;
use super::shared::{HEAD_START_NS, spawn_worker};
use super::tape::Tape;
use super::target::Target;
use super::watch::Watch;
use crate::meter::SyscallCounter;
use books::{Books, Inbox};
use client::Client;
use maker::{Batch, Maker};

/// How long making partitions and connections may take, and removing them.
const SETUP_TIMEOUT: Duration = Duration::from_mins(3);
/// Writers or readers that are being made at a time.
const TOGETHER_MAX: usize = 32;
/// How often the books are looked at.
const TICK: Duration = Duration::from_millis(20);

/// As [`super::run`].
pub(super) fn run(
    (target, address): (&Target, Address),
    plan: &Plan,
    stop: &AtomicBool,
    mut on_second: impl FnMut(Progress<'_>),
) -> Result<Found> {
    let begun = Begun::now();
    let mut watch = target.watch(&address.to_string());
    let calls = watch.as_ref().filter(|_| plan.counts_calls).map(Watch::count_calls);
    let (sheets, written) = channel();
    let books = Arc::new(Books::new(plan, begun.run(), Tape::new(1, sheets.clone())));
    let lanes = 0..plan.producers * books.partitions.len();
    let (senders, batches) = lanes.map(|_| unbounded_channel()).unzip();
    let pool = Pool::new(&plan.content, &plan.sizes)?;
    let maker = Maker::new(Arc::clone(&books), pool, senders, Tape::new(0, sheets));
    let (ready, start) = channel();
    let theirs = Arc::clone(&books);
    let clients = spawn_worker("clients", plan, move || {
        let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
        let (ready, books) = (|start_ns| ready.send(start_ns).is_ok(), &theirs);
        let first = runtime()?;
        let mut served = LocalSet::new().block_on(&first, async {
            match address.protocol {
                Protocol::Streams => {
                    serve::<streams::Streams>(&address, books, batches, ready).await
                }
                Protocol::QuorumQueues => {
                    serve::<quorum_queues::Queues>(&address, books, batches, ready).await
                }
                Protocol::Pulsar => {
                    Box::pin(serve::<pulsar_topics::Topics>(&address, books, batches, ready)).await
                }
            }
        });
        books.close();
        drop(first);
        if address.protocol == Protocol::Streams {
            let removed = patiently(streams::remove(&address, &books.partitions));
            served = served.and(runtime()?.block_on(removed));
        }
        served.with_context(|| address.to_string())
    })?;
    let mut log = None;
    if let Ok(start_ns) = start.recv() {
        spawn_worker("producers", plan, move || maker.run(start_ns))?;
        let log = log.insert(Log::new(plan, start_ns));
        log.follow(&written, &books.stop, stop, watch.as_mut(), &mut on_second);
    }
    clients.join().map_err(|_| anyhow!("the client thread panicked"))??;
    let (writings, readings) = books.take_ledger();
    // Nobody here asks where a partition ends: what never came is told as not read.
    let integrity = integrity_of(plan, &writings, readings, false);
    let calls = calls.and_then(SyscallCounter::finish);
    let found = log.context("the run did not start")?.finish(plan, watch.as_ref(), calls);
    Ok(begun.judge(found, target, integrity, stop))
}

async fn serve<C: Client>(
    address: &Address,
    books: &Arc<Books>,
    lanes: Vec<UnboundedReceiver<Batch>>,
    ready: impl FnOnce(u64) -> bool,
) -> Result<()> {
    let client = patiently(C::open(address, &books.partitions)).await?;
    let mut tasks = JoinSet::new();
    let played = play(&client, books, lanes, &mut tasks, ready).await;
    books.close();
    tasks.shutdown().await;
    played.and(patiently(client.close(&books.partitions)).await)
}

async fn play<C: Client>(
    client: &C,
    books: &Arc<Books>,
    lanes: Vec<UnboundedReceiver<Batch>>,
    tasks: &mut JoinSet<Result<()>>,
    ready: impl FnOnce(u64) -> bool,
) -> Result<()> {
    let partitions = books.partitions.iter().cycle().take(lanes.len());
    let writers = together(partitions.map(|partition| client.writer(partition))).await?;
    for (mut lane, mut writer) in lanes.into_iter().zip(writers) {
        tasks.spawn_local(async move {
            while let Some((values, receipt)) = lane.recv().await {
                C::write(&mut writer, values, receipt).await?;
            }
            // The last answers still need the writer.
            std::future::pending().await
        });
    }
    let plan = &books.plan;
    let mut late = None;
    for group in (0..plan.groups).filter(|_| plan.consumers > 0) {
        if plan.is_late(group) {
            late = Some(group);
        } else {
            subscribe(client, books, group, tasks).await?;
        }
    }
    // Two of the libraries leave Nagle's algorithm on, whose pauses of 40 ms would be taken for the broker's.
    sys::no_delay_everywhere()?;
    let start_ns = sys::mono().0 + HEAD_START_NS;
    books.begin(start_ns);
    let is_heard = ready(start_ns);
    let late_ns = start_ns + nanos(plan.load_s() * plan.late);
    while is_heard && !books.is_over() {
        if let Some(group) = late.take_if(|_| sys::mono().0 >= late_ns) {
            subscribe(client, books, group, tasks).await?;
            sys::no_delay_everywhere()?;
        }
        if let Some(ended) = tasks.try_join_next() {
            ended??;
        }
        sleep(TICK).await;
    }
    Ok(())
}

async fn subscribe(
    client: &impl Client,
    books: &Arc<Books>,
    group: usize,
    tasks: &mut JoinSet<Result<()>>,
) -> Result<()> {
    let consumers = if books.plan.is_queue() { books.plan.consumers } else { 1 };
    let readers =
        (0..consumers).flat_map(|_| (0..).zip(&books.partitions)).map(|(partition, name)| {
            client.reader(name, Inbox::new(Arc::clone(books), group, partition))
        });
    for reader in together(readers).await? {
        tasks.spawn_local(reader);
    }
    Ok(())
}

/// Several at a time, as each waits for a few answers; the results are in order.
async fn together<T>(
    steps: impl Iterator<Item = impl Future<Output = Result<T>>>,
) -> Result<Vec<T>> {
    patiently(stream::iter(steps).buffered(TOGETHER_MAX).try_collect()).await
}

async fn patiently<T>(step: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(SETUP_TIMEOUT, step).await.context("the broker does not respond")?
}
