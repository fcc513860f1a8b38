//! A mirror whose source responds with boundary values. It may copy nonsense or stop copying, but
//! its cluster must keep serving, also after a promotion and a restart.

use millrace_mirror::SourceSecurity;
use millrace_mirror::protocol::Action;

use super::{Checked, Run};
use crate::cluster::boundaries::source::SourceProxy;
use crate::cluster::boundaries::values::pick;
use crate::outcome::Outcome;

/// Runs the simulation of one seed. `read_count` is the number of responses that were changed.
pub fn play(seed: u64, report: Option<&mut dyn FnMut(&str)>) -> Outcome {
    let mut run = Run::new(seed, report.is_some());
    let violation = run.play_boundaries().err();
    let read_count = run.cluster.source_proxy.as_ref().map_or(0, |proxy| proxy.changed_count);
    Outcome { read_count, ..run.cluster.finish(violation, report) }
}

impl Run {
    /// Mirrors through a proxy that puts boundary values into the responses of the source. The
    /// destination must still restart and respond afterwards.
    fn play_boundaries(&mut self) -> Checked {
        self.begin()?;
        let rate = pick(self.rng(), &[200, 400]);
        self.cluster.source_proxy = Some(SourceProxy::new(self.rng().fork(), rate));
        self.request(Action::Create(self.settings.clone(), SourceSecurity::default()))?;

        for _ in 0..25 {
            self.change_source()?;
            self.pass(150)?;
            if self.rng().chance_per_mille(250) {
                // This retries the partitions that have failed.
                self.request(Action::Resume)?;
            }
        }

        if self.rng().chance_per_mille(500) {
            self.request(Action::ForcePromote)?;
        }
        self.cluster.restart()?;
        self.cluster.wait_for_nodes()?;
        self.request(Action::Describe)?;
        self.producer_id().map(drop)
    }
}
