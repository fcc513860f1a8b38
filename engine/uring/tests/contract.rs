//! The driver contract, tested on both backends.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a claim waits for one kind of completion, whatever others there are"
)]

mod contract {
    pub(crate) mod costs;
    pub(crate) mod files;
    pub(crate) mod inline_turns;
    pub(crate) mod isolation;
    pub(crate) mod rig;
    pub(crate) mod shards;
    pub(crate) mod sockets;
    pub(crate) mod storm;
}

use contract::{costs, files, inline_turns, isolation, shards, sockets, storm};
use millrace_uring::Backend;

/// Generates one test per function and backend. If io_uring is unavailable, its tests print a note
/// and pass.
macro_rules! on_both_drivers {
    ($($module:ident :: $claim:ident,)*) => {
        mod epoll {
            $(#[test]
            fn $claim() {
                super::$module::$claim(super::Backend::Epoll);
            })*
        }
        mod uring {
            $(#[test]
            fn $claim() {
                let report = millrace_uring::probe(super::Backend::Uring);
                if report.is_available {
                    super::$module::$claim(super::Backend::Uring);
                } else {
                    eprintln!("not run: {}", report.why);
                }
            })*
        }
    };
}

on_both_drivers! {
    files::a_missing_file_is_not_found,
    files::what_was_written_is_read,
    files::a_write_of_thousands_of_chunks_is_whole,
    files::a_thousand_opens_all_response,
    files::lengths_and_blocks_do_as_reported,
    files::directories_do_as_reported,
    files::small_files_are_read_and_replaced_whole,
    files::a_full_disk_is_no_space,
    files::cold_ranges_are_fetched,
    files::a_file_outlives_its_name,
    files::what_is_read_behind_leaves_the_page_cache_as_it_was,
    files::what_is_written_behind_is_read,
    isolation::blocked_directory_delays_neither_metadata_nor_other_directories,
    isolation::handshakes_do_not_wait_for_requests,
    sockets::small_messages_echo,
    sockets::many_connections_echo,
    sockets::frames_arrive_exactly_at_every_split,
    sockets::bulk_frames_arrive_exactly,
    sockets::stopped_sockets_deliver_nothing_and_resume,
    sockets::held_buffers_do_not_stop_the_rest,
    sockets::files_are_sent_past_full_buffers,
    sockets::a_file_that_is_too_short_breaks_the_connection,
    sockets::sends_of_many_chunks_are_whole,
    sockets::closed_sockets_are_silent,
    sockets::a_closing_peer_is_seen,
    sockets::a_resetting_peer_is_seen,
    sockets::a_half_closed_peer_gets_its_reply,
    storm::a_storm_leaves_nothing_behind,
    costs::steady_traffic_does_not_allocate,
    costs::small_file_ranges_leave_in_one_send,
    costs::a_flooding_connection_is_read_only_as_fast_as_it_is_delivered,
    costs::every_distant_deadline_ends_its_wait,
    shards::messages_keeps_its_order,
    shards::messages_to_oneself_arrives,
    shards::messages_beyond_the_ring_arrives,
    shards::messages_to_an_ended_shard_is_let_go,
    shards::a_sleeping_shard_is_woken_by_messages,
    shards::connections_are_handed_over,
    shards::a_deadline_ends_the_wait,
    shards::stop_reaches_every_shard,
    shards::a_parked_shard_makes_no_calls,
    inline_turns::a_sleeper_sleeps_through_light_messages,
    inline_turns::other_messages_wakes_it,
    inline_turns::it_is_woken_for_what_a_inline_turn_cannot_do,
    inline_turns::nothing_is_lost_where_all_request_all,
}
