//! Further problems that a node finds itself. [`crate::Check`] is released, and cannot grow.

use crate::catalog::{Scope, Severity, checks};

checks! {
    /// A problem that `doctor` and the admin page take from a node's report.
    #[non_exhaustive]
    enum NodeCheck;

    CopyAwaitsRoom "copy-awaits-room" Warning Node,
        "Replicas stay out of their ISR, because their disk is too small for the partitions. A \
         disk deletes no records for a replica that has not been in sync on it.",
        "Check that the right disk is mounted. Enlarge or free it, use `millrace partition move`, \
         or give up the oldest records with `millrace topic trim`.";
}
