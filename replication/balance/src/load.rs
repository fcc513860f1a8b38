//! The report in which a node tells the controller its disk space and the load of its replicas.
//!
//! A heartbeat carries it as opaque bytes, so that no shard encodes or decodes it.

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_wire::{PartitionId, Reader, Uuid, Writer};

/// The first byte of a report. A report with another version counts as missing.
const VERSION: i8 = 0;

/// The load of one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadReport {
    /// The online log directories whose capacity is known.
    pub disks: Vec<DiskReport>,
    /// The node's replicas.
    pub replicas: BTreeMap<PartitionId, ReplicaLoad>,
}

/// The capacity of a log directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskReport {
    /// The directory's id.
    pub id: Uuid,
    /// The size of its file system, in bytes.
    pub total: u64,
    /// The usable space, in bytes.
    pub free: u64,
}

/// The load of one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplicaLoad {
    /// Its local size.
    pub bytes: u64,
    /// The mean bytes per second that clients wrote and read since the previous report.
    pub traffic: u64,
}

impl LoadReport {
    /// Encodes the report, with about 10 bytes for a replica.
    pub fn encode(&self) -> Vec<u8> {
        let mut writer = Writer::new();
        writer.i8(VERSION);
        writer.varlong(self.disks.len() as i64);
        for disk in &self.disks {
            writer.uuid(disk.id);
            writer.varlong(disk.total.cast_signed());
            writer.varlong(disk.free.cast_signed());
        }

        let mut previous_topic = None;
        for (&PartitionId { topic, index }, load) in &self.replicas {
            let begins_topic = previous_topic.replace(topic) != Some(topic);
            writer.bool(begins_topic);
            if begins_topic {
                writer.uuid(topic);
            }
            writer.varint(index);
            writer.varlong(load.bytes.cast_signed());
            writer.varlong(load.traffic.cast_signed());
        }
        writer.into_vec()
    }

    /// Decodes a report. Returns `None` if it is malformed or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut Reader::new(bytes);
        if reader.i8().ok()? != VERSION {
            return None;
        }

        let mut disks = Vec::new();
        for _ in 0..read_number(reader)? {
            let id = reader.uuid().ok()?;
            disks.push(DiskReport { id, total: read_number(reader)?, free: read_number(reader)? });
        }

        let mut replicas = Vec::new();
        let mut topic = None;
        while reader.remaining() > 0 {
            if reader.bool().ok()? {
                topic = Some(reader.uuid().ok()?);
            }
            let id = PartitionId::new(topic?, reader.varint().ok()?);
            let load = ReplicaLoad { bytes: read_number(reader)?, traffic: read_number(reader)? };
            replicas.push((id, load));
        }
        Some(Self { disks, replicas: replicas.into_iter().collect_tree() })
    }
}

fn read_number(reader: &mut Reader<'_>) -> Option<u64> {
    reader.varlong().ok().map(i64::cast_unsigned)
}
