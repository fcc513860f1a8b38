//! A leader tells a fetcher where their logs diverge (KIP-595).

use std::fs;

use millrace_engine::ProducerStamp;

use super::pipelining::{fail_over, start};
use super::{NODES, TOPIC, leader_and_isr_size};
use crate::support::{Connection, batch, fetch_request, wait_until};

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

#[test]
fn a_stop_during_a_truncation_is_clean() {
    let (mut nodes, leader) = start();
    let follower = (leader + 1) % NODES;
    assert!(nodes.take(follower).stop());

    // The follower gets a batch at offset 2, which the leader lacks.
    let data = nodes.directories[follower].path().to_owned();
    let segment = data.join(format!("{TOPIC}-0/{:020}.log", 0));
    let mut extra = batch(ProducerStamp::default(), ["extra"]).to_vec();
    extra[..8].copy_from_slice(&2_i64.to_be_bytes());
    extra[12..16].fill(0);
    fs::write(&segment, [fs::read(&segment).unwrap(), extra].concat()).unwrap();
    // The truncation lists the directory, which takes a while in a long log.
    for number in 0..20_000 {
        fs::hard_link(&segment, segment.with_file_name(format!("other-{number}"))).unwrap();
    }

    nodes.start_again(follower);
    let broker = nodes.take(follower);
    broker.wait_for_log("event=log_truncated");
    assert!(broker.stop());
    assert!(data.join(".kafka_cleanshutdown").exists());
}
