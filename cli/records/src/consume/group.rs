//! The group membership of `millrace consume --group`.
//!
//! A thread sends heartbeats and commits, so that a slow reader of standard output does not end the session. It
//! learns of an offset only after the records before it were written.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::coordinator::coordinator;
use millrace_cli_base::error::CliError;
use millrace_cli_base::outage::retry_for;
use millrace_cli_base::output;
use millrace_client::group::{GroupMember, Offsets, PartitionCounts};
use millrace_client::{Client, Properties};
use millrace_net::ErrorCode;
use millrace_net::subscription::PartitionsByTopic;

/// The interval of heartbeats and commits.
const INTERVAL: Duration = Duration::from_millis(500);
/// The leader checks for new partitions after this many heartbeats.
const HEARTBEATS_PER_REFRESH: u32 = 10;
/// This is well below the session timeout, so that the member finds the successor of a hung coordinator in time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// A rebalance takes as long as its slowest member, which is five minutes with Kafka's defaults.
const JOIN_TIMEOUT: Duration = Duration::from_secs(305);
/// How long the last commit of an assignment is retried.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Membership(Arc<Mutex<Session>>);

struct Session {
    group: String,
    cluster: Cluster,
    coordinator: Option<i32>,
    member: GroupMember,
    /// The offsets after the records that are printed but not committed.
    printed: Offsets,
    must_join: bool,
    /// An error of the thread that a retry cannot fix.
    failure: Option<CliError>,
}

/// Creates the member from the client properties.
pub(super) fn member(group: &str, properties: &Properties) -> Result<GroupMember, CliError> {
    let mut member = GroupMember::new(group);
    if let Some(text) = properties.text("session.timeout.ms") {
        let invalid = |_| {
            CliError::usage(format!(
                "session.timeout.ms must be a number or a duration, not '{text}'"
            ))
        };
        member.session_timeout_ms = millrace_text::units::millis(text).map_err(invalid)?;
    }
    Ok(member)
}

fn is_rebalance(error: &CliError) -> bool {
    use ErrorCode::{IllegalGeneration, MemberIdRequired, RebalanceInProgress, UnknownMemberId};
    matches!(
        error.code,
        Some(RebalanceInProgress | IllegalGeneration | UnknownMemberId | MemberIdRequired)
    )
}

impl Membership {
    /// Starts the heartbeat thread, which ends when the membership is dropped. It does not join
    /// yet.
    pub(super) fn start(group: &str, member: GroupMember, cluster: Cluster) -> Self {
        let session = Arc::new(Mutex::new(Session {
            group: group.to_owned(),
            cluster,
            coordinator: None,
            member,
            printed: Offsets::new(),
            must_join: true,
            failure: None,
        }));

        let weak = Arc::downgrade(&session);
        std::thread::spawn(move || {
            for count in (0..HEARTBEATS_PER_REFRESH).cycle() {
                std::thread::sleep(INTERVAL);
                let Some(session) = weak.upgrade() else { break };
                let is_refresh = count == 0;
                Self(session).lock().tick(is_refresh);
            }
        });
        Self(session)
    }

    fn lock(&self) -> MutexGuard<'_, Session> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the reader must stop and call [`Self::join`].
    pub(super) fn must_join(&self) -> bool {
        self.lock().must_join
    }

    /// Schedules a commit of offsets whose preceding records were written to standard output.
    pub(super) fn on_printed<'a>(&self, offsets: impl Iterator<Item = (&'a str, i32, i64)>) {
        let mut session = self.lock();
        for (topic, index, offset) in offsets {
            session.printed.entry(topic.to_owned()).or_default().insert(index, offset);
        }
    }

    /// Commits, rejoins and returns the new assignment, or `None` if the coordinator needs another attempt.
    pub(super) fn join(
        &self,
        topics: &PartitionCounts,
    ) -> Result<Option<PartitionsByTopic>, CliError> {
        let mut session = self.lock();
        if let Some(error) = session.failure.take() {
            return Err(error);
        }
        if let Err(error) = session.commit_last() {
            output::warn(&error.to_string());
        }

        match session.call(JOIN_TIMEOUT, |member, client| member.join(client, topics)) {
            Ok(assigned) => {
                session.must_join = false;
                Ok(Some(assigned))
            }
            Err(error) if is_rebalance(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn committed(&self, partitions: &PartitionsByTopic) -> Result<Offsets, CliError> {
        self.lock().call(REQUEST_TIMEOUT, |member, client| member.committed(client, partitions))
    }

    /// Commits and leaves the group.
    pub(super) fn close(self) -> Result<(), CliError> {
        let mut session = self.lock();
        let committed = session.commit_last();
        if session.member.is_known() {
            // If this fails, the session expires.
            let _ = session.call(REQUEST_TIMEOUT, GroupMember::leave);
        }
        committed
    }
}

impl Session {
    /// Sends requests to the coordinator, which is looked up again after a failure.
    fn call<T>(
        &mut self,
        timeout: Duration,
        request: impl FnOnce(&mut GroupMember, &mut Client) -> Result<T, millrace_client::Error>,
    ) -> Result<T, CliError> {
        let node = match self.coordinator.take() {
            Some(node) => node,
            None => coordinator(&mut self.cluster, &self.group)?,
        };
        let client = self.cluster.node(node)?;
        client.set_timeout(timeout)?;

        let result = request(&mut self.member, client).map_err(CliError::from);
        if result.is_ok() || result.as_ref().is_err_and(is_rebalance) {
            self.coordinator = Some(node);
        }
        result
    }

    /// Commits and sends a heartbeat. With `is_refresh`, it also checks for new partitions.
    fn tick(&mut self, is_refresh: bool) {
        // There is nothing to send until the coordinator has assigned a member id.
        if !self.member.is_known() {
            return;
        }

        let committed = self.commit();
        let is_outdated = self.call(REQUEST_TIMEOUT, |member, client| {
            member.heartbeat(client)?;
            Ok(is_refresh && member.is_assignment_outdated(client)?)
        });

        self.must_join |= matches!(is_outdated, Ok(true));
        for error in [committed.err(), is_outdated.err()].into_iter().flatten() {
            if is_rebalance(&error) {
                self.must_join = true;
            } else if !error.is_retriable() {
                self.must_join = true;
                // The next call of `Membership::join` returns this error to the reader.
                self.failure = Some(error);
            }
        }
    }

    /// Commits the offsets of printed records. After a failure they are kept for the next attempt.
    fn commit(&mut self) -> Result<(), CliError> {
        let printed = std::mem::take(&mut self.printed);
        if printed.is_empty() {
            return Ok(());
        }

        let result = self.call(REQUEST_TIMEOUT, |member, client| member.commit(client, &printed));
        // An offset of a deleted topic must not be committed for a new topic of the same name.
        if result
            .as_ref()
            .is_err_and(|error| error.code != Some(ErrorCode::UnknownTopicOrPartition))
        {
            self.printed = printed;
        }
        result
    }

    /// Ends an assignment. Its offsets are discarded on failure, because the partitions may get another owner.
    fn commit_last(&mut self) -> Result<(), CliError> {
        let result = retry_for(COMMIT_TIMEOUT, || self.commit());
        self.printed.clear();
        result.map_err(|error| {
            error.hint("the last printed records were not committed and will be delivered again")
        })
    }
}
