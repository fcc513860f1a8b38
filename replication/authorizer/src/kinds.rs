//! The enums that make up an access control entry. The discriminants are the ids in the Kafka
//! protocol and in metadata records.

/// The only valid name of the [`ResourceKind::Cluster`] resource.
pub const CLUSTER_NAME: &str = "kafka-cluster";
/// The wildcard. It matches all resource names, all hosts and, after `User:`, all principals.
pub const WILDCARD: &str = "*";

macro_rules! kinds {
    ($(#[$doc:meta])* $name:ident { $($(#[$kind_doc:meta])* $kind:ident = $id:literal $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[repr(i8)]
        pub enum $name {
            $($(#[$kind_doc])* $kind = $id,)*
        }

        impl $name {
            /// All variants, in id order.
            pub const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns the id in the Kafka protocol.
            pub const fn id(self) -> i8 {
                self as i8
            }

            /// Returns the variant with this id, if the id is valid in an access control entry.
            pub fn from_id(id: i8) -> Option<Self> {
                Self::ALL.iter().copied().find(|variant| variant.id() == id)
            }

            /// Returns the name that Kafka uses.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $text,)*
                }
            }
        }
    };
}

kinds! {
    /// The type of resource that an access control entry applies to.
    ResourceKind {
        /// A topic.
        Topic = 2 "Topic",
        /// A group.
        Group = 3 "Group",
        /// The cluster, called [`CLUSTER_NAME`].
        Cluster = 4 "Cluster",
        /// A transactional id.
        TransactionalId = 5 "TransactionalId",
        /// A delegation token.
        DelegationToken = 6 "DelegationToken",
        /// A user whose delegation tokens another principal creates or describes.
        User = 7 "User",
    }
}

kinds! {
    /// An operation that an access control entry allows or denies.
    Operation {
        /// Matches every operation.
        All = 2 "All",
        /// Consume from a topic, or join a group and commit its offsets.
        Read = 3 "Read",
        /// Produce to a topic, or use a transactional id.
        Write = 4 "Write",
        /// Create a topic.
        Create = 5 "Create",
        /// Delete a topic, its records or a group.
        Delete = 6 "Delete",
        /// Change a resource, for example by adding partitions or ACLs.
        Alter = 7 "Alter",
        /// See that a resource exists, and read its metadata.
        Describe = 8 "Describe",
        /// Send inter-broker requests.
        ClusterAction = 9 "ClusterAction",
        /// Read a resource's configurations.
        DescribeConfigs = 10 "DescribeConfigs",
        /// Change a resource's configurations.
        AlterConfigs = 11 "AlterConfigs",
        /// Get a producer id for idempotent writes.
        IdempotentWrite = 12 "IdempotentWrite",
        /// Create delegation tokens for another user.
        CreateTokens = 13 "CreateTokens",
        /// Describe another user's delegation tokens.
        DescribeTokens = 14 "DescribeTokens",
        /// Let an external coordinator decide a transaction's outcome.
        TwoPhaseCommit = 15 "TwoPhaseCommit",
    }
}

kinds! {
    /// How an entry's resource name is matched.
    PatternType {
        /// Matches exactly that name, or every name if it is `*`.
        Literal = 3 "Literal",
        /// Matches every name that starts with it.
        Prefixed = 4 "Prefixed",
    }
}

kinds! {
    /// Whether an entry allows or denies its operation.
    Permission {
        /// The operation is denied, regardless of entries that allow it.
        Deny = 2 "Deny",
        /// The operation is allowed unless another entry denies it.
        Allow = 3 "Allow",
    }
}

/// The object of an operation.
#[derive(Clone, Copy, Debug)]
pub struct Resource<'a> {
    /// The type of the resource.
    pub kind: ResourceKind,
    /// Its name, such as a topic's name or a group's id.
    pub name: &'a str,
}

impl ResourceKind {
    /// Returns the resource of this type with the given name.
    #[inline]
    pub const fn named(self, name: &str) -> Resource<'_> {
        Resource { kind: self, name }
    }

    /// Returns the operations that can be reported to clients as authorized for this resource type,
    /// in id order.
    pub const fn operations(self) -> &'static [Operation] {
        use Operation::{
            Alter, AlterConfigs, ClusterAction, Create, Delete, Describe, DescribeConfigs,
            IdempotentWrite, Read, Write,
        };

        match self {
            Self::Topic => {
                &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs]
            }
            Self::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::Cluster => &[
                Create,
                Alter,
                Describe,
                ClusterAction,
                DescribeConfigs,
                AlterConfigs,
                IdempotentWrite,
            ],
            Self::TransactionalId => &[Write, Describe],
            Self::DelegationToken => &[Describe],
            Self::User => &[Operation::CreateTokens, Operation::DescribeTokens],
        }
    }
}

impl Operation {
    /// Whether an entry that allows this operation also allows `other`.
    pub const fn includes(self, other: Self) -> bool {
        use Operation::{Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
        match (self, other) {
            (Self::All, _) => true,
            (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs) => true,
            _ => self.id() == other.id(),
        }
    }
}
