//! Connects the shards' drivers to the object store.

use std::sync::{Arc, OnceLock};

use millrace_config::{View, setting};
use millrace_uring::{Driver, StorePool};

use super::ServerError;

/// The client of the object store and its threads, if a store is configured.
pub(super) struct Store {
    client: Option<millrace_store::Client>,
    readers: usize,
    writers: usize,
    pool: OnceLock<Result<StorePool, Arc<std::io::Error>>>,
}

impl Store {
    /// Checks the settings. It sends no request, so a broker also starts while the store is down.
    pub(super) fn open(view: &View<'_>) -> Result<Self, ServerError> {
        let mut client = None;
        if view.text_not_empty(setting!(millrace_store::URL)).is_some() {
            let setting = |name: &str| view.statics.get(name).map(str::to_owned);
            let opened = millrace_store::open(&setting, &millrace_store::process_variable);
            client = Some(opened.map_err(ServerError::StoreSettings)?);
        }

        let count = |name| usize::try_from(view.number(name)).unwrap_or(1);
        Ok(Self {
            client,
            readers: count(setting!("remote.log.reader.threads")),
            writers: count(setting!("remote.log.manager.copier.thread.pool.size")),
            pool: OnceLock::new(),
        })
    }

    /// Call this on a thread that is not pinned, after the stop signals are blocked.
    pub(super) fn start_threads(&self) {
        if let Some(client) = &self.client {
            self.pool.get_or_init(|| {
                StorePool::start(client, self.readers, self.writers).map_err(Arc::new)
            });
        }
    }

    pub(super) fn attach<M: Send>(&self, driver: &mut Driver<M>) -> Result<(), ServerError> {
        if let Some(pool) = self.pool.get() {
            driver.set_store(pool.clone().map_err(ServerError::StoreThreads)?);
        }
        Ok(())
    }
}
