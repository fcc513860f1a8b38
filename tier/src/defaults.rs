//! The settings that a broker applies to its data but that the backup of the metadata lacks, such
//! as those of its file. Each broker stores its own, because a controller may have other files.

use millrace_collections::CollectTree as _;
use millrace_io::Condition;
use millrace_replication::BrokerId;
use millrace_replication::image::Overrides;
use millrace_wire::{Reader, Writer};

use crate::Result;
use crate::format::{Parsed, decode, encode, read_array, write_array};
use crate::task::Io;

/// The topic settings that decide what is deleted, each with the broker setting for its default.
pub const DELETING: [(&str, &str); 5] = [
    ("cleanup.policy", "log.cleanup.policy"),
    ("delete.retention.ms", "log.cleaner.delete.retention.ms"),
    ("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms"),
    ("retention.bytes", "log.retention.bytes"),
    ("retention.ms", "log.retention.ms"),
];

/// One broker's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Defaults {
    /// The epoch of the broker's registration.
    pub broker_epoch: i64,
    /// The values for a topic without overrides: those of [`DELETING`], and those that this broker
    /// sets for itself.
    pub topic: Overrides,
    /// The other broker settings that decide what is deleted, if this broker sets them.
    pub broker: Overrides,
}

fn key(generation: i32, broker: BrokerId) -> String {
    format!("defaults/{generation:010}-{broker}")
}

impl Defaults {
    pub(crate) async fn write(&self, io: &Io, generation: i32, broker: BrokerId) -> Result<()> {
        let key = key(generation, broker);
        let body = encode(&key, |writer| {
            writer.i64(self.broker_epoch);
            write_settings(writer, &self.topic);
            write_settings(writer, &self.broker);
        });
        io.put(&key, body, Condition::None).await.map(drop)
    }

    /// Returns `None` if the object is missing or corrupt.
    pub(crate) async fn read(io: &Io, generation: i32, broker: BrokerId) -> Result<Option<Self>> {
        let key = key(generation, broker);
        let Some((bytes, _)) = io.find(&key).await? else { return Ok(None) };
        let defaults = decode(&key, &bytes, |reader| {
            Ok(Self {
                broker_epoch: reader.i64()?,
                topic: read_settings(reader)?,
                broker: read_settings(reader)?,
            })
        });
        Ok(defaults.ok())
    }
}

fn write_settings(writer: &mut Writer, settings: &Overrides) {
    write_array(writer, &settings.iter().collect::<Vec<_>>(), |(name, value), writer| {
        writer.nullable_string(Some(name));
        writer.nullable_string(Some(value));
    });
}

fn read_settings(reader: &mut Reader<'_>) -> Parsed<Overrides> {
    let settings = read_array(reader, |reader| {
        let name = reader.nullable_string()?.unwrap_or_default().to_owned();
        let value = reader.nullable_string()?.unwrap_or_default().to_owned();
        Ok((name, value))
    })?;
    Ok(settings.into_iter().collect_tree())
}
