//! The driver contract, tested on both backends.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a test waits for one kind of completion and ignores the others"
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
mod support;

use contract::{costs, files, inline_turns, isolation, shards, sockets, storm};
use millrace_uring::Backend;

/// Generates one test per function and backend. If io_uring is unavailable, its tests are skipped,
/// except in CI.
macro_rules! on_both_drivers {
    ($($module:ident :: $test:ident,)*) => {
        mod epoll {
            $(#[test]
            fn $test() {
                super::$module::$test(super::Backend::Epoll);
            })*
        }
        mod uring {
            $(#[test]
            fn $test() {
                if super::support::can_run_on(super::Backend::Uring) {
                    super::$module::$test(super::Backend::Uring);
                }
            })*
        }
    };
}

on_both_drivers! {
    files::a_missing_file_is_not_found,
    files::reads_return_written_data,
    files::a_write_of_thousands_of_chunks_is_whole,
    files::a_thousand_opens_all_complete,
    files::operations_beyond_submission_queue_all_complete,
    files::allocate_keeps_length_and_truncate_sets_it,
    files::directories_are_created_listed_and_removed,
    files::small_files_are_read_and_replaced_whole,
    files::a_full_disk_is_no_space,
    files::cold_ranges_are_fetched,
    files::a_file_outlives_its_name,
    files::background_read_leaves_page_cache_unchanged,
    files::background_write_is_readable,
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
    storm::connection_storm_leaks_no_socket,
    costs::steady_traffic_does_not_allocate,
    costs::small_file_ranges_leave_in_one_send,
    costs::a_flooding_connection_is_read_only_as_fast_as_it_is_delivered,
    costs::every_distant_deadline_ends_its_wait,
    shards::messages_keep_their_order,
    shards::messages_to_own_shard_arrive,
    shards::messages_beyond_ring_capacity_arrive,
    shards::messages_to_stopped_shard_are_dropped,
    shards::a_sleeping_shard_is_woken_by_messages,
    shards::connections_are_handed_over,
    shards::a_deadline_ends_the_wait,
    shards::stop_reaches_every_shard,
    shards::a_parked_shard_makes_no_calls,
    inline_turns::light_messages_do_not_wake_shard,
    inline_turns::heavy_messages_never_run_inline,
    inline_turns::shard_is_woken_for_work_left_by_inline_turn,
    inline_turns::no_message_is_lost_between_all_pairs_of_shards,
}
