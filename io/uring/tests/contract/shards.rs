//! Contract tests for shards: messages, wake-ups, connection hand-over, deadlines and stopping.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc;

use bytes::Bytes;
use millrace_io::{Chunk, Completion, Op, ShardId};
use millrace_uring::{Backend, Driver, DriverConfig, Shards, start_shards, sys};

use super::rig::{Rig, TIMEOUT_MS, config};

/// Starts shards that call `step` for each completion until it returns `Some`. `begin` returns a
/// shard's initial state.
#[allow(clippy::type_complexity, reason = "an alias would hide the parameters of a step")]
fn run<S: Send + 'static, R: Send + 'static>(
    config: &DriverConfig,
    begin: fn(&mut Driver<u64>, &mut Vec<Op<u64>>) -> S,
    step: fn(&mut S, ShardId, Completion<u64>, &mut Vec<Op<u64>>) -> Option<R>,
) -> Shards<R> {
    start_shards(config, |_| {
        move |mut driver: Driver<u64>| {
            let mut ops = Vec::new();
            let mut completions = Vec::new();
            let mut state = begin(&mut driver, &mut ops);
            let timeout_at = sys::mono().plus_ms(TIMEOUT_MS);

            loop {
                let now = driver.turn(&mut ops, Some(timeout_at), &mut completions);
                for completion in completions.drain(..) {
                    if let Some(result) = step(&mut state, driver.shard(), completion, &mut ops) {
                        // The last messages must still be published.
                        driver.turn(&mut ops, Some(now.mono), &mut Vec::new());
                        return result;
                    }
                }
                assert!(now.mono < timeout_at, "shard {} waits in vain", driver.shard().0);
            }
        }
    })
    .expect("starts")
}

pub(crate) fn messages_keep_their_order(backend: Backend) {
    for shards in 2..=4_u16 {
        let config = DriverConfig { shards, ring_capacity: 64, ..config(backend) };
        exchange(&config, 20_000);
    }
}

/// Makes every shard send `count` numbers to every other shard, as fast as it can.
fn exchange(config: &DriverConfig, count: u64) {
    let shards = config.shards;
    let running = start_shards(config, |_| {
        move |mut driver: Driver<u64>| {
            let own = driver.shard();
            let peers: Vec<ShardId> =
                (0..shards).map(ShardId).filter(|peer| *peer != own).collect();
            let mut next = vec![0; usize::from(shards)];
            let mut sent = 0;
            let mut ops = Vec::new();
            let mut completions = Vec::new();
            let timeout_at = sys::mono().plus_ms(TIMEOUT_MS);

            while sent < count || peers.iter().any(|peer| next[usize::from(peer.0)] < count) {
                let messages_per_turn = 37;
                for _ in 0..(count - sent).min(messages_per_turn) {
                    ops.extend(
                        peers.iter().map(|&to| Op::MessageBatch { to, message_batch: sent }),
                    );
                    sent += 1;
                }

                // A turn that sends must not wait, because everything may have been received already.
                let deadline = if ops.is_empty() { timeout_at } else { sys::mono() };
                let now = driver.turn(&mut ops, Some(deadline), &mut completions);
                assert!(now.mono < timeout_at, "shard {} has {next:?}", own.0);

                for completion in completions.drain(..) {
                    let Completion::MessageBatch { from, message_batch } = completion else {
                        panic!("unexpected {completion:?}");
                    };
                    assert_eq!(
                        message_batch,
                        next[usize::from(from.0)],
                        "out of order from {}",
                        from.0
                    );
                    next[usize::from(from.0)] += 1;
                }
            }

            // Peers may still be waiting for messages that did not fit in their ring.
            while driver.has_unsent_messages() {
                driver.turn(&mut ops, Some(sys::mono().plus_ms(1)), &mut completions);
                assert!(completions.is_empty(), "all was received");
                assert!(sys::mono() < timeout_at, "shard {} cannot send", own.0);
            }
        }
    })
    .expect("starts");

    let all_counters = running.counters().to_vec();
    running.join().expect("all end");
    let received: u64 = all_counters.iter().map(|counters| counters.values().mail_received).sum();
    assert_eq!(received, count * u64::from(shards) * u64::from(shards - 1));
}

pub(crate) fn messages_to_own_shard_arrive(backend: Backend) {
    let mut rig = Rig::new(backend);
    rig.ops.push(Op::MessageBatch { to: ShardId(0), message_batch: 1 });
    rig.ops.push(Op::MessageBatch { to: ShardId(0), message_batch: 2 });

    for expected in [1, 2] {
        let Completion::MessageBatch { from, message_batch } = rig.next() else {
            panic!("something else");
        };
        assert_eq!((from, message_batch), (ShardId(0), expected));
    }
}

pub(crate) fn messages_beyond_ring_capacity_arrive(backend: Backend) {
    let config = DriverConfig { shards: 2, ring_capacity: 2, ..config(backend) };
    exchange(&config, 5_000);
}

pub(crate) fn messages_to_stopped_shard_are_dropped(backend: Backend) {
    let config = DriverConfig { shards: 2, ring_capacity: 2, ..config(backend) };
    let running = start_shards(&config, |shard| {
        move |mut driver: Driver<u64>| {
            if shard == ShardId(1) {
                return;
            }

            let mut ops: Vec<_> = (0..10)
                .map(|message_batch| Op::MessageBatch { to: ShardId(1), message_batch })
                .collect();
            let timeout_at = sys::mono().plus_ms(TIMEOUT_MS);
            driver.turn(&mut ops, Some(sys::mono()), &mut Vec::new());
            while driver.has_unsent_messages() {
                assert!(sys::mono() < timeout_at, "a shard that ended holds up another");
                driver.turn(&mut ops, Some(sys::mono()), &mut Vec::new());
            }
        }
    });
    running.expect("starts").join().expect("both end");
}

pub(crate) fn a_sleeping_shard_is_woken_by_messages(backend: Backend) {
    // Each side sleeps while the other works, so one lost wake-up among thousands would hang the
    // test.
    let config = DriverConfig { shards: 2, ..config(backend) };
    let running = run::<u64, u64>(
        &config,
        |driver, ops| {
            if driver.shard() == ShardId(0) {
                ops.push(Op::MessageBatch { to: ShardId(1), message_batch: 0 });
            }
            0
        },
        |count, own, completion, ops| {
            let Completion::MessageBatch { from, message_batch } = completion else {
                panic!("unexpected {completion:?}");
            };
            assert_eq!(from.0, 1 - own.0);
            *count += 1;
            ops.push(Op::MessageBatch { to: from, message_batch: message_batch + 1 });
            (message_batch >= 9_998).then_some(*count)
        },
    );

    // The shards take turns to receive the numbers 0 to 9,999.
    assert_eq!(running.join().expect("both end"), [5_000, 5_000]);
}

pub(crate) fn connections_are_handed_over(backend: Backend) {
    let (addr_sender, addr) = mpsc::channel::<SocketAddr>();
    let config = DriverConfig { shards: 2, ..config(backend) };
    let running = start_shards(&config, |shard| {
        let addr_sender = addr_sender.clone();
        move |mut driver: Driver<u64>| {
            let mut ops = Vec::new();
            let mut completions = Vec::new();
            if shard == ShardId(0) {
                let any = SocketAddr::from(([127, 0, 0, 1], 0));
                let (_, addr) = driver.listen(any).expect("listens");
                addr_sender.send(addr).expect("the test listens");
            }

            let mut served = 0;
            let mut accepted = 0;
            loop {
                driver.turn(&mut ops, None, &mut completions);
                for completion in completions.drain(..) {
                    match completion {
                        Completion::Accepted { socket, .. } => {
                            accepted += 1;
                            // Every second connection is handed to the other shard.
                            if shard == ShardId(0) && accepted % 2 == 0 {
                                ops.push(Op::HandOver { socket, to: ShardId(1) });
                            } else {
                                ops.push(Op::Receive { socket });
                            }
                        }
                        Completion::Received { socket, .. } => {
                            served += 1;
                            let name = Bytes::from(vec![u8::try_from(shard.0).expect("small")]);
                            ops.push(Op::Send { socket, chunks: vec![Chunk::Bytes(name)] });
                        }
                        Completion::Sent { .. } => {}
                        Completion::Closed { socket, .. } => ops.push(Op::Close { socket }),
                        Completion::Stop => return served,
                        other => panic!("unexpected {other:?}"),
                    }
                }
            }
        }
    })
    .expect("starts");

    let addr = addr.recv().expect("shard 0 listens");
    for round in 0..10 {
        let mut client = TcpStream::connect(addr).expect("connects");
        client.write_all(b"who?").expect("sends");
        let mut name = [9];
        client.read_exact(&mut name).expect("answers");
        assert_eq!(name[0], round % 2);
    }

    running.stop_handle().stop();
    assert_eq!(running.join().expect("both end"), [5, 5]);
}

pub(crate) fn a_deadline_ends_the_wait(backend: Backend) {
    let mut rig = Rig::new(backend);
    for ms in [0, 1, 20] {
        let start = sys::mono();
        let deadline = start.plus_ms(ms);
        let mut completions = Vec::new();
        let now = rig.driver.turn(&mut rig.ops, Some(deadline), &mut completions);

        assert!(completions.is_empty());
        assert!(now.mono >= deadline, "{ms} ms ended after {} ns", now.mono.since(start));
        assert!(now.wall.0 > 1_600_000_000_000);
    }
}

pub(crate) fn stop_reaches_every_shard(backend: Backend) {
    let config = DriverConfig { shards: 3, ..config(backend) };
    let running = run::<(), ()>(
        &config,
        |_, _| (),
        |(), _, completion, _| matches!(completion, Completion::Stop).then_some(()),
    );
    running.stop_handle().stop();
    assert_eq!(running.join().expect("all end").len(), 3);
}

pub(crate) fn a_parked_shard_makes_no_calls(backend: Backend) {
    let mut rig = Rig::new(backend);
    let addr = rig.listen();
    let (_client, socket) = rig.connect(addr);
    rig.ops.push(Op::Receive { socket });
    rig.turn(10);

    let before = rig.driver.counters().values();
    rig.turn(300);
    let spent = rig.driver.counters().values().since(&before);

    assert_eq!(spent.turns, 1);
    // One call sets the alarm, and one waits.
    assert!(spent.syscalls() <= 2, "{} calls while nothing happened", spent.syscalls());
}
