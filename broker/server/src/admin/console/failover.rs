//! Runs the failover checks on all brokers, for the admin page and for `/failover`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use millrace_replication::BrokerId;
use millrace_shard::metrics::cluster::ClusterView;
use millrace_shard::setup::Setup;
use millrace_shard::shared::failover;
use millrace_status::Check;
use millrace_status::protocol::ReportKind;
use millrace_status::report::NodeReport;
use millrace_status::survival::Survival;

use crate::admin::http::Reply;
use crate::admin::{MetricSources, health, peers};

/// An open page repeats the checks at this interval, because every node then dials every other.
const PAGE_INTERVAL: Duration = Duration::from_secs(15);
/// The page shows no older result.
const PAGE_AGE_MAX: Duration = Duration::from_secs(30);
/// A node may have to finish a round of 3 s before it starts the requested one.
const TIMEOUT: Duration = Duration::from_secs(7);
const POLL: Duration = Duration::from_millis(20);
/// The route needs no password, so it may occupy only a part of the port's workers.
const REQUESTS_MAX: usize = 4;

/// The results of the failover checks at one time.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub reports: BTreeMap<BrokerId, NodeReport>,
    /// Whether every broker and voter has made all checks.
    pub is_complete: bool,
}

impl Round {
    /// Requests the checks of all running brokers, and waits for them.
    fn run(setup: &Setup, view: &ClusterView) -> Self {
        let brokers: Vec<_> = view.image.live_brokers().map(|broker| broker.id).collect();
        let results: Vec<_> = thread::scope(|scope| {
            let start = |&id: &BrokerId| {
                let builder = thread::Builder::new().name("millrace-admin-peer".to_owned());
                builder.spawn_scoped(scope, move || check_node(setup, view, id))
            };
            let threads: Vec<_> = brokers.iter().map(start).collect();
            threads.into_iter().map(|thread| thread.ok()?.join().ok()?).collect()
        });

        let mut round = Self::default();
        for (&id, report) in brokers.iter().zip(results) {
            round.reports.extend(report.map(|report| (id, report)));
        }

        let has_all_checks = |id: BrokerId| {
            let failover = round.reports.get(&id).and_then(|report| report.failover.as_ref());
            failover.is_some_and(|failover| !failover.lacks_peer_settings)
        };
        let voters = view.voters.iter().map(|voter| voter.id);
        round.is_complete = brokers.into_iter().chain(voters).all(has_all_checks);
        round
    }
}

/// Returns the report of a node's checks, if it has sent one.
fn check_node(setup: &Setup, view: &ClusterView, id: BrokerId) -> Option<NodeReport> {
    if id.0 == setup.node_id {
        let job = failover::submit(&view.image)?;
        let started = Instant::now();
        while job.report.get().is_none() && started.elapsed() < TIMEOUT {
            thread::sleep(POLL);
        }
        return job.report.get().cloned();
    }

    let mut client = peers::connect(setup, view, id).ok()?;
    client.set_timeout(TIMEOUT).ok()?;
    let response = peers::request_status(&mut client, &ReportKind::Failover.request()).ok()?;
    response.report.filter(|report| report.node_id == id.0)
}

/// The rounds that the admin port has requested.
#[derive(Debug, Default)]
pub(super) struct FailoverRounds {
    page: Mutex<PageRounds>,
    /// The number of requests for `/failover` that are in progress.
    requests: AtomicUsize,
}

#[derive(Debug, Default)]
struct PageRounds {
    started: Option<Instant>,
    latest: Option<(Instant, Arc<Round>)>,
}

impl FailoverRounds {
    fn page(&self) -> MutexGuard<'_, PageRounds> {
        self.page.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a recent round without waiting, and starts the next in the background if it is due.
    pub(super) fn recent(
        self: &Arc<Self>,
        setup: &Arc<Setup>,
        view: Arc<ClusterView>,
    ) -> Option<Arc<Round>> {
        let mut page = self.page();
        if page.started.is_none_or(|started| started.elapsed() >= PAGE_INTERVAL) {
            page.started = Some(Instant::now());
            let rounds = Arc::clone(self);
            let setup = Arc::clone(setup);
            let run = move || {
                let round = Arc::new(Round::run(&setup, &view));
                rounds.page().latest = Some((Instant::now(), round));
            };
            // Without the thread, the verdict stays unknown until the next interval.
            let _ = thread::Builder::new().name("millrace-admin-peer".to_owned()).spawn(run);
        }

        let (ended, round) = page.latest.as_ref()?;
        (ended.elapsed() < PAGE_AGE_MAX).then(|| Arc::clone(round))
    }
}

/// Responds to `/failover` with the verdict of a new round.
pub(in crate::admin) fn reply(query: &str, sources: &MetricSources) -> Reply {
    let ignored = match ignored_checks(query) {
        Ok(ignored) => ignored,
        Err(error) => return Reply::bad_request(format!("{error}\n")),
    };
    let Some(setup) = &sources.setup else { return Reply::not_found() };
    if let Some(reason) = health::blocker("/readyz", sources) {
        return health::not_ready(&reason);
    }

    let rounds = &sources.console.failover;
    let has_slot = rounds.requests.fetch_add(1, Ordering::Relaxed) < REQUESTS_MAX;
    let round = has_slot.then(|| Arc::new(Round::run(setup, &sources.view())));
    let snapshot = round.clone().map(|round| super::take_snapshot(setup, sources, Some(round)));
    rounds.requests.fetch_sub(1, Ordering::Relaxed);
    let Some((round, snapshot)) = round.zip(snapshot) else {
        return health::not_ready("too many failover checks are running");
    };
    rounds.page().latest = Some((Instant::now(), round));

    let mut evidence = snapshot.evidence().clone();
    for check in ignored {
        evidence.ignore(check);
    }

    let verdict = evidence.verdict();
    if verdict != Survival::Yes {
        return Reply::unavailable(format!("{verdict}\n"));
    }
    match health::blocker("/insync", sources) {
        Some(reason) => health::not_ready(&reason),
        None => {
            Reply::text(format!("{verdict} (only `millrace doctor` tests clients' connections)\n"))
        }
    }
}

/// Why the query of `/failover` is invalid.
#[derive(Debug, thiserror::Error)]
enum QueryError {
    #[error("the only parameter is ignore=CHECK,CHECK")]
    Parameter,
    #[error("there is no check named {0:?}")]
    UnknownCheck(String),
}

/// Returns the checks in `ignore=CHECK,CHECK`.
fn ignored_checks(query: &str) -> Result<Vec<Check>, QueryError> {
    if query.is_empty() {
        return Ok(Vec::new());
    }

    let list = query.strip_prefix("ignore=").ok_or(QueryError::Parameter)?;
    let names = list.split(',').filter(|name| !name.is_empty());
    names
        .map(|name| Check::named(name).ok_or_else(|| QueryError::UnknownCheck(name.to_owned())))
        .collect()
}
