//! The connections between nodes survive short outages, thin links and long round trips.

use millrace_sim::cluster::links;

fn check(scenario: fn(u64) -> Result<(), String>) {
    for seed in 0..2 {
        assert_eq!(scenario(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn an_outage_within_the_session_does_not_fence_a_broker() {
    check(links::short_outages);
}

#[test]
fn a_fetch_does_not_time_out_while_records_arrive() {
    check(links::records_on_thin_link);
}

#[test]
fn a_fetch_does_not_time_out_while_metadata_arrives() {
    check(links::metadata_on_thin_link);
}

#[test]
fn the_setup_timeout_grows_until_a_connection_succeeds() {
    check(links::slow_setup);
}

#[test]
fn a_follower_replaces_the_connection_that_an_outage_has_silenced() {
    check(links::silent_connections);
}

#[test]
fn a_follower_keeps_its_records_until_a_recovering_leader_has_reported_its_loss() {
    check(links::late_report_of_a_loss);
}

#[test]
fn a_late_fetch_does_not_hold_back_the_high_watermark() {
    check(links::late_fetch);
}
