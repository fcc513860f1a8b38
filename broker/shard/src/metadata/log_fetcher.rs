//! Fetches the metadata log from the controllers as a Raft observer.
//!
//! The observer stores nothing on disk: a restarted broker cannot serve clients before it has
//! reached the controllers anyway. Batches above the high watermark may still be truncated, so they
//! are buffered and not replayed.
//!
//! ```text
//! Fetch from 0 ─▶ snapshot id ─▶ FetchSnapshot in chunks ─▶ image ─▶ Fetch from its end
//! Fetch ─▶ batches ─▶ buffered until the high watermark passes ─▶ replayed into the next image
//! ```
//!
//! Source: KIP-595, KIP-630.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::BatchIter;
use millrace_logging::target;
use millrace_net::messages::describe_cluster::DescribeClusterRequest;
use millrace_net::messages::fetch::{
    FetchPartition, FetchRequest, FetchResponse, FetchTopic, PartitionData, ReplicaState,
};
use millrace_net::messages::fetch_snapshot::{
    FetchSnapshotRequest, PartitionSnapshot, ResponsePartitionSnapshot, SnapshotId, TopicSnapshot,
};
use millrace_net::messages::vote::VoteRequest;
use millrace_net::{ApiKey, ErrorCode};
use millrace_quorum::LogEnd;
use millrace_quorum::wire::{TOPIC_ID, TOPIC_NAME};
use millrace_replication::controller::METADATA_VERSION;
use millrace_replication::{BrokerId, Image, ImageDraft};
use tracing::warn;

use crate::context::Context;
use crate::metadata::controller::{replay, snapshot};
use crate::metadata::registration::Phase;
use crate::metadata::{MetadataEvent, MetadataMut};
use crate::network::{Channel, InFlightRequest, Network};

/// The endpoint types of DescribeCluster.
const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;
/// The `max_wait_ms` of a fetch.
const WAIT_MS: i32 = 500;
/// The longest silence while a request is in flight.
const TIMEOUT_MS: u64 = 5_000;
/// The most log or snapshot bytes in one response.
const BYTES_MAX: i32 = 8 << 20;
/// The largest accepted snapshot. It allows for about ten million partitions.
const SNAPSHOT_BYTES_MAX: u64 = 4 << 30;

/// A snapshot that is being downloaded.
#[derive(Debug)]
struct SnapshotDownload {
    end: i64,
    epoch: i32,
    bytes: Vec<u8>,
}

/// This broker's view of the metadata log.
#[derive(Debug)]
pub(super) struct LogFetcher {
    /// The index of the next bootstrap server to try.
    next_server: usize,
    /// The id and address of the quorum's leader, if they are known. They outlast a failed fetch, so
    /// that heartbeats need not wait for the search that follows.
    pub(super) leader: Option<(BrokerId, String, u16)>,
    /// Whether the node on the current connection has responded as the leader.
    is_at_leader: bool,
    /// The leader's address according to another node, which may not work from this one.
    referral: Option<(String, u16)>,
    /// The quorum's epoch.
    epoch: i32,
    /// The address of the latest request.
    requested: Option<(String, u16)>,
    /// The end offset and epoch of the last batch received.
    end: LogEnd,
    /// The end offset and epoch of the last batch replayed.
    replayed: LogEnd,
    high_watermark: i64,
    /// The batches above the high watermark, each with its end offset and epoch.
    held: VecDeque<(LogEnd, Bytes)>,
    download: Option<SnapshotDownload>,
    /// The state as of the high watermark.
    draft: ImageDraft,
    /// Whether `draft` is newer than the last published image.
    pub(super) is_ahead: bool,
    /// Whether the observer has reached the leader's high watermark at least once.
    pub(super) is_caught_up: bool,
    /// Whether a controller's denial of access has been logged.
    has_logged_denial: bool,
}

impl Default for LogFetcher {
    fn default() -> Self {
        Self {
            next_server: 0,
            leader: None,
            is_at_leader: false,
            referral: None,
            epoch: 0,
            requested: None,
            end: LogEnd { offset: 0, epoch: 0 },
            replayed: LogEnd { offset: 0, epoch: 0 },
            high_watermark: -1,
            held: VecDeque::new(),
            download: None,
            draft: ImageDraft::new(&Image::empty()),
            is_ahead: false,
            is_caught_up: false,
            has_logged_denial: false,
        }
    }
}

impl LogFetcher {
    /// Creates an observer that starts from `image`.
    pub(super) fn of(image: &Image) -> Self {
        let end = LogEnd { offset: image.offset() + 1, epoch: 0 };
        let draft = ImageDraft::new(image);
        Self { end, replayed: end, draft, is_caught_up: true, ..Self::default() }
    }

    /// Replays a committed batch of the local log. `end` is its end offset and epoch.
    pub(super) fn replay_committed(
        &mut self,
        end: LogEnd,
        bytes: &Bytes,
    ) -> Result<(), snapshot::ReadError> {
        if end.offset > self.replayed.offset {
            replay(&mut self.draft, self.replayed.offset, bytes)?;
            self.end = end;
            self.replayed = end;
            self.is_ahead = true;
        }
        Ok(())
    }

    /// Replaces the state with a snapshot whose end offset and epoch are `end`.
    pub(super) fn load_snapshot(
        &mut self,
        end: LogEnd,
        bytes: &Bytes,
    ) -> Result<(), snapshot::ReadError> {
        self.draft.reset_to(&*snapshot::read(end.offset, bytes)?);
        self.end = end;
        self.replayed = end;
        self.is_ahead = true;
        self.held.clear();
        Ok(())
    }

    /// The end offset and epoch of the last batch replayed.
    pub(super) const fn replayed(&self) -> LogEnd {
        self.replayed
    }

    /// Sets the quorum's leader. Returns true if it has changed.
    pub(super) fn follow(&mut self, leader: Option<(BrokerId, String, u16)>, epoch: i32) -> bool {
        self.epoch = epoch;
        let has_changed = self.leader != leader;
        self.leader = leader;
        has_changed
    }

    pub(super) const fn image(&self) -> &Image {
        self.draft.image()
    }

    /// Returns the current image and its delta from the last published one.
    pub(super) fn take_image(&mut self) -> (Arc<Image>, millrace_replication::ImageDelta) {
        self.is_ahead = false;
        let next = ImageDraft::new(self.draft.image());
        std::mem::replace(&mut self.draft, next).finish()
    }

    /// Buffers the complete batches that follow the last one received.
    fn hold(&mut self, records: &Bytes) {
        for batch in BatchIter::new(records) {
            let end = batch.header.next_offset().0;
            if batch.header.base_offset.0 < self.end.offset || !batch.has_valid_crc() {
                break;
            }

            let from = batch.position;
            let bytes = records.slice(from..from + batch.header.bytes_total());
            self.end = LogEnd { offset: end, epoch: batch.header.leader_epoch.0 };
            self.held.push_back((self.end, bytes));
        }
    }

    /// Replays the buffered batches below the high watermark.
    fn advance(&mut self, high_watermark: i64) -> Result<(), snapshot::ReadError> {
        self.high_watermark = self.high_watermark.max(high_watermark);
        while let Some((end, bytes)) = self.held.front()
            && end.offset <= self.high_watermark
        {
            let from_offset = 0;
            replay(&mut self.draft, from_offset, bytes)?;
            self.replayed = *end;
            self.is_ahead = true;
            self.held.pop_front();
        }

        self.is_caught_up |= self.high_watermark >= 0 && self.end.offset >= self.high_watermark;
        Ok(())
    }

    /// Discards the buffered batches after a divergence. None of them has been replayed.
    fn drop_held(&mut self) {
        self.held.clear();
        self.end = self.replayed;
    }

    /// The last offset that the next image includes.
    pub(super) const fn offset(&self) -> i64 {
        self.replayed.offset - 1
    }
}

impl MetadataMut<'_> {
    /// Returns the id, epoch and address of the active controller, as far as they are known.
    pub(super) fn known_controller(&self) -> ((i32, i32), Option<(String, u16)>) {
        let observer = self.state.member.as_ref().map(|member| &member.observer);
        let epoch = observer.map_or(-1, |observer| observer.epoch);
        let in_contact =
            observer.filter(|observer| observer.is_at_leader || self.state.has_quorum());
        match in_contact.and_then(|observer| observer.leader.clone()) {
            Some((id, host, port)) => ((id.0, epoch), Some((host, port))),
            None => ((-1, epoch), None),
        }
    }

    /// Returns the address to fetch from: the next bootstrap server, or after them the referral.
    pub(super) fn metadata_address(&mut self) -> Option<(String, u16)> {
        let servers = &self.cx.setup.membership()?.controllers;
        let observer = &mut self.state.member.as_mut()?.observer;
        let referral = observer.referral.as_ref().filter(|address| !servers.contains(address));
        let count = servers.len() + usize::from(referral.is_some());

        observer.next_server = (observer.next_server + 1) % count.max(1);
        observer.requested = servers.get(observer.next_server).or(referral).cloned();
        observer.requested.clone()
    }

    /// Starts fetching on a new connection, after asking for the cluster id if it is unknown.
    pub(super) fn begin_metadata(&mut self) {
        // A joining node must also learn whether the peers are Kafka controllers or Millrace nodes.
        if stored_cluster_id(self.cx).is_some() && !is_joining(self.cx) {
            return self.fetch_metadata();
        }
        describe_cluster(self.cx, self.network, CONTROLLERS);
    }

    /// Requests the next batches, or the next chunk of a snapshot.
    pub(crate) fn fetch_metadata(&mut self) {
        let replica_id = self.cx.setup.node_id;
        let cluster_id = stored_cluster_id(self.cx);
        let Some(member) = &self.state.member else { return };
        let observer = &member.observer;

        if let Some(SnapshotDownload { end, epoch, bytes }) = &observer.download {
            let partition = PartitionSnapshot {
                partition: 0,
                current_leader_epoch: observer.epoch,
                snapshot_id: SnapshotId { end_offset: *end, epoch: *epoch },
                position: i64::try_from(bytes.len()).unwrap_or(i64::MAX),
                replica_directory_id: member.directory,
            };
            let request = FetchSnapshotRequest {
                cluster_id,
                replica_id,
                max_bytes: BYTES_MAX,
                topics: vec![TopicSnapshot {
                    name: TOPIC_NAME.to_owned(),
                    partitions: vec![partition],
                }],
            };
            self.network.call(self.cx, Channel::Metadata, &request, 0, TIMEOUT_MS);
            return;
        }

        let partition = FetchPartition {
            partition: 0,
            current_leader_epoch: observer.epoch,
            fetch_offset: observer.end.offset,
            last_fetched_epoch: observer.end.epoch,
            log_start_offset: -1,
            partition_max_bytes: BYTES_MAX,
            replica_directory_id: member.directory,
            high_watermark: observer.high_watermark,
        };
        let request = FetchRequest {
            cluster_id,
            replica_id,
            replica_state: ReplicaState { replica_id, replica_epoch: -1 },
            // Heartbeats resume only when a reply has named the controller.
            max_wait_ms: if observer.is_at_leader && observer.leader.is_some() {
                WAIT_MS
            } else {
                0
            },
            max_bytes: BYTES_MAX,
            session_epoch: -1,
            topics: vec![FetchTopic {
                topic: TOPIC_NAME.to_owned(),
                topic_id: TOPIC_ID,
                partitions: vec![partition],
            }],
            ..FetchRequest::default()
        };
        self.network.call(self.cx, Channel::Metadata, &request, 0, TIMEOUT_MS);
    }

    /// Handles a DescribeCluster, Fetch or FetchSnapshot response.
    pub(super) fn on_metadata_response(&mut self, sent: InFlightRequest, frame: &Bytes) {
        if sent.key == ApiKey::DescribeCluster {
            return self.on_cluster_described(sent, frame);
        }

        let previous = self.state.member.as_ref().and_then(|member| member.observer.leader.clone());
        let result = if sent.key == ApiKey::FetchSnapshot {
            sent.response::<FetchSnapshotRequest>(frame).map(|mut response| {
                let nodes = response.node_endpoints.iter();
                let nodes =
                    nodes.map(|node| (node.node_id, node.host.clone(), node.port)).collect();
                let topic = response.topics.pop();
                let partition = topic.and_then(|mut topic| topic.partitions.pop());
                self.on_snapshot_piece(response.error_code, partition, nodes)
            })
        } else {
            sent.response::<FetchRequest>(frame).map(|response| self.on_metadata_batches(response))
        };

        self.follow_leader_change(previous.as_ref());
        match result.unwrap_or(Next::Elsewhere) {
            Next::More => self.fetch_metadata(),
            Next::Elsewhere => self.network.reset_channel(self.cx, Channel::Metadata),
            Next::End(reason) => self.cx.fail(reason),
        }

        self.publish_metadata();
        self.maybe_report_caught_up();
    }

    /// Redials the controller if it is another node now, or if its previous address does not work.
    fn follow_leader_change(&mut self, previous: Option<&(BrokerId, String, u16)>) {
        let leader = self.state.member.as_ref().and_then(|member| member.observer.leader.as_ref());
        let is_same_node = leader.map(|(id, ..)| id) == previous.map(|(id, ..)| id);
        let is_connected = is_same_node && self.network.peers().is_ready(Channel::Controller);
        if leader != previous && !is_connected {
            self.redial_controller();
        }
    }

    /// Takes the cluster id from a DescribeCluster response. The request's number is its endpoint type.
    fn on_cluster_described(&mut self, sent: InFlightRequest, frame: &Bytes) {
        let response = sent.response::<DescribeClusterRequest>(frame);
        let describes_brokers = sent.number == u64::from(BROKERS.unsigned_abs());

        // A controller may share its listener with a broker.
        let mismatch = ErrorCode::MismatchedEndpointType.code();
        if !describes_brokers
            && response.as_ref().is_some_and(|response| response.error_code == mismatch)
        {
            return describe_cluster(self.cx, self.network, BROKERS);
        }

        let denied = ErrorCode::ClusterAuthorizationFailed.code();
        if response.as_ref().is_some_and(|response| response.error_code == denied)
            && let Some(member) = &mut self.state.member
            && !std::mem::replace(&mut member.observer.has_logged_denial, true)
        {
            warn!(
                target: target::CLUSTER,
                "the controller denies this node access, and its log says why; retrying"
            );
        }
        let Some(response) = response.filter(|response| response.error_code == 0) else {
            return self.network.reset_channel(self.cx, Channel::Metadata);
        };

        if stored_cluster_id(self.cx).is_some_and(|id| id != response.cluster_id) {
            return self.cx.fail(wrong_cluster_message(self.cx));
        }
        self.cx.cluster_id = Arc::from(&*response.cluster_id);
        // Only a joining node that has reached a broker listener goes on to enter the quorum.
        if !is_joining(self.cx) || !describes_brokers {
            return self.fetch_metadata();
        }

        if self.network.version_for::<VoteRequest>(Channel::Metadata).is_none() {
            let reason = "the address in --join does not offer the controller APIs to this node. \
                 It must be an inter-broker listener; with a certificate of its own, this node \
                 must be in millrace.node.principals of the others. If the controllers have \
                 listeners of their own, set process.roles, controller.quorum.bootstrap.servers \
                 and controller.listener.names instead of --join";
            return self.cx.fail(reason.to_owned());
        }
        self.network.close_channel(self.cx, Channel::Metadata);
        self.state.events.push_back(MetadataEvent::Joined);
    }

    /// Lets startup continue once the metadata has caught up.
    pub(super) fn maybe_report_caught_up(&mut self) {
        let is_quorum_caught_up =
            self.state.quorum_log().is_some_and(|log| log.quorum().is_caught_up());
        let Some(member) = &mut self.state.member else { return };
        member.observer.is_caught_up |= is_quorum_caught_up;

        // A new quorum elects a leader before the bootstrap records are written.
        let is_founded = member.observer.image().feature_level(METADATA_VERSION) > 0;
        if member.phase == Phase::CatchingUp
            && member.observer.is_caught_up
            && is_founded
            && !self.state.probes.is_checking()
            && !member.has_begun
        {
            member.has_begun = true;
            let deleted_topics = member.observer.draft.deleted_topics().clone();
            let (image, _) = member.observer.take_image();
            member.applied = member.observer.offset();
            self.state.events.push_back(MetadataEvent::CaughtUp { image, deleted_topics });
        }
    }

    /// Applies a Fetch response, which has an error, a snapshot id, a divergence or batches.
    fn on_metadata_batches(&mut self, mut response: FetchResponse) -> Next {
        if response.error_code == ErrorCode::InconsistentClusterId.code() {
            return Next::End(wrong_cluster_message(self.cx));
        }

        let nodes = response.node_endpoints.iter();
        let nodes: Nodes = nodes
            .map(|node| (node.node_id, node.host.clone(), u16::try_from(node.port).unwrap_or(0)))
            .collect();
        let topic = response.responses.pop();
        let Some(mut data) = topic.and_then(|mut topic| topic.partitions.pop()) else {
            return Next::Elsewhere;
        };
        let leader = &data.current_leader;
        let Some(observer) = self.state.member.as_mut().map(|member| &mut member.observer) else {
            return Next::Elsewhere;
        };

        if response.error_code != 0 || data.error_code != 0 {
            return observer.on_refused(
                data.error_code,
                leader.leader_id,
                leader.leader_epoch,
                &nodes,
            );
        }

        observer.on_leader_found(leader.leader_id, leader.leader_epoch);
        if data.snapshot_id.end_offset >= 0 {
            let PartitionData { snapshot_id, .. } = data;
            let end = snapshot_id.end_offset;
            let epoch = snapshot_id.epoch;
            observer.download = Some(SnapshotDownload { end, epoch, bytes: Vec::new() });
            return Next::More;
        }
        if data.diverging_epoch.end_offset >= 0 {
            observer.drop_held();
            return Next::More;
        }

        observer.hold(&data.records.take().unwrap_or_default());
        match observer.advance(data.high_watermark) {
            Ok(()) => Next::More,
            Err(error) => Next::End(format!(
                "the cluster's metadata cannot be read after offset {}: {error}; perhaps a newer \
                 Apache Kafka wrote it: start a newer Millrace",
                observer.image().offset()
            )),
        }
    }

    /// Adds a chunk to the snapshot download, and loads the snapshot after the last one.
    fn on_snapshot_piece(
        &mut self,
        error_code: i16,
        partition: Option<ResponsePartitionSnapshot>,
        nodes: Nodes,
    ) -> Next {
        let observer = self.state.member.as_mut().map(|member| &mut member.observer);
        let (Some(observer), Some(partition)) = (observer, partition) else {
            return Next::Elsewhere;
        };
        let Some(mut download) = observer.download.take() else { return Next::More };

        let outdated_errors =
            [ErrorCode::SnapshotNotFound.code(), ErrorCode::PositionOutOfRange.code()];
        if outdated_errors.contains(&partition.error_code) {
            // The next Fetch response names a newer snapshot.
            return Next::More;
        }
        if error_code != 0 || partition.error_code != 0 {
            let leader = &partition.current_leader;
            return observer.on_refused(
                partition.error_code,
                leader.leader_id,
                leader.leader_epoch,
                &nodes,
            );
        }

        // A negative size is rejected like one that is too large.
        let size = u64::try_from(partition.size).unwrap_or(u64::MAX);
        if size > SNAPSHOT_BYTES_MAX {
            return Next::End(format!(
                "the cluster's snapshot has {size} bytes, which exceeds the limit"
            ));
        }

        let records = partition.unaligned_records;
        let is_next = partition.position == i64::try_from(download.bytes.len()).unwrap_or(-1);
        if records.is_empty() || !is_next {
            return Next::Elsewhere;
        }

        download.bytes.extend_from_slice(&records);
        if (download.bytes.len() as u64) < size {
            observer.download = Some(download);
            return Next::More;
        }

        let SnapshotDownload { end, epoch, bytes } = download;
        match observer.load_snapshot(LogEnd { offset: end, epoch }, &Bytes::from(bytes)) {
            Ok(()) => Next::More,
            Err(error) => {
                Next::End(format!("the cluster's snapshot {end} cannot be read: {error}"))
            }
        }
    }
}

/// The id, host and port of each node.
type Nodes = Vec<(i32, String, u16)>;

/// What to do after a response.
pub(crate) enum Next {
    /// Continue fetching.
    More,
    /// Try another node, or the same one later.
    Elsewhere,
    /// Exit with this fatal error.
    End(String),
}

impl LogFetcher {
    /// Records that the node that responded is the leader.
    fn on_leader_found(&mut self, id: i32, epoch: i32) {
        self.epoch = self.epoch.max(epoch);
        self.is_at_leader = true;
        if let Some((host, port)) = self.requested.clone() {
            self.leader = Some((BrokerId(id), host, port));
        }
    }

    /// Handles an error from a node that is not the leader or is in another epoch. The response
    /// carries the leader that the node knows.
    fn on_refused(&mut self, error: i16, id: i32, epoch: i32, nodes: &Nodes) -> Next {
        let is_newer = epoch > self.epoch;
        self.epoch = self.epoch.max(epoch);
        // Only this node's epoch was outdated, so the same node is tried again with the new one.
        if is_newer && error == ErrorCode::FencedLeaderEpoch.code() {
            return Next::More;
        }

        let node = nodes.iter().find(|(node, ..)| *node == id && id >= 0);
        if let Some((_, host, port)) = node {
            self.referral = Some((host.clone(), *port));
        }
        Next::Elsewhere
    }

    /// Starts the search for the leader after the connection has failed.
    pub(super) fn on_lost(&mut self) {
        self.is_at_leader = false;
        self.download = None;
    }
}

/// Returns the cluster id stored in the log directories, if any.
fn stored_cluster_id(cx: &Context) -> Option<String> {
    if cx.cluster_id.is_empty() { None } else { Some(cx.cluster_id.to_string()) }
}

fn describe_cluster(cx: &mut Context, network: &mut Network, endpoint_type: i8) {
    let request = DescribeClusterRequest { endpoint_type, ..Default::default() };
    let number = u64::from(endpoint_type.unsigned_abs());
    if !network.call(cx, Channel::Metadata, &request, number, TIMEOUT_MS) {
        network.reset_channel(cx, Channel::Metadata);
    }
}

/// Whether this node was started with `--join`.
pub(crate) fn is_joining(cx: &Context) -> bool {
    cx.setup.membership().is_some_and(|membership| membership.is_joining)
}

fn wrong_cluster_message(cx: &Context) -> String {
    format!(
        "the controllers belong to another cluster than the log directories ({}); correct \
         controller.quorum.bootstrap.servers or --join, or use other log directories",
        cx.cluster_id
    )
}
