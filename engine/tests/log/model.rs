//! Checks random workloads of a log against a naive model, which is a list of batches.
//!
//! To replay one seed, run `LOG_SEED=7 cargo test -p millrace-engine --test log model`.

use std::collections::BTreeMap;

use millrace_engine::{AppendError, Durability, LogConfig, LogEvent, Offset, Opening, ReadOutcome};
use millrace_world::{Faults, Rng};

use super::TIMESTAMP;
use super::rig::{QueuedAppend, Rig, batch};

/// The batches that the log must hold.
struct Model {
    /// Base offset and record count of every acknowledged batch, ascending.
    acknowledged: Vec<(i64, i64)>,
    /// The base offset and record count of each pending append, by ticket.
    waiting: BTreeMap<u64, (i64, i64)>,
    log_start: i64,
}

fn random_config(rng: &mut Rng) -> LogConfig {
    let durability = match rng.below(4) {
        0 => Durability::GroupCommit,
        1 => Durability::EveryBatch,
        _ => Durability::PageCache,
    };
    LogConfig {
        segment_bytes: 2048 << rng.below(6),
        index_interval_bytes: 64 << rng.below(6),
        durability,
        preallocate: rng.chance_per_mille(500),
        writeback_bytes: if rng.chance_per_mille(500) { 4096 } else { 0 },
        file_delete_delay_ms: rng.below(100_000),
        retention_ms: None,
        ..LogConfig::default()
    }
}

impl Model {
    /// Applies the log's append results to the model, and panics on a failure or corruption.
    fn take_events(&mut self, rig: &mut Rig) {
        for event in std::mem::take(&mut rig.events) {
            match event {
                LogEvent::Appended { ticket, base_offset, .. } => {
                    let (base, count) = self.waiting.remove(&ticket).expect("told once");
                    assert_eq!(base_offset.0, base);
                    self.acknowledged.push((base, count));
                }
                LogEvent::AppendFailed { ticket, error } => {
                    assert_eq!(error, AppendError::NoSpace);
                    self.waiting.remove(&ticket).expect("told once");
                }
                LogEvent::Fatal { reason } => panic!("{reason}"),
                LogEvent::Corrupt { segment, position, reason } => {
                    panic!("{reason} at {position} of {segment}")
                }
                _ => {}
            }
        }
    }

    /// Checks that every acknowledged batch can be read back in order.
    fn check(&self, rig: &mut Rig, bytes_max: u32) {
        rig.advance_high_watermark();
        let start = rig.log.log_start_offset().0;
        let stored = rig.read_all(start, bytes_max);

        assert!(stored.is_sorted_by(|a, b| a < b));
        for (base, count) in &self.acknowledged {
            if base + count > start {
                assert!(stored.contains(base), "batch {base} is lost; log start {start}");
            }
        }
    }
}

/// Runs random appends, reads, faults and restarts, and checks that no acknowledged batch is lost.
fn run_workload(seed: u64) {
    let mut rng = Rng::new(seed);
    let config = random_config(&mut rng);
    let is_durable = config.durability != Durability::PageCache;
    let mut rig = Rig::with_seed(seed, config);
    let mut model = Model { acknowledged: Vec::new(), waiting: BTreeMap::new(), log_start: 0 };

    for _ in 0..rng.between(20, 80) {
        match rng.below(100) {
            0..50 => queue_batches(&mut rig, &mut model, &mut rng),
            50..60 => rig.settle(),
            60..68 => {
                model.take_events(&mut rig);
                read_at_random_offset(&mut rig, &mut rng);
            }
            68..72 => {
                rig.settle();
                model.take_events(&mut rig);
                rig.advance_high_watermark();
                let high = rig.log.high_watermark().0;
                model.log_start = rng.between(model.log_start as u64, high as u64) as i64;
                rig.advance_log_start(model.log_start).unwrap();
            }
            72..78 => rig.run_for_ms(rng.below(120_000)),
            78..82 => rig.limit_free_space(rng.below(3000)),
            82..88 => {
                rig.world.set_faults(Faults { write_split: 300, ..Faults::none() });
                rig.run_for_ms(5_000);
            }
            88..94 => restart(&mut rig, &mut model, &mut rng, is_durable),
            _ => {
                rig.settle();
                model.take_events(&mut rig);
                model.check(&mut rig, rng.below(8000) as u32 + 1);
            }
        }
        model.take_events(&mut rig);
    }

    rig.world.set_faults(Faults::none());
    rig.run_for_ms(10_000);
    rig.settle();
    model.take_events(&mut rig);

    assert!(model.waiting.is_empty(), "everything is told: {:?}", model.waiting);
    model.check(&mut rig, 4096);
}

/// Queues some batches and runs a few turns, which may leave writes in flight.
fn queue_batches(rig: &mut Rig, model: &mut Model, rng: &mut Rng) {
    for _ in 0..rng.between(1, 12) {
        let records = rng.between(1, 5);
        let value_bytes = rng.between(0, 400);
        let timestamp = TIMESTAMP + rng.below(9999) as i64;
        let batch = batch(records as usize, value_bytes as usize, timestamp);

        let base = rig.log.log_end_offset().0;
        if let QueuedAppend { ticket, outcome: Ok(_) } = rig.queue(&batch) {
            model.waiting.insert(ticket, (base, records as i64));
        }
    }

    for _ in 0..rng.below(6) {
        rig.run_turn();
    }
}

fn read_at_random_offset(rig: &mut Rig, rng: &mut Rng) {
    rig.advance_high_watermark();
    let start = rig.log.log_start_offset();
    let end = rig.log.high_watermark();
    let offset = rng.between(start.0 as u64, end.0 as u64) as i64;
    let bytes_max = rng.below(5000) as u32 + 1;

    if let ReadOutcome::Ready(plan) = rig.read_plan(offset, bytes_max) {
        assert!(!rig.fetch(&plan).is_empty());
    }
}

/// Restarts the log after a clean shutdown, a kill or a power loss.
fn restart(rig: &mut Rig, model: &mut Model, rng: &mut Rng, is_durable: bool) {
    rig.world.set_faults(Faults::none());
    let log_start = Offset(model.log_start);
    let old_checkpoint = rig.log.checkpoint();

    if rng.chance_per_mille(300) {
        rig.run_for_ms(5_000);
        let checkpoint = rig.close();
        model.take_events(rig);
        let checkpoint = rng.chance_per_mille(700).then_some(checkpoint);
        rig.kill();

        let opening = Opening { is_clean: true, checkpoint, log_start, ..Opening::default() };
        let report = rig.reopen(opening);
        assert_eq!(report.truncation, None, "a clean stop leaves nothing torn");
        return;
    }

    let recovery_point = rig.log.durable_offset();
    for _ in 0..rng.below(5) {
        rig.run_turn();
    }
    model.take_events(rig);

    // Only a contract with fsync keeps acknowledged batches across a power loss.
    let is_power_loss = is_durable && rng.chance_per_mille(500);
    if is_power_loss {
        rig.lose_power();
    } else {
        rig.kill();
    }

    let opening = Opening {
        checkpoint: rng.chance_per_mille(500).then_some(old_checkpoint),
        is_same_boot: !is_power_loss,
        recovery_point: if rng.chance_per_mille(500) { recovery_point } else { Offset(0) },
        log_start,
        ..Opening::default()
    };
    let report = rig.reopen(opening);
    assert_eq!(report.missing_from, None, "{report:?}");

    // In-flight batches may or may not survive, and never count as acknowledged.
    model.waiting.clear();
    let end = report.log_end.0;
    if let Some((base, count)) = model.acknowledged.last() {
        assert!(base + count <= end.max(model.log_start), "lost {base} of {end}");
    }
}

#[test]
fn random_workloads_keep_acknowledged_batches() {
    let seeds = match option_env!("LOG_SEED").and_then(|seed| seed.parse().ok()) {
        Some(seed) => seed..seed + 1,
        None => 0..400_u64,
    };

    for seed in seeds {
        let result = std::panic::catch_unwind(|| run_workload(seed));
        let replay = "cargo test -p millrace-engine --test log random_workloads_keep_acknowledged";
        assert!(result.is_ok(), "seed {seed} failed; replay: LOG_SEED={seed} {replay}");
    }
}
