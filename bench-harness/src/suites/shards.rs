//! Measures the cost of additional shards, with the same workload on otherwise identical brokers.
//!
//! With one address, a request can arrive on any shard, and most requests must cross to the
//! partition's owner. With an address per shard, clients connect to the owner.

use anyhow::{Context as _, Result};
use millrace_load::generator::Pace;
use millrace_load::stats::paired_ratio;

use super::{Suite, recipe};
use crate::compare::{ArmResult, Sample, compare};
use crate::figures::Figures;
use crate::rounds::Rounds;
use crate::server::{Placement, SHARD_LISTENERS, Spec};

/// The parameters of the shards benchmark.
#[derive(Clone, Debug)]
pub struct ShardsOptions {
    /// The shard counts. The others are compared with the first.
    pub counts: Vec<u16>,
    /// The number of warm-up rounds and measured rounds.
    pub rounds: Rounds,
    /// A factor for the amount of work per run.
    pub scale: f64,
}

/// The column and the metric of each driver counter in the table.
const COUNTED: [(&str, &str); 4] = [
    ("mail/req", "millrace_driver_mail_posted_total"),
    ("wakes/req", "millrace_driver_wakes_sent_total"),
    ("stand-ins/req", "millrace_driver_stand_in_turns_total"),
    ("turns/req", "millrace_driver_turns_total"),
];

/// Runs one suite's workload for each shard count, with one address and with an address per shard.
pub fn shards(
    suite: Suite,
    broker: &Spec,
    options: &ShardsOptions,
    placement: &Placement,
) -> Result<Figures> {
    let mut recipe = recipe(suite, options.scale);
    // Otherwise the connections that happen to be on their partition's shard would dominate.
    recipe.workload.run_mut().pace = Pace::Shared;

    let mut specs = Vec::new();
    for count in &options.counts {
        let with_one_address = with_shards(broker, *count, false)?;
        specs.push(with_one_address);
        if *count > 1 {
            let with_address_per_shard = with_shards(broker, *count, true)?;
            specs.push(with_address_per_shard);
        }
    }

    let arms = compare(&specs, &recipe.workload, options.rounds, placement, recipe.description)?;
    let first = arms.first().context("at least one shard count is required")?;
    let mut columns =
        vec!["arm", "CPU-us/req", "relative to first", "95 % interval", "req/s", "p99 us"];
    columns.extend(COUNTED.iter().map(|(column, _)| column));
    Ok(Figures {
        title: format!("shards, {}", recipe.description),
        columns: columns.into_iter().map(str::to_owned).collect(),
        rows: arms.iter().map(|arm| row(arm, first)).collect(),
    })
}

fn with_shards(broker: &Spec, count: u16, has_addresses: bool) -> Result<Spec> {
    let mut spec = broker.clone();
    let Spec::Millrace { shards, set, .. } = &mut spec else {
        anyhow::bail!("only Millrace has shards");
    };
    *shards = count;
    if has_addresses {
        set.push(format!("{SHARD_LISTENERS}PLAINTEXT://127.0.0.1:0"));
    }
    Ok(spec)
}

fn row(arm: &ArmResult, first: &ArmResult) -> Vec<String> {
    let ratio = paired_ratio(&arm.samples, &first.samples, |sample| sample.cpu_us_per_request);
    let counted = |name: &'static str| {
        move |sample: &Sample| sample.counters.get(name).copied().unwrap_or_default()
    };

    let mut row = vec![
        arm.name.clone(),
        format!("{:.2}", arm.median_of(|sample| sample.cpu_us_per_request)),
        format!("{:.2}", ratio.median),
        format!("{:.2} - {:.2}", ratio.low, ratio.high),
        format!("{:.0}", arm.median_of(|sample| sample.requests_per_s)),
        format!("{:.0}", arm.median_of(|sample| sample.p99_us)),
    ];
    row.extend(COUNTED.iter().map(|(_, name)| format!("{:.4}", arm.median_of(counted(name)))));
    row
}
