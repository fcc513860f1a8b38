//! A shard's work on the store as a whole, one task at a time.
//!
//! Every shard verifies the store before it uses it. The active controller also initializes the
//! store and backs up the metadata.

use std::sync::Arc;

use millrace_io::Mono;
use millrace_replication::Image;
use millrace_replication::controller::tier::{self, Deletion};

use crate::cleanup::Cleanup;
use crate::cluster::{self, Identity};
use crate::format::Prefix;
use crate::service::{Env, Output};
use crate::task::Io;
use crate::{Event, Result};

/// What a shard knows about its cluster.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    /// The cluster's id.
    pub cluster_id: &'a str,
    /// The committed metadata.
    pub image: &'a Arc<Image>,
    /// Whether this shard runs the active controller.
    pub is_controller: bool,
    /// Returns whether a broker setting must stay out of the store.
    pub is_secret: fn(&str) -> bool,
}

/// The result of a successful task.
pub(crate) enum Done {
    Initialized(Identity),
    Verified(Identity),
    /// The metadata at this offset is stored, and records these deletions.
    BackedUp(i64, Vec<Deletion>),
}

#[derive(Default)]
pub(crate) struct Control {
    /// The store's identity, once it is known to be the one in the metadata.
    pub identity: Option<Identity>,
    /// The store has a backup of the metadata at this offset, or at a later one.
    pub backed_up: i64,
    /// The metadata offset that a partition needs in a backup before it writes anything.
    pub backup_needed: i64,
    /// The offset of the last change of the metadata that a restore depends on.
    pub changed_at: i64,
    /// The number of tasks in a row that have failed.
    pub failures: u32,
    pub cleanup: Cleanup,
    backup_at: Mono,
    is_busy: bool,
    retry_at: Mono,
}

impl Control {
    /// Starts the next task, if one is due.
    pub(crate) fn advance(&mut self, env: &mut Env, view: ClusterView<'_>) {
        let (now, store_id) = (env.now.mono, tier::store_id(view.image));
        if self.identity.take_if(|it| Some(it.store_id) != store_id).is_some() {
            self.backed_up = 0;
        }
        if let Some(identity) = &self.identity {
            self.cleanup.advance(env, identity, view.is_controller);
        }
        if self.is_busy || now < self.retry_at {
            return;
        }
        let Some(identity) = self.identity.clone() else {
            let cluster_id = view.cluster_id.to_owned();
            if store_id.is_some() {
                self.spawn(env, |io| async move {
                    let identity = Identity::expect(&io, &cluster_id, store_id).await?;
                    crate::probe::run(&io).await.map(|()| Done::Verified(identity))
                });
            } else if view.is_controller {
                self.spawn(env, |io| async move {
                    Identity::initialize(&io, &cluster_id).await.map(Done::Initialized)
                });
            }
            return;
        };
        let is_wanted = self.backed_up < self.backup_needed
            || view.is_controller && self.backed_up < self.changed_at.max(1);
        if is_wanted && self.backup_at <= now {
            let (image, is_secret) = (Arc::clone(view.image), view.is_secret);
            let done = Done::BackedUp(image.offset(), Deletion::all(&image).collect());
            self.spawn(env, |io| async move {
                cluster::back_up(&io, &identity, image, is_secret).await.map(|()| done)
            });
        }
    }

    fn spawn<F: Future<Output = Result<Done>> + Send + 'static>(
        &mut self,
        env: &mut Env,
        task: impl FnOnce(Io) -> F,
    ) {
        self.is_busy = true;
        env.spawn(task, Output::Control);
    }

    /// Sweeps a partition once the requests that are now in flight have ended.
    pub(crate) fn sweep_later(&mut self, env: &Env, prefix: Prefix) {
        self.cleanup.sweep_at(env.now.mono.plus_ms(env.settings.sweep_delay_ms), prefix);
    }

    pub(crate) fn on_done(&mut self, env: &mut Env, result: Result<Done>) {
        self.is_busy = false;
        match result {
            Ok(Done::Initialized(identity)) => {
                let id = identity.store_id.to_string();
                env.events.push_back(Event::Configure(tier::STORE_ID.to_owned(), Some(id)));
                // If the change is lost, the next check repeats this task.
                self.retry_at = env.now.mono.plus_ms(1);
            }
            Ok(Done::Verified(identity)) => self.identity = Some(identity),
            Ok(Done::BackedUp(offset, deletions)) => {
                self.backed_up = offset;
                // A burst of changes shares the next backup.
                self.backup_at = env.now.mono.plus_ms(env.settings.check_interval_ms() / 2);
                self.cleanup.set_deletions(deletions);
            }
            Err(error) => {
                self.retry_at = env.on_failure(None, &mut self.failures, error);
                return;
            }
        }
        self.failures = 0;
    }
}
