//! Runs the tasks of the `millrace tier` commands against a simulated store.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{Completion, Op};
use millrace_tier::task::{Io, Tasks};
use millrace_world::Store;

use super::Cluster;

impl Cluster {
    /// Runs a task at once and without faults. The files that it writes are added to `files`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "commands use no other operation")]
    pub(super) fn command<T, F: Future<Output = millrace_tier::Result<T>> + Send + 'static>(
        &self,
        store: &Store,
        files: &mut Vec<(PathBuf, Bytes)>,
        task: impl FnOnce(Io) -> F,
    ) -> Result<T, String> {
        let mut tasks = Tasks::new(0, self.now);
        let mut ops = Vec::<Op<()>>::new();
        let now = self.nodes[0].world.now();
        tasks.spawn(task);

        loop {
            if let Some(result) = tasks.run(now, &mut ops) {
                return result.map_err(|error| error.message);
            }

            assert!(!ops.is_empty(), "a command sleeps although nothing fails");
            for op in ops.drain(..) {
                tasks.on_completion::<()>(match op {
                    Op::Store { token, request } => Completion::Stored {
                        token,
                        result: Box::new(store.lock().execute(*request)),
                    },
                    Op::ComputeBulk { token, work } => {
                        Completion::Computed { token, result: Ok(work.run()) }
                    }
                    Op::WriteWhole { token, path, content } => {
                        files.push((path, content));
                        Completion::Done { token, result: Ok(()) }
                    }
                    Op::Remove { token, path } => {
                        files.retain(|(file, _)| !file.starts_with(&path));
                        Completion::Done { token, result: Ok(()) }
                    }
                    Op::MakeDir { token, .. } => Completion::Done { token, result: Ok(()) },
                    other => panic!("a command submits {other:?}"),
                });
            }
        }
    }
}
