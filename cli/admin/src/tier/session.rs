//! Runs the tier's tasks for a command, on the same driver as the broker.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};

use indicatif::{ProgressBar, ProgressStyle};
use millrace_cli_base::error::CliError;
use millrace_tier::Result as TierResult;
use millrace_tier::task::{Io, Tasks};
use millrace_uring::{Driver, DriverConfig, Mesh, StorePool, sys};

/// The most partitions in progress. Each may hold one remote segment in memory.
const TASKS_MAX: usize = 4;
const THREADS: usize = 16;

/// A connection to a store.
pub(super) struct Session {
    driver: Driver<()>,
    /// The owner of the current tokens. A failed task may leave completions for earlier ones.
    owner: u32,
}

impl Session {
    /// Makes the progress bar of [`Self::run_each`] count items instead of bytes.
    pub(super) const COUNT_ITEMS: u64 = 0;

    pub(super) fn open(settings: &BTreeMap<String, String>) -> Result<Self, CliError> {
        let client = millrace_store::open(
            &|name| settings.get(name).cloned(),
            &millrace_store::process_variable,
        )
        .map_err(|error| CliError::usage(error.to_string()))?;

        let start = || {
            let mut driver = Mesh::new(&DriverConfig::default())?
                .take_shard_resources()
                .remove(0)
                .into_driver()?;
            driver.set_store(StorePool::start(&client, THREADS, TASKS_MAX)?);
            std::io::Result::Ok(Self { driver, owner: 0 })
        };
        start().map_err(|error| CliError::refused(format!("cannot start the I/O threads: {error}")))
    }

    /// Runs one task.
    pub(super) fn run<T, F: Future<Output = TierResult<T>> + Send + 'static>(
        &mut self,
        task: impl FnOnce(Io) -> F,
    ) -> Result<T, CliError> {
        Ok(self.run_each(Self::COUNT_ITEMS, vec![task], |io, task| task(io))?.remove(0))
    }

    /// Runs a task for each item, and returns the results in order. It stops at the first error.
    /// The progress bar counts the expected `bytes` if there are any, and otherwise the items.
    pub(super) fn run_each<I, T, F: Future<Output = TierResult<T>> + Send + 'static>(
        &mut self,
        bytes: u64,
        items: Vec<I>,
        task: impl Fn(Io, I) -> F,
    ) -> Result<Vec<T>, CliError> {
        // A new token owner separates these tasks from completions that a failed call has left.
        self.owner += 1;
        let seed = RandomState::new().hash_one(());
        let mut tasks = Tasks::new(self.owner, seed);
        let count = items.len();
        let mut items = items.into_iter().enumerate();
        let bar = progress_bar(bytes, count);

        let mut results = BTreeMap::new();
        let mut ops = Vec::new();
        let mut completions = Vec::new();
        while results.len() < count {
            let running = count - items.len() - results.len();
            for (number, item) in items.by_ref().take(TASKS_MAX - running) {
                tasks.spawn(|io| {
                    let task = task(io, item);
                    async move { (number, task.await) }
                });
            }

            if let Some((number, result)) = tasks.run(sys::now(), &mut ops) {
                results.insert(number, result?);
                continue;
            }

            bar.set_position(if bytes > 0 {
                tasks.batch_bytes_read()
            } else {
                results.len() as u64
            });
            self.driver.turn(&mut ops, tasks.next_deadline(), &mut completions);
            for completion in completions.drain(..) {
                tasks.on_completion(completion);
            }
        }
        Ok(results.into_values().collect())
    }
}

fn progress_bar(bytes: u64, items: usize) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
    match style {
        Ok(style) if bytes > 0 => ProgressBar::new(bytes).with_style(style),
        _ => ProgressBar::new(items as u64),
    }
}
