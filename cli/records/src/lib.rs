//! The commands that handle records: `produce`, `consume` and `log`.

#![forbid(unsafe_code)]

pub mod consume;
mod lines;
pub mod log;
pub mod produce;
