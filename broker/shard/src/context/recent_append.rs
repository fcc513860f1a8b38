//! A copy of a small append, from which waiting fetches are served without reading the file.

use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::ReadPlan;
use millrace_io::FileRef;

/// The bytes of one completed write to a segment. Clones share them, and do not keep the file open.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentAppend(Arc<Content>);

#[derive(Debug, Default)]
struct Content {
    file_id: u64,
    position: u64,
    bytes: Vec<u8>,
}

impl RecentAppend {
    /// Replaces the content. Clones keep the previous one, and otherwise its memory is reused.
    pub(crate) fn set(&mut self, file: &FileRef, position: u64, chunks: &[Bytes]) {
        let Some(content) = Arc::get_mut(&mut self.0) else {
            self.0 = Arc::new(Content { file_id: file.id(), position, bytes: chunks.concat() });
            return;
        };

        content.file_id = file.id();
        content.position = position;
        content.bytes.clear();
        for chunk in chunks {
            content.bytes.extend_from_slice(chunk);
        }
    }

    /// Returns the records of a read if the append contains all of them.
    pub(crate) fn records(&self, plan: &ReadPlan) -> Option<&[u8]> {
        if plan.file.id() != self.0.file_id {
            return None;
        }

        let start = usize::try_from(plan.position.checked_sub(self.0.position)?).ok()?;
        self.0.bytes.get(start..)?.get(..plan.length as usize)
    }

    /// Converts a result of [`Self::records`] into shared bytes, without copying it.
    pub(crate) fn share(&self, records: &[u8]) -> Bytes {
        Bytes::from_owner(self.clone()).slice_ref(records)
    }
}

impl AsRef<[u8]> for RecentAppend {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}
