//! Reads the progress of the share groups that this shard coordinates, for the lag metrics. Each lag
//! computation uses the summaries that the previous one has requested from the share coordinators.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::ticket::REQUESTS_MAX;
use millrace_share::{ShareKey, StateOperation, StateRequest};
use millrace_wire::Uuid;

use crate::context::{OwnerResponse, PartitionId, Recipient};
use crate::coordinators::{CoordinatorsMut, Pending};

#[derive(Debug, Default)]
struct Entry {
    offset: Option<i64>,
    /// The current lag computation has looked the entry up.
    is_used: bool,
    is_requested: bool,
}

#[derive(Debug, Default)]
pub(in crate::coordinators) struct Progress(BTreeMap<ShareKey, Entry>);

impl Progress {
    /// Returns each share group with a known offset in a partition, with that offset.
    pub(in crate::coordinators) fn positions(
        &self,
        id: PartitionId,
    ) -> impl Iterator<Item = (&str, i64)> {
        let entries = self
            .0
            .iter()
            .filter(move |(key, _)| key.topic == id.topic && key.partition == id.index);
        entries.filter_map(|(key, entry)| Some((&*key.group, entry.offset?)))
    }

    /// Returns the offset from which a share partition's lag counts, if it is known.
    pub(in crate::coordinators) fn look_up(
        &mut self,
        group: &Arc<str>,
        topic: Uuid,
        partition: i32,
    ) -> Option<i64> {
        let entry =
            self.0.entry(ShareKey { group: Arc::clone(group), topic, partition }).or_default();
        entry.is_used = true;
        entry.offset
    }
}

impl CoordinatorsMut<'_> {
    /// Requests the entries that were looked up since the last call, and forgets the others.
    pub(in crate::coordinators) fn refresh_share_progress(&mut self) {
        // Most requests stay available to the coordinators, however high the limit of series is.
        let room = (REQUESTS_MAX as usize / 4).saturating_sub(self.state.requests.len());
        let mut due = Vec::new();
        self.state.shares.progress.0.retain(|key, entry| {
            if entry.is_used && due.len() < room && !entry.is_requested {
                entry.is_requested = true;
                due.push(key.clone());
            }
            std::mem::take(&mut entry.is_used)
        });

        for key in due {
            let request = self.state.requests.insert(Pending::ShareProgress(key.clone()));
            let ticket = self.cx.ticket(request, Recipient::Coordinators.item());
            self.request_share_state(
                ticket,
                StateRequest { key, operation: StateOperation::ReadSummary },
            );
        }
    }

    pub(in crate::coordinators) fn on_share_progress(
        &mut self,
        key: &ShareKey,
        response: OwnerResponse,
    ) {
        if let OwnerResponse::ShareState(result) = response
            && let Some(entry) = self.state.shares.progress.0.get_mut(key)
        {
            entry.offset = result.ok().and_then(|state| state.lag_offset());
            entry.is_requested = false;
        }
    }
}
