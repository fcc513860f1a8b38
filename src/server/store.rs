//! Connects the shards' drivers to the object store.

use std::sync::{Arc, OnceLock};

use millrace_uring::{Driver, StorePool};

use crate::config::View;

/// The client of the object store and its threads, if a store is configured.
#[derive(Clone)]
pub(super) struct Store {
    client: Option<millrace_store::Client>,
    readers: usize,
    writers: usize,
    pool: Arc<OnceLock<std::io::Result<StorePool>>>,
}

impl Store {
    /// Checks the settings. It sends no request, so a broker also starts while the store is down.
    pub(super) fn open(view: &View<'_>) -> Result<Self, String> {
        let setting = |name: &str| view.statics.get(name).map(str::to_owned);
        let open = |_| millrace_store::open(&setting, &millrace_store::process_variable);
        let count = |name| usize::try_from(view.number(name)).unwrap_or(1);
        Ok(Self {
            client: view.text_not_empty(millrace_store::URL).map(open).transpose()?,
            readers: count("remote.log.reader.threads"),
            writers: count("remote.log.manager.copier.thread.pool.size"),
            pool: Arc::default(),
        })
    }

    /// Call this on a thread that is not pinned, after the stop signals are blocked.
    pub(super) fn start_threads(&self) {
        if let Some(client) = &self.client {
            self.pool.get_or_init(|| StorePool::start(client, self.readers, self.writers));
        }
    }

    pub(super) fn attach<M: Send>(&self, driver: &mut Driver<M>) -> Result<(), String> {
        if let Some(pool) = self.pool.get() {
            let pool = pool
                .as_ref()
                .map_err(|error| format!("cannot start the store's threads: {error}"))?;
            driver.set_store(pool.clone());
        }
        Ok(())
    }
}
