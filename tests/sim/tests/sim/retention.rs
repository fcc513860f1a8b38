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
fn a_foreign_file_shortens_one_replica_until_it_is_copied_again() {
    check(0);
}

#[test]
fn a_shortened_leader_makes_readers_wait_and_shortens_no_follower() {
    check(1);
}

#[test]
fn a_small_disk_does_not_limit_the_others() {
    check(2);
}

#[test]
fn a_flood_on_equal_disks_is_trimmed_without_a_refused_write() {
    check(3);
}

#[test]
fn a_move_waits_for_room() {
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
fn compressed_segments_let_a_disk_hold_more_than_its_size() {
    let outcome = play(10, None);
    assert_eq!(outcome.violation, None);
    assert!(outcome.compression.compressed > 0);
}
