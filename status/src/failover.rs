//! The checks for problems that stay hidden until a node fails or restarts.

use crate::catalog::{Scope, Severity, checks};

/// An ApiVersions request with this `client_software_name` makes a node try new connections and
/// read its files. The response has a report with the findings. Other brokers send no report.
pub const REQUEST_NAME: &str = "millrace-failover-check";

/// The report's figure with the number of partitions in the cluster. A node that omits it neither
/// compares its settings with those of other nodes nor tests their authorization.
pub const PARTITIONS_FIGURE: &str = "cluster_partitions";

checks! {
    /// A problem that has no effect until a node fails or restarts.
    #[non_exhaustive]
    enum FailoverCheck;

    NewConnectionFails "new-connection-fails" Error Node,
        "A node cannot open a new connection to another, which it needs when a leader or the \
         controller changes.",
        "Correct the certificate, trust store, password, ACL, address, firewall or MTU before you \
         stop any node.";
    RestartWouldFail "restart-would-fail" Warning Node,
        "With the files now on its disk, a node could not start or could not rejoin the cluster.",
        "Correct its configuration, key store or trust store before it restarts.";
    CertificateNotLoaded "certificate-not-loaded" Warning Node,
        "A key store or trust store on disk differs from the one in use.",
        "Wait 20 seconds. If the node has refused the file, its log says why.";
    DefaultSingleReplica "default-single-replica" Warning Client,
        "New topics get one replica, although the cluster has three or more nodes.",
        "Remove default.replication.factor from every node, and restart them one at a time. Set it to \
         3 while Apache Kafka or an earlier version runs on any node.";
    DefaultMinIsr "default-min-isr" Warning Client,
        "min.insync.replicas is 1 for new topics, so acks=all may be acknowledged with a single copy.",
        "Give the topics three replicas, and run `millrace config set --broker all \
         min.insync.replicas=2`.";
    SettingsDiffer "settings-differ" Warning Node,
        "Brokers differ in a setting, so some node's value does not apply, or a new leader could \
         refuse what the present one accepts.",
        "Give the setting one value on every node, in a rolling restart or, if it is dynamic, with \
         `millrace config set --broker all`.";
    InternalTopicNoSpare "internal-topic-no-spare" Warning Node,
        "An internal topic would be created without a spare replica, so the loss of a node would \
         stop groups or transactions.",
        "Raise the named replication factor above the minimum ISR on every node, and restart them \
         one at a time.";
    DefaultNoSpareReplica "default-no-spare-replica" Warning Node,
        "New topics need all their replicas for min.insync.replicas by default.",
        "Set default.replication.factor above min.insync.replicas on every node, and restart them \
         one at a time.";
    CertificateIssuerDiffers "certificate-issuer-differs" Warning Node,
        "A listener for clients has a certificate from an unexpected CA, so clients may refuse it.",
        "Restore the certificate. If the clients trust its CA, add that to the listener's trust \
         store.";
    CredentialOverridden "credential-overridden" Warning Node,
        "A dynamic setting overrides the PLAIN passwords in a node's configuration.",
        "Give both the same users and passwords, or remove the dynamic sasl.jaas.config with \
         `millrace config`.";
}
