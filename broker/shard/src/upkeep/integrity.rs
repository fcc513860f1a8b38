//! Finds the records that a shard's logs have lost, and restores them.
//!
//! | Module | Job |
//! | --- | --- |
//! | `scrub` | Verifies segments, and writes the repairs |
//! | `progress` | Stores how far the scrub's pass has come |
//! | `damage` | Lists the damaged segments, with the remedy for each |
//! | `repair` | Fetches the batches of a repair from another replica |
//! | `rebuild` | Copies a replica again if no repair helps |

pub(super) mod damage;
mod progress;
pub(super) mod rebuild;
mod repair;
pub(super) mod scrub;
