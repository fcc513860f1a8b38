//! `millrace cluster recover`: makes a stopped node the only voter of its cluster.
//!
//! The command writes one metadata snapshot, far beyond the end of the log in offset and epoch, and a matching
//! `quorum-state`. An old voter that comes back learns of that epoch from the survivor, stops standing for
//! election (`Quorum::is_voter`), and replaces its log by the snapshot.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use millrace_engine::partition_metadata::{META_PROPERTIES_FILE, read_meta_properties};
use millrace_engine::{BatchIter, BatchView};
use millrace_quorum::election::FILE_NAME;
use millrace_quorum::metadata_log::{snapshot_id, snapshot_name};
use millrace_quorum::{ElectionState, LogEnd, RECOVERY_EPOCHS, Voters};
use millrace_replication::control::{self, Voter};
use millrace_replication::record::{AbortTransactionRecord, PartitionRecord};
use millrace_replication::{BrokerId, Image, ImageDraft, Record};
use millrace_uring::lock_directory;
use millrace_wire::Uuid;
use serde_json::json;

use crate::error::CliError;
use crate::output::{self, Output};
use millrace_quorum::METADATA_DIRECTORY;
use millrace_quorum::snapshot::{self, replay};

/// Offsets, leader epochs and producer ids jump by these amounts. The lost voters may have used values that the
/// survivor never saw, and no value may be used twice.
const OFFSET_JUMP: i64 = 1 << 32;
const PARTITION_EPOCH_JUMP: i32 = 10_000;
const PRODUCER_ID_JUMP: i64 = 1 << 32;

#[derive(Debug, Args)]
pub(super) struct Recover {
    /// The surviving node's log directory that contains __cluster_metadata-0.
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Comma-separated ids of the lost brokers [default: all other voters].
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    lost: Vec<i32>,
    /// Modify the directory instead of only showing what may be lost.
    #[arg(long)]
    execute: bool,
}

impl Recover {
    pub(super) fn run(self) -> Result<(), CliError> {
        let failed =
            |error: String| CliError::damaged(format!("{}: {error}", self.data_dir.display()));
        let properties = fs::read(self.data_dir.join(META_PROPERTIES_FILE)).map_err(|error| {
            CliError::usage(format!("{}: {META_PROPERTIES_FILE}: {error}", self.data_dir.display()))
        })?;
        let properties =
            read_meta_properties(&properties).map_err(|error| failed(error.to_string()))?;
        let lock = lock_directory(&self.data_dir, Duration::ZERO)
            .map_err(|error| failed(error.to_string()))?;
        let _lock =
            lock.ok_or_else(|| CliError::refused("the node is running").hint("stop it first"))?;
        let directory = self.data_dir.join(METADATA_DIRECTORY);
        let (image, end) = read_metadata(&directory)
            .map_err(|error| failed(format!("{METADATA_DIRECTORY}: {error}")))?;
        let me = BrokerId(properties.node_id);
        let own = own_voter(&image, me, properties.directory_id)
            .ok_or_else(|| failed(format!("node {me} is not registered in the metadata")))?;
        let lost = self.lost_brokers(&image, me)?;
        output::line(&format!(
            "node {me} has the metadata of cluster {} up to offset {}; later changes to topics, settings, users \
             and ACLs are lost",
            properties.cluster_id, end.offset
        ))?;
        let ids: Vec<_> = lost.iter().map(|id| id.0).collect();
        output::line(&format!("these brokers are treated as lost: {ids:?}"))?;
        let records = recovered_records(&image, me, &lost)?;
        if !self.execute {
            return output::line(
                "nothing was changed. If several nodes survive, choose the one with the highest \
                 offset; then add --execute",
            );
        }
        write_metadata(&directory, &records, own, end).map_err(failed)?;
        output::line(&format!(
            "node {me} is now the only voter. Start it, then start the replacements on empty directories. A topic \
             whose min.insync.replicas is above 1 takes no writes with acks=all until they are in sync"
        ))
    }

    fn lost_brokers(&self, image: &Image, me: BrokerId) -> Result<BTreeSet<BrokerId>, CliError> {
        let mut lost: BTreeSet<_> = self.lost.iter().copied().map(BrokerId).collect();
        if lost.contains(&me) {
            return Err(CliError::usage(format!("--lost names the survivor, node {me}")));
        }
        if lost.is_empty() {
            lost.extend(voters(image).iter().map(|voter| voter.id));
        }
        if lost.is_empty() {
            // The first of two nodes is the controller without being in a list of voters.
            lost.extend(image.brokers().map(|it| it.id).chain(image.controllers().map(|it| it.id)));
        }
        lost.remove(&me);
        if lost.is_empty() {
            return Err(
                CliError::refused(format!("node {me} is already the only voter")).hint("start it")
            );
        }
        Ok(lost)
    }
}

fn voters(image: &Image) -> Vec<Voter> {
    let value = image.quorum().voters.as_ref();
    value.and_then(|it| control::read_kraft_voters(it).ok()).unwrap_or_default()
}

/// Returns the survivor as a voter. The node corrects its own addresses when it is elected.
fn own_voter(image: &Image, id: BrokerId, directory_id: Option<Uuid>) -> Option<Voter> {
    let as_controller = image.controllers().find(|it| it.id == id).map(|it| &it.endpoints);
    let endpoints = as_controller.or_else(|| Some(&image.broker(id)?.endpoints))?;
    let endpoints =
        endpoints.iter().map(|it| (it.name.clone(), it.host.clone(), it.port)).collect();
    Some(Voter { id, directory_id: directory_id?, endpoints, kraft_versions: (0, 1) })
}

/// Replays the newest snapshot and all whole batches after it, committed or not.
fn read_metadata(directory: &Path) -> Result<(Arc<Image>, LogEnd), String> {
    let read = |name: &str| {
        fs::read(directory.join(name)).map(Bytes::from).map_err(|error| format!("{name}: {error}"))
    };
    let entries = fs::read_dir(directory).map_err(|error| error.to_string())?;
    let names: BTreeSet<_> =
        entries.flatten().filter_map(|it| it.file_name().into_string().ok()).collect();
    let newest = names.iter().filter_map(|name| snapshot_id(name)).max_by_key(|id| id.offset);
    let mut end = newest.unwrap_or_default();
    let mut draft = match newest {
        Some(id) => ImageDraft::new(&*snapshot::read(id.offset, &read(&snapshot_name(id))?)?),
        None => ImageDraft::new(&Image::empty()),
    };
    for name in
        names.iter().filter(|name| Path::new(name).extension().is_some_and(|it| it == "log"))
    {
        let bytes = read(name)?;
        for batch in BatchIter::new(&bytes).take_while(BatchView::is_crc_right) {
            if batch.header.base_offset.0 > end.offset {
                return Err(format!("{name}: the log is corrupt at offset {}", end.offset));
            }
            if batch.header.next_offset().0 > end.offset {
                let one = bytes.slice(batch.position..batch.position + batch.header.bytes_total());
                end.offset = replay(&mut draft, end.offset, &one)?;
                end.epoch = batch.header.leader_epoch.0;
            }
        }
    }
    if draft.image().in_transaction() {
        let abort = Record::AbortTransaction(AbortTransactionRecord { reason: None });
        draft.replay(end.offset, &abort).map_err(|error| error.to_string())?;
    }
    if let Ok(text) = fs::read_to_string(directory.join(FILE_NAME)) {
        end.epoch = end.epoch.max(ElectionState::from_json(&text).map_or(0, |it| it.epoch));
    }
    Ok((draft.finish().0, end))
}

/// Returns the records of the new snapshot, and prints the partitions that lose data.
fn recovered_records(
    image: &Image,
    me: BrokerId,
    lost: &BTreeSet<BrokerId>,
) -> Result<Vec<Record>, CliError> {
    let mut records =
        image.snapshot().map_err(|_| CliError::damaged("a metadata transaction is open"))?;
    let mut rows = Vec::new();
    for record in &mut records {
        if let Record::RegisterBroker(broker) = record {
            broker.fenced |= lost.contains(&broker.broker_id);
        } else if let Record::ProducerIds(ids) = record {
            ids.next_producer_id += PRODUCER_ID_JUMP;
        } else if let Record::Partition(partition) = record
            && let Some(loss) = recover_partition(partition, me, lost)
        {
            let topic = image.topic_by_id(partition.topic_id).map(|it| it.name.to_string());
            rows.push(vec![json!(topic), json!(partition.partition_id), json!(loss)]);
        }
    }
    let none = "every partition has a surviving replica that was in sync at that offset";
    Output::new(false).rows(&["topic", "partition", "loss"], rows, none)?;
    Ok(records)
}

/// Takes the lost brokers out of a partition's leadership and ISR. Returns what the partition loses, if anything.
fn recover_partition(
    partition: &mut PartitionRecord,
    me: BrokerId,
    lost: &BTreeSet<BrokerId>,
) -> Option<&'static str> {
    partition.leader_epoch += PARTITION_EPOCH_JUMP;
    partition.partition_epoch += PARTITION_EPOCH_JUMP;
    let surviving = |ids: &[BrokerId]| -> Vec<_> {
        ids.iter().copied().filter(|id| !lost.contains(id)).collect()
    };
    let Some(best) = surviving(&partition.replicas).into_iter().min_by_key(|id| *id != me) else {
        partition.leader = BrokerId::NONE;
        return Some("all records: no replica survives, and the partition stays offline");
    };
    let eligible = surviving(&partition.eligible_leader_replicas.take().unwrap_or_default());
    partition.last_known_elr = None;
    partition.isr = surviving(&partition.isr);
    let has_all = !partition.isr.is_empty() || !eligible.is_empty();
    if partition.isr.is_empty() {
        partition.isr.push(eligible.first().copied().unwrap_or(best));
    }
    if !partition.isr.contains(&partition.leader) {
        partition.leader = partition.isr[0];
    }
    (!has_all).then_some("the latest records: no surviving replica was in sync")
}

fn write_metadata(
    directory: &Path,
    records: &[Record],
    own: Voter,
    end: LogEnd,
) -> Result<(), String> {
    let epoch = end.epoch.checked_add(RECOVERY_EPOCHS).ok_or("the quorum's epoch is exhausted")?;
    let id = LogEnd { offset: end.offset + OFFSET_JUMP, epoch };
    let voters = Voters { kraft_version: 1, all: vec![own] };
    let image = Image::restore(id.offset - 1, records).map_err(|error| error.to_string())?;
    let mut draft = ImageDraft::new(&image);
    for it in [control::kraft_version(1), control::kraft_voters(&voters.all)] {
        draft.replay_control(&it.key, &it.value).map_err(|error| error.to_string())?;
    }
    let bytes = snapshot::write(draft.image(), millrace_uring::sys::now().wall)
        .ok_or("the snapshot cannot be encoded")?;
    let election = ElectionState { epoch, leader: None, voted: None }.to_json(&voters);
    // The snapshot alone completes the recovery: a node takes the epoch of its log if that is higher.
    for (name, content) in
        [(snapshot_name(id), &bytes[..]), (FILE_NAME.to_owned(), election.as_bytes())]
    {
        let part = directory.join("recover.part");
        fs::write(&part, content)
            .and_then(|()| same_owner(&part, directory))
            .and_then(|()| File::open(&part)?.sync_all())
            .and_then(|()| fs::rename(&part, directory.join(&name)))
            .and_then(|()| File::open(directory)?.sync_all())
            .map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

/// An operator may run the command as root, and the broker must be able to replace the file later.
fn same_owner(file: &Path, directory: &Path) -> std::io::Result<()> {
    use std::os::unix::fs::{MetadataExt, chown};
    let owner = fs::metadata(directory)?;
    if fs::metadata(file)?.uid() == owner.uid() {
        Ok(())
    } else {
        chown(file, Some(owner.uid()), Some(owner.gid()))
    }
}
