//! The controller of the node that leads a quorum. The shard appends to the replicated log and
//! reports commits. When another leader is elected, this controller is discarded, and its pending
//! requests must be retried on the new leader.

use std::sync::Arc;

use millrace_engine::Log;
use millrace_io::Now;
use millrace_replication::controller::{self, METADATA_VERSION};
use millrace_replication::record::AbortTransactionRecord;
use millrace_replication::{BrokerId, Image, ImageDraft, Record};
use millrace_wire::Uuid;

use crate::context::{AdminRequest, AdminResponse};
use crate::metadata::controller::{
    Change, Controller, ControllerAction, Entries, Ops, PendingResponse, Requester, brokers, encode,
};
use crate::setup::Setup;

/// A batch with this many records accepts no more changes. Kafka's voters accept at most 8 MiB.
const BATCH_RECORDS_MAX: usize = 2_000;

/// The controller's position in the quorum's log.
#[derive(Debug)]
pub(super) struct Lead {
    pub(super) next_offset: i64,
    /// The base offset of the change in flight.
    appended: Option<i64>,
}

impl Controller {
    /// Creates the controller of a newly elected leader. `image` contains all records of earlier
    /// leaders. The broker of `previous_leader` counts as disconnected until it sends a heartbeat.
    pub(crate) fn leading(
        setup: &Arc<Setup>,
        seed: u64,
        image: Arc<Image>,
        now: Now,
        previous_leader: Option<BrokerId>,
    ) -> Self {
        let mut controller = Self::new(setup, seed);
        controller.image = image;
        controller.lead = Some(Lead { next_offset: 0, appended: None });

        controller.begin_brokers(now);
        if let Some(brokers) = &mut controller.brokers {
            brokers.heartbeats.take_over(brokers::ms(now));
            if let Some(previous_leader) = previous_leader {
                brokers.heartbeats.on_disconnect(previous_leader, brokers::ms(now));
            }
        }
        controller
    }

    /// Aborts a metadata transaction that a Kafka controller left open, and bootstraps a new
    /// cluster. `bootstrap_records` holds the records from `kafka-storage format`.
    pub(crate) fn activate(
        &mut self,
        now: Now,
        ops: &mut Ops,
        bootstrap_records: Option<Vec<Record>>,
    ) {
        let mut records = Vec::new();
        if self.image.in_transaction() {
            let reason = Some("another controller leads".to_owned());
            records.push(Record::AbortTransaction(AbortTransactionRecord { reason }));
        }
        records.extend(controller::bootstrap(
            &self.image,
            bootstrap_records,
            self.min_isr().as_deref(),
        ));

        if !records.is_empty() {
            self.append(now, ops, Requester::Controller, records.into());
        }
    }

    /// Appends a change and the queued ones as one batch. Each is decided on the state that the
    /// earlier ones produce. No rollback is needed, because a controller whose batch is not
    /// committed is discarded.
    pub(super) fn append_with_queued(
        &mut self,
        now: Now,
        mut records: Vec<Record>,
        first: PendingResponse,
    ) {
        let base_offset = self.next_offset();
        let mut responses = vec![first];
        self.apply_uncommitted(now, &records);

        // All records of a batch are encoded with the same `metadata.version`.
        let updates_features = self
            .queue
            .iter()
            .any(|queued| matches!(queued.request, AdminRequest::UpdateFeatures(..)));
        while records.len() < BATCH_RECORDS_MAX
            && !updates_features
            && let Some((entries, response)) = self.decide_next(now)
        {
            self.apply_uncommitted(now, &entries.records);
            records.extend(entries.records);
            responses.push(response);
        }

        let batch = encode(now, &records, self.image.feature_level(METADATA_VERSION));
        self.actions.push(ControllerAction::Append(Box::new(batch), base_offset));
        // The records are already applied, so the commit has none to replay.
        self.change = Change::Appending {
            requester: Requester::Clients(responses),
            entries: Entries::default(),
        };
    }

    /// Applies records before they are committed, so that the next decision sees them.
    fn apply_uncommitted(&mut self, now: Now, records: &[Record]) {
        let (Some(brokers), Some(lead)) = (&mut self.brokers, &mut self.lead) else {
            debug_assert!(false, "only an elected controller combines changes");
            return;
        };

        brokers.replay(&self.setup, now, lead.next_offset, records);
        lead.next_offset += records.len() as i64;
        self.image = Arc::clone(brokers.state.image());
    }

    /// Whether `request` is valid and raises `kraft.version`.
    pub(crate) fn raises_kraft_version(&self, request: &AdminRequest) -> bool {
        let AdminRequest::UpdateFeatures(updates, mode) = request else { return false };
        let min_isr = self.min_isr_without_elr();
        let decision =
            controller::update_features(&self.image, self.setup.node_id, &min_isr, updates, *mode);
        decision.is_ok_and(|decision| decision.kraft_version.is_some())
    }

    /// Copies the voters and `kraft.version` from `committed`, after Raft wrote control records.
    pub(crate) fn take_quorum_of(&mut self, committed: &Image) {
        if self.image.quorum() == committed.quorum() {
            return;
        }

        let mut draft = ImageDraft::new(&self.image);
        for record in committed.quorum().records() {
            draft.replay_control(&record.key, &record.value).expect("it comes from an image");
        }

        self.image = draft.finish().0;
        if let Some(brokers) = &mut self.brokers {
            brokers.state.reset_to(Arc::clone(&self.image));
        }
    }

    /// Gives up the log so that a quorum can adopt it. No request is processed until
    /// [`Self::resume`]. Returns `None` if work is in flight, and the caller may retry later.
    pub(crate) fn hand_over(&mut self, now: Now) -> Option<Log> {
        let is_idle = matches!(self.change, Change::None)
            && self.snapshot.is_none()
            && self.unregistered.is_none();
        if !is_idle || !self.log.as_ref().is_some_and(Log::is_running) {
            return None;
        }

        let log = self.log.take()?;
        self.lead = Some(Lead { next_offset: log.log_end_offset().0, appended: None });
        self.change = Change::HandingOver;
        self.begin_brokers(now);
        Some(log)
    }

    /// The id of the directory that holds the metadata log.
    pub(crate) const fn directory(&self) -> Uuid {
        self.directory
    }

    /// Whether a quorum elected this controller. The shard then owns the metadata log.
    pub(crate) const fn is_elected(&self) -> bool {
        self.lead.is_some()
    }

    /// Resumes processing requests once the quorum has elected this node.
    pub(crate) fn resume(&mut self, now: Now, ops: &mut Ops) {
        if matches!(self.change, Change::HandingOver) {
            self.change = Change::None;
            self.process_queue(now, ops);
        }
    }

    pub(crate) const fn set_next_offset(&mut self, next_offset: i64) {
        if let Some(lead) = &mut self.lead {
            lead.next_offset = next_offset;
        }
    }

    /// Records the base offset of the change in flight.
    pub(crate) const fn on_appended(&mut self, base_offset: i64) {
        if let Some(lead) = &mut self.lead {
            lead.appended = Some(base_offset);
        }
    }

    /// Applies the change in flight if it is the batch that was committed.
    pub(crate) fn on_committed(&mut self, now: Now, ops: &mut Ops, base_offset: i64) {
        if let Some(lead) = &mut self.lead
            && lead.appended.take_if(|appended| *appended == base_offset).is_some()
        {
            self.apply(now, ops, base_offset);
        }
    }

    /// The offset that this node's shards must apply before the response is sent.
    pub(crate) fn awaited_offset(&self) -> Option<i64> {
        let is_applying = self.lead.is_some() && matches!(self.change, Change::Applying { .. });
        is_applying.then(|| self.image.offset())
    }

    /// Redirects all pending requests after the loss of leadership. The change in flight may or may
    /// not be committed.
    pub(crate) fn resign(&mut self) -> Vec<ControllerAction> {
        let redirect =
            |ticket| ControllerAction::unthrottled_response(ticket, AdminResponse::NotController);

        let change = std::mem::replace(&mut self.change, Change::None);
        if let Change::Appending { requester, .. } | Change::Applying { requester, .. } = change
            && let Requester::Clients(responses) = requester
        {
            self.actions.extend(responses.into_iter().map(|response| redirect(response.ticket)));
        }
        self.unpark();
        self.actions.extend(self.queue.drain(..).map(|request| redirect(request.ticket)));
        self.take_actions()
    }
}
