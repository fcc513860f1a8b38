//! Segments that are compressed in blocks.
//!
//! [`SegmentFiles`] sits between a shard and its driver, like a compressing file system. Above it,
//! a compressed segment has the name, the length and the bytes of its `.log` file, so no reader
//! needs a case of its own. `docs/FORMAT.md` has the format, and shows why a crash is safe.
//!
//! ```text
//!  log, scrub, tier, sends ── operations on N.log ──▶ SegmentFiles ──▶ driver
//!                                                      │ catalog: which segments are compressed
//!  compress ── a verified temporary file ────────────▶ │ changes: replace, restore, delete
//!                                                      │ readers: ranges, from the node's cache
//! ```

#![forbid(unsafe_code)]

pub mod block;
mod cache;
mod catalog;
mod changes;
mod columns;
pub mod compress;
mod file;
mod layer;
pub mod listing;
pub mod marker;
mod name;
mod readers;
pub mod table;
#[cfg(test)]
mod tests;

pub use cache::{BlockCache, CacheShare};
pub use catalog::{Catalog, Sizes};
pub use layer::{Event, SegmentFiles, is_routine};
pub use name::{COMPRESSING_SUFFIX, CompressedName, RESTORING_SUFFIX};
