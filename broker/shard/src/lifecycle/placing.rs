//! Acts on the partitions' locations at startup. It gives new log directories ids, logs what is
//! offline, and aborts if the metadata log cannot belong to these directories.

use bytes::Bytes;
use millrace_engine::partition_metadata::{
    META_PROPERTIES_FILE, MetaProperties, write_meta_properties,
};
use millrace_engine::{Offset, OtherReplicas};
use millrace_logging::target;
use millrace_replication::controller::ELR_VERSION;
use millrace_replication::controller::tier::any_tiered_topic;
use millrace_replication::{BrokerId, Image, directory};
use millrace_wire::Uuid;
use tracing::{error, warn};

use crate::context::{PartitionId, other_replicas};
use crate::lifecycle::Supervisor;
use crate::lifecycle::locations::{self, Duplicate, Locations, Rules, Source};
use crate::lifecycle::prepare::PropertiesFile;
use crate::metadata::Registration;

/// The most partitions that one log line names.
const NAMED_MAX: usize = 5;

/// The partition directories conflict with each other or with the metadata.
#[derive(Debug, thiserror::Error)]
pub(super) enum PlacementError {
    #[error(
        "{first} and {second} are the same partition, and only one can be served; move the older \
         one away (millrace log verify shows where each ends) and restart"
    )]
    Duplicate { first: String, second: String },
    #[error(
        "{metadata} does not know {partition}, so it is outdated or belongs to another cluster; restore the \
         metadata log that belongs to these log directories, and restart"
    )]
    OutdatedMetadata { metadata: String, partition: String },
    #[error("topic {0} is tiered, so this node needs millrace.tier.url")]
    NoObjectStore(String),
}

impl Supervisor<'_> {
    /// Locates the partitions and returns the files that format new log directories.
    ///
    /// An empty directory may be the mount point of a missing disk, which would hide anything
    /// written there when it returns. While partitions are offline, a new directory is therefore
    /// used only if a filesystem is mounted on it.
    pub(super) fn place_partitions(
        &mut self,
        image: &Image,
    ) -> Result<Vec<PropertiesFile>, PlacementError> {
        self.check_strays()?;
        if self.cx.setup.tier.is_none()
            && let Some(topic) = any_tiered_topic(image)
        {
            return Err(PlacementError::NoObjectStore(topic.to_owned()));
        }

        self.resolve_kafka_duplicates(image);
        let has_lost_records = self.find_missing_directories(image);

        let dirs = 0..self.cx.setup.log_dirs.len();
        let stored_ids: Vec<Option<Uuid>> = dirs.map(|dir| self.directory_id(dir)).collect();
        let (mut ids, mut unused) = self.assign_directory_ids(&stored_ids);
        let mut locations = self.find_locations(image, &ids)?;

        // If no partition is offline, no disk is missing, so the empty directories can be used too.
        if locations.offline.is_empty() && !unused.is_empty() {
            for dir in unused.drain(..) {
                ids[dir] = Some(self.cx.random.uuid());
            }
            locations = self.find_locations(image, &ids).unwrap_or(locations);
        }

        self.report_offline(&locations, &unused);
        self.report_unclean_dirs(&stored_ids);
        let (metadata, files) = self.plan_properties(&stored_ids, &ids);
        self.lifecycle.registration = Registration {
            log_dirs: ids.iter().flatten().copied().collect(),
            metadata,
            assigned: locations.assigned,
            // A broker that has lost records registers as if it had crashed, so that it is not
            // elected leader without them.
            previous_epoch: if has_lost_records {
                -1
            } else {
                self.lifecycle.start.on_disk.stopped_epoch()
            },
        };

        let on_disk = &mut self.lifecycle.start.on_disk;
        on_disk.locations = locations.by_partition;
        on_disk.has_new_disks =
            locations::are_all_new(image, BrokerId(self.cx.setup.node_id), &ids);
        on_disk.directory_ids = ids;
        Ok(files)
    }

    /// Returns the id of each log directory, with new ids for those that are safe to use. The second
    /// result lists the usable directories that may be the mount point of a missing disk.
    fn assign_directory_ids(
        &mut self,
        stored_ids: &[Option<Uuid>],
    ) -> (Vec<Option<Uuid>>, Vec<usize>) {
        let start = &self.lifecycle.start;
        let mut ids = Vec::with_capacity(stored_ids.len());
        let mut unused = Vec::new();

        // A new or wiped node needs a log directory even if its metadata log is not in one.
        let needs_first_dir = self.cx.metadata_dir >= stored_ids.len()
            && !start.scans[self.cx.metadata_dir].has_metadata_log
            && stored_ids.iter().all(Option::is_none);

        for (dir, stored_id) in stored_ids.iter().enumerate() {
            let is_metadata_dir = self.cx.metadata_dir == dir;
            let is_ours = start.scans[dir].properties.is_some()
                || is_metadata_dir
                || (dir == 0 && needs_first_dir)
                || start.partition_dirs.values().any(|dirs| dirs.contains(&dir));
            let is_usable = start.scans[dir].failure.is_none();
            let is_used = is_usable && (is_ours || self.cx.setup.log_dirs[dir].is_mount);

            let mut id = *stored_id;
            if id.is_none() && is_metadata_dir {
                id = start.planned_id;
            }
            if id.is_none() && is_used {
                id = Some(self.cx.random.uuid());
            }
            ids.push(id);

            if is_usable && !is_used {
                unused.push(dir);
            }
        }
        (ids, unused)
    }

    /// Finds partitions that had a directory and now have none: it was removed, or a file or a
    /// broken link has its name. Such a partition is not created empty unless another replica can
    /// refill it. It stays assigned to its log directory, where its log fails to open and reports
    /// why. Returns true if there is any.
    fn find_missing_directories(&mut self, image: &Image) -> bool {
        let node = BrokerId(self.cx.setup.node_id);
        let mut has_missing = false;
        for (topic, partition) in image
            .topics()
            .flat_map(|topic| topic.partitions().map(move |partition| (topic, partition)))
        {
            let start = &mut self.lifecycle.start;
            let id = PartitionId { topic: topic.id, index: partition.index };
            if !partition.replicas.contains(&node) || start.partition_dirs.contains_key(&id) {
                continue;
            }
            if start.moved_away.contains(&id) {
                has_missing = true;
                continue;
            }

            let name = format!("{}-{}", topic.name, partition.index);
            let usable =
                || (0..start.on_disk.names.len()).filter(|dir| start.scans[*dir].failure.is_none());
            let dir_with_file = usable().find(|dir| {
                start.on_disk.names[*dir].contains(&name)
                    && !start.strays.iter().any(|(other, stray)| other == dir && *stray == name)
            });
            let dir_with_records = usable().find(|dir| {
                start.on_disk.opening(*dir, &name, &topic.name, id).expected_end() > Offset(0)
            });
            let Some(dir) = dir_with_file.or(dir_with_records) else { continue };

            has_missing = true;
            let is_copied = other_replicas(partition, node) == OtherReplicas::Complete;
            if dir_with_file.is_some() || !is_copied {
                start.partition_dirs.insert(id, vec![dir]);
            }

            let path = self.cx.setup.log_dirs[dir].path.join(&name);
            let path = path.display();
            if dir_with_file.is_some() {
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
        has_missing
    }

    /// Returns a directory's id, if it has one and is usable.
    pub(crate) fn directory_id(&self, dir: usize) -> Option<Uuid> {
        let scan = &self.lifecycle.start.scans[dir];
        if scan.failure.is_some() {
            return None;
        }
        scan.properties.as_ref()?.directory_id
    }

    fn find_locations(
        &self,
        image: &Image,
        ids: &[Option<Uuid>],
    ) -> Result<Locations, PlacementError> {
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
            availability: self.cx.log_dir_availability(image),
            moved_away: start.moved_away.clone(),
        };

        locations::find(image, node, ids, &start.partition_dirs, &rules).map_err(
            |Duplicate { directory, dirs: [first, second] }| {
                let path = |dir: usize| self.cx.setup.log_dirs[dir].path.join(&directory);
                PlacementError::Duplicate {
                    first: path(first).display().to_string(),
                    second: path(second).display().to_string(),
                }
            },
        )
    }

    /// Checks that the metadata is at least as new as the last process that used the directories,
    /// because partitions that it does not list are renamed as strays.
    fn check_strays(&self) -> Result<(), PlacementError> {
        if self.metadata.has_member() && self.cx.setup.controller_role().is_none() {
            // The controllers' metadata is authoritative. A configured voter's may have been reset.
            return Ok(());
        }

        let start = &self.lifecycle.start;
        let Some((dir, directory)) = start.strays.first() else { return Ok(()) };
        let node = BrokerId(self.cx.setup.node_id);
        let registered = start.image.as_ref().and_then(|image| image.broker(node));
        let is_after_registration =
            |epoch: i64| registered.is_none_or(|broker| broker.epoch < epoch);
        let newest =
            start.strays.iter().filter_map(|(dir, _)| start.on_disk.newest_epoch(*dir)).max();
        // The metadata is recent enough if it has the last registration that the directories show.
        if registered.is_some() && !newest.is_some_and(is_after_registration) {
            return Ok(());
        }

        let metadata = self.cx.metadata_directory();
        Err(PlacementError::OutdatedMetadata {
            metadata: metadata.display().to_string(),
            partition: self.cx.setup.log_dirs[*dir].path.join(directory).display().to_string(),
        })
    }

    /// Logs which log directories need recovery, before it begins: it may take a while.
    fn report_unclean_dirs(&mut self, ids: &[Option<Uuid>]) {
        for (dir, id) in ids.iter().enumerate() {
            let start = &self.lifecycle.start;
            let count = start.partition_dirs.values().filter(|dirs| dirs.contains(&dir)).count();
            let was_served = count > 0 || start.on_disk.newest_epoch(dir).is_some();
            if id.is_some() && was_served && start.on_disk.clean[dir].is_none() {
                let path = self.cx.setup.log_dirs[dir].path.display();
                warn!(
                    target: target::STORAGE,
                    "{path}: the last shutdown was not clean; recovering {count} partitions"
                );
            }
        }
    }

    /// Logs the offline directories and partitions, with a remedy.
    fn report_offline(&mut self, locations: &Locations, unused: &[usize]) {
        let failed = self.lifecycle.start.scans.iter().enumerate().filter_map(|(dir, scan)| {
            let failure = scan.failure.as_ref()?;
            Some(format!("{}: {failure}; it is offline", self.cx.setup.dir(dir).path.display()))
        });
        let failures: Vec<String> = failed.collect();
        for failure in &failures {
            error!(target: target::STORAGE, "{failure}");
        }
        self.cx.counters.log_dirs_offline.set(locations.offline.len().max(failures.len()) as u64);
        self.lifecycle.missing_dirs = locations.offline.keys().copied().collect();

        for (id, partitions) in &locations.offline {
            let cause = if *id == directory::LOST {
                "a log directory is missing".to_owned()
            } else {
                format!("the log directory with directory.id {id} is missing")
            };
            let named = partitions.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
            let more = if partitions.len() > NAMED_MAX { ", …" } else { "" };
            error!(
                target: target::STORAGE,
                "{cause}: {} partitions are offline ({named}{more}); check that its disk is \
                 mounted and that it is in log.dirs, then restart",
                partitions.len()
            );
        }

        for dir in unused {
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

    /// Returns the id of the metadata directory, and a `meta.properties` for each directory that
    /// has just received an id, including a separate metadata directory.
    fn plan_properties(
        &mut self,
        stored_ids: &[Option<Uuid>],
        ids: &[Option<Uuid>],
    ) -> (Uuid, Vec<PropertiesFile>) {
        let has_stored_cluster_id =
            self.lifecycle.start.scans.iter().any(|dir| dir.properties.is_some());
        let mut unwritten: Vec<(usize, Uuid)> = Vec::new();
        for (dir, id) in ids.iter().enumerate() {
            if let Some(id) = id
                && stored_ids[dir].is_none()
            {
                unwritten.push((dir, *id));
            }
        }

        let metadata_dir = self.cx.metadata_dir;
        let existing_id =
            ids.get(metadata_dir).copied().flatten().or_else(|| self.directory_id(metadata_dir));
        let planned = self.lifecycle.start.planned_id;
        let metadata_id = existing_id.or(planned).unwrap_or_else(|| self.cx.random.uuid());
        if existing_id.is_none() {
            unwritten.push((metadata_dir, metadata_id));
        }

        let files = unwritten.into_iter().map(|(dir, id)| PropertiesFile {
            dir,
            path: self.cx.setup.dir(dir).path.join(META_PROPERTIES_FILE),
            content: Bytes::from(write_meta_properties(&self.properties(id))),
            may_postpone: has_stored_cluster_id,
        });
        (metadata_id, files.collect())
    }
}
