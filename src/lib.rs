//! Millrace as a library. The code is in `millrace-broker`, which does not depend on the command
//! line, so that the two are compiled in parallel and a change to one does not rebuild the other.

#![forbid(unsafe_code)]

pub use millrace_broker::*;
