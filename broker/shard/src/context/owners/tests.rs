//! Tests that owners are even, and that they change only at startup.

use std::sync::Arc;

use millrace_replication::random::Random;
use millrace_replication::record::{PartitionRecord, RemoveTopicRecord, TopicRecord};
use millrace_replication::{ImageDraft, Record};

use super::*;

const NODE: BrokerId = BrokerId(1);
const LEADS: &[i32] = &[1, 2];
const FOLLOWS: &[i32] = &[2, 1];
const ELSEWHERE: &[i32] = &[2, 3];

struct Node {
    image: Arc<Image>,
    owners: Owners,
    shards: u16,
}

fn partition(topic: u128, index: i32, replicas: &[i32]) -> Record {
    let replicas: Vec<_> = replicas.iter().copied().map(BrokerId).collect();
    Record::Partition(PartitionRecord {
        partition_id: index,
        topic_id: Uuid(topic),
        leader: replicas[0],
        isr: replicas.clone(),
        replicas,
        removing_replicas: Vec::new(),
        adding_replicas: Vec::new(),
        leader_epoch: 0,
        partition_epoch: 0,
        directories: Vec::new(),
        leader_recovery_state: 0,
        eligible_leader_replicas: None,
        last_known_elr: None,
    })
}

impl Node {
    fn new(shards: u16) -> Self {
        let image = Arc::new(Image::empty());
        Self { owners: Owners::at_startup(&image, NODE, shards, std::iter::empty()), image, shards }
    }

    fn apply(&mut self, records: impl IntoIterator<Item = Record>) {
        let mut draft = ImageDraft::new(&self.image);
        for (offset, record) in (self.image.offset() + 1..).zip(records) {
            draft.replay(offset, &record).unwrap();
        }

        let (image, delta) = draft.finish();
        self.owners.apply(&delta, NODE);
        self.image = image;
    }

    fn create(&mut self, id: u128, partitions: &[&[i32]]) {
        let topic = Record::Topic(TopicRecord { name: format!("t{id}"), topic_id: Uuid(id) });
        let partitions =
            (0..).zip(partitions).map(|(index, replicas)| partition(id, index, replicas));
        self.apply(std::iter::once(topic).chain(partitions));
    }

    fn delete(&mut self, id: u128) {
        self.apply([RemoveTopicRecord { topic_id: Uuid(id) }.into()]);
    }

    fn restart(&mut self) {
        self.owners = Owners::at_startup(&self.image, NODE, self.shards, self.layout().into_iter());
    }

    fn layout(&self) -> BTreeMap<PartitionId, ShardId> {
        let ids = self.image.topics().flat_map(|topic| {
            let local = topic.partitions().filter(|partition| partition.replicas.contains(&NODE));
            local.map(|partition| PartitionId { topic: topic.id, index: partition.index })
        });
        ids.map(|id| (id, self.owners.get(id).unwrap())).collect()
    }

    /// Returns the largest difference between two shards in the number of selected partitions.
    fn spread(&self, select: impl Fn(Uuid, &Partition) -> bool) -> usize {
        let mut counts = vec![0; self.shards.into()];
        for (id, shard) in self.layout() {
            let partition = self.image.topic_by_id(id.topic).unwrap().partition(id.index).unwrap();
            counts[usize::from(shard.0)] += usize::from(select(id.topic, partition));
        }
        counts.iter().max().unwrap() - counts.iter().min().unwrap()
    }

    #[track_caller]
    fn assert_even(&self) {
        assert!(self.spread(|_, _| true) <= 1);
        assert!(self.spread(|_, partition| partition.leader == NODE) <= 2);
        for topic in self.image.topics() {
            assert!(self.spread(|id, _| id == topic.id) <= 1);
            assert!(self.spread(|id, partition| id == topic.id && partition.leader == NODE) <= 1);
        }
    }
}

#[test]
fn counts_are_even_after_creations_and_after_a_restart() {
    for seed in 0..60 {
        let mut random = Random::new(seed);
        let mut below = |limit: usize| random.u32() as usize % limit;
        let mut node = Node::new([2, 3, 8, 15][below(4)]);
        for id in 1..=12 {
            let count = [1, 1, 3, 7, 40][below(5)];
            let partitions: Vec<_> =
                (0..count).map(|_| [LEADS, FOLLOWS, ELSEWHERE][below(3)]).collect();
            node.create(id, &partitions);
        }
        node.assert_even();

        let before = node.layout();
        (1..=12).filter(|_| below(2) == 0).for_each(|id| node.delete(id));
        assert!(node.layout().iter().all(|(id, shard)| before[id] == *shard));

        node.restart();
        node.assert_even();
    }
}

#[test]
fn each_shard_leads_one_of_many_small_topics() {
    let mut node = Node::new(15);
    for (id, replicas) in (1..=45).zip([LEADS, FOLLOWS, FOLLOWS].into_iter().cycle()) {
        node.create(id, &[replicas]);
    }
    assert_eq!(node.spread(|_, partition| partition.leader == NODE), 0);
}

#[test]
fn a_restart_keeps_owners_that_are_even() {
    let mut node = Node::new(3);
    (1..=5).rev().for_each(|id| node.create(id, &[LEADS]));
    let before = node.layout();

    node.restart();
    assert_eq!(node.layout(), before);
}

#[test]
fn a_replica_that_leaves_frees_its_shard_and_returns_to_it() {
    let mut node = Node::new(3);
    node.create(1, &[LEADS, LEADS, LEADS, ELSEWHERE]);
    let owner = |node: &Node, index| node.owners.get(PartitionId { topic: Uuid(1), index });
    let former = owner(&node, 1);
    assert_eq!([3, 4, -1].map(|index| owner(&node, index)), [None; 3]);

    node.apply([partition(1, 1, ELSEWHERE), partition(1, 3, FOLLOWS)]);
    assert_eq!(owner(&node, 3), former);

    node.apply([partition(1, 1, FOLLOWS)]);
    assert_eq!(owner(&node, 1), former);
}

#[test]
fn even_partitions_are_spread_over_all_shards() {
    for shards in [2, 4, 8] {
        let mut node = Node::new(shards);
        node.create(1, &[LEADS; 16]);
        assert_eq!(node.spread(|_, partition| partition.index % 2 == 0), 0, "{shards} shards");
    }
}
