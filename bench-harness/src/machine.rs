//! Describes, measures and reaches the machines of a benchmark. Both a run and the hosts of its
//! brokers need this.

pub(crate) mod hardware;
pub(crate) mod remote;
pub(crate) mod usage;
