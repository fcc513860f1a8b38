//! A shard's work on the store as a whole, one task at a time.
//!
//! Every shard verifies the store before it uses it, and sweeps after abandoned requests. The
//! active controller also initializes the store, backs up the metadata and purges deleted topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::Mono;
use millrace_replication::Image;
use millrace_replication::controller::tier::{self, Deletion};

use crate::cluster::{self, Identity};
use crate::format::Prefix;
use crate::service::{Env, Output};
use crate::task::Io;
use crate::{Event, Result, manifest};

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
    Purged(Deletion),
    Swept,
}

/// Deleted data is purged twice, because old leaders may have had uploads in flight.
#[derive(Clone, Copy, Default)]
struct Purge {
    due: Mono,
    is_repeated: bool,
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
    /// When each partition is swept.
    pub sweeps: BTreeMap<Prefix, Mono>,
    sweeping: Option<Prefix>,
    deletions: BTreeMap<Deletion, Purge>,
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
        if self.is_busy || now < self.retry_at {
            return;
        }
        let Some(identity) = self.identity.clone() else {
            let cluster_id = view.cluster_id.to_owned();
            if store_id.is_some() {
                self.spawn(env, |io| async move {
                    let identity = Identity::expect(&io, &cluster_id, store_id).await?;
                    cluster::probe(&io).await.map(|()| Done::Verified(identity))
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
        let deletion =
            self.deletions.iter().find(|(_, it)| it.due <= now).map(|(deletion, _)| *deletion);
        if is_wanted && self.backup_at <= now {
            let (image, is_secret) = (Arc::clone(view.image), view.is_secret);
            let done = Done::BackedUp(image.offset(), Deletion::all(&image).collect());
            self.spawn(env, |io| async move {
                cluster::back_up(&io, &identity, image, is_secret).await.map(|()| done)
            });
        } else if view.is_controller
            && let Some(deletion) = deletion
        {
            self.spawn(env, |io| async move {
                cluster::purge(&io, &identity, deletion).await.map(|()| Done::Purged(deletion))
            });
        } else if let Some((&prefix, _)) = self.sweeps.iter().find(|(_, at)| **at <= now) {
            self.sweeps.remove(&prefix);
            self.sweeping = Some(prefix);
            self.spawn(env, |io| async move {
                let manifest = manifest::load(&io, prefix, &[]).await?;
                let keys = io.list(&prefix.to_string()).await?;
                manifest::sweep(&io, &manifest, keys).await.map(|()| Done::Swept)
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
        self.sweeps.insert(prefix, env.now.mono.plus_ms(env.settings.sweep_delay_ms));
    }

    pub(crate) fn on_done(&mut self, env: &mut Env, result: Result<Done>) {
        self.is_busy = false;
        let swept = self.sweeping.take();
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
                // A purge follows the backup, so that a restore never finds a topic without its data.
                let known = std::mem::take(&mut self.deletions);
                self.deletions = deletions
                    .into_iter()
                    .map(|it| (it, known.get(&it).copied().unwrap_or_default()))
                    .collect();
            }
            Ok(Done::Purged(deletion)) => {
                let next = Purge {
                    due: env.now.mono.plus_ms(env.settings.sweep_delay_ms),
                    is_repeated: true,
                };
                if self.deletions.insert(deletion, next).is_some_and(|it| it.is_repeated) {
                    env.events.push_back(Event::Configure(deletion.setting(), None));
                }
            }
            Ok(Done::Swept) => {}
            Err(error) => {
                swept.inspect(|prefix| self.sweep_later(env, *prefix));
                self.retry_at = env.on_failure(None, &mut self.failures, error);
                return;
            }
        }
        self.failures = 0;
    }
}
