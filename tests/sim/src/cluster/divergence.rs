//! A former leader returns with a record that no other replica has, after a later leader has crashed.
//!
//! It cannot tell whether that record was committed and then lost. Another record was committed at
//! the same offset, so it must set its log aside instead of taking the partition back.

use millrace_engine::Log;
use millrace_replication::loss::Losses;
use millrace_requests as requests;

use super::links::{TOPIC, produce};
use super::node::leader_index;
use super::script::Script as _;
use super::terms::{Control, Parameters, Scenario};
use super::tier::Checked;
use super::topics::assigned_topic;
use super::{Cluster, MS, SECOND};
use crate::moves;

/// The machines of the replicas, in the order in which they are elected. The controller has none.
const A: usize = 1;
const B: usize = 2;
const C: usize = 3;
const REPLICAS: [usize; 3] = [A, B, C];
const COMMITTED: &[u8] = b"committed";

struct Run(Cluster);

/// The successor of the former leader has committed the other record.
pub fn successor_has_committed(seed: u64) -> Checked {
    let mut run = Run::after_possible_loss(seed)?;
    let leader = run.leader();
    produce(&mut run.0, leader, COMMITTED)?;
    run.await_commit(leader)?;
    run.expect_stray(A)
}

/// The leader that committed the other record has died, and its successor's high watermark is below it.
pub fn successor_has_inherited(seed: u64) -> Checked {
    let mut run = Run::after_possible_loss(seed)?;
    let leader = run.leader();
    let heir = B + C - leader;

    // The follower gets the record, but not the response with the new high watermark.
    run.0.nodes[heir].pause_until(run.0.now + 50 * MS);
    produce(&mut run.0, leader, COMMITTED)?;
    let deadline = run.0.now + SECOND;
    while run.log(heir).is_none_or(|log| log.log_end_offset().0 < 2) && run.0.now < deadline {
        run.0.run(MS / 200)?;
    }
    run.cut(leader, heir);
    run.await_commit(leader)?;

    run.replace_leader(leader, heir)?;
    run.require_lagging_watermark(heir)?;
    run.expect_stray(A)
}

/// The other record has an older epoch than the former leader's, and a crash has reset the high watermark.
pub fn successor_has_older_records(seed: u64) -> Checked {
    let mut run = Run::start(seed)?;
    run.cut(A, B);
    run.cut(B, C);
    produce(&mut run.0, A, COMMITTED)?;
    run.0.pause(50)?;
    run.replace_leader(A, B)?;
    produce(&mut run.0, B, b"unreplicated")?;
    run.replace_leader(B, C)?;

    run.0.nodes[A].resume();
    run.await_commit(C)?;
    run.await_commit(A)?;

    // The two cannot replicate after their crash, so the high watermark stays where it is.
    for (node, other) in [(A, C), (C, A)] {
        run.0.network.partition(node, other, run.0.now + 10 * SECOND);
        run.0.nodes[node].kill(run.0.now + SECOND);
        run.0.nodes[node].erase_disk(|name| !name.ends_with("checkpoint"));
    }
    run.await_recorded_loss()?;

    run.require_lagging_watermark(run.leader())?;
    run.expect_stray(B)
}

impl Run {
    /// Starts the cluster, and commits the record at offset 0.
    fn start(seed: u64) -> Checked<Self> {
        let terms = Parameters {
            control: Control::First,
            has_moves: false,
            ..Parameters::scripted(seed, 1 + REPLICAS.len(), Scenario::Mixed)
        };
        let mut cluster = Cluster::new(terms, false);
        for node in &mut cluster.nodes {
            node.adjust_setup = |setup| setup.replicas.lag_ms_max = 30_000;
        }
        cluster.await_health()?;

        let topic = assigned_topic(TOPIC, [REPLICAS]);
        cluster.call_node(0, &requests::create_topic(topic), 5)?;
        cluster.run(SECOND)?;
        produce(&mut cluster, A, b"common")?;
        cluster.run(SECOND)?;
        Ok(Self(cluster))
    }

    /// The first leader dies with an unreplicated record, and both other replicas crash.
    fn after_possible_loss(seed: u64) -> Checked<Self> {
        let mut run = Self::start(seed)?;
        run.cut(A, B);
        run.cut(A, C);
        produce(&mut run.0, A, b"unreplicated")?;
        run.replace_leader(A, B)?;

        for node in [B, C] {
            run.0.nodes[node].kill(run.0.now + SECOND);
        }
        run.await_recorded_loss()?;
        run.await_isr_size(2)?;
        Ok(run)
    }

    fn leader(&self) -> usize {
        leader_index(self.0.image(), TOPIC, 0).expect("a leader was awaited")
    }

    fn log(&self, node: usize) -> Option<&Log> {
        self.0.nodes[node].logs_of(TOPIC).next().map(|(_, log)| log)
    }

    /// Holds back what one machine sends to another, for longer than the elections take.
    fn cut(&mut self, from: usize, to: usize) {
        self.0.network.partition(from, to, self.0.now + 3 * SECOND);
    }

    fn replace_leader(&mut self, leader: usize, successor: usize) -> Checked {
        self.0.nodes[leader].kill(u64::MAX);
        self.0.wait("the successor leads", |cluster| {
            cluster.nodes[successor].image().and_then(|image| leader_index(image, TOPIC, 0))
                == Some(successor)
        })
    }

    fn await_commit(&mut self, leader: usize) -> Checked {
        self.0.wait("the record at offset 1 is committed", |cluster| {
            cluster.nodes[leader].logs_of(TOPIC).any(|(_, log)| log.high_watermark().0 == 2)
        })
    }

    fn await_isr_size(&mut self, size: usize) -> Checked {
        self.0.wait(&format!("the ISR has {size} members"), |cluster| {
            cluster.image().partition(TOPIC, 0).is_some_and(|state| state.isr.len() == size)
        })
    }

    fn await_recorded_loss(&mut self) -> Checked {
        self.0.wait("a possible loss is recorded", |cluster| {
            Losses::of(cluster.image(), TOPIC, 0) != Losses::default()
        })?;
        self.0.run(SECOND)
    }

    fn require_lagging_watermark(&self, leader: usize) -> Checked {
        match self.log(leader).map(|log| log.high_watermark().0) {
            Some(0 | 1) => Ok(()),
            other => Err(format!("the leader's high watermark is {other:?}")),
        }
    }

    /// Starts the former leader, which must set its log aside. All replicas must then keep the
    /// committed record.
    fn expect_stray(&mut self, former_leader: usize) -> Checked {
        self.0.nodes[former_leader].resume();
        self.0.wait("the former leader sets its log aside", |cluster| {
            let disk = cluster.nodes[former_leader].world.disk();
            !moves::entries(disk, |name| name.starts_with(TOPIC) && name.ends_with("-stray"))
                .is_empty()
        })?;

        for node in REPLICAS {
            self.0.nodes[node].resume();
        }
        self.await_isr_size(REPLICAS.len())?;
        for node in REPLICAS {
            self.await_commit(node)?;
            if memchr::memmem::find(&self.0.nodes[node].log_of(TOPIC, 0), COMMITTED).is_none() {
                return Err(format!("machine {node} lacks the committed record"));
            }
        }
        Ok(())
    }
}
