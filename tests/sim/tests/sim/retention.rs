//! Runs one seed of each part of `millrace-sim --retention`.

use millrace_sim::cluster::service::retention::play;

fn check(seed: u64) {
    assert_eq!(
        play(seed, None).violation,
        None,
        "millrace-sim --retention --seeds 1 --start {seed}"
    );
}

#[test]
fn a_foreign_file_takes_one_node_out_of_its_isrs_and_deletes_nothing() {
    check(0);
}

#[test]
fn a_shortened_leader_fails_reads_of_its_start_and_shortens_no_follower() {
    check(1);
}

#[test]
fn the_smallest_disk_decides_for_all_replicas_also_after_its_absence() {
    check(2);
}

#[test]
fn a_flood_on_equal_disks_is_trimmed_without_a_refused_write() {
    check(3);
}

#[test]
fn a_move_waits_for_room_and_is_undone_before_another_topic_loses_records() {
    check(4);
}

#[test]
fn a_topic_that_was_deleted_during_an_outage_frees_its_space() {
    check(5);
}

#[test]
fn one_wrong_clock_expires_nothing_but_a_month_of_downtime_does() {
    check(6);
}

#[test]
fn a_shortened_follower_stays_out_of_the_isr_until_it_is_complete() {
    check(7);
}

#[test]
fn an_equal_new_disk_gets_in_sync_and_a_smaller_one_waits_for_a_trim() {
    check(8);
}

#[test]
fn a_file_that_visits_each_node_makes_no_majority() {
    check(9);
}

#[test]
fn a_lowered_size_counts_as_other_files_also_after_a_restart() {
    check(10);
}

#[test]
fn other_files_on_all_disks_move_the_start_without_a_refused_write() {
    check(11);
}

#[test]
fn clocks_that_step_together_expire_nothing() {
    check(12);
}

#[test]
fn a_shortened_replica_is_not_emptied_while_its_leader_is_silent() {
    check(13);
}

#[test]
fn stalled_copies_do_not_make_the_partitions_that_are_in_sync_pay() {
    check(14);
}

#[test]
fn a_follower_never_deletes_by_its_own_retention_check() {
    check(15);
}

#[test]
fn rolling_reboots_with_clocks_a_year_ahead_expire_nothing() {
    check(16);
}

#[test]
fn background_work_never_fills_a_disk() {
    for seed in 0..2 {
        let outcome = millrace_sim::cluster::service::space::play(seed, None);
        assert_eq!(outcome.violation, None, "millrace-sim --space --seeds 1 --start {seed}");
    }
}

#[test]
fn compressed_segments_let_a_disk_hold_more_than_its_size() {
    let outcome = play(24, None);
    assert_eq!(outcome.violation, None);
    assert!(outcome.compression.compressed > 0);
}
