//! Acts on the partitions' locations at startup. It formats new log directories, logs what is
//! offline, and aborts if the metadata log cannot belong to these directories.

use bytes::Bytes;
use millrace_engine::partition_metadata::{
    META_PROPERTIES_FILE, MetaProperties, write_meta_properties,
};
use millrace_engine::{Offset, OtherReplicas};
use millrace_io::Op;
use millrace_replication::controller::ELR_VERSION;
use millrace_replication::controller::tier::any_tiered_topic;
use millrace_replication::{BrokerId, Image, directory};
use millrace_wire::Uuid;
use tracing::{error, warn};

use crate::config::cordon::cordoned;
use crate::logging::target;
use crate::shard::context::{PartitionId, other_replicas};
use crate::shard::lifecycle::Supervisor;
use crate::shard::lifecycle::locations::{self, Duplicate, Locations, Rules, Source};
use crate::shard::lifecycle::postponed::Job;
use crate::shard::lifecycle::start::What;
use crate::shard::metadata::Registration;

/// The most partitions that one log line names.
const NAMED_MAX: usize = 5;

impl Supervisor<'_> {
    /// Locates the partitions and starts using new log directories.
    ///
    /// An empty directory may be the mount point of a missing disk, which would hide anything
    /// written there when it returns. While partitions are offline, a new directory is therefore
    /// used only if a filesystem is mounted on it.
    pub(super) fn place_partitions(&mut self) {
        if let Err(reason) = self.check_strays() {
            return self.cx.fail(reason);
        }
        let Some(image) = self.lifecycle.start.image.clone() else { return };
        if let Some(topic) = any_tiered_topic(&image).filter(|_| self.cx.setup.tier.is_none()) {
            return self
                .cx
                .fail(format!("topic {topic} is tiered, so this node needs millrace.tier.url"));
        }
        self.resolve_kafka_duplicates(&image);
        let has_lost_records = self.find_missing_directories(&image);
        let count = self.cx.setup.log_dirs.len();
        let known: Vec<Option<Uuid>> = (0..count).map(|dir| self.directory_id(dir)).collect();
        let (mut ids, mut left) = (Vec::with_capacity(count), Vec::new());
        for (dir, known) in known.iter().enumerate() {
            let start = &self.lifecycle.start;
            let is_ours = start.found[dir].properties.is_some()
                || self.cx.metadata_dir == dir
                || start.places.values().flatten().any(|place| *place == dir);
            let is_usable = start.found[dir].failure.is_none();
            let is_taken = is_usable && (is_ours || self.cx.setup.log_dirs[dir].is_mount);
            let planned = start.planned_id.filter(|_| self.cx.metadata_dir == dir);
            let known = known.or(planned);
            ids.push(known.or_else(|| is_taken.then(|| self.cx.random.uuid())));
            if is_usable && !is_taken {
                left.push(dir);
            }
        }
        let locations = match self.find_locations(&image, &ids) {
            Ok(locations) => locations,
            Err(reason) => return self.cx.fail(reason),
        };
        let locations = if locations.offline.is_empty() && !left.is_empty() {
            for dir in left.drain(..) {
                ids[dir] = Some(self.cx.random.uuid());
            }
            self.find_locations(&image, &ids).unwrap_or(locations)
        } else {
            locations
        };
        self.report_offline(&locations, &left);
        self.report_unclean_dirs(&known);
        let metadata = self.write_properties(&known, &ids);
        self.lifecycle.registration = Registration {
            log_dirs: ids.iter().flatten().copied().collect(),
            metadata,
            assigned: locations.assigned,
            // A broker that has lost records registers as if it had crashed, so that it is not
            // elected leader without them.
            previous_epoch: if has_lost_records {
                -1
            } else {
                self.lifecycle.start.known.stopped_epoch()
            },
        };
        let known = &mut self.lifecycle.start.known;
        known.locations = locations.by_partition;
        known.has_new_disks = locations::are_all_new(&image, BrokerId(self.cx.setup.node_id), &ids);
        known.directory_ids = ids;
    }

    /// Finds partitions that had a directory and now have none: it was removed, or a file or a
    /// broken link has its name. Such a partition is not created empty unless another replica can
    /// refill it. It stays assigned to its log directory, where its log fails to open and reports
    /// why. Returns true if there is any.
    fn find_missing_directories(&mut self, image: &Image) -> bool {
        let node = BrokerId(self.cx.setup.node_id);
        let mut is_any = false;
        for (topic, partition) in
            image.topics().flat_map(|topic| topic.partitions().map(move |it| (topic, it)))
        {
            let start = &mut self.lifecycle.start;
            let id = PartitionId { topic: topic.id, index: partition.index };
            if !partition.replicas.contains(&node) || start.places.contains_key(&id) {
                continue;
            }
            if start.moved_away.contains(&id) {
                is_any = true;
                continue;
            }
            let name = format!("{}-{}", topic.name, partition.index);
            let usable =
                || (0..start.known.names.len()).filter(|dir| start.found[*dir].failure.is_none());
            let blocked = usable().find(|dir| {
                start.known.names[*dir].contains(&name)
                    && !start.strays.iter().any(|(other, stray)| other == dir && *stray == name)
            });
            let former = usable().find(|dir| {
                start.known.opening(*dir, &name, (&topic.name, id)).expected_end() > Offset(0)
            });
            let Some(dir) = blocked.or(former) else { continue };
            is_any = true;
            let is_copied = other_replicas(partition, node) == OtherReplicas::Complete;
            if blocked.is_some() || !is_copied {
                start.places.insert(id, vec![dir]);
            }
            let path = self.cx.setup.log_dirs[dir].path.join(&name);
            let path = path.display();
            if blocked.is_some() {
                error!(
                    target: target::STORAGE,
                    "{path} is a broken link or a file, not a directory; the partition is \
                     offline. Mount the disk that it links to, or restore the directory, and \
                     restart"
                );
            } else if is_copied {
                warn!(
                    target: target::STORAGE,
                    "{path} is missing; it is copied again from another replica"
                );
            }
        }
        is_any
    }

    /// Returns a directory's id, if it has one and is usable.
    pub(crate) fn directory_id(&self, dir: usize) -> Option<Uuid> {
        let found = &self.lifecycle.start.found[dir];
        let properties = found.properties.as_ref().filter(|_| found.failure.is_none());
        properties?.directory_id
    }

    fn find_locations(&self, image: &Image, ids: &[Option<Uuid>]) -> Result<Locations, String> {
        let node = BrokerId(self.cx.setup.node_id);
        // Apache Kafka's controller would elect the last leader even with an empty log.
        let elects_by_logs =
            self.cx.setup.manages_own_quorum() && image.feature_level(ELR_VERSION) > 0;
        let needed = if elects_by_logs && locations::are_all_new(image, node, ids) {
            Source::AnyReplica
        } else {
            Source::CompleteReplica
        };
        let start = &self.lifecycle.start;
        let rules = Rules {
            needed,
            cordoned: cordoned(&self.cx.setup, image),
            moved_away: start.moved_away.clone(),
        };
        locations::find(image, node, ids, &start.places, &rules).map_err(
            |Duplicate { directory, dirs: [first, second] }| {
                let path = |dir: usize| self.cx.setup.log_dirs[dir].path.join(&directory);
                format!(
                    "{} and {} are the same partition, and only one can be served; move the older \
                     one away (millrace log verify shows where each ends) and restart",
                    path(first).display(),
                    path(second).display(),
                )
            },
        )
    }

    /// Checks that the metadata is at least as new as the last process that used the directories,
    /// because partitions that it does not list are renamed as strays.
    fn check_strays(&self) -> Result<(), String> {
        if self.metadata.has_member() && self.cx.setup.controller_role().is_none() {
            // The controllers' metadata is authoritative. A configured voter's may have been reset.
            return Ok(());
        }
        let start = &self.lifecycle.start;
        let Some((dir, directory)) = start.strays.first() else { return Ok(()) };
        let node = BrokerId(self.cx.setup.node_id);
        let registered = start.image.as_ref().and_then(|image| image.broker(node));
        let is_newer = |epoch: i64| registered.is_none_or(|broker| broker.epoch < epoch);
        let newest =
            start.strays.iter().filter_map(|(dir, _)| start.known.newest_epoch(*dir)).max();
        if registered.is_some() && !newest.is_some_and(is_newer) {
            return Ok(());
        }
        let metadata = self.cx.metadata_directory();
        Err(format!(
            "{} does not know {}, so it is outdated or belongs to another cluster; restore the \
             metadata log that belongs to these log directories, and restart",
            metadata.display(),
            self.cx.setup.log_dirs[*dir].path.join(directory).display(),
        ))
    }

    /// Logs which log directories need recovery, before it begins: it may take a while.
    fn report_unclean_dirs(&mut self, ids: &[Option<Uuid>]) {
        for (dir, id) in ids.iter().enumerate() {
            let start = &self.lifecycle.start;
            let count = start.places.values().filter(|dirs| dirs.contains(&dir)).count();
            let was_served = count > 0 || start.known.newest_epoch(dir).is_some();
            if id.is_some() && was_served && start.known.clean[dir].is_none() {
                let path = self.cx.setup.log_dirs[dir].path.display();
                warn!(
                    target: target::STORAGE,
                    "{path}: the last shutdown was not clean; recovering {count} partitions"
                );
            }
        }
    }

    /// Logs the offline directories and partitions, with a remedy.
    fn report_offline(&mut self, locations: &Locations, left: &[usize]) {
        let failed = self.lifecycle.start.found.iter().enumerate().filter_map(|(dir, found)| {
            let failure = found.failure.as_ref()?;
            Some(format!("{}: {failure}; it is offline", self.cx.setup.dir(dir).path.display()))
        });
        let failures: Vec<String> = failed.collect();
        for failure in &failures {
            error!(target: target::STORAGE, "{failure}");
        }
        self.cx.counters.log_dirs_offline.set(locations.offline.len().max(failures.len()) as u64);
        for (id, partitions) in &locations.offline {
            let which = if *id == directory::LOST {
                "a log directory is missing".to_owned()
            } else {
                format!("the log directory with directory.id {id} is missing")
            };
            let named = partitions.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
            let more = if partitions.len() > NAMED_MAX { ", …" } else { "" };
            error!(
                target: target::STORAGE,
                "{which}: {} partitions are offline ({named}{more}); check that its disk is \
                 mounted and that it is in log.dirs, then restart",
                partitions.len()
            );
        }
        for dir in left {
            warn!(
                target: target::STORAGE,
                "{}: the directory is not used because it is empty and may be the mount point of \
                 the missing disk",
                self.cx.setup.log_dirs[*dir].path.display()
            );
        }
    }

    pub(super) fn properties(&self, id: Uuid) -> MetaProperties {
        let cluster_id = self.cx.cluster_id.to_string();
        MetaProperties { cluster_id, node_id: self.cx.setup.node_id, directory_id: Some(id) }
    }

    /// Persists this node's identity before it accepts a record or casts a vote, because the next
    /// process must have the same identity.
    pub(super) fn mark_metadata_dir(&mut self) {
        let (dir, id) = (self.cx.metadata_dir, self.plan_directory_id());
        let path = self.cx.setup.dir(dir).path.join(META_PROPERTIES_FILE);
        if let Some(failure) = &self.lifecycle.start.found[dir].failure {
            return self.cx.fail(format!("{}: {failure}", path.display()));
        }
        let properties = self.properties(id);
        let content = Bytes::from(write_meta_properties(&properties));
        self.lifecycle.start.found[dir].properties = Some(properties);
        self.start_op(What::Directory, dir, |token| Op::WriteWhole { token, path, content });
    }

    /// Writes `meta.properties` to each directory that has just received an id, including a
    /// separate metadata directory. Returns the id of the metadata directory.
    fn write_properties(&mut self, known: &[Option<Uuid>], ids: &[Option<Uuid>]) -> Uuid {
        let is_known = self.lifecycle.start.found.iter().any(|dir| dir.properties.is_some());
        let mut fresh: Vec<(usize, Uuid)> = Vec::new();
        for (dir, id) in ids.iter().enumerate() {
            fresh.extend(id.filter(|_| known[dir].is_none()).map(|id| (dir, id)));
        }
        let metadata = self.cx.metadata_dir;
        let found = ids.get(metadata).copied().flatten().or_else(|| self.directory_id(metadata));
        let planned = self.lifecycle.start.planned_id;
        let metadata_id = found.or(planned).unwrap_or_else(|| self.cx.random.uuid());
        if found.is_none() {
            fresh.push((metadata, metadata_id));
        }
        for (dir, id) in fresh {
            let path = self.cx.setup.dir(dir).path.join(META_PROPERTIES_FILE);
            let content = Bytes::from(write_meta_properties(&self.properties(id)));
            let job = Job::Properties { path: path.clone(), content: content.clone() };
            let write = |token| Op::WriteWhole { token, path, content };
            let seq = self.start_op(What::Directory, dir, write);
            if is_known {
                self.lifecycle.start.deferrable.insert(seq, job);
            }
        }
        metadata_id
    }
}
