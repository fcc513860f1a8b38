//! Contract tests for running sleeping shards inline.

use std::sync::{Arc, Mutex, mpsc};

use millrace_io::{Completion, Mono, Now, Op, ShardId, Token};
use millrace_uring::{Backend, CounterValues, Driver, DriverConfig, InlineRunner, start_shards};

use super::rig::{TIMEOUT_MS, config};

#[derive(Clone, Copy, Debug)]
enum Message {
    /// A request with its sequence number for this pair of shards and the work that it needs.
    Request(u64, Needs),
    Response(u64),
}

/// The work that precedes a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Needs {
    Nothing,
    /// The request needs no work, but its message batch is not light.
    Waking,
    /// The request needs an operation that only the shard's own driver can perform.
    Directory,
    /// The request waits for a 1 ms timer.
    Time,
}

/// A shard that responds to all others. It may also send each of them a series of requests, one at
/// a time.
struct TestShard {
    needs: fn(u64) -> Needs,
    count: u64,
    /// The number of the next request expected from each shard.
    next_request: Vec<u64>,
    /// The number of the next response expected from each shard.
    next_response: Vec<u64>,
    /// The responses that are waiting for a timer.
    timed: Vec<(Mono, ShardId, u64)>,
    /// Notifies the test of each peer's last response, which may arrive in an inline turn.
    finished: mpsc::Sender<()>,
}

impl TestShard {
    fn request(&self, to: ShardId, number: u64) -> Option<Op<Message>> {
        if number >= self.count {
            return None;
        }
        Some(Op::MessageBatch { to, message_batch: Message::Request(number, (self.needs)(number)) })
    }

    /// Runs one turn, and returns the deadline of the next timer.
    fn step(
        &mut self,
        now: Now,
        completions: &mut Vec<Completion<Message>>,
        ops: &mut Vec<Op<Message>>,
    ) -> Option<Mono> {
        let response =
            |to, number| Op::MessageBatch { to, message_batch: Message::Response(number) };
        for completion in completions.drain(..) {
            match completion {
                Completion::MessageBatch {
                    from,
                    message_batch: Message::Request(number, needs),
                } => {
                    assert_eq!(number, self.next_request[usize::from(from.0)], "from {}", from.0);
                    self.next_request[usize::from(from.0)] += 1;
                    match needs {
                        Needs::Nothing | Needs::Waking => ops.push(response(from, number)),
                        Needs::Directory => {
                            // The token carries the requester. The sync's result does not matter.
                            let token = Token { owner: from.0.into(), seq: 0 };
                            ops.push(Op::SyncDir { token, path: "/proc".into() });
                        }
                        Needs::Time => self.timed.push((now.mono.plus_ms(1), from, number)),
                    }
                }
                Completion::MessageBatch { from, message_batch: Message::Response(number) } => {
                    assert_eq!(number, self.next_response[usize::from(from.0)], "from {}", from.0);
                    self.next_response[usize::from(from.0)] += 1;
                    ops.extend(self.request(from, number + 1));
                    if number + 1 == self.count {
                        self.finished.send(()).expect("the test waits");
                    }
                }
                Completion::Done { token, .. } => {
                    let from = u16::try_from(token.owner).expect("a shard");
                    ops.push(response(ShardId(from), self.next_request[usize::from(from)] - 1));
                }
                other => panic!("unexpected {other:?}"),
            }
        }

        let expired = self.timed.extract_if(.., |(at, ..)| *at <= now.mono);
        ops.extend(expired.map(|(_, to, number)| response(to, number)));
        self.timed.iter().map(|(at, ..)| *at).min()
    }
}

/// Makes the first `requesters` shards send `count` requests to every other shard. A lost wake-up
/// makes the test hang.
fn run_requests(
    backend: Backend,
    shards: u16,
    requesters: u16,
    count: u64,
    needs: fn(u64) -> Needs,
) -> CounterValues {
    let (finished, responded) = mpsc::channel();
    let test_shard = |shard| TestShard {
        needs,
        count: if shard < requesters { count } else { 0 },
        next_request: vec![0; usize::from(shards)],
        next_response: vec![0; usize::from(shards)],
        timed: Vec::new(),
        finished: finished.clone(),
    };
    let test_shards: Arc<[Mutex<TestShard>]> =
        (0..shards).map(test_shard).map(Mutex::new).collect();

    let running = start_shards(&DriverConfig { shards, ..config(backend) }, |_| {
        let test_shards = Arc::clone(&test_shards);
        move |driver| serve(driver, &test_shards)
    })
    .expect("starts");
    for _ in 0..requesters * (shards - 1) {
        let timeout = std::time::Duration::from_millis(TIMEOUT_MS);
        responded.recv_timeout(timeout).expect("each shard gets all of its answers");
    }

    let counters = running.counters_sum();
    running.stop_handle().stop();
    running.join().expect("all end");
    counters
}

/// Runs the shard until it is stopped.
fn serve(mut driver: Driver<Message>, test_shards: &Arc<[Mutex<TestShard>]>) {
    let all = Arc::clone(test_shards);
    driver.enable_inline_turns(InlineRunner {
        is_light: |message| matches!(message, Message::Request(_, needs) if *needs != Needs::Waking),
        step: Box::new(move |shard, now, completions, ops| {
            let mut test_shard = all[usize::from(shard.0)].try_lock().expect("one thread at a time");
            test_shard.step(now, completions, ops)
        }),
    });

    let own = driver.shard();
    let test_shard = || test_shards[usize::from(own.0)].try_lock().expect("one thread at a time");
    let peers = (0..).map(ShardId).take(test_shards.len()).filter(|peer| *peer != own);
    let mut ops: Vec<_> = peers.filter_map(|to| test_shard().request(to, 0)).collect();

    let mut completions = Vec::new();
    let mut deadline = Some(Mono(0));
    for turn in 0_u64.. {
        // Some early turns yield. All of them would take too long on a busy machine.
        driver.set_oversubscribed(turn < 1_000 && turn % 8 < 2);
        let now = driver.turn(&mut ops, deadline, &mut completions);
        if completions.iter().any(|completion| matches!(completion, Completion::Stop)) {
            return;
        }
        deadline = test_shard().step(now, &mut completions, &mut ops);
    }
}

pub(crate) fn light_messages_do_not_wake_shard(backend: Backend) {
    // The first request waits for a timer, so that the other shard is asleep afterwards.
    let needs = |number| if number == 0 { Needs::Time } else { Needs::Nothing };
    let counters = run_requests(backend, 2, 1, 100_000, needs);
    assert!(counters.stand_in_turns > 0 && counters.wakes_sent < 100_000, "{counters:?}");
}

pub(crate) fn heavy_messages_never_run_inline(backend: Backend) {
    assert_eq!(run_requests(backend, 2, 1, 1_000, |_| Needs::Waking).stand_in_turns, 0);
}

pub(crate) fn shard_is_woken_for_work_left_by_inline_turn(backend: Backend) {
    for needs in [|_| Needs::Directory, |_| Needs::Time] {
        assert!(run_requests(backend, 3, 1, 200, needs).stand_in_turns > 0);
    }
}

pub(crate) fn no_message_is_lost_between_all_pairs_of_shards(backend: Backend) {
    // The pattern is arbitrary. It mixes all kinds of request, and keeps the slow ones rare.
    run_requests(backend, 5, 5, 3_000, |number| match number % 97 {
        0 => Needs::Time,
        7 | 40 => Needs::Directory,
        rest if rest % 5 == 0 => Needs::Waking,
        _ => Needs::Nothing,
    });
}
