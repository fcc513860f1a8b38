//! Publishes the metadata and the health of the quorum for the admin port.

use std::sync::Arc;

use millrace_io::ShardId;
use millrace_quorum::{Quorum, RoleName};
use millrace_replication::BrokerId;
use millrace_replication::control::read_kraft_voters;
use millrace_status::forecast::DiskHistory;
use millrace_status::report::LogDirReport;
use millrace_wire::Uuid;

use crate::context::Context;
use crate::metadata::MetadataMut;
use crate::metrics::cluster::ClusterView;

impl MetadataMut<'_> {
    /// Records the usage of the disks for their forecasts, if this is shard 0.
    pub(crate) fn sample_disks(&mut self) {
        let cx = &*self.cx;
        if cx.id != ShardId(0) {
            return;
        }

        self.state.disk_histories.resize_with(cx.setup.log_dirs.len(), DiskHistory::default);
        for (dir, history) in self.state.disk_histories.iter_mut().enumerate() {
            let LogDirReport { free, size, .. } = log_dir(cx, dir);
            history.record(cx.now.mono.0 / 1_000_000, free, size);
        }
    }

    /// Publishes the view, if this is shard 0.
    pub(crate) fn publish_view(&self) {
        let cx = &*self.cx;
        if cx.id != ShardId(0) {
            return;
        }

        let mut view = ClusterView {
            id: Arc::clone(&cx.cluster_id),
            image: Arc::clone(&cx.image),
            log_dirs: (0..cx.setup.log_dirs.len()).map(|dir| log_dir(cx, dir)).collect(),
            disk_forecasts: self.state.disk_histories.iter().map(DiskHistory::forecast).collect(),
            ..ClusterView::default()
        };

        if let Some(log) = self.state.quorum_log() {
            self.add_quorum(log.quorum(), &mut view);
        } else if cx.is_member() {
            let ((id, epoch), address) = self.known_controller();
            view.controller = address.map(|_| BrokerId(id));
            view.epoch = epoch;
            let voters = cx.image.quorum().voters.as_ref();
            view.voters =
                voters.and_then(|encoded| read_kraft_voters(encoded).ok()).unwrap_or_default();
        } else {
            view.controller = Some(BrokerId(cx.setup.node_id));
            view.epoch = cx.metadata_epoch.0;
        }

        // If a reader holds the lock right now, the next checkpoint interval publishes the view.
        cx.counters.cluster.publish(Arc::new(view));
    }

    /// Adds the voters, their reachability and lag, and the leader if it is likely to be alive.
    fn add_quorum(&self, quorum: &Quorum, view: &mut ClusterView) {
        let reaches = |id: BrokerId, directory| {
            id.0 == self.cx.setup.node_id || self.state.probes.reaches(self.network, id, directory)
        };

        let voters = quorum.voters();
        let unreachable = voters.all.iter().filter(|voter| !reaches(voter.id, voter.directory_id));
        view.unreachable_voters = unreachable.map(|voter| voter.id).collect();
        let reachable = voters.all.len() - view.unreachable_voters.len();
        // After each failed election, a node follows its last leader again, even a dead one.
        let is_following = quorum.role() == RoleName::Follower
            && (voters.all.is_empty() || reachable >= voters.majority());
        view.controller = quorum.leader().filter(|id| {
            quorum.role() == RoleName::Leader || (is_following && reaches(*id, Uuid::ZERO))
        });

        view.epoch = quorum.epoch();
        view.voters.clone_from(&voters.all);
        view.voters_reachable = (!voters.all.is_empty()).then_some(reachable);
        view.voter_lag = quorum.describe(self.cx.now.mono).ok().and_then(|described| {
            let slowest = described.voters.iter().map(|voter| voter.log_end_offset.max(0)).min()?;
            Some((described.high_watermark - slowest).max(0))
        });
    }
}

fn log_dir(cx: &Context, dir: usize) -> LogDirReport {
    let is_online = cx.directory_ids.get(dir).is_none_or(Option::is_some);
    let space = if is_online { cx.disk_space.get(dir).copied().flatten() } else { None };
    let signed = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
    LogDirReport {
        path: cx.setup.log_dirs[dir].name.clone(),
        size: space.map_or(-1, |space| signed(space.bytes_total)),
        free: space.map_or(-1, |space| signed(space.bytes_usable)),
    }
}
