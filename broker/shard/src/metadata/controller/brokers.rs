//! The controller's management of multiple brokers: their requests, their sessions, and the
//! controller's periodic tasks.
//!
//! A standalone node has none of this state. It is created when a second broker registers or is
//! found in the metadata log. The node's own broker is treated like the others: it registers and is
//! unfenced at startup, and its leaderships move to the remaining brokers before shutdown.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_config::{View, setting, shared_defaults};
use millrace_io::Now;
use millrace_logging::target;
use millrace_replication::controller::{
    self, BrokerRegistrationRequest, ClusterState, HealthReport, HeartbeatRequest, Heartbeats,
    LeaseState, Refusal, RegistrationRequest, ReplicaRules, Trouble, Verdict, supported_features,
};
use millrace_replication::defaults::{self, MinIsr};
use millrace_replication::record::NoOpRecord;
use millrace_replication::{BrokerId, Image, ImageDelta, Record};
use millrace_wire::Uuid;
use tracing::warn;

use crate::context::{AdminResponse, BrokerRequest, ConnectionId, Observations, PartitionId};
use crate::metadata::controller::verdicts::Verdicts;
use crate::metadata::controller::{
    Change, Controller, ControllerAction, Ops, Planned, Requester, items,
};
use crate::metadata::history::Cause;
use crate::settings::topic_config;
use crate::setup::Setup;

/// The controller's state for a cluster of several brokers. Times are monotonic, in ms.
#[derive(Debug)]
pub(super) struct Brokers {
    pub(super) state: ClusterState,
    pub(super) heartbeats: Heartbeats,
    session_ms: u64,
    /// When the controller last ran its periodic checks.
    checked_ms: u64,
    verdicts: Verdicts,
    connections: HeartbeatConnections,
    /// When the preferred leader check is next due. `unclean_ms` is the same for unclean elections.
    balance_ms: u64,
    unclean_ms: u64,
    /// When the replication factor of the internal topics is checked next.
    internal_topics_ms: u64,
    /// When a common `min.insync.replicas` may be appended next. It paces retries after a failed write.
    min_isr_ms: u64,
    /// Whether this node's broker is in controlled shutdown.
    is_leaving: bool,
    /// Whether the next step of that controlled shutdown is due.
    leave_is_due: bool,
}

/// The latest epoch of each broker, and the open connections that have carried its heartbeats. After
/// an outage, a heartbeat on a replaced connection may arrive later than one on its successor.
#[derive(Debug, Default)]
struct HeartbeatConnections(BTreeMap<BrokerId, (i64, Vec<ConnectionId>)>);

impl HeartbeatConnections {
    fn insert(&mut self, broker: BrokerId, epoch: i64, connection: ConnectionId) {
        let (known_epoch, open) = self.0.entry(broker).or_default();
        // The connections of a host that has lost power stay open for minutes.
        if epoch > *known_epoch {
            *known_epoch = epoch;
            open.clear();
        }
        if epoch == *known_epoch && !open.contains(&connection) {
            open.push(connection);
        }
    }

    /// Removes a closed connection. Returns whether it was the broker's last one.
    fn remove(&mut self, broker: BrokerId, connection: ConnectionId) -> bool {
        let Some((_, open)) = self.0.get_mut(&broker) else { return false };
        let was_last = *open == [connection];
        open.retain(|other| *other != connection);
        was_last
    }
}

/// The interval between the periodic checks, ms.
const TICK_MS: u64 = 500;
/// The same interval during this broker's controlled shutdown.
const URGENT_TICK_MS: u64 = 50;
/// The shortest interval, which applies when a session is about to expire.
const TICK_MS_MIN: u64 = 10;
/// The shortest interval between the checks for preferred or unclean elections, ms.
const ELECTION_CHECK_MS_MIN: u64 = 1_000;
/// The interval between checks of the internal topics, ms.
const INTERNAL_TOPICS_MS: u64 = 1_000;

/// Returns the monotonic time in ms.
pub(super) const fn ms(now: Now) -> u64 {
    now.mono.0 / 1_000_000
}

impl Brokers {
    fn new(setup: &Setup, image: &Arc<Image>, now: Now) -> Self {
        let view = View::of(&setup.statics);
        let session_ms = view.unsigned(setting!("broker.session.timeout.ms"));
        let mut heartbeats = new_heartbeats(&view, session_ms);
        heartbeats.follow(image, ms(now));

        Self {
            state: ClusterState::new(Arc::clone(image), replica_rules(setup, image)),
            heartbeats,
            session_ms,
            checked_ms: ms(now),
            verdicts: Verdicts::new(setup),
            connections: HeartbeatConnections::default(),
            balance_ms: ms(now) + balance_wait_ms(&view),
            unclean_ms: ms(now) + unclean_wait_ms(&view),
            internal_topics_ms: ms(now) + INTERNAL_TOPICS_MS,
            min_isr_ms: 0,
            is_leaving: false,
            leave_is_due: false,
        }
    }

    /// Replays records into the next image.
    pub(super) fn replay(
        &mut self,
        setup: &Setup,
        now: Now,
        first_offset: i64,
        records: &[Record],
    ) -> ImageDelta {
        let last_offset = first_offset + records.len() as i64 - 1;
        self.heartbeats.leases.on_change(&self.state, records, last_offset);

        // The records were derived from this state, so replaying them cannot fail.
        let delta = self.state.replay(first_offset, records).unwrap_or_else(|error| {
            panic!("the controller cannot replay a record that it made: {error}")
        });
        if delta.brokers_changed {
            self.heartbeats.follow(self.state.image(), ms(now));
        }
        if delta.broker_settings_changed {
            self.state.set_rules(replica_rules(setup, self.state.image()));
        }
        delta
    }
}

fn replica_rules(setup: &Setup, image: &Image) -> ReplicaRules {
    let view = topic_config::view(setup, image);
    ReplicaRules {
        min_isr: view.min_isr(None),
        unclean_election: view.flag(setting!("unclean.leader.election.enable")),
    }
}

fn new_heartbeats(view: &View<'_>, session_ms: u64) -> Heartbeats {
    let grace_ms = view.unsigned(setting!("millrace.broker.reconnect.grace.ms"));
    Heartbeats::new(session_ms).with_reconnect_grace(grace_ms)
}

fn record_health(state: &mut ClusterState, request: &HeartbeatRequest, health: HealthReport) {
    let broker = request.broker;
    let was_sick = state.is_sick(broker);
    state.set_health(broker, request.broker_epoch, health);

    if !was_sick && state.is_sick(broker) {
        warn!(
            target: target::CONTROLLER,
            "broker {broker} is stalled or unreachable; moving its leaderships to other brokers"
        );
    }
}

fn balance_wait_ms(view: &View<'_>) -> u64 {
    view.unsigned(setting!("leader.imbalance.check.interval.seconds"))
        .saturating_mul(1000)
        .max(ELECTION_CHECK_MS_MIN)
}

fn unclean_wait_ms(view: &View<'_>) -> u64 {
    view.unsigned(setting!("unclean.leader.election.interval.ms")).max(ELECTION_CHECK_MS_MIN)
}

impl Controller {
    pub(super) fn own_id(&self) -> BrokerId {
        BrokerId(self.setup.node_id)
    }

    /// Whether the controller manages brokers other than its own.
    pub(crate) const fn has_brokers(&self) -> bool {
        self.brokers.is_some()
    }

    /// Creates the multi-broker state if the image contains other brokers.
    pub(super) fn maybe_begin_brokers(&mut self, now: Now) {
        let own_id = self.own_id();
        if self.brokers.is_none() && self.image.brokers().any(|broker| broker.id != own_id) {
            self.begin_brokers(now);
        }
    }

    pub(super) fn begin_brokers(&mut self, now: Now) {
        if self.brokers.is_none() {
            self.brokers = Some(Box::new(Brokers::new(&self.setup, &self.image, now)));
            self.actions.push(ControllerAction::Watch);
        }
    }

    /// Returns the records that register this node's broker in a multi-broker cluster. They end the
    /// leaderships of its previous incarnation.
    pub(super) fn own_registration(
        &mut self,
        now: Now,
        broker: BrokerRegistrationRequest,
        previous_epoch: i64,
        next_offset: i64,
    ) -> Result<Vec<Record>, Refusal> {
        let Some(brokers) = &mut self.brokers else { return Ok(Vec::new()) };
        let request = RegistrationRequest {
            broker,
            features: supported_features()
                .into_iter()
                .chain(self.setup.own_features(&self.image))
                .collect(),
            cordoned_log_dirs: None,
            previous_epoch,
        };

        // The previous process is gone, however recent its last heartbeat was.
        let no_sessions = Heartbeats::new(0);
        let (_, records) =
            controller::register(&mut brokers.state, &no_sessions, &request, next_offset, ms(now))?;
        Ok(records)
    }

    /// Runs a heartbeat for this node's broker. Returns whether it may shut down, and the records
    /// that unfence it or advance its controlled shutdown.
    fn own_heartbeat(&mut self, now: Now, want_shut_down: bool) -> (bool, Vec<Record>) {
        let own_id = self.own_id();
        let next_offset = self.next_offset();
        let Some(brokers) = &mut self.brokers else { return (false, Vec::new()) };
        let image = Arc::clone(brokers.state.image());
        let Some(registered) = image.broker(own_id) else { return (false, Vec::new()) };

        let request = HeartbeatRequest {
            broker: own_id,
            broker_epoch: registered.epoch,
            applied_offset: image.offset(),
            want_fence: false,
            want_shut_down,
            lease: brokers.heartbeats.leases.state_of(&brokers.state, own_id),
            offline_log_dirs: Vec::new(),
            cordoned_log_dirs: None,
        };

        let Brokers { state, heartbeats, .. } = &mut **brokers;
        match controller::heartbeat(state, heartbeats, &request, next_offset, ms(now)) {
            Ok((response, records)) => (response.should_shut_down, records),
            Err(_) => (false, Vec::new()),
        }
    }

    /// Returns the records that unfence this node's broker, or none if it is already unfenced.
    pub(super) fn unfence_own_broker(&mut self, now: Now) -> Vec<Record> {
        let want_shut_down = false;
        let (_, records) = self.own_heartbeat(now, want_shut_down);
        records
    }

    /// Takes the health report of this node's broker, which sends no heartbeats. Returns whether the
    /// other brokers cannot reach it.
    pub(crate) fn on_own_health(&mut self, now: Now, ops: &mut Ops, report: HealthReport) -> bool {
        let own_id = self.own_id();
        let (Some(brokers), Some(own)) = (&mut self.brokers, self.image.broker(own_id)) else {
            return false;
        };
        brokers.state.set_health(own_id, own.epoch, report);
        let is_unreachable = brokers.state.is_unreachable(own_id);

        // It is never fenced, because only a heartbeat would unfence it. If another change is in flight,
        // the next report repeats this.
        let is_sick = brokers.state.is_sick(own_id);
        let verdict = if is_sick { Verdict::MoveLeaderships(Trouble::Sick) } else { Verdict::Keep };
        let records = controller::plan_verdict(&brokers.state, own_id, verdict);
        if !records.is_empty() && matches!(self.change, Change::None) {
            self.explain(&records, Cause::Sick(own_id));
            self.append(now, ops, Requester::Controller, records.into());
        }
        is_unreachable
    }

    /// Takes the state of the lease of this node's broker. Returns whether it is granted.
    pub(crate) fn on_own_lease(&mut self, now: Now, reported: &LeaseState) -> bool {
        let own_id = self.own_id();
        let Some(brokers) = &mut self.brokers else { return true };
        let is_applying = matches!(self.change, Change::Applying { .. });
        let applied_offset = self.image.offset() - i64::from(is_applying);
        brokers.heartbeats.leases.renew(&brokers.state, own_id, reported, applied_offset, ms(now))
    }

    /// Returns whether a change that can wait may be appended. Otherwise this revokes the leases in its way.
    pub(super) fn admit(&mut self, now: Now, records: &[Record]) -> bool {
        let Some(brokers) = &mut self.brokers else { return true };
        brokers.heartbeats.leases.admit(&brokers.state, records, ms(now))
    }

    /// Appends an empty change after a revocation, because a broker that uses its lease then sends a heartbeat.
    pub(super) fn announce_revocation(&mut self, now: Now, ops: &mut Ops) {
        if matches!(self.change, Change::None)
            && self
                .brokers
                .as_mut()
                .is_some_and(|brokers| brokers.heartbeats.leases.take_new_revocation())
        {
            self.append(now, ops, Requester::Controller, vec![Record::NoOp(NoOpRecord {})].into());
        }
    }

    /// Starts this broker's controlled shutdown. Returns false if no other broker could take over.
    pub(crate) fn begin_leaving(&mut self, now: Now, ops: &mut Ops) -> bool {
        let own_id = self.own_id();
        let has_others = self.image.brokers().any(|broker| broker.id != own_id && !broker.fenced);
        let Some(brokers) = &mut self.brokers else { return false };
        if !has_others {
            return false;
        }

        brokers.is_leaving = true;
        brokers.leave_is_due = true;
        self.process_queue(now, ops);
        true
    }

    /// The offset of the next record.
    pub(super) fn next_offset(&self) -> i64 {
        match &self.lead {
            Some(lead) => lead.next_offset,
            None => self.log.as_ref().map_or(0, |log| log.log_end_offset().0),
        }
    }

    /// Expires sessions and runs the periodic tasks. Returns the delay until the next call in ms.
    pub(crate) fn on_time(&mut self, now: Now, ops: &mut Ops) -> u64 {
        if let Some(brokers) = &mut self.brokers {
            // A controlled shutdown takes one step per call.
            brokers.leave_is_due = brokers.is_leaving;
        }
        self.unpark();
        // Processing the queue also starts the controller's own changes that are due.
        self.process_queue(now, ops);

        let Some(brokers) = &self.brokers else { return TICK_MS };
        let tick_ms = if brokers.is_leaving { URGENT_TICK_MS } else { TICK_MS };
        let due_ms = brokers
            .heartbeats
            .next_deadline()
            .map(|deadline_ms| deadline_ms.saturating_sub(ms(now)));
        due_ms.map_or(tick_ms, |due_ms| due_ms.clamp(TICK_MS_MIN, tick_ms))
    }

    /// Starts at most one change of the controller's own: fencing an expired broker, an election or
    /// a controlled shutdown step. Returns true if a change is now in flight.
    pub(super) fn start_own_change(&mut self, now: Now, ops: &mut Ops) -> bool {
        let own_id = self.own_id();
        let Some(brokers) = &mut self.brokers else { return false };

        let checked_ms = std::mem::replace(&mut brokers.checked_ms, ms(now));
        if ms(now).saturating_sub(checked_ms) > brokers.session_ms / 2 {
            // This process was paused, so heartbeats may be unread. All sessions start over.
            brokers.heartbeats = new_heartbeats(&View::of(&self.setup.statics), brokers.session_ms);
            brokers.heartbeats.follow(&self.image, ms(now));
        }
        if ms(now).saturating_sub(checked_ms) > 2 * TICK_MS {
            brokers.verdicts.resumed_ms = ms(now);
        }
        if self.lead.is_none() {
            // This node's broker runs in the same process and sends no heartbeats.
            brokers.heartbeats.touch(own_id, self.image.offset(), ms(now));
        }

        let (records, cause) = if let Some(stale) = brokers.heartbeats.stale(ms(now)) {
            warn!(
                target: target::CONTROLLER,
                "fencing broker {stale} because its heartbeats have stopped"
            );
            (controller::fence_broker(&brokers.state, stale), Cause::Silent(stale))
        } else if let Some(change) =
            brokers.verdicts.plan(&brokers.state, &mut brokers.heartbeats, ms(now))
        {
            change
        } else if std::mem::take(&mut brokers.leave_is_due) {
            (self.leave(now), Cause::ShuttingDown(own_id))
        } else {
            self.plan_periodic_tasks(now).unwrap_or((Vec::new(), Cause::Unknown))
        };

        if records.is_empty() {
            return false;
        }
        self.explain(&records, cause);
        self.append(now, ops, Requester::Controller, records.into());
        !matches!(self.change, Change::None)
    }

    /// Moves this broker's leaderships to other brokers. Brokers that are also in controlled
    /// shutdown finish first, because they cannot finish without a controller.
    fn leave(&mut self, now: Now) -> Vec<Record> {
        let own_id = self.own_id();
        let others = self.image.brokers().filter(|broker| broker.id != own_id && !broker.fenced);
        let (leaving, staying): (Vec<_>, Vec<_>) =
            others.partition(|broker| broker.in_controlled_shutdown);
        let has_leaving = !leaving.is_empty();

        let (is_done, records) = if staying.is_empty() {
            (true, Vec::new())
        } else {
            let want_shut_down = true;
            self.own_heartbeat(now, want_shut_down)
        };
        if is_done && records.is_empty() && !has_leaving {
            self.actions.push(ControllerAction::Leave);
        }
        records
    }

    /// Returns the records of the first periodic task that is due.
    fn plan_periodic_tasks(&mut self, now: Now) -> Option<(Vec<Record>, Cause)> {
        let brokers = self.brokers.as_mut()?;
        let recovery = controller::plan_recovery(&mut brokers.state, ms(now), brokers.session_ms);
        if !recovery.is_empty() {
            return Some((recovery, Cause::ReplicaReport));
        }

        let completions = controller::plan_delayed_reassignments(&mut brokers.state);
        let leases = &mut brokers.heartbeats.leases;
        if !completions.is_empty() && leases.admit(&brokers.state, &completions, ms(now)) {
            return Some((completions, Cause::ReplicaReport));
        }

        if brokers.min_isr_ms <= ms(now) {
            let image = brokers.state.image();
            let records = controller::plan_common_min_isr(image, || {
                // A controller that is no broker knows only the values that the brokers declare.
                let is_known = self.setup.has_broker() || defaults::are_all_declaring(image);
                match topic_config::view(&self.setup, image).min_isr(None) {
                    MinIsr::Fixed(count) if is_known => Some(count),
                    MinIsr::Fixed(_) | MinIsr::ByReplicas => None,
                }
            });
            if !records.is_empty() {
                brokers.min_isr_ms = ms(now) + TICK_MS;
                return Some((records, Cause::Unknown));
            }
        }

        let leases = &mut brokers.heartbeats.leases;
        if let Some(records) = self.balancer.take_records(&brokers.state, leases, ms(now)) {
            return Some((records, Cause::Balancer));
        }

        let view = View::of(&self.setup.statics);
        if brokers.unclean_ms <= ms(now) {
            brokers.unclean_ms = ms(now) + unclean_wait_ms(&view);
            return Some((controller::plan_unclean_elections(&brokers.state), Cause::Leaderless));
        }
        if brokers.balance_ms <= ms(now) {
            brokers.balance_ms = ms(now) + balance_wait_ms(&view);
            if view.flag(setting!("auto.leader.rebalance.enable")) {
                let records = controller::plan_leader_balance(&brokers.state);
                if leases.admit(&brokers.state, &records, ms(now)) {
                    return Some((records, Cause::PreferredLeader));
                }
                brokers.balance_ms = ms(now) + TICK_MS;
            }
        }
        // A controller that is no broker does not have the brokers' settings for these topics.
        if brokers.internal_topics_ms <= ms(now) && self.setup.has_broker() {
            brokers.internal_topics_ms = ms(now) + INTERNAL_TOPICS_MS;
            let view = View { cluster: self.image.cluster_config(), ..view };
            return Some((
                super::internal_topics::plan(&brokers.state, &view),
                Cause::InternalTopic,
            ));
        }
        None
    }

    /// Records the cordoned log directories of this node's broker, which sends no heartbeats.
    pub(super) fn cordon_own(&self, dirs: &Vec<Uuid>) -> Planned {
        let broker = self.image.broker(self.own_id());
        let record = broker.and_then(|broker| controller::cordon(&self.image, broker, Some(dirs)));
        (record.into_iter().collect(), AdminResponse::Done)
    }

    /// Handles a request from a broker, or one that concerns brokers.
    pub(super) fn decide_for_brokers(
        &mut self,
        now: Now,
        request: BrokerRequest,
    ) -> Result<Planned, Refusal> {
        // A single node moves replicas between its directories without the state of a cluster.
        if let BrokerRequest::AssignReplicas { broker, epoch, replicas } = &request
            && let [replica] = replicas[..]
            && !self.has_brokers()
            && self.image.broker(*broker).is_some_and(|own| own.epoch == *epoch)
        {
            let assignments =
                [(PartitionId::new(replica.topic, replica.partition), replica.directory)];
            let records = controller::assign_directories(&self.image, *broker, assignments);
            if !records.is_empty() {
                return Ok((records, AdminResponse::Items(vec![Ok(())])));
            }
        }

        if matches!(&request, BrokerRequest::Heartbeat(request, ..) if request.lease != LeaseState::Held)
        {
            self.unpark();
        }

        self.begin_brokers(now);
        let offset = self.next_offset();
        let now_ms = ms(now);
        let Some(Brokers { state, heartbeats, connections, .. }) = self.brokers.as_deref_mut()
        else {
            debug_assert!(false, "the state of the brokers has just been created");
            return Ok((Vec::new(), AdminResponse::LogFailed));
        };

        let done = |records| (records, AdminResponse::Done);
        Ok(match request {
            BrokerRequest::Register(request) => {
                let (epoch, records) =
                    controller::register(state, heartbeats, &request, offset, now_ms)?;
                (records, AdminResponse::Registered(epoch))
            }
            BrokerRequest::Report { broker, epoch, reports } => {
                state.set_reports(broker, epoch, reports);
                done(Vec::new())
            }
            BrokerRequest::Heartbeat(request, observations, connection) => {
                let Observations { reports, health } = observations;
                record_health(state, &request, health);
                state.set_reports(request.broker, request.broker_epoch, reports);
                let (mut outcome, records) =
                    controller::heartbeat(state, heartbeats, &request, offset, now_ms)?;
                outcome.is_lease_revoked |= self.is_in_doubt;
                connections.insert(request.broker, request.broker_epoch, connection);
                (records, AdminResponse::Heartbeat(outcome))
            }
            BrokerRequest::Lost(broker, connection) => {
                let was_last = connections.remove(broker, connection);
                if was_last {
                    heartbeats.on_disconnect(broker, ms(now));
                    self.actions.push(ControllerAction::Watch);
                }
                done(Vec::new())
            }
            BrokerRequest::AlterPartitions { broker, epoch, changes } => {
                let decision = controller::alter_partitions(state, broker, epoch, &changes)?;
                (decision.records, AdminResponse::AlteredPartitions(decision.responses))
            }
            BrokerRequest::AssignReplicas { broker, epoch, replicas } => {
                items(controller::assign_replicas(state, broker, epoch, &replicas)?)
            }
            BrokerRequest::ProducerIds { broker, epoch } => {
                let (block, records) =
                    controller::allocate_producer_ids(state.image(), broker, epoch)?;
                (records, AdminResponse::ProducerIds(block))
            }
            BrokerRequest::Unregister(id) => {
                let view = topic_config::view(&self.setup, state.image());
                let mut records = shared_defaults::keep_values_of(&view, id);
                records.extend(controller::unregister_broker(state, id)?);
                done(records)
            }
            BrokerRequest::RegisterController(record) => {
                done(controller::register_controller(state.image(), *record)?)
            }
            BrokerRequest::UnregisterController(id) => {
                done(controller::unregister_controller(state.image(), self.setup.node_id, id)?)
            }
            BrokerRequest::ElectLeaders(kind, partitions) => {
                let decision = controller::elect_leaders(state, kind, partitions.as_deref());
                (decision.records, AdminResponse::Elected(decision.responses))
            }
            BrokerRequest::Reassign(requests, factor) => {
                items(controller::alter_reassignments(state, &requests, factor))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use millrace_io::ShardId;
    use millrace_io::slab::Slab;

    use super::*;

    #[test]
    fn a_broker_is_gone_when_the_last_connection_of_its_epoch_closes() {
        let key = Slab::new(1).insert(());
        let [vanished, old, new] = [0, 1, 2].map(|shard| (ShardId(shard), key));
        let broker = BrokerId(1);
        let mut connections = HeartbeatConnections::default();
        for (epoch, connection) in [(5, vanished), (9, old), (9, new), (9, old), (5, vanished)] {
            connections.insert(broker, epoch, connection);
        }

        assert!(!connections.remove(broker, old));
        assert!(connections.remove(broker, new));
    }
}
