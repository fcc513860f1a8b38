//! The share consumers of one thread, which verify and accept every record.
//!
//! Each consumer has a share session with every leader of the topic, and acknowledges records with
//! its next fetch, as Kafka's client does. A run ends when the broker has confirmed all of them.

pub(super) mod membership;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;

use anyhow::{Context as _, Result, anyhow};
use millrace_client::error_name;
use millrace_client::share::{ShareOutcome, ShareSession};
use millrace_engine::BatchIter;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::share_fetch::ShareFetchRequest;
use millrace_net::share_fetch::Acknowledgement;
use millrace_uring::sys::{self, Poller};
use millrace_wire::PartitionId;

use super::broker::CLIENT_ID;
use super::consumer::verify::{Fetched, verify_batch};
use super::group::state::Group;
use super::link::Link;
use super::recorder::{Bucket, Recorder, SECOND_NS};
use super::shared::Shared;
use membership::Membership;

/// After the last producer has ended, consumers give up when the groups make no progress for this long.
const STALL_NS_MAX: u64 = 10 * SECOND_NS;
const POLL_NS: u64 = 20_000_000;
const VERSION_MAX: i16 = 2;

/// The connection of one consumer to one leader.
struct Connection {
    group: usize,
    link: Link,
    session: ShareSession,
}

/// All share consumers of a thread.
pub(super) struct Worker {
    shared: Arc<Shared>,
    recorder: Recorder,
    poller: Poller,
    connections: Vec<Connection>,
    /// The connections without a fetch in flight. After an error, they wait for the next poll interval.
    idle: Vec<usize>,
}

impl Worker {
    /// Connects the consumers of thread number `thread`.
    pub(super) fn new(
        shared: Arc<Shared>,
        groups: &[Membership],
        thread: usize,
        buckets: Sender<Bucket>,
    ) -> Result<Self> {
        let plan = &shared.plan;
        let map = shared.leaders.map();
        let poller = Poller::new(1024)?;
        let mut connections = Vec::new();
        for (group, consumer) in plan.members().skip(thread).step_by(plan.threads) {
            let Membership { topic_id, member_ids, .. } = &groups[group];
            for (broker, address) in map.brokers.iter().enumerate() {
                let mut session =
                    ShareSession::new(&shared.groups[group].id, &member_ids[consumer]);
                let led = (0..).zip(&map.leaders).filter(|(_, leader)| **leader == broker);
                session.assign(led.map(|(partition, _)| PartitionId::new(*topic_id, partition)));
                let link = Link::open(address, &shared.security)?;
                link.watch(&poller, connections.len() as u64)?;
                connections.push(Connection { group, link, session });
            }
        }

        // Consumer threads are numbered after the producer threads.
        let recorder = Recorder::new(plan.threads + thread, buckets);
        let idle = (0..connections.len()).collect();
        Ok(Self { shared, recorder, poller, connections, idle })
    }

    /// Consumes until all records are acknowledged. Returns `false` if the run was interrupted.
    pub(super) fn run(mut self, start_ns: u64) -> Result<bool> {
        self.recorder.begin(start_ns);
        let result = self.consume().context("a share consumer failed");
        // An error also stops the other threads.
        self.shared.stop.fetch_or(result.is_err(), Ordering::Relaxed);
        self.recorder.finish();
        result
    }

    /// Fetches until the run is over. The result is that of [`Self::run`].
    fn consume(&mut self) -> Result<bool> {
        let shared = Arc::clone(&self.shared);
        let mut last_confirmed = 0;
        let mut progress_ns = sys::mono().0;
        let mut retry_ns = 0;
        loop {
            let now = sys::mono().0;
            self.recorder.advance(now);
            shared.groups.iter().try_for_each(Group::check)?;

            let is_over = shared.producing.load(Ordering::Acquire) == 0;
            let confirmed =
                shared.groups.iter().map(|group| group.confirmed.load(Ordering::Relaxed));
            let confirmed = confirmed.min().unwrap_or(0);
            let missing = shared.acknowledged.load(Ordering::Relaxed).saturating_sub(confirmed);
            if is_over && (missing == 0 || shared.stop.load(Ordering::Relaxed)) {
                return Ok(missing == 0);
            }

            if !is_over || confirmed > last_confirmed {
                last_confirmed = confirmed;
                progress_ns = now;
            } else if now - progress_ns > STALL_NS_MAX {
                self.recorder
                    .bucket
                    .errors
                    .insert("acknowledgement not confirmed".to_owned(), missing);
                // The run was not interrupted, so records that never arrived count as lost.
                return Ok(true);
            }

            // Connections that are new or had an error fetch at most once per `POLL_NS`.
            if now >= retry_ns {
                retry_ns = now + POLL_NS;
                std::mem::take(&mut self.idle)
                    .into_iter()
                    .try_for_each(|index| self.fetch(index))?;
            }

            let wait = self.recorder.bucket_end().saturating_sub(now).min(POLL_NS);
            let ready: Vec<_> = self.poller.wait_exact(wait)?.collect();
            for event in ready {
                self.serve(usize::try_from(event.data)?)?;
            }
        }
    }

    fn fetch(&mut self, index: usize) -> Result<()> {
        let Connection { link, session, .. } = &mut self.connections[index];
        let version = link.versions.of::<ShareFetchRequest>(VERSION_MAX)?;
        link.queue(request_frame(&session.fetch_request(), version, 0, Some(CLIENT_ID)));
        Ok(link.flush(&self.poller, index as u64)?)
    }

    /// Handles a connection's response once it is complete, and fetches again unless it has errors.
    fn serve(&mut self, index: usize) -> Result<()> {
        let Connection { link, session, .. } = &mut self.connections[index];
        link.flush(&self.poller, index as u64)?;
        let version = link.versions.of::<ShareFetchRequest>(VERSION_MAX)?;

        while link.receive()? {
            let Some(frame) = link.frame()? else { continue };
            let (_, response) = read_response::<ShareFetchRequest>(frame, version)
                .map_err(|error| anyhow!("cannot decode a response: {error}"))?;
            let outcome = session.on_fetch(response);
            self.accept(index, &outcome);
            if outcome.errors.is_empty() {
                return self.fetch(index);
            }

            for error in outcome.errors {
                let reason = format!("share fetch failed: {}", error_name(error.code()));
                *self.recorder.bucket.errors.entry(reason).or_default() += 1;
            }
            self.idle.push(index);
            break;
        }
        Ok(())
    }

    /// Verifies the acquired records, and queues their acknowledgements for the next fetch.
    fn accept(&mut self, index: usize, outcome: &ShareOutcome) {
        let Connection { group, ref mut session, .. } = self.connections[index];
        let now = sys::mono().0;
        self.shared.groups[group].confirmed.fetch_add(outcome.confirmed, Ordering::Relaxed);

        for delivery in &outcome.deliveries {
            let partition = delivery.partition.index;
            let mut consumed = self.shared.groups[group].partition(partition);
            for range in &delivery.acquired {
                let from = range.first_offset;
                let last = range.last_offset;
                let fetched = Fetched { group, partition, from, last, now };
                for view in BatchIter::new(&delivery.records) {
                    let overlaps_range =
                        view.header.next_offset().0 > from && view.header.base_offset.0 <= last;
                    if overlaps_range {
                        verify_batch(
                            &self.shared,
                            &mut consumed,
                            &mut self.recorder,
                            &view,
                            fetched,
                        );
                    }
                }
                session.acknowledge(delivery.partition, from..=last, Acknowledgement::Accept);
            }
        }

        if !outcome.deliveries.is_empty() {
            self.recorder.bucket.counts.fetches += 1;
            self.recorder.record_activity(now);
        }
    }
}
