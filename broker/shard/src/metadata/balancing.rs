//! Schedules the balancer's background work on shard 0: the load reports of this broker, and the
//! rounds of the active controller.

use std::sync::Arc;

use bytes::Bytes;
use millrace_balance::balancer::Mode;
use millrace_balance::load::DiskReport;
use millrace_io::{Completion, Computed, Mono, Op, ShardId, Token, Work};
use millrace_replication::BrokerId;

use crate::context::{Context, MessageBatch, TokenOwner};
use crate::metadata::MetadataMut;
use crate::metadata::controller::balancer::clear_gauges;
use crate::metrics::load::LoadMeter;
use crate::setup::Setup;

const SAMPLE: Token = TokenOwner::Balancer.token(0);
const ROUND: Token = TokenOwner::Balancer.token(1);

#[derive(Debug, Default)]
pub(super) struct Balancing {
    meter: LoadMeter,
    is_sampling: bool,
    is_planning: bool,
    /// When the current interval began.
    began_at: Option<Mono>,
    is_report_due: bool,
    /// The report for the next heartbeat. It is empty if there is none.
    unsent: Bytes,
}

impl Balancing {
    /// Returns the balancer's report, or else that of compressed segments, which shares its field.
    pub(super) fn for_heartbeat(&mut self, cx: &Context) -> Bytes {
        if self.unsent.is_empty() {
            cx.setup.shared.limits.savings.take_report(cx.now.mono)
        } else {
            std::mem::take(&mut self.unsent)
        }
    }
}

/// The input of the work that samples the load.
struct Sample {
    setup: Arc<Setup>,
    meter: LoadMeter,
    /// The disks, if a report is due.
    disks: Option<Vec<DiskReport>>,
}

#[derive(Default)]
struct Sampled {
    meter: LoadMeter,
    report: Option<Bytes>,
}

impl Sample {
    fn run(self) -> Sampled {
        let Self { setup, mut meter, disks } = self;
        meter.sample(&setup);
        let report = disks.map(|disks| meter.take_report(&setup, disks).encode().into());
        Sampled { meter, report }
    }
}

impl MetadataMut<'_> {
    /// Starts the work that is due. It is called whenever the shard has tallied its logs.
    pub(crate) fn on_tallied(&mut self) {
        let cx = &mut *self.cx;
        if cx.id != ShardId(0) || !cx.has_peers || !cx.is_serving() {
            return;
        }

        let mut settings = cx.settings.balancer;
        // The logs are tallied once per checkpoint interval, so no shorter interval is possible.
        settings.interval_ms = settings.interval_ms.max(cx.setup.storage.checkpoint_ms);
        let balancing = &mut self.state.balancing;
        let began_at = balancing.began_at.get_or_insert(cx.now.mono);
        let is_due = began_at.plus_ms(settings.interval_ms) <= cx.now.mono;
        if is_due {
            *began_at = cx.now.mono;
            balancing.is_report_due = true;
        }

        let has_tallies = cx.setup.has_broker() && !cx.setup.shared.shard_counters.is_empty();
        if has_tallies && settings.mode != Mode::Off && !balancing.is_sampling {
            balancing.is_sampling = true;
            let sample = Sample {
                setup: Arc::clone(&cx.setup),
                meter: std::mem::take(&mut balancing.meter),
                disks: std::mem::take(&mut balancing.is_report_due).then(|| disks(cx)),
            };
            cx.ops.push(Op::Compute { token: SAMPLE, work: Work::new(sample, Sample::run) });
        }

        let Some(controller) = &mut self.state.controller else {
            return clear_gauges(&cx.counters);
        };
        if is_due
            && !balancing.is_planning
            && let Some(work) = controller.begin_round(cx.now, settings)
        {
            balancing.is_planning = true;
            cx.ops.push(Op::Compute { token: ROUND, work });
        }
    }

    /// Takes the result of background work. If that has panicked, its state starts over.
    pub(crate) fn on_balancer_completion(&mut self, completion: Completion<MessageBatch>) {
        let Completion::Computed { token, result } = completion else {
            debug_assert!(false, "the balancer only computes");
            return;
        };
        if token == SAMPLE {
            return self.on_sampled(result.ok().and_then(Computed::take).unwrap_or_default());
        }

        self.state.balancing.is_planning = false;
        if let Some(controller) = &mut self.state.controller
            && let Some(finished) = result.ok().and_then(Computed::take)
            && !self.cx.is_stopping()
        {
            controller.end_round(finished, &self.cx.counters);
            // The controller starts its own changes when it checks the sessions.
            self.watch_sessions();
        }
    }

    fn on_sampled(&mut self, sampled: Sampled) {
        self.state.balancing.is_sampling = false;
        self.state.balancing.meter = sampled.meter;

        let Some(report) = sampled.report else { return };
        if self.state.member.is_some() {
            self.state.balancing.unsent = report;
        } else {
            self.on_load_report(BrokerId(self.cx.setup.node_id), self.cx.broker_epoch(), report);
        }
    }

    pub(super) fn on_load_report(&mut self, broker: BrokerId, epoch: i64, report: Bytes) {
        let savings = &self.cx.setup.shared.limits.savings;
        if self.cx.image.broker(broker).is_some()
            && savings.on_report(self.cx.now.mono, broker, &report)
        {
            return;
        }

        if let Some(controller) = &mut self.state.controller {
            controller.on_load_report(self.cx.now, broker, epoch, report);
        }
    }
}

fn disks(cx: &Context) -> Vec<DiskReport> {
    let disks = cx.directory_ids.iter().zip(&cx.disk_space).filter_map(|(id, space)| {
        let (id, space) = id.zip(*space)?;
        Some(DiskReport { id, total: space.bytes_total, free: space.bytes_usable })
    });
    disks.collect()
}
