//! The interface that the client of each other protocol implements.

use anyhow::Result;

use super::tracker::{Inbox, Receipt};
use crate::run::protocol::Address;

/// The operations that a run needs. Partitions are identified by name.
pub(super) trait Client: Sized + 'static {
    /// The handle with which one producer writes to one partition.
    type Writer;

    /// Connects, and creates the partitions.
    async fn open(address: &Address, partitions: &[String]) -> Result<Self>;
    async fn writer(&self, partition: &str) -> Result<Self::Writer>;
    /// Sends a batch without waiting for its results, which go to the receipt.
    async fn write(writer: &mut Self::Writer, values: Vec<Vec<u8>>, receipt: Receipt)
    -> Result<()>;
    /// Subscribes at the first record. The returned future reads until it is dropped.
    async fn reader(
        &self,
        partition: &str,
        inbox: Inbox,
    ) -> Result<impl Future<Output = Result<()>> + 'static>;
    /// Deletes the partitions.
    async fn close(self, partitions: &[String]) -> Result<()>;
}
