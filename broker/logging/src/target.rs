//! The targets of log events. They are also the logger names of the `BROKER_LOGGER` resource.
//!
//! The names use dots because `kafka-configs.sh` rejects colons. Filters match by prefix, so no
//! name in [`ALL`] may be a prefix of another.

/// The admin HTTP port.
pub const ADMIN: &str = "millrace.admin";
/// Administrative changes, with their users and addresses. No rate limit applies.
pub const AUDIT: &str = "millrace.audit";
/// Denied requests, and changes to ACLs and credentials.
pub const AUTHORIZER: &str = "millrace.authorizer";
/// Log compaction.
pub const CLEANER: &str = "millrace.cleaner";
/// Cluster membership: joining, registration, fencing and controlled shutdown.
pub const CLUSTER: &str = "millrace.cluster";
/// Static and dynamic configuration.
pub const CONFIG: &str = "millrace.config";
/// The active controller.
pub const CONTROLLER: &str = "millrace.controller";
/// The group and transaction coordinators.
pub const COORDINATOR: &str = "millrace.coordinator";
/// Listeners, client connections and connections to other nodes.
pub const NETWORK: &str = "millrace.network";
/// The metadata quorum and the metadata log.
pub const QUORUM: &str = "millrace.quorum";
/// Partition leaders and followers.
pub const REPLICATION: &str = "millrace.replication";
/// Individual requests.
pub const REQUESTS: &str = "millrace.requests";
/// TLS and SASL.
pub const SECURITY: &str = "millrace.security";
/// Startup and shutdown of the process.
pub const SERVER: &str = "millrace.server";
/// Log directories, segments, recovery and the scrub.
pub const STORAGE: &str = "millrace.storage";

/// The target of the line that explains an exit. It cannot be filtered.
pub(super) const FATAL: &str = "millrace";

/// The targets whose level can be set.
pub const ALL: [&str; 15] = [
    ADMIN,
    AUDIT,
    AUTHORIZER,
    CLEANER,
    CLUSTER,
    CONFIG,
    CONTROLLER,
    COORDINATOR,
    NETWORK,
    QUORUM,
    REPLICATION,
    REQUESTS,
    SECURITY,
    SERVER,
    STORAGE,
];
