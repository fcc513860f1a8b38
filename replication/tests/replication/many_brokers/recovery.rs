//! Tests the decisions that follow from what brokers report about their replicas.
//! A partition's state is written as `leader | ISR | ELR`. Elections wait up to `SESSION_MS`.

use millrace_replication::BrokerId;
use millrace_replication::controller::*;
use millrace_replication::defaults::MinIsr;
use millrace_replication::report::{Condition, LogSummary, ReplicaReport};

use crate::many_brokers::rig::{Cluster, Elr, SESSION_MS};

fn cluster(elr: Elr) -> Cluster {
    let mut cluster = Cluster::of(elr, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);
    cluster
}

/// All three brokers have crashed. Broker 1 led last.
fn crashed() -> Cluster {
    let mut cluster = cluster(Elr::On);
    for id in [3, 2, 1] {
        cluster.fence(id);
    }
    cluster
}

fn report_of(cluster: &Cluster, condition: Condition, end: i64) -> ReplicaReport {
    ReplicaReport {
        topic: cluster.state.image().topic("t").unwrap().id,
        partition: 0,
        leader_epoch: cluster.partition("t", 0).leader_epoch,
        condition,
        log: LogSummary { end, high_watermark: 0, epochs: vec![(0, 0)] },
    }
}

fn send(cluster: &mut Cluster, id: i32, report: ReplicaReport) {
    cluster.state.set_reports(BrokerId(id), cluster.epoch(id), vec![report]);
    wait(cluster, 0);
}

fn report(cluster: &mut Cluster, id: i32, condition: Condition, end: i64) {
    send(cluster, id, report_of(cluster, condition, end));
}

/// Advances the time, and applies the controller's recovery decisions.
fn wait(cluster: &mut Cluster, ms: u64) {
    cluster.now_ms += ms;
    let records = plan_recovery(&mut cluster.state, cluster.now_ms, SESSION_MS);
    cluster.apply(&records);
}

/// Restarts a crashed broker, which reports a log that ends at `end`.
fn restart(cluster: &mut Cluster, id: i32, end: i64) {
    cluster.start(id);
    report(cluster, id, Condition::Candidate, end);
}

#[test]
fn the_best_log_leads_when_all_replicas_have_crashed() {
    let mut cluster = crashed();
    restart(&mut cluster, 1, 500);
    restart(&mut cluster, 2, 900);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | ");

    restart(&mut cluster, 3, 1000);
    assert_eq!(cluster.leader_isr_elr("t"), "3 | 3 | ");
    assert_eq!(cluster.partition("t", 0).leader_recovery_state, 1);
}

#[test]
fn the_later_epoch_wins_only_among_logs_that_continue_the_last_leaders() {
    for (last_leader_end, leader_isr_elr) in [(4, "3 | 3 | "), (5, "2 | 2 | "), (6, "1 | 1 | ")] {
        let mut cluster = crashed();
        restart(&mut cluster, 1, last_leader_end);
        restart(&mut cluster, 2, 6);

        cluster.start(3);
        let mut diverged = report_of(&cluster, Condition::Candidate, 6);
        diverged.log.epochs.push((1, 4));
        send(&mut cluster, 3, diverged);

        assert_eq!(cluster.leader_isr_elr("t"), leader_isr_elr);
    }
}

#[test]
fn a_log_with_a_hole_is_not_elected_if_an_intact_one_is_as_long() {
    for (intact_end, leader_isr_elr) in [(1000, "3 | 3 | "), (900, "1 | 1 | ")] {
        let mut cluster = crashed();
        cluster.start(1);
        let reports = [Condition::Damaged, Condition::Candidate]
            .map(|condition| report_of(&cluster, condition, 1000));
        cluster.state.set_reports(BrokerId(1), cluster.epoch(1), reports.to_vec());

        restart(&mut cluster, 2, 500);
        restart(&mut cluster, 3, intact_end);
        assert_eq!(cluster.leader_isr_elr("t"), leader_isr_elr);
    }
}

#[test]
fn a_wiped_last_leader_is_not_elected_and_does_not_hold_up_the_others() {
    for is_third_back in [true, false] {
        let mut cluster = crashed();
        cluster.start(1);
        report(&mut cluster, 1, Condition::Wiped, 0);
        if !is_third_back {
            wait(&mut cluster, SESSION_MS);
            wait(&mut cluster, SESSION_MS);
            assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | ");
        }

        restart(&mut cluster, 2, 900);
        if is_third_back {
            assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | ");
            restart(&mut cluster, 3, 800);
        }
        assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ");
    }
}

#[test]
fn the_timeout_runs_only_while_the_last_leader_is_back() {
    let mut cluster = crashed();
    restart(&mut cluster, 2, 900);
    restart(&mut cluster, 1, 500);
    cluster.fence(1);
    wait(&mut cluster, SESSION_MS);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | ");

    restart(&mut cluster, 1, 500);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | ");
    wait(&mut cluster, SESSION_MS);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ");
}

#[test]
fn a_last_leader_that_does_not_report_is_elected_after_the_timeout() {
    let mut cluster = crashed();
    cluster.start(1);
    restart(&mut cluster, 2, 900);
    wait(&mut cluster, SESSION_MS);
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 | ");
}

#[test]
fn the_report_of_an_earlier_process_is_void() {
    let mut cluster = crashed();
    restart(&mut cluster, 3, 1000);
    cluster.fence(3);
    cluster.start(3);
    restart(&mut cluster, 1, 500);
    restart(&mut cluster, 2, 900);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 |  | ");

    report(&mut cluster, 3, Condition::Candidate, 0);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ");
}

#[test]
fn a_sole_replica_leads_again_at_once() {
    let mut cluster = Cluster::of(Elr::On, &[1, 2]);
    cluster.create("t", &[&[1]]);
    cluster.fence(1);
    cluster.start(1);
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 | ");
    assert_eq!(cluster.partition("t", 0).leader_recovery_state, 0);
}

#[test]
fn an_unclean_election_chooses_the_best_log() {
    let mut cluster = crashed();
    restart(&mut cluster, 2, 900);
    restart(&mut cluster, 3, 1000);
    wait(&mut cluster, SESSION_MS);
    assert_eq!(
        cluster.leader_isr_elr("t"),
        "-1 |  | 1",
        "an eligible replica is awaited without a limit"
    );

    let decision = elect_leaders(&cluster.state, ElectionType::Unclean, None);
    cluster.apply(&decision.records);
    assert_eq!(cluster.leader_isr_elr("t"), "3 | 3 | ");
}

#[test]
fn a_follower_with_committed_records_replaces_a_stale_leader() {
    for elr in [Elr::On, Elr::Off] {
        let mut cluster = cluster(elr);
        cluster.set_isr("t", &[1]);
        let claim = report_of(&cluster, Condition::AheadOfLeader, 1000);
        send(&mut cluster, 3, claim.clone());
        assert_eq!(cluster.leader_isr_elr("t"), "3 | 3 | ");

        send(&mut cluster, 2, claim);
        assert_eq!(
            cluster.leader_isr_elr("t"),
            "3 | 3 | ",
            "the claim was made against another leader"
        );
    }
}

#[test]
fn replicas_that_cannot_write_leave_the_isr_except_the_last() {
    let mut cluster = cluster(Elr::On);
    for (id, leader_isr_elr) in [(1, "2 | 2 3 | "), (3, "2 | 2 | "), (2, "2 | 2 | ")] {
        report(&mut cluster, id, Condition::Unwritable, 0);
        assert_eq!(cluster.leader_isr_elr("t"), leader_isr_elr);
    }
}

#[test]
fn an_incomplete_replica_leaves_the_isr_only_while_another_is_intact() {
    let mut cluster = cluster(Elr::On);
    report(&mut cluster, 1, Condition::Incomplete, 0);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 3 | ");

    report(&mut cluster, 3, Condition::Damaged, 0);
    report(&mut cluster, 2, Condition::Incomplete, 0);
    report(&mut cluster, 3, Condition::Incomplete, 0);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 3 | ");
}

/// Without eligible leader replicas, all three brokers have crashed, and broker 1 has stayed in the ISR.
fn crashed_without_elr() -> Cluster {
    let mut cluster = cluster(Elr::Off);
    for id in [3, 2, 1] {
        cluster.fence(id);
    }
    cluster
}

#[test]
fn the_last_isr_member_leads_after_a_crash_only_if_no_log_is_better() {
    for (end, leader_isr_elr, recovery_state) in [(1000, "1 | 1 | ", 0), (500, "2 | 2 | ", 1)] {
        let mut cluster = crashed_without_elr();
        restart(&mut cluster, 1, end);
        restart(&mut cluster, 2, 1000);
        assert_eq!(cluster.leader_isr_elr("t"), "-1 | 1 | ");

        restart(&mut cluster, 3, 900);
        assert_eq!(cluster.leader_isr_elr("t"), leader_isr_elr);
        assert_eq!(cluster.partition("t", 0).leader_recovery_state, recovery_state);
    }
}

#[test]
fn the_last_isr_member_leads_at_once_after_a_clean_stop() {
    let mut cluster = crashed_without_elr();
    cluster.start_after_stop(1);
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 | ");
}

#[test]
fn a_new_controller_completes_the_deferred_election_of_the_last_isr_member() {
    let mut cluster = crashed_without_elr();
    cluster.start(1);
    let rules = ReplicaRules { min_isr: MinIsr::Fixed(1), unclean_election: false };
    cluster.state = ClusterState::new(cluster.state.image().clone(), rules);

    // The first evaluation starts the new controller's timeout.
    assert!(plan_recovery(&mut cluster.state, cluster.now_ms, SESSION_MS).is_empty());
    wait(&mut cluster, SESSION_MS);
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 | ");
}
