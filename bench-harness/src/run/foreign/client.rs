//! The interface that the client of each other protocol implements.

use anyhow::Result;

use super::books::{Inbox, Receipt};
use crate::run::protocol::Address;

/// What a run needs of a protocol. Partitions go by names.
pub(super) trait Client: Sized + 'static {
    /// One producer's way to one partition.
    type Writer;

    /// Connects, and makes the partitions.
    async fn open(address: &Address, partitions: &[String]) -> Result<Self>;
    async fn writer(&self, partition: &str) -> Result<Self::Writer>;
    /// Sends a batch without waiting for its answers, which go to the receipt.
    async fn write(writer: &mut Self::Writer, values: Vec<Vec<u8>>, receipt: Receipt)
    -> Result<()>;
    /// Subscribes at the first record; what is returned reads until it is dropped.
    async fn reader(
        &self,
        partition: &str,
        inbox: Inbox,
    ) -> Result<impl Future<Output = Result<()>> + 'static>;
    /// Removes what was made.
    async fn close(self, partitions: &[String]) -> Result<()>;
}
