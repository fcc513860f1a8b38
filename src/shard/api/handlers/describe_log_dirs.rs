//! DescribeLogDirs, versions 1 to 5: reports partition sizes and disk space per log directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_net::ErrorCode;
use millrace_net::messages::describe_log_dirs::{
    DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};
use millrace_wire::WireError;

use crate::setup::LogDir;
use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Item, Place};
use crate::shard::context::{DiskSpace, OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::network::Request;

/// The partition sizes collected so far.
#[derive(Debug)]
pub(crate) struct Sizes {
    dirs: Vec<LogDir>,
    /// The indexes of the log directories that are in use.
    used: BTreeSet<usize>,
    space: Vec<Option<DiskSpace>>,
    /// The requested partitions, indexed by [`Item::place`].
    requested: Vec<(Arc<str>, i32)>,
    /// The size in bytes of each partition, grouped by log directory and topic.
    found: BTreeMap<(usize, Arc<str>), BTreeMap<i32, i64>>,
}

impl Handler<'_> {
    /// Queries the owning shard of each requested partition that exists.
    pub(crate) fn handle_describe_log_dirs(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DescribeLogDirsRequest = request.decode()?;
        let meant = body.topics.map(|topics| {
            let each = topics.into_iter();
            let pairs =
                each.flat_map(|it| it.partitions.into_iter().map(move |p| (it.topic.clone(), p)));
            pairs.collect::<BTreeSet<(String, i32)>>()
        });
        let mut requested = Vec::new();
        let mut items = Vec::new();
        let mut add = |topic: &millrace_replication::image::Topic, index: i32| {
            let partition = PartitionId { topic: topic.id, index };
            if !self.network.is_wanted(self.cx, request.to.client, partition) {
                return;
            }
            items.push(Item {
                partition,
                request: OwnerRequest::Size,
                place: (requested.len(), 0),
            });
            requested.push((Arc::clone(&topic.name), index));
        };
        match meant {
            None => {
                for topic in self.cx.image.topics() {
                    topic.partitions().for_each(|partition| add(topic, partition.index));
                }
            }
            Some(pairs) => {
                for (name, index) in pairs {
                    let topic = self.cx.image.topic(&name);
                    if let Some(topic) = topic.filter(|it| it.partition(index).is_some()) {
                        add(topic, index);
                    }
                }
            }
        }
        let sizes = Sizes {
            dirs: self.cx.setup.log_dirs.clone(),
            used: self.cx.used_log_dirs().collect(),
            space: self.cx.disk_space.clone(),
            requested,
            found: BTreeMap::new(),
        };
        self.gather(&request.to, Gathered::Sizes(sizes), items);
        Ok(())
    }
}

impl Place for Sizes {
    fn place(&mut self, (requested, _): (usize, usize), response: OwnerResponse) {
        // A partition that was deleted in the meantime is omitted.
        let OwnerResponse::Size(Ok(size)) = response else { return };
        let Some(dir) = self.dirs.iter().position(|dir| dir.name == size.log_dir) else { return };
        let (topic, index) = &self.requested[requested];
        let bytes = i64::try_from(size.bytes).unwrap_or(i64::MAX);
        self.found.entry((dir, Arc::clone(topic))).or_default().insert(*index, bytes);
    }
}

impl Sizes {
    pub(crate) fn response(&self) -> DescribeLogDirsResponse {
        let results = self.dirs.iter().enumerate().map(|(index, dir)| {
            let topics = self.found.iter().filter(|((dir, _), _)| *dir == index);
            let space = self.space.get(index).copied().flatten();
            let bytes = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
            if !self.used.contains(&index) {
                return DescribeLogDirsResult {
                    error_code: ErrorCode::KafkaStorageError.code(),
                    log_dir: dir.name.clone(),
                    total_bytes: -1,
                    usable_bytes: -1,
                    ..DescribeLogDirsResult::default()
                };
            }
            DescribeLogDirsResult {
                log_dir: dir.name.clone(),
                topics: topics.map(|((_, name), sizes)| topic(name, sizes)).collect(),
                total_bytes: space.map_or(-1, |space| bytes(space.bytes_total)),
                usable_bytes: space.map_or(-1, |space| bytes(space.bytes_usable)),
                ..DescribeLogDirsResult::default()
            }
        });
        DescribeLogDirsResponse { results: results.collect(), ..Default::default() }
    }
}

fn topic(name: &str, sizes: &BTreeMap<i32, i64>) -> DescribeLogDirsTopic {
    let partitions = sizes.iter().map(|(index, bytes)| DescribeLogDirsPartition {
        partition_index: *index,
        partition_size: *bytes,
        offset_lag: 0,
        is_future_key: false,
    });
    DescribeLogDirsTopic { name: name.to_owned(), partitions: partitions.collect() }
}
