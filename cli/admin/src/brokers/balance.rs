//! `millrace cluster balance` and `millrace cluster drain`.

use std::collections::BTreeMap;

use indicatif::HumanBytes;
use millrace_balance::Load;
use millrace_cli_base::cluster::{Cluster, is_same_node};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::output::{self, Output};
use millrace_replication::controller::is_internal_topic;
use serde_json::{Value, json};

use super::votes;
use crate::placement::load::Measurements;
use crate::placement::moves::{self, Execution, Wait, replicas_of};
use crate::placement::plan::{self, Assignment, Host, Proposal};
use crate::placement::{disk, drained, usage};

/// Plans to even out the running brokers, and does so with `--execute`.
pub(super) fn balance(
    common: &Common,
    replicas: usize,
    execution: Execution,
) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let output = common.output();
    let (mut hosts, mut assignments) = replicas_of(&mut cluster)?;
    merge_shards(&mut hosts, &mut assignments);
    let measurements = measure(&mut cluster, output)?;

    let proposal = plan::balance(&hosts, &assignments, &measurements, replicas);
    show(output, &proposal, &measurements)?;
    for obstacle in &proposal.obstacles {
        output.note(&obstacle.to_string())?;
    }
    for id in &proposal.short_of_space {
        output.note(&format!(
            "broker {id} gets less than its share, because a disk would be too full; see \
             `millrace cluster log-dirs`"
        ))?;
    }

    let short = count_below(&assignments, &proposal, replicas);
    if short > 0 {
        let running = hosts.iter().filter(|host| host.is_up).count();
        let error = CliError::refused(format!(
            "{short} partitions cannot get {replicas} replicas with the {running} running brokers"
        ));
        refuse_plan(
            error.hint("repeat the command when enough brokers run and have room"),
            execution,
        )?;
    }

    execution.apply(common, &mut cluster, &proposal.moves, Wait::All)?;
    if !execution.execute {
        return Ok(());
    }

    // The running brokers have replicas again, so they no longer count as drained.
    let is_up = |id: &i32| hosts.iter().any(|host| host.id == *id && host.is_up);
    let were_drained = drained::update(&mut cluster, |ids| ids.retain(|id| !is_up(id)));
    were_drained.into_iter().filter(is_up).try_for_each(|id| votes::restore(&mut cluster, id))?;

    // A quorum of two voters tolerates no failure, so it gets a third if one is available.
    if let Some(third) = votes::plan_third(&mut cluster, None) {
        votes::add_third(output, &mut cluster, &third)?;
    }
    Ok(())
}

/// Returns the number of partitions that have fewer than `replicas` after the plan.
fn count_below(assignments: &[Assignment], proposal: &Proposal, replicas: usize) -> usize {
    let before = assignments.iter().filter(|assignment| assignment.replicas.len() < replicas);
    let raised = proposal
        .moves
        .iter()
        .filter(|planned| planned.from.replicas.len() < replicas && planned.to.len() >= replicas);
    before.count() - raised.count()
}

/// Fails if the plan is to be carried out, and otherwise warns that it would be refused.
fn refuse_plan(error: CliError, execution: Execution) -> Result<(), CliError> {
    if execution.execute {
        return Err(error);
    }
    output::warn(&format!("--execute would fail: {error}"));
    Ok(())
}

/// Plans to even out the log directories of each broker, and does so with `execute`.
pub(super) fn balance_disks(common: &Common, execute: bool) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let output = common.output();
    let (mut hosts, mut assignments) = replicas_of(&mut cluster)?;
    merge_shards(&mut hosts, &mut assignments);
    let mut measurements = measure(&mut cluster, output)?;
    measurements.dirs.retain(|id, _| hosts.iter().any(|host| host.id == *id));

    let mut rows = Vec::new();
    let mut loads = Vec::new();
    let mut by_source: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (&broker, dirs) in &measurements.dirs {
        let proposal = plan::balance_disks(dirs);
        let sizes: Vec<_> = dirs.iter().map(usage::current_replicas).collect();
        for planned in &proposal.moves {
            // In this plan, a partition's only replica id is the index of its log directory.
            let source = planned.from.replicas[0] as usize;
            let from = &dirs[source].log_dir;
            let to = dirs[planned.to[0] as usize].log_dir.clone();
            let replica = planned.key();
            let bytes = sizes[source][&replica];
            rows.push(json!({
                "broker": broker,
                "topic": planned.from.topic,
                "partition": planned.from.partition,
                "size_bytes": bytes,
                "log_dir": from,
                "new_log_dir": to,
            }));
            by_source.entry((broker, from)).or_default().push(disk::Move { replica, bytes, to });
        }

        for (dir, (before, after)) in dirs.iter().zip(proposal.loads.values()) {
            loads.push(json!({
                "broker": broker,
                "log_dir": dir.log_dir,
                "replicas": change(before.replicas, after.replicas),
                "size": change(HumanBytes(before.bytes), HumanBytes(after.bytes)),
            }));
        }
    }

    output.list(rows, "nothing to move")?;
    show_loads(output, loads)?;
    if !execute && !by_source.is_empty() {
        return output.not_executed();
    }
    by_source.into_iter().try_for_each(|((broker, from), moves)| {
        disk::carry_out(output, cluster.node(broker)?, from, &moves)
    })
}

/// Plans to move all replicas and the quorum vote off a broker, and does so with `--execute`.
pub(super) fn drain(
    common: &Common,
    broker: i32,
    allows_fewer_replicas: bool,
    execution: Execution,
) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let output = common.output();
    let voter_change = votes::plan_removal(&mut cluster, broker)?;
    let (hosts, assignments) = replicas_of(&mut cluster)?;
    let drained = drained::read(&mut cluster).unwrap_or_default();
    if !hosts.iter().any(|host| host.is_up && host.id != broker && !drained.contains(&host.id)) {
        return Err(CliError::refused(format!(
            "cannot drain broker {broker}: no other broker is running that is not drained"
        ))
        .hint("`millrace cluster balance --execute` takes drained brokers back"));
    }

    let measurements = measure(&mut cluster, output)?;
    let proposal = plan::drain(&hosts, &assignments, &measurements, &drained, broker);
    show(output, &proposal, &measurements)?;
    let lowered =
        proposal.moves.iter().filter(|planned| planned.to.len() < planned.from.replicas.len());
    let lowered: Vec<_> = lowered.map(|planned| &planned.from).collect();
    let of_users = lowered.iter().filter(|before| !is_internal_topic(&before.topic));
    let replicas_before = of_users.map(|before| before.replicas.len()).max();

    // Draining a running broker shrinks a cluster on purpose, and internal topics grow again by themselves.
    let is_down = !hosts.iter().any(|host| host.id == broker && host.is_up);
    if is_down && !allows_fewer_replicas && replicas_before.is_some() {
        let error = CliError::refused(format!(
            "no other broker can replace broker {broker}, so its partitions would lose a replica for good"
        ));
        refuse_plan(
            error.hint("start a new node first, or accept that with --allow-fewer-replicas"),
            execution,
        )?;
    } else if !lowered.is_empty() {
        output.note("this plan lowers the number of replicas, because too few brokers remain")?;
        if let Some(replicas) = replicas_before {
            output.note(&format!(
                "with enough brokers, `millrace cluster balance --replicas {replicas} --execute` \
                 raises all topics to {replicas} replicas"
            ))?;
        }
    }

    if execution.execute {
        // The broker is marked as drained first, so that it gets no new replicas meanwhile.
        drained::update(&mut cluster, |ids| ids.extend([broker]));
    }
    execution.apply(common, &mut cluster, &proposal.moves, Wait::All)?;
    if !proposal.obstacles.is_empty() {
        let obstacles: Vec<_> = proposal.obstacles.iter().map(ToString::to_string).collect();
        return Err(CliError::refused(obstacles.join("; ")).hint(
            "repeat the command when a broker can take them; if one is gone for good, drain it too",
        ));
    }

    // If only two voters would remain, a third is added. It is chosen before the removal, which may
    // elect a new controller that does not know the observers yet.
    let third = votes::plan_third(&mut cluster, Some(broker));
    if let Some(voter_change) = voter_change {
        voter_change.show_or_apply(common, &mut cluster, execution.execute)?;
    }
    if execution.execute
        && let Some(third) = third
    {
        votes::add_third(output, &mut cluster, &third)?;
    }
    Ok(())
}

/// With `millrace.shard.listeners`, a single node appears as brokers between which nothing can
/// move. This replaces them by one host, and leaves any other cluster unchanged.
fn merge_shards(hosts: &mut Vec<Host>, assignments: &mut [Assignment]) {
    let Some(node) = hosts.iter().map(|host| host.id).min() else { return };
    let is_on_node =
        |assignment: &Assignment| matches!(assignment.replicas[..], [id] if is_same_node(id, node));
    if hosts.iter().all(|host| is_same_node(host.id, node)) && assignments.iter().all(is_on_node) {
        hosts.retain(|host| host.id == node);
        for assignment in assignments {
            assignment.replicas[0] = node;
        }
    }
}

fn measure(cluster: &mut Cluster, output: Output) -> Result<Measurements, CliError> {
    let measurements = Measurements::take(cluster)?;
    for id in cluster.brokers().keys().filter(|id| !measurements.dirs.contains_key(id)) {
        output
            .note(&format!("broker {id} did not report its disks, so its load is an estimate"))?;
    }
    Ok(measurements)
}

/// Prints the moves, and each broker's load before and after them.
fn show(output: Output, proposal: &Proposal, measurements: &Measurements) -> Result<(), CliError> {
    moves::show(output, &proposal.moves)?;

    let rate = |load: &Load| format!("{}/s", HumanBytes(load.traffic));
    let rows = proposal.loads.iter().map(|(id, (before, after))| {
        let size = change(HumanBytes(before.bytes), HumanBytes(after.bytes));
        json!({
            "broker": id,
            "replicas": change(before.replicas, after.replicas),
            "leaders": change(before.leaders, after.leaders),
            "size": (!measurements.dirs.is_empty()).then_some(size),
            "traffic": (!measurements.traffic.is_empty()).then(|| change(rate(before), rate(after))),
        })
    });
    show_loads(output, rows.collect())?;

    if proposal.bytes > 0 {
        output.note(&format!("the plan copies {}", HumanBytes(proposal.bytes)))?;
    }
    Ok(())
}

/// Prints a second table, except with `--json`, whose output is the list of moves.
fn show_loads(output: Output, rows: Vec<Value>) -> Result<(), CliError> {
    if output.is_json() {
        return Ok(());
    }
    output::line("")?;
    output.list(rows, "no broker has reported its load")
}

fn change<T: ToString>(before: T, after: T) -> String {
    let before = before.to_string();
    let after = after.to_string();
    if before == after { before } else { format!("{before} -> {after}") }
}
