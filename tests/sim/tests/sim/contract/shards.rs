//! Contract scenarios for cross-shard messages, timers and two shards.

use millrace_io::{Completion, Op, ShardId};

use crate::contract::rig::{Completions, Rig, SHARD, received, turns_until};

pub(crate) fn messages_to_the_same_shard_arrive_in_order(rig: &mut dyn Rig) {
    let ops = (0..300).map(|message_batch| Op::MessageBatch { to: SHARD, message_batch }).collect();
    let completions = turns_until(rig, ops, |completions| completions.len() == 300);
    assert_eq!(batches(&completions, SHARD), (0..300).collect::<Vec<_>>());
}

pub(crate) fn an_idle_turn_lasts_until_its_deadline(rig: &mut dyn Rig) {
    let mut last = rig.turn(SHARD, &mut Vec::new(), 0, &mut Vec::new()).mono;
    for wait_ms in [0, 1, 5, 20] {
        let now = rig.turn(SHARD, &mut Vec::new(), wait_ms, &mut Vec::new()).mono;
        assert!(now >= last.plus_ms(wait_ms), "{wait_ms} ms: {last:?} then {now:?}");
        last = now;
    }
}

pub(crate) fn messages_between_shards_keep_their_order(rig: &mut dyn Rig) {
    let mut ops: Vec<_> =
        (0..1000).map(|message_batch| Op::MessageBatch { to: ShardId(1), message_batch }).collect();
    let mut at_sender = Completions::new();
    let mut at_receiver = Completions::new();

    for _ in 0..2000 {
        // Each turn sends a part, so that the order is also checked across turns.
        let mut part = ops.drain(..ops.len().min(70)).collect();
        rig.turn(SHARD, &mut part, 0, &mut at_sender);
        rig.turn(ShardId(1), &mut Vec::new(), 1, &mut at_receiver);
        if at_receiver.len() == 1000 {
            break;
        }
    }

    assert!(at_sender.is_empty(), "{at_sender:?}");
    assert_eq!(batches(&at_receiver, SHARD), (0..1000).collect::<Vec<_>>());
}

pub(crate) fn a_connection_is_handed_over_with_all_its_bytes(rig: &mut dyn Rig) {
    const EARLY_BYTES: &[u8] = b"sent before anybody listened";

    for _ in 0..8 {
        let client = rig.connect();
        rig.client_send(client, EARLY_BYTES);
        let mut completions = Vec::new();
        let (from, socket) = 'accepted: loop {
            for shard in [SHARD, ShardId(1)] {
                rig.turn(shard, &mut Vec::new(), 1, &mut completions);
                if let Some(Completion::Accepted { socket, .. }) = completions.pop() {
                    break 'accepted (shard, socket);
                }
            }
        };

        let to = ShardId(1 - from.0);
        rig.turn(from, &mut vec![Op::HandOver { socket, to }], 0, &mut completions);
        let socket = loop {
            rig.turn(from, &mut Vec::new(), 0, &mut completions);
            assert!(completions.is_empty(), "nothing more here: {completions:?}");
            rig.turn(to, &mut Vec::new(), 1, &mut completions);
            match completions.pop() {
                Some(Completion::Accepted { socket, .. }) => break socket,
                None => {}
                Some(other) => panic!("{other:?}"),
            }
        };

        let mut ops = vec![Op::Receive { socket }];
        for _ in 0..2000 {
            rig.turn(to, &mut ops, 1, &mut completions);
            if received(&completions, socket).len() == EARLY_BYTES.len() {
                break;
            }
        }
        assert_eq!(received(&completions, socket), EARLY_BYTES);
        rig.turn(to, &mut vec![Op::Close { socket }], 0, &mut Vec::new());
    }
}

fn batches(completions: &[Completion<u32>], sender: ShardId) -> Vec<u32> {
    let message_batch = |completion: &Completion<u32>| match completion {
        Completion::MessageBatch { from, message_batch } => {
            assert_eq!(*from, sender);
            *message_batch
        }
        other => panic!("{other:?}"),
    };
    completions.iter().map(message_batch).collect()
}
