//! A shard's work on the store as a whole, one task at a time.
//!
//! Every shard verifies the store before it uses it (`access.rs`). Shard 0 stores the broker's
//! defaults and watches for a restore. The active controller also initializes the store and backs
//! up the metadata.

use std::sync::Arc;

use millrace_io::Mono;
use millrace_replication::controller::history::History;
use millrace_replication::controller::tier::{self, Deletion};
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;

use crate::access::{self, Access};
use crate::backup::{self, Backup, BackupWriter};
use crate::cleanup::Cleanup;
use crate::cluster::Identity;
use crate::defaults::Defaults;
use crate::format::Prefix;
use crate::service::{Env, Output};
use crate::task::Io;
use crate::{ErrorKind, Event, Result};

/// The shortest interval at which an idle node checks that its cluster still owns the store.
const WATCH_MS_MIN: u64 = 10_000;

/// What a shard knows about its cluster.
#[derive(Clone, Copy)]
pub struct ClusterView<'a> {
    /// The cluster's id.
    pub cluster_id: &'a str,
    /// The committed metadata.
    pub image: &'a Arc<Image>,
    /// The node's id.
    pub node: BrokerId,
    /// The shard's index.
    pub shard: u16,
    /// The number of the node's shards.
    pub shards: u16,
    /// Whether this shard runs the active controller.
    pub is_controller: bool,
    /// Returns whether a broker setting must stay out of the store.
    pub is_secret: fn(&str) -> bool,
}

/// The result of a successful task.
pub(crate) enum Outcome {
    /// The store has this cluster's id, and this newest backup.
    Initialized(Identity, Option<Backup>),
    /// The store is the one in the metadata, and the cluster must include this backup.
    Verified(Identity, Option<Backup>),
    Probed,
    /// The store has this identity now.
    Identified(Identity),
    StoredDefaults(Defaults),
    BackedUp(BackedUp),
    /// Nothing was written, because this backup has changes that the task's metadata lacked.
    Overtaken(Backup),
}

pub(crate) struct BackedUp {
    /// The metadata at this offset is stored.
    offset: i64,
    /// The deletions that it records.
    deletions: Vec<Deletion>,
    writer: BackupWriter,
    /// The result of deleting old backups.
    expired: Result<()>,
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
    /// The broker's defaults, on shard 0.
    pub defaults: Option<Defaults>,
    /// The number of tasks in a row that have failed.
    pub failures: u32,
    pub cleanup: Cleanup,
    /// Whether the node serves a rehearsal, whatever its metadata says.
    pub is_read_only: bool,
    access: Access,
    /// The store's id and the history in the metadata, when they were last compared.
    store_id: Option<Uuid>,
    history: History,
    stored_defaults: Option<Defaults>,
    writer: BackupWriter,
    backup_at: Mono,
    watch_at: Mono,
    is_busy: bool,
    retry_at: Mono,
}

impl Control {
    fn is_rehearsal(&self, image: &Image) -> bool {
        self.is_read_only || access::is_rehearsal(image)
    }

    pub(crate) const fn access(&self) -> Access {
        self.access
    }

    /// Returns whether the shard may write to the store and delete from it.
    pub(crate) fn is_writable(&self) -> bool {
        self.access == Access::Writable
    }

    /// Asserts in debug builds that the shard uses only a store that it has verified.
    pub(crate) fn check_invariants(&self) {
        if let Some(identity) = &self.identity {
            debug_assert_eq!(Some(identity.store_id), self.store_id);
        } else {
            debug_assert!(matches!(self.access, Access::Unchecked | Access::Replaced));
        }
    }

    /// Returns the store's identity if the shard may write to the store.
    pub(crate) fn writable_identity(&self) -> Option<&Identity> {
        if self.is_writable() { self.identity.as_ref() } else { None }
    }

    /// Shortens the backoff of a shard that has yet to reach the store.
    pub(crate) fn verify_by(&mut self, deadline: Mono) {
        if self.identity.is_none() && self.access == Access::Unchecked {
            self.retry_at = self.retry_at.min(deadline);
        }
    }

    /// Starts the next task, if one is due.
    pub(crate) fn advance(&mut self, env: &mut Env, view: ClusterView<'_>) {
        self.follow_metadata(view.image);

        let writable = self.writable_identity().cloned();
        if let Some(identity) = &writable {
            self.cleanup.advance(env, identity, view.is_controller);
        }

        if self.is_busy || env.now.mono < self.retry_at {
            return;
        }

        if let Some(identity) = writable {
            self.maintain(env, view, identity);
        } else if self.access == Access::Included {
            self.spawn(
                env,
                |io| async move { crate::probe::run(&io).await.map(|()| Outcome::Probed) },
            );
        } else if self.access != Access::Rehearsal {
            self.verify(env, view);
        }
    }

    /// Starts over if the metadata names another store, or if `cluster recover` has replaced it.
    fn follow_metadata(&mut self, image: &Image) {
        let store_id = tier::store_id(image);
        let history = History::of(image);
        if store_id != self.store_id {
            self.identity = None;
        }
        if store_id != self.store_id || !history.includes(&self.history) {
            self.check_again();
        }

        self.store_id = store_id;
        self.history = history;
    }

    /// Stops writing until the store has been verified again.
    fn check_again(&mut self) {
        self.access = Access::Unchecked;
        self.backed_up = 0;
        self.stored_defaults = None;
        self.writer = BackupWriter::default();
        self.cleanup.set_deletions(Vec::new());
    }

    /// Starts to compare the store with the metadata, or to initialize it if that names none.
    fn verify(&mut self, env: &mut Env, view: ClusterView<'_>) {
        let cluster_id = view.cluster_id.to_owned();
        let store_id = self.store_id;

        if self.is_rehearsal(view.image) {
            self.spawn(env, |io| async move {
                let (owner, _) = Identity::read(&io).await?;
                // A rehearsal has its own cluster id, so only the store's id is compared.
                owner.check(&owner.cluster_id, store_id)?;
                Ok(Outcome::Verified(owner, None))
            });
        } else if store_id.is_some() {
            self.spawn(env, |io| async move {
                let identity = Identity::expect(&io, &cluster_id, store_id).await?;
                let newest = access::binding_backup(&io, &identity).await?;
                Ok(Outcome::Verified(identity, newest))
            });
        } else if view.is_controller {
            self.spawn(env, |io| async move {
                let identity = Identity::initialize(&io, &cluster_id).await?;
                let newest = Backup::newest(&io, &backup::list(&io).await?).await?;
                Ok(Outcome::Initialized(identity, newest))
            });
        }
    }

    /// Starts the most urgent of storing the defaults, backing up, and watching for a restore.
    fn maintain(&mut self, env: &mut Env, view: ClusterView<'_>, identity: Identity) {
        let now = env.now.mono;
        // The controller also backs up once without a change, while `backed_up` is still zero.
        let needs_backup = self.backed_up < self.backup_needed
            || view.is_controller && self.backed_up < self.changed_at.max(1);

        if self.defaults != self.stored_defaults
            && let Some(defaults) = self.defaults.clone()
        {
            let node = view.node;
            self.spawn(env, |io| async move {
                identity.confirm(&io).await?;
                defaults.write(&io, identity.generation, node).await?;
                Ok(Outcome::StoredDefaults(defaults))
            });
        } else if needs_backup && self.backup_at <= now {
            self.back_up(env, view, identity);
        } else if view.shard == 0 && self.watch_at <= now {
            self.spawn(env, |io| async move {
                let Identity { cluster_id, store_id, .. } = identity;
                Identity::expect(&io, &cluster_id, Some(store_id)).await.map(Outcome::Identified)
            });
        }
    }

    /// Starts a backup of the metadata. The active controller also deletes the expired ones.
    fn back_up(&mut self, env: &mut Env, view: ClusterView<'_>, identity: Identity) {
        let ClusterView { is_controller, is_secret, .. } = view;
        let image = Arc::clone(view.image);
        let mut writer = self.writer.clone();
        let retention_ms = env.settings.backup_retention_ms;
        let may_expire = is_controller && !env.is_expiry_paused;

        self.spawn(env, |io| async move {
            let owner =
                Identity::expect(&io, &identity.cluster_id, Some(identity.store_id)).await?;
            if owner != identity {
                return Ok(Outcome::Identified(owner));
            }
            if let Some(newest) = writer.write(&io, identity.generation, &image, is_secret).await? {
                return Ok(Outcome::Overtaken(newest));
            }

            let expired = if may_expire { writer.expire(&io, retention_ms).await } else { Ok(()) };
            let deletions = Deletion::all(&image).collect();
            Ok(Outcome::BackedUp(BackedUp { offset: image.offset(), deletions, writer, expired }))
        });
    }

    fn spawn<F: Future<Output = Result<Outcome>> + Send + 'static>(
        &mut self,
        env: &mut Env,
        task: impl FnOnce(Io) -> F,
    ) {
        self.is_busy = true;
        env.spawn(task, |result| Output::Control(Box::new(result)));
    }

    /// Sweeps a partition once the requests that are now in flight have ended.
    pub(crate) fn sweep_later(&mut self, env: &Env, prefix: Prefix) {
        self.cleanup.sweep_at(env.now.mono.plus_ms(env.settings.sweep_delay_ms), prefix);
    }

    /// Handles a partition's finding that the store has a later generation.
    pub(crate) fn on_later_generation(&mut self) {
        if self.is_writable() {
            self.check_again();
        }
    }

    /// Applies the result of the shard's task, and schedules the next watch or a retry.
    pub(crate) fn on_done(
        &mut self,
        env: &mut Env,
        view: ClusterView<'_>,
        result: Result<Outcome>,
    ) {
        self.is_busy = false;
        self.follow_metadata(view.image);

        match result.and_then(|outcome| self.apply(env, view, outcome)) {
            Ok(()) => {
                self.failures = 0;
                self.watch_at =
                    env.now.mono.plus_ms(env.settings.task_interval_ms.max(WATCH_MS_MIN));
            }
            Err(error) => {
                if error.kind == ErrorKind::Replaced {
                    self.check_again();
                    self.access = Access::Replaced;
                }
                self.retry_at = env.on_failure(None, &mut self.failures, error);
            }
        }
    }

    /// Applies a task's result. Backups are compared here and not in the task, because the
    /// metadata may have caught up while they were read.
    fn apply(&mut self, env: &mut Env, view: ClusterView<'_>, outcome: Outcome) -> Result<()> {
        match outcome {
            Outcome::Initialized(identity, newest) if self.store_id.is_none() => {
                let newest = newest.filter(|backup| !access::supersedes(view.image, backup));
                access::check_history(view.image, newest.as_ref())?;
                let id = identity.store_id.to_string();
                env.events.push_back(Event::Configure(tier::STORE_ID.to_owned(), Some(id)));
                // If the change is lost, the next check repeats this task.
                self.retry_at = env.now.mono.plus_ms(1);
            }
            Outcome::Verified(identity, newest) if self.store_id == Some(identity.store_id) => {
                return self.on_verified(env, view, identity, newest.as_ref());
            }
            Outcome::Probed if self.access == Access::Included => self.access = Access::Writable,
            Outcome::Identified(owner) if self.identity.as_ref() != Some(&owner) => {
                self.check_again();
            }
            Outcome::Overtaken(newest) if !newest.is_included_in(view.image) => self.check_again(),
            Outcome::StoredDefaults(defaults) if self.is_writable() => {
                self.stored_defaults = Some(defaults);
            }
            Outcome::BackedUp(BackedUp { offset, deletions, writer, expired })
                if self.is_writable() =>
            {
                self.backed_up = offset;
                self.writer = writer;
                // A burst of changes shares the next backup.
                self.backup_at = env.now.mono.plus_ms(env.settings.check_interval_ms() / 2);
                self.cleanup.set_deletions(deletions);
                if let Err(error) = expired {
                    env.events.push_back(Event::Problem(None, error.message));
                }
            }
            // The result changes nothing, or the shard has started over meanwhile.
            Outcome::Initialized(..)
            | Outcome::Verified(..)
            | Outcome::Probed
            | Outcome::Identified(_)
            | Outcome::Overtaken(_)
            | Outcome::StoredDefaults(_)
            | Outcome::BackedUp(_) => {}
        }
        Ok(())
    }

    /// Decides the shard's access from the store's `newest` backup. If the operator has superseded
    /// that backup, the controller first begins a new generation.
    fn on_verified(
        &mut self,
        env: &mut Env,
        view: ClusterView<'_>,
        identity: Identity,
        newest: Option<&Backup>,
    ) -> Result<()> {
        self.identity = Some(identity.clone());
        self.access = Access::Unchecked;

        let superseded = newest.filter(|backup| access::supersedes(view.image, backup));
        if self.is_rehearsal(view.image) {
            self.access = Access::Rehearsal;
            let message = "this node serves a rehearsal, and writes nothing to the store";
            env.events.push_back(Event::Problem(None, message.to_owned()));
        } else if view.is_controller
            && let Some(Backup { id, .. }) = superseded
        {
            let message = format!("the cluster continues without the changes in backup {id}");
            env.events.push_back(Event::Problem(None, message));
            self.spawn(env, |io| async move {
                identity.begin_generation(&io).await.map(Outcome::Identified)
            });
        } else {
            access::check_history(view.image, newest)?;
            self.access = Access::Included;
        }
        Ok(())
    }
}
