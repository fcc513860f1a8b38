//! Plans the recovery that makes a stopped node the only voter of its cluster.
//!
//! The result is one metadata snapshot, far beyond the end of the log in offset and epoch, and a
//! matching `quorum-state`. An old voter that comes back learns of that epoch from the survivor, stops
//! standing for election (`Quorum::is_voter`), and replaces its log by the snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_engine::{BatchIter, BatchView, MetaProperties};
use millrace_io::WallMs;
use millrace_replication::control::{self, Voter};
use millrace_replication::controller::tier;
use millrace_replication::record::{
    AbortTransactionRecord, ConfigRecord, PartitionRecord, ProducerIdsRecord,
};
use millrace_replication::{BrokerId, Image, ImageDraft, Record, ResourceType, loss};
use millrace_wire::Uuid;

use crate::election::FILE_NAME;
use crate::metadata_log::{snapshot_id, snapshot_name};
use crate::snapshot::{self, replay};
use crate::{ElectionState, LogEnd, METADATA_DIRECTORY, RECOVERY_EPOCHS, Voters};

/// Offsets, leader epochs and producer ids jump by these amounts. The lost voters may have used values that the
/// survivor never saw, and no value may be used twice.
const OFFSET_JUMP: i64 = 1 << 32;
const PARTITION_EPOCH_JUMP: i32 = 10_000;
const PRODUCER_ID_JUMP: i64 = 1 << 32;

const TRANSACTION_TOPIC: &str = "__transaction_state";
/// A setting of that topic. Its prefix, [`loss::SETTING`], hides it from clients.
const FIRST_PRODUCER_ID: &str = "millrace.loss.producers";

/// What a partition loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// No replica survives.
    All,
    /// No surviving replica was in sync.
    Latest,
    /// A survivor was in sync, but may have left the ISR in metadata that this node never received.
    Unknown,
}

/// A partition that had a replica on a lost broker.
#[derive(Clone, Debug)]
pub struct PartitionLoss {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition's index.
    pub index: i32,
    /// What the partition loses.
    pub loss: Loss,
}

/// The effects of a recovery.
#[derive(Debug)]
pub struct Plan {
    /// The offset at which the survivor's metadata ends. Later changes are lost.
    pub end_offset: i64,
    /// The brokers that are treated as lost.
    pub lost: BTreeSet<BrokerId>,
    /// The partitions that may lose records.
    pub losses: Vec<PartitionLoss>,
    /// Whether the cluster backs up its metadata to an object store.
    pub has_store: bool,
    /// The files to write into the metadata directory, atomically and in this order.
    pub files: Vec<(String, Bytes)>,
}

/// Why a node cannot be recovered.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The survivor is among the lost brokers.
    #[error("--lost names the survivor, node {0}")]
    SurvivorIsLost(BrokerId),
    /// The survivor needs no recovery.
    #[error("node {0} is already the only voter")]
    OnlyVoter(BrokerId),
    /// The metadata does not know the survivor.
    #[error("node {0} is not registered in the metadata")]
    Unregistered(BrokerId),
    /// The metadata cannot be read or written, for this reason.
    #[error("{METADATA_DIRECTORY}: {0}")]
    Corrupt(String),
}

fn corrupt(reason: impl fmt::Display) -> RecoverError {
    RecoverError::Corrupt(reason.to_string())
}

/// Plans a recovery from the files of the metadata directory, by name. If `lost` is empty, all other
/// voters are lost.
pub fn plan(
    properties: &MetaProperties,
    files: &BTreeMap<String, Bytes>,
    lost: &[BrokerId],
    now: WallMs,
) -> Result<Plan, RecoverError> {
    let (image, end) = read_metadata(files)?;
    let me = BrokerId(properties.node_id);
    let own =
        own_voter(&image, me, properties.directory_id).ok_or(RecoverError::Unregistered(me))?;
    let lost = lost_brokers(&image, me, lost)?;

    let mut records = image.snapshot().map_err(|_| corrupt("a metadata transaction is open"))?;
    let mut losses = Vec::new();
    for record in &mut records {
        if let Record::RegisterBroker(broker) = record {
            broker.fenced |= lost.contains(&broker.broker_id);
        } else if let Record::Partition(partition) = record
            && let Some(loss) = recover_partition(partition, me, &lost)
        {
            let topic = image.topic_by_id(partition.topic_id).expect("the record is the image's");
            let topic = Arc::clone(&topic.name);
            losses.push(PartitionLoss { topic, index: partition.partition_id, loss });
        }
    }

    // A share coordinator must know that its states may differ from those that the groups list.
    let tracked = losses.iter().filter(|partition| {
        loss::is_tracked(&partition.topic) || &*partition.topic == "__share_group_state"
    });
    records
        .extend(tracked.map(|partition| loss::suspect(&image, &partition.topic, partition.index)));
    records.extend(loss::suspect_share_state(&image));

    skip_producer_ids(&image, &mut records);

    let files = new_files(&records, own, end, now)?;
    let has_store = tier::store_id(&image).is_some();
    Ok(Plan { end_offset: end.offset, lost, losses, has_store, files })
}

/// Skips the producer ids that the lost nodes may have assigned. It also stores the first new id
/// in a hidden setting, so that ids from before the recovery can be recognized.
fn skip_producer_ids(image: &Image, records: &mut Vec<Record>) {
    let next_producer_id = image.next_producer_id().max(0) + PRODUCER_ID_JUMP;
    records.retain(|record| !matches!(record, Record::ProducerIds(_)));
    records.push(Record::ProducerIds(ProducerIdsRecord {
        broker_id: BrokerId::NONE,
        broker_epoch: -1,
        next_producer_id,
    }));

    if image.topic(TRANSACTION_TOPIC).is_some() {
        records.push(Record::Config(ConfigRecord {
            resource_type: ResourceType::Topic.id(),
            resource_name: TRANSACTION_TOPIC.to_owned(),
            name: FIRST_PRODUCER_ID.to_owned(),
            value: Some(next_producer_id.to_string()),
        }));
    }
}

/// Returns the first producer id after the cluster's last recovery, or 0 if it has had none.
pub fn first_producer_id(image: &Image) -> i64 {
    let settings = image.topic_config(TRANSACTION_TOPIC);
    settings.and_then(|settings| settings.get(FIRST_PRODUCER_ID)?.parse().ok()).unwrap_or(0)
}

/// Returns the brokers that the operator has `named` as lost or, by default, all other voters.
fn lost_brokers(
    image: &Image,
    me: BrokerId,
    named: &[BrokerId],
) -> Result<BTreeSet<BrokerId>, RecoverError> {
    if named.contains(&me) {
        return Err(RecoverError::SurvivorIsLost(me));
    }

    let mut lost: BTreeSet<_> = named.iter().copied().collect_tree();
    if lost.is_empty() {
        lost.extend(voters(image).iter().map(|voter| voter.id));
    }
    if lost.is_empty() {
        // The first of two nodes is the controller without being in a list of voters.
        lost.extend(
            image.brokers().map(|node| node.id).chain(image.controllers().map(|node| node.id)),
        );
    }
    lost.remove(&me);

    if lost.is_empty() { Err(RecoverError::OnlyVoter(me)) } else { Ok(lost) }
}

fn voters(image: &Image) -> Vec<Voter> {
    let value = image.quorum().voters.as_ref();
    value.and_then(|bytes| control::read_kraft_voters(bytes).ok()).unwrap_or_default()
}

/// Returns the survivor as a voter. The node corrects its own addresses when it is elected.
fn own_voter(image: &Image, id: BrokerId, directory_id: Option<Uuid>) -> Option<Voter> {
    let as_controller = image
        .controllers()
        .find(|controller| controller.id == id)
        .map(|controller| &controller.endpoints);
    let endpoints = as_controller.or_else(|| Some(&image.broker(id)?.endpoints))?;
    let endpoints = endpoints
        .iter()
        .map(|endpoint| (endpoint.name.clone(), endpoint.host.clone(), endpoint.port))
        .collect();
    Some(Voter { id, directory_id: directory_id?, endpoints, kraft_versions: (0, 1) })
}

/// Replays the newest snapshot and all whole batches after it, committed or not. Returns the image,
/// and its end offset with the highest epoch in the log or in `quorum-state`.
fn read_metadata(files: &BTreeMap<String, Bytes>) -> Result<(Arc<Image>, LogEnd), RecoverError> {
    let snapshots = files.iter().filter_map(|(name, bytes)| Some((snapshot_id(name)?, bytes)));
    let (mut end, image) = match snapshots.max_by_key(|(id, _)| id.offset) {
        Some((id, bytes)) => (id, snapshot::read(id.offset, bytes).map_err(corrupt)?),
        None => (LogEnd::default(), Arc::new(Image::empty())),
    };

    let mut draft = ImageDraft::new(&image);
    let is_segment =
        |name: &str| Path::new(name).extension().is_some_and(|extension| extension == "log");
    for (name, bytes) in files.iter().filter(|(name, _)| is_segment(name)) {
        for batch in BatchIter::new(bytes).take_while(BatchView::has_valid_crc) {
            // A gap in the offsets means that batches are missing or have invalid checksums.
            if batch.header.base_offset.0 > end.offset {
                return Err(corrupt(format!(
                    "{name}: the log is corrupt at offset {}",
                    end.offset
                )));
            }
            if batch.header.next_offset().0 > end.offset {
                let batch_bytes =
                    bytes.slice(batch.position..batch.position + batch.header.bytes_total());
                end.offset = replay(&mut draft, end.offset, &batch_bytes).map_err(corrupt)?;
                end.epoch = batch.header.leader_epoch.0;
            }
        }
    }
    // An image with an open metadata transaction cannot be written as a snapshot.
    if draft.image().in_transaction() {
        let abort = Record::AbortTransaction(AbortTransactionRecord { reason: None });
        draft.replay(end.offset, &abort).map_err(corrupt)?;
    }

    if let Some(text) = files.get(FILE_NAME).and_then(|bytes| str::from_utf8(bytes).ok()) {
        end.epoch =
            end.epoch.max(ElectionState::from_json(text).map_or(0, |election| election.epoch));
    }
    Ok((draft.finish().0, end))
}

/// Removes the lost brokers from a partition's leadership and ISR, and returns what it loses. The
/// result is `None` if it has a complete replica and none on a lost broker. The epochs jump in
/// either case.
fn recover_partition(
    partition: &mut PartitionRecord,
    me: BrokerId,
    lost: &BTreeSet<BrokerId>,
) -> Option<Loss> {
    partition.leader_epoch += PARTITION_EPOCH_JUMP;
    partition.partition_epoch += PARTITION_EPOCH_JUMP;

    let surviving = |ids: &[BrokerId]| -> Vec<_> {
        ids.iter().copied().filter(|id| !lost.contains(id)).collect()
    };
    // This node is preferred among the surviving replicas.
    let Some(best) = surviving(&partition.replicas).into_iter().min_by_key(|id| *id != me) else {
        partition.leader = BrokerId::NONE;
        return Some(Loss::All);
    };

    let eligible = surviving(&partition.eligible_leader_replicas.take().unwrap_or_default());
    partition.last_known_elr = None;
    partition.isr = surviving(&partition.isr);
    // Members of the ISR and the ELR have all committed records.
    let has_all = !partition.isr.is_empty() || !eligible.is_empty();
    if partition.isr.is_empty() {
        partition.isr.push(eligible.first().copied().unwrap_or(best));
    }
    if !partition.isr.contains(&partition.leader) {
        partition.leader = partition.isr[0];
    }

    if has_all {
        partition.replicas.iter().any(|id| lost.contains(id)).then_some(Loss::Unknown)
    } else {
        Some(Loss::Latest)
    }
}

/// Builds the snapshot and the election state that make `own` the only voter.
fn new_files(
    records: &[Record],
    own: Voter,
    end: LogEnd,
    now: WallMs,
) -> Result<Vec<(String, Bytes)>, RecoverError> {
    let epoch = end.epoch.checked_add(RECOVERY_EPOCHS);
    let epoch = epoch.ok_or_else(|| corrupt("the quorum's epoch is exhausted"))?;
    let id = LogEnd { offset: end.offset + OFFSET_JUMP, epoch };
    let voters = Voters { kraft_version: 1, all: vec![own] };

    let image = Image::restore(id.offset - 1, records).map_err(corrupt)?;
    let mut draft = ImageDraft::new(&image);
    for record in [control::kraft_version(1), control::kraft_voters(&voters.all)] {
        draft.replay_control(&record.key, &record.value).map_err(corrupt)?;
    }
    let snapshot = snapshot::write(draft.image(), now);
    let snapshot = snapshot.ok_or_else(|| corrupt("the snapshot cannot be encoded"))?;

    // The snapshot alone completes the recovery: a node takes the epoch of its log if that is higher.
    let election = ElectionState { epoch, leader: None, voted: None }.to_json(&voters);
    Ok(vec![(snapshot_name(id), snapshot), (FILE_NAME.to_owned(), election.into())])
}
