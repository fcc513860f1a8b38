//! Places a restored cluster on its nodes.
//!
//! A restore does not know which node will start from its directory. It therefore leaves a
//! [`Layout`] there, from which that node writes the metadata for its own id and quorum.
//!
//! The restored broker leads every partition. The other replicas are assigned to the ids that the
//! other brokers will have, so replication resumes by itself.

use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec, LeaderEpoch, Offset};
use millrace_io::WallMs;
use millrace_quorum::snapshot;
use millrace_replication::control::{self, Voter};
use millrace_replication::controller::METADATA_VERSION;
use millrace_replication::image::SNAPSHOT_BATCH_RECORDS_MAX;
use millrace_replication::placement::{Availability, Node, Placer};
use millrace_replication::record::PartitionRecord;
use millrace_replication::{BrokerId, Image, ImageDraft, Record, directory};
use millrace_wire::WireError;

use super::Plan;
use crate::format::{decode, encode, read_array, write_array};
use crate::{Error, Result};

/// The file in a restored directory that holds its [`Layout`].
pub const LAYOUT_FILE: &str = "millrace-restored";
/// The id of a node without `node.id`.
const DEFAULT_ID: BrokerId = BrokerId(1);
const EPOCH: LeaderEpoch = LeaderEpoch(1);

/// What a restored directory contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    /// The metadata and the partitions, for a node with both roles.
    Everything = 0,
    /// The metadata, for a dedicated controller.
    Metadata = 1,
    /// The partitions, for the first broker of such a controller.
    Partitions = 2,
}

/// A restored cluster whose nodes have not started yet.
#[derive(Clone, Debug)]
pub struct Layout {
    /// What the directory contains.
    pub contents: Contents,
    /// The number of brokers.
    nodes: usize,
    /// The ids of the new brokers if they are fixed, and otherwise those of the old ones.
    ids: Vec<BrokerId>,
    are_ids_fixed: bool,
    image: Arc<Image>,
}

impl Layout {
    pub(super) fn new(plan: &Plan, image: Arc<Image>) -> Self {
        let chosen = plan.options.node_ids.clone();
        let are_ids_fixed = !chosen.is_empty();
        let ids = if are_ids_fixed { chosen } else { plan.catalog.broker_ids() };
        let mut layout =
            Self { contents: Contents::Everything, nodes: plan.nodes, ids, are_ids_fixed, image };

        // Two directories must agree on the first broker.
        if plan.options.controller_root.is_some() {
            layout.ids = layout.brokers(layout.ids.first().copied());
            layout.are_ids_fixed = true;
            layout.contents = Contents::Partitions;
        }
        layout
    }

    /// Returns whether the directory is that of a rehearsal.
    pub fn is_rehearsal(&self) -> bool {
        crate::access::is_rehearsal(&self.image)
    }

    /// Returns the ids of the brokers, beginning with the one that has the partitions. That is
    /// `configured`, unless the ids are fixed otherwise.
    ///
    /// If it is an id of the old cluster, the others keep theirs. Otherwise they follow it, as the
    /// ids of joining nodes do.
    pub fn brokers(&self, configured: Option<BrokerId>) -> Vec<BrokerId> {
        let mut ids = self.ids.clone();
        match ids.iter().position(|id| Some(*id) == configured) {
            Some(position) if self.contents == Contents::Everything => {
                // The configured id moves to the front.
                ids[..=position].rotate_right(1);
            }
            // Fixed ids keep their order.
            _ if self.are_ids_fixed => {}
            _ => ids = vec![configured.unwrap_or(DEFAULT_ID)],
        }

        let highest = ids.iter().map(|id| id.0).fold(0, i32::max);
        ids.into_iter().chain((highest..=i32::MAX).skip(1).map(BrokerId)).take(self.nodes).collect()
    }

    /// Returns the first segment of the metadata log of a node that is its own controller.
    pub fn log(&self, brokers: &[BrokerId], now: WallMs) -> Vec<u8> {
        let version = self.image.feature_level(METADATA_VERSION);
        let mut log = Vec::new();
        let mut base_offset = Offset(0);
        for group in self.records(brokers).chunks(SNAPSHOT_BATCH_RECORDS_MAX) {
            let spec = BatchSpec { base_offset, leader_epoch: EPOCH, ..BatchSpec::default() };
            let mut builder = BatchBuilder::new(spec);
            for record in group {
                builder.append(now.0, None, Some(&record.encode(version)), &[]);
                base_offset = base_offset.next();
            }
            log.extend(builder.build().expect("an uncompressed batch always builds"));
        }
        log
    }

    /// Returns the name and the content of the snapshot with which a voter starts. Unlike a log, it
    /// reaches the other voters as a whole or not at all. A dynamic quorum needs its `first_voter`.
    pub fn snapshot(
        &self,
        brokers: &[BrokerId],
        first_voter: Option<Voter>,
        now: WallMs,
    ) -> (String, Bytes) {
        let image = Image::restore(0, &self.records(brokers)).expect("only replicas have changed");
        let mut draft = ImageDraft::new(&image);
        if let Some(voter) = first_voter {
            for record in [control::kraft_version(1), control::kraft_voters(&[voter])] {
                draft.replay_control(&record.key, &record.value).expect("it was just encoded");
            }
        }

        let content = snapshot::write(draft.image(), now).expect("no transaction is open");
        (snapshot::name(1, EPOCH.0), content)
    }

    /// Returns the records of the metadata, with every partition assigned to `brokers`.
    fn records(&self, brokers: &[BrokerId]) -> Vec<Record> {
        let mut records = self.image.snapshot().expect("no transaction is open");
        let availability = Availability::Open;
        let node = |&id| Node { id, rack: None, availability, replicas: 0, leaders: 0 };
        let mut placer = Placer::new(brokers.iter().map(node).collect());

        for record in &mut records {
            if let Record::Partition(partition) = record {
                if partition.partition_id == 0 {
                    placer.begin_topic([]);
                }
                assign_replicas(partition, brokers[0], &mut placer);
            }
        }
        records
    }

    pub(super) fn encode(&self, now: WallMs) -> Bytes {
        encode(LAYOUT_FILE, |writer| {
            writer.i8(self.contents as i8);
            writer.i64(self.nodes as i64);
            writer.i8(self.are_ids_fixed.into());
            write_array(writer, &self.ids, |id, writer| writer.i32(id.0));
            writer.raw(&snapshot::write(&self.image, now).expect("no transaction is open"));
        })
    }

    /// Verifies and decodes the contents of [`LAYOUT_FILE`].
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        decode(LAYOUT_FILE, bytes, |reader| {
            let contents = match reader.i8()? {
                0 => Contents::Everything,
                1 => Contents::Metadata,
                2 => Contents::Partitions,
                _ => return Err(WireError::Invalid("its kind is unknown")),
            };
            let nodes = usize::try_from(reader.i64()?).ok().filter(|nodes| *nodes > 0);
            let nodes = nodes.ok_or(WireError::Invalid("it has no nodes"))?;
            let are_ids_fixed = reader.i8()? != 0;
            let ids = read_array(reader, |reader| reader.i32().map(BrokerId))?;

            let image = snapshot::read(1, &Bytes::copy_from_slice(reader.rest()));
            Ok(image.map(|image| Self { contents, nodes, ids, are_ids_fixed, image }))
        })?
        .map_err(|error| Error::corrupt(LAYOUT_FILE, error))
    }
}

/// Assigns a partition to the `first` broker, which has its records, and to as many others as it had.
fn assign_replicas(record: &mut PartitionRecord, first: BrokerId, placer: &mut Placer) {
    let factor = record.replicas.len().saturating_sub(record.removing_replicas.len());
    let mut replicas = vec![first];
    while replicas.len() < factor
        && let Some(id) = placer.add_replica(&replicas)
    {
        replicas.push(id);
    }
    placer.choose_leader(&mut replicas);

    *record = PartitionRecord {
        partition_id: record.partition_id,
        topic_id: record.topic_id,
        directories: vec![directory::UNASSIGNED; replicas.len()],
        replicas,
        isr: vec![first],
        removing_replicas: Vec::new(),
        adding_replicas: Vec::new(),
        leader: first,
        leader_epoch: record.leader_epoch,
        partition_epoch: 0,
        leader_recovery_state: 0,
        eligible_leader_replicas: None,
        last_known_elr: None,
    };
}
