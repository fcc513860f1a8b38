//! Finds the batches of aborted transactions from a partition's `.txnindex` files.

use std::collections::BTreeMap;
use std::path::Path;

use millrace_cli_base::error::CliError;
use millrace_cli_base::files::failed;
use millrace_engine::segment::TXN_INDEX_SUFFIX;
use millrace_engine::txn_index::ENTRY_BYTES;
use millrace_engine::{AbortedTxn, BatchView};

use super::files::entries;

/// The first offset of each aborted transaction, by its producer id and the offset of its marker.
#[derive(Default)]
pub(super) struct AbortedTransactions(BTreeMap<(i64, i64), i64>);

impl AbortedTransactions {
    /// Reads the indexes of all segments, because a transaction is listed in the one where it ends.
    pub(super) fn read(directory: &Path) -> Result<Self, CliError> {
        let mut transactions = BTreeMap::new();
        // The directory of a bare file name is the empty path.
        for path in entries(&Path::new(".").join(directory))? {
            if !path.to_string_lossy().ends_with(TXN_INDEX_SUFFIX) {
                continue;
            }
            let bytes = std::fs::read(&path).map_err(|error| failed(&path, &error))?;
            for txn in bytes.as_chunks::<ENTRY_BYTES>().0.iter().map_while(AbortedTxn::decode) {
                transactions.insert((txn.producer_id.0, txn.last_offset.0), txn.first_offset.0);
            }
        }
        Ok(Self(transactions))
    }

    /// Whether the batch has records of an aborted transaction. Its marker does not count.
    pub(super) fn contains(&self, batch: &BatchView<'_>) -> bool {
        let header = &batch.header;
        let producer = header.producer_id.0;
        let offset = header.last_offset().0;
        let next_abort = self.0.range((producer, offset)..=(producer, i64::MAX)).next();
        header.is_transactional()
            && !header.is_control()
            && next_abort.is_some_and(|(_, first)| *first <= offset)
    }
}
