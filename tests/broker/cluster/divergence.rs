//! A leader tells a fetcher where their logs diverge (KIP-595).

use super::pipelining::{fail_over, start};
use super::{NODES, TOPIC, leader_and_isr_size};
use crate::support::{Connection, fetch_request, wait_until};

/// The first version of Fetch with the last fetched epoch.
const FETCH_VERSION: i16 = 12;

/// This covers the scenario of KAFKA-6361.
#[test]
fn an_epoch_that_the_leader_lacks_diverges_even_below_the_end_of_the_previous_one() {
    // The log gets two records in epoch 0, and none in the two epochs that follow.
    let (mut nodes, first) = start();
    let second = fail_over(&mut nodes, first);
    nodes.start_again(first);
    wait_until("a full ISR", || {
        leader_and_isr_size(&[second], TOPIC, 0).is_some_and(|(_, size)| size == NODES)
    });
    let second = nodes.addresses.iter().position(|address| *address == second).unwrap();
    let mut leader = Connection::open(fail_over(&mut nodes, second)).unwrap();

    let mut divergence = |last_fetched_epoch| {
        let mut request = fetch_request(TOPIC, &[0], 1, 0);
        request.topics[0].partitions[0].last_fetched_epoch = last_fetched_epoch;
        let response = leader.request(&request, FETCH_VERSION).unwrap();
        let diverging = &response.responses[0].partitions[0].diverging_epoch;
        (diverging.epoch, diverging.end_offset)
    };

    assert_eq!(divergence(0), (-1, -1));
    assert_eq!(divergence(1), (0, 2));
}
