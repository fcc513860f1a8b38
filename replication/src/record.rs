//! Kafka's metadata record types and their encoding in the `__cluster_metadata` log.
//!
//! A record's value starts with `uvarint 1 (frame version), uvarint type, uvarint version`,
//! followed by the fields in the flexible encoding. Decoding accepts every version that Kafka 4.4
//! accepts. Encoding uses the version that Kafka writes at the cluster's `metadata.version`, so
//! that a Kafka of that version can read the log. Record batches are handled by the log engine.
//!
//! Source: KIP-631, KIP-778, KIP-866, KIP-868, KIP-966.

mod define;
mod field;
mod kinds;

use field::Body;
pub use kinds::*;
use millrace_wire::{Reader, TooLong, WireError, Writer};

/// The only version of the frame around a record.
pub(crate) const FRAME_VERSION: u32 = 1;

/// Why a record could not be decoded.
///
/// In the node's own log, this means that the log is corrupt or was written by a newer Kafka. The
/// broker must not start from such a log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The bytes do not match the record type's schema.
    #[error("metadata record: {0}")]
    Wire(WireError),
    /// The frame version is not [`FRAME_VERSION`].
    #[error("metadata record: unsupported frame version {0}, expected 1")]
    FrameVersion(u32),
    /// The record type id is unknown.
    #[error("metadata record: unknown type {0}")]
    UnknownType(u32),
    /// The record type is known, but this version of it is not.
    #[error(
        "metadata record of type {record_type}: unsupported version {version}, \
         expected 0 to {version_max}"
    )]
    UnknownVersion {
        /// The record's type number.
        record_type: u32,
        /// The version in the record.
        version: u32,
        /// The highest version that is known.
        version_max: u32,
    },
    /// This many bytes follow the record's last field.
    #[error("metadata record: {0} trailing bytes")]
    Trailing(usize),
}

impl From<WireError> for RecordError {
    fn from(error: WireError) -> Self {
        Self::Wire(error)
    }
}

macro_rules! all_records {
    ($($variant:ident($body:ident) = $id:literal, $version_max:literal;)*) => {
        /// Any metadata record.
        #[derive(Clone, Debug, PartialEq)]
        pub enum Record {
            $(
                #[doc = concat!("Type ", $id, ".")]
                $variant($body),
            )*
        }

        impl Record {
            /// The record's type number.
            pub const fn record_type(&self) -> u32 {
                match self { $(Self::$variant(_) => $id,)* }
            }

            /// Returns the highest supported version of the record's type.
            pub const fn version_max(&self) -> u32 {
                match self { $(Self::$variant(_) => $version_max,)* }
            }

            fn put_body(&self, writer: &mut Writer, version: u32) {
                match self { $(Self::$variant(body) => body.put_body(writer, version),)* }
            }

            fn take(
                record_type: u32,
                version: u32,
                reader: &mut Reader<'_>,
            ) -> Result<Self, RecordError> {
                match record_type {
                    $(
                        $id if version <= $version_max => {
                            Ok(Self::$variant($body::take_body(reader, version)?))
                        }
                        $id => Err(RecordError::UnknownVersion {
                            record_type,
                            version,
                            version_max: $version_max,
                        }),
                    )*
                    unknown => Err(RecordError::UnknownType(unknown)),
                }
            }
        }

        $(
            impl From<$body> for Record {
                fn from(body: $body) -> Self {
                    Self::$variant(body)
                }
            }
        )*
    };
}

all_records! {
    RegisterBroker(RegisterBrokerRecord) = 0, 4;
    UnregisterBroker(UnregisterBrokerRecord) = 1, 0;
    Topic(TopicRecord) = 2, 0;
    Partition(PartitionRecord) = 3, 2;
    Config(ConfigRecord) = 4, 0;
    PartitionChange(PartitionChangeRecord) = 5, 2;
    FenceBroker(FenceBrokerRecord) = 7, 0;
    UnfenceBroker(UnfenceBrokerRecord) = 8, 0;
    RemoveTopic(RemoveTopicRecord) = 9, 0;
    DelegationToken(DelegationTokenRecord) = 10, 0;
    UserScramCredential(UserScramCredentialRecord) = 11, 0;
    FeatureLevel(FeatureLevelRecord) = 12, 0;
    ClientQuota(ClientQuotaRecord) = 14, 0;
    ProducerIds(ProducerIdsRecord) = 15, 0;
    BrokerRegistrationChange(BrokerRegistrationChangeRecord) = 17, 3;
    AccessControlEntry(AccessControlEntryRecord) = 18, 0;
    RemoveAccessControlEntry(RemoveAccessControlEntryRecord) = 19, 0;
    NoOp(NoOpRecord) = 20, 0;
    ZkMigrationState(ZkMigrationStateRecord) = 21, 0;
    RemoveUserScramCredential(RemoveUserScramCredentialRecord) = 22, 0;
    BeginTransaction(BeginTransactionRecord) = 23, 0;
    EndTransaction(EndTransactionRecord) = 24, 0;
    AbortTransaction(AbortTransactionRecord) = 25, 0;
    RemoveDelegationToken(RemoveDelegationTokenRecord) = 26, 0;
    RegisterController(RegisterControllerRecord) = 27, 0;
    ClearElr(ClearElrRecord) = 28, 0;
    UnregisterController(UnregisterControllerRecord) = 29, 0;
}

impl Record {
    /// Encodes the record's frame and fields as Kafka does at the given `metadata.version` level.
    /// Fields that were added after that level are omitted.
    pub fn encode(&self, metadata_version: i16) -> Vec<u8> {
        self.encode_as(self.version_at(metadata_version))
    }

    /// Encodes the record in the given version, which must not exceed [`Record::version_max`].
    pub fn encode_as(&self, version: u32) -> Vec<u8> {
        let mut writer = Writer::new();
        writer.uvarint(FRAME_VERSION);
        writer.uvarint(self.record_type());
        writer.uvarint(version);
        self.put_body(&mut writer, version);
        writer.into_vec()
    }

    /// Fails if a string is too long for Kafka to replay the record, or for a response to hold it.
    pub fn check_lengths(&self) -> Result<(), TooLong> {
        // These have no strings, and one change can have a great many of them.
        if matches!(self, Self::Partition(_) | Self::PartitionChange(_)) {
            return Ok(());
        }

        let mut writer = Writer::new();
        self.put_body(&mut writer, self.version_max());
        writer.check()
    }

    /// The version that Kafka writes at a level of `metadata.version`. Level 8 added the ZooKeeper
    /// migration flag, 17 log directories, 23 eligible leader replicas, and 30 cordoned
    /// directories.
    fn version_at(&self, metadata_version: i16) -> u32 {
        if let Self::RegisterBroker(_) = self {
            return match metadata_version {
                ..8 => 1,
                8..17 => 2,
                17..30 => 3,
                30.. => 4,
            };
        }

        if matches!(self, Self::Partition(_) | Self::PartitionChange(_)) {
            return match metadata_version {
                ..17 => 0,
                17..23 => 1,
                23.. => 2,
            };
        }

        if let Self::BrokerRegistrationChange(change) = self {
            // Use the lowest version that has all the fields that are set.
            return match change {
                change if change.cordoned_log_dirs.is_some() => 3,
                change if !change.log_dirs.is_empty() => 2,
                change if change.in_controlled_shutdown != 0 => 1,
                _ => 0,
            };
        }

        // All other record types have only one version.
        self.version_max()
    }

    /// Reads a record's value. All of `bytes` must belong to the record.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let mut reader = Reader::new(bytes);
        let frame = reader.uvarint()?;
        if frame != FRAME_VERSION {
            return Err(RecordError::FrameVersion(frame));
        }

        let record_type = reader.uvarint()?;
        let version = reader.uvarint()?;
        let record = Self::take(record_type, version, &mut reader)?;
        match reader.remaining() {
            0 => Ok(record),
            trailing => Err(RecordError::Trailing(trailing)),
        }
    }
}
