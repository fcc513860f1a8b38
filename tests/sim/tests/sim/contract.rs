//! The contract between the pure crates and an I/O driver, as scenarios that every driver and the
//! simulated world must pass. Without it, simulation results would say nothing about a real
//! machine.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a scenario names the completion it expects; every other one fails it"
)]

mod driver_rig;
mod files;
mod rig;
mod shards;
mod sockets;

use driver_rig::DriverRig;
use millrace_uring::Backend;
use rig::{Rig, WorldRig};

type Scenario = fn(&mut dyn Rig);

/// The scenarios that need one shard.
const ONE_SHARD: &[(&str, Scenario)] = &[
    ("files::every_token_is_echoed_once", files::every_token_is_echoed_once),
    (
        "files::what_was_written_is_read_back",
        files::reads_return_the_written_bytes_up_to_the_end_of_the_file,
    ),
    ("files::blocks_are_reserved", files::allocation_keeps_the_length_and_truncation_sets_it),
    ("files::what_is_not_there_is_not_found", files::missing_paths_fail_with_not_found),
    ("files::whole_files", files::whole_files_are_replaced_and_bounded),
    ("files::folders", files::directories_are_made_listed_renamed_and_removed),
    ("sockets::nothing_before_wanted", sockets::nothing_is_received_before_it_is_wanted),
    ("sockets::order_both_ways", sockets::bytes_keep_their_order_both_ways),
    ("sockets::receive_into", sockets::a_buffer_is_filled_in_place_and_then_the_socket_stops),
    (
        "sockets::low_mark",
        sockets::single_bytes_arrive_at_the_end_of_a_slow_large_frame_and_after_it,
    ),
    ("sockets::receive_stop", sockets::receive_stop_pauses_delivery_and_loses_nothing),
    ("sockets::end_after_last_byte", sockets::the_end_comes_after_the_last_byte),
    ("sockets::end_while_buffer_waits", sockets::the_end_comes_while_a_buffer_waits),
    ("sockets::reset", sockets::a_reset_is_reported_once),
    ("sockets::file_ranges", sockets::file_ranges_go_out_between_bytes),
    ("sockets::short_file", sockets::a_file_that_is_too_short_closes_the_connection),
    ("sockets::back_pressure", sockets::a_client_that_does_not_read_delays_the_send),
    ("sockets::order_of_sends", sockets::sends_keep_their_order),
    ("sockets::close", sockets::nothing_comes_after_close),
    ("shards::mail_to_oneself", shards::messages_to_the_same_shard_arrive_in_order),
    ("shards::deadline", shards::an_idle_turn_lasts_until_its_deadline),
];

/// The scenarios that need two shards.
const TWO_SHARDS: &[(&str, Scenario)] = &[
    ("shards::mail_between_shards", shards::messages_between_shards_keep_their_order),
    ("shards::hand_over", shards::a_connection_is_handed_over_with_all_its_bytes),
];

#[test]
fn the_world_keeps_the_contract() {
    for (name, scenario) in ONE_SHARD {
        // That scenario sends 24 MiB, so it gets only one seed.
        let seeds = if *name == "sockets::back_pressure" { 0..1 } else { 0..25 };
        for seed in seeds {
            eprintln!("{name}, seed {seed}");
            scenario(&mut WorldRig::new(seed, 1));
        }
    }

    for (name, scenario) in TWO_SHARDS {
        for seed in 0..25 {
            eprintln!("{name}, seed {seed}");
            scenario(&mut WorldRig::new(seed, 2));
        }
    }
}

fn check_contract(backend: Backend) {
    for (scenarios, shards) in [(ONE_SHARD, 1), (TWO_SHARDS, 2)] {
        for (name, scenario) in scenarios {
            eprintln!("{name} on {backend}");
            scenario(&mut DriverRig::new(backend, shards));
        }
    }
}

#[test]
fn the_epoll_driver_keeps_the_contract() {
    check_contract(Backend::Epoll);
}

/// Outside CI, this test is skipped if the kernel refuses io_uring.
#[test]
fn the_io_uring_driver_keeps_the_contract_where_there_is_one() {
    let report = millrace_uring::probe(Backend::Uring);
    if report.is_available {
        check_contract(Backend::Uring);
    } else {
        millrace_skip::skip(&report.reason);
    }
}
