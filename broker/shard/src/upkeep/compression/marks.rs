//! Marks the log directories that have compressed segments, which keeps other programs out.

use std::collections::BTreeMap;

use millrace_blocks::marker::{self, MarkError};
use millrace_io::Mono;
use millrace_io::task::Tasks;
use millrace_logging::target;
use tracing::{info, warn};

use super::{Outcome, RETRY_MS};
use crate::context::Context;

/// The state of the mark in a log directory's `meta.properties`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mark {
    Writing,
    Durable,
    Failed { until: Mono },
}

#[derive(Debug, Default)]
pub(super) struct Marks(BTreeMap<usize, Mark>);

impl Marks {
    /// Returns the end of the pause, if the directory could not be marked.
    pub(super) fn failed_until(&self, now: Mono, dir: usize) -> Option<Mono> {
        match self.0.get(&dir)? {
            Mark::Failed { until } if now < *until => Some(*until),
            Mark::Failed { .. } | Mark::Writing | Mark::Durable => None,
        }
    }

    /// Returns whether a log directory may get compressed segments, and otherwise starts to mark it.
    pub(super) fn ensure(&mut self, cx: &Context, tasks: &mut Tasks<Outcome>, dir: usize) -> bool {
        match self.0.get(&dir) {
            Some(Mark::Durable) => return true,
            Some(Mark::Writing) => return false,
            Some(Mark::Failed { until }) if cx.now.mono < *until => return false,
            Some(Mark::Failed { .. }) | None => {}
        }

        if let Some(permit) = cx.setup.shared.limits.compression.try_begin_marking() {
            let path = cx.setup.log_dirs[dir].path.clone();
            let metadata = cx.setup.dir(cx.setup.metadata_dir_index.unwrap_or(0));
            let metadata_path = metadata.failure.is_none().then(|| metadata.path.clone());

            self.0.insert(dir, Mark::Writing);
            tasks.spawn(async move |io| {
                let result = marker::mark(&io, path, metadata_path).await;
                drop(permit);
                Outcome::Marked(dir, result)
            });
        }
        false
    }

    /// Handles the result of marking, which says whether the directory was unmarked before.
    pub(super) fn on_marked(&mut self, cx: &Context, dir: usize, result: Result<bool, MarkError>) {
        let name = &cx.setup.log_dirs[dir].name;
        let was_unmarked = match result {
            Ok(was_unmarked) => was_unmarked,
            Err(error) => {
                warn!(target: target::STORAGE, "cannot compress segments in {name}: {error}");
                cx.counters.segment_compression_failures.add(1);
                self.0.insert(dir, Mark::Failed { until: cx.now.mono.plus_ms(RETRY_MS) });
                return;
            }
        };

        self.0.insert(dir, Mark::Durable);
        if was_unmarked {
            info!(
                target: target::STORAGE,
                "{name} now holds compressed segments; Kafka and earlier versions refuse it until \
                 `millrace log decompress` has run"
            );
        }
    }
}
