//! Finds the entries of a partition that cannot be read, and notices when they can again.
//!
//! A failed read makes an offset a suspect, and so does an object that a listing lacks. Suspects
//! are read again at intervals, so an alert lasts as long as the damage, with or without consumers.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_engine::{Log, Offset};
use millrace_io::{Mono, StoreErrorKind};
use millrace_wire::PartitionId;

use crate::format::{Entry, Manifest, ObjectId};
use crate::service::Env;
use crate::task::Io;
use crate::{Error, Result, Settings, manifest, read};

/// The most suspects from failed reads. Further damage shows once these are repaired.
const SUSPECTS_MAX: usize = 4;

pub(crate) struct Audit {
    suspects: BTreeSet<Offset>,
    /// The entries that are known to be missing, corrupt or lost.
    damaged: Vec<ObjectId>,
    /// The number of checks in a row that could not read a suspect.
    failures: u32,
    not_before: Mono,
    /// When a leader next compares the manifest with a listing.
    list_at: Mono,
}

/// The result of one check.
pub(crate) struct Report {
    /// Whether the store has another manifest than the replica.
    pub is_outdated: bool,
    unreadable: Vec<Unreadable>,
}

/// A suspect whose read has failed.
struct Unreadable {
    offset: Offset,
    entry: ObjectId,
    error: Error,
}

impl Audit {
    pub(super) fn new(env: &Env) -> Self {
        let interval_ms = env.settings.audit_interval_ms;
        let jitter_ms = env.tasks.random() % (interval_ms / 2 + 1);
        Self {
            suspects: BTreeSet::new(),
            damaged: Vec::new(),
            failures: 0,
            not_before: Mono(0),
            list_at: env.now.mono.plus_ms(interval_ms - jitter_ms),
        }
    }

    pub(super) const fn is_failing(&self) -> bool {
        self.failures > 0
    }

    /// Makes the next check read `offset`, unless there are enough suspects already.
    pub(crate) fn suspect(&mut self, offset: Offset) {
        if self.suspects.len() < SUSPECTS_MAX {
            self.suspects.insert(offset);
        }
    }

    /// Makes the leader's next comparison of the manifest with a listing due.
    pub(crate) const fn list_soon(&mut self) {
        self.list_at = Mono(0);
    }

    /// Replaces the findings by `entries`. An accepted loss is not read again.
    pub(super) fn on_damaged(&mut self, entries: &[Entry]) {
        self.damaged = entries.iter().map(|entry| entry.id).collect();
        let unreadable = entries.iter().filter(|entry| !entry.is_lost());
        self.suspects = unreadable.map(|entry| entry.end.plus(-1)).collect_tree();
    }

    /// Returns the start of the first damaged entry that the log still has, and can upload again.
    pub(super) fn replaceable(&self, manifest: &Manifest, log: &Log) -> Option<Offset> {
        let named = self.damaged.iter().filter(|id| manifest.names(**id));
        let starts = named.map(|id| id.base.max(manifest.start));
        starts.filter(|start| *start >= log.local_start_offset()).min()
    }

    /// Returns the check that is due, if any, and schedules the one after it.
    pub(super) fn next(
        &mut self,
        env: &Env,
        cached_manifest: &Arc<Manifest>,
        log: &Log,
        is_leader: bool,
    ) -> Option<Check> {
        let now = env.now.mono;
        let needs_listing = is_leader && self.list_at <= now && cached_manifest.version.is_some();
        let has_work = needs_listing || !self.suspects.is_empty() || self.is_failing();
        if now < self.not_before || !has_work {
            return None;
        }

        self.not_before = now.plus_ms(env.settings.pause_ms(self.failures, env.tasks.random()));
        if needs_listing {
            self.list_at = now.plus_ms(env.settings.audit_interval_ms);
        }
        Some(Check {
            settings: Arc::clone(&env.settings),
            cached_manifest: Arc::clone(cached_manifest),
            suspects: self.suspects.clone(),
            local_start: log.local_start_offset(),
            needs_listing,
        })
    }

    /// Replaces the findings by those of a check, and reports the first unreadable offset.
    pub(super) fn on_report(&mut self, env: &mut Env, key: PartitionId, report: Report) {
        self.suspects = report.unreadable.iter().map(|suspect| suspect.offset).collect_tree();
        let damaged = report.unreadable.iter().filter(|suspect| suspect.error.is_damage());
        self.damaged = damaged.map(|suspect| suspect.entry).collect();

        if let Some(Unreadable { offset, mut error, .. }) = report.unreadable.into_iter().next() {
            let remedy = if error.is_damage() { "; see `millrace tier repair`" } else { "" };
            error.message = format!("offset {offset} is unreadable in the store: {error}{remedy}");
            self.not_before = env.on_failure(Some(key), &mut self.failures, error);
        } else if self.failures > 0 {
            self.failures = 0;
            // Only some of the damaged entries were suspects.
            self.list_soon();
        }
    }
}

/// The input of one check.
pub(super) struct Check {
    settings: Arc<Settings>,
    cached_manifest: Arc<Manifest>,
    suspects: BTreeSet<Offset>,
    local_start: Offset,
    needs_listing: bool,
}

impl Check {
    /// Reads every suspect again. An unavailable store fails the check, and is not damage.
    pub(super) async fn run(mut self, io: &Io) -> Result<Report> {
        let prefix = self.cached_manifest.prefix;
        let manifest = manifest::load(io, prefix, &self.cached_manifest.pages).await?;
        if self.needs_listing {
            let keys = io.list(&prefix.to_string()).await?;
            let missing = find_missing(&manifest, &keys, self.local_start);
            self.suspects.extend(missing.iter().map(|entry| entry.end.plus(-1)));
            // An archived object is still listed, and lifecycle rules archive the oldest first.
            self.suspects.insert(manifest.start);
        }

        let mut unreadable = Vec::new();
        for &offset in self.suspects.range(manifest.start..) {
            let Some(entry) = manifest.entries_from(offset).next().copied() else { break };
            match read::chunk_at(io, &self.settings, prefix, entry, offset).await {
                Ok(_) => {}
                Err(error) if error.is(StoreErrorKind::Unavailable) => return Err(error),
                Err(error) => unreadable.push(Unreadable { offset, entry: entry.id, error }),
            }
        }
        Ok(Report { is_outdated: manifest.sequence != self.cached_manifest.sequence, unreadable })
    }
}

/// Returns the first entry whose records are not among `keys`, and the first such entry that a log
/// from `local_start` on can replace.
pub(super) fn find_missing(
    manifest: &Manifest,
    keys: &[String],
    local_start: Offset,
) -> Vec<Entry> {
    let keys = BTreeSet::from_iter(keys);
    let is_missing = |entry: &&Entry| {
        entry.check_gap(manifest.prefix).is_err()
            || entry.keys(manifest.prefix).any(|key| !keys.contains(&key))
    };

    let first = manifest.entries().find(is_missing);
    let mut local =
        manifest.entries().filter(|entry| entry.id.base.max(manifest.start) >= local_start);
    let replaceable = local.find(|entry| entry.is_lost() || is_missing(entry));
    first.into_iter().chain(replaceable).copied().collect()
}
