//! Reads, plans and changes where replicas and leaders are. The commands `cluster`, `partition` and
//! `doctor` share this.

pub(crate) mod disk;
pub(crate) mod drained;
pub(crate) mod elections;
pub(crate) mod load;
pub(crate) mod moves;
pub(crate) mod plan;
pub(crate) mod throttle;
pub(crate) mod usage;
