//! Streams groups: the assignor, timers, endpoints, and random histories of members that behave
//! like Kafka Streams.

use std::collections::BTreeSet;

use millrace_net::messages::streams_group_heartbeat::{
    CopartitionGroup, Endpoint, StreamsGroupHeartbeatRequest as Request,
    StreamsGroupHeartbeatResponse as Response, Subtopology, TaskIds, TopicInfo, Topology,
};
use millrace_replication::random::Random;

use super::*;
use crate::streams::assignor::{Candidate, assign};
use crate::streams::tasks::{self, ByRole, Role, Task, Tasks};

/// A stream thread. Its process is named by the first letter of its id.
#[derive(Default)]
struct Thread {
    id: &'static str,
    epoch: i32,
    endpoint_epoch: i32,
    owned: ByRole<Vec<TaskIds>>,
}

impl Thread {
    fn new(id: &'static str) -> Self {
        Self { id, ..Self::default() }
    }

    fn request(&self) -> Request {
        let subtopology = Subtopology {
            subtopology_id: "0".to_owned(),
            source_topics: vec!["t".to_owned(), "u".to_owned()],
            state_changelog_topics: vec![TopicInfo { name: "c".to_owned(), ..Default::default() }],
            ..Default::default()
        };
        let topology = Topology { epoch: 0, subtopologies: vec![subtopology] };

        Request {
            group_id: "g".to_owned(),
            member_id: self.id.to_owned(),
            member_epoch: self.epoch,
            endpoint_information_epoch: self.endpoint_epoch,
            rebalance_timeout_ms: 20_000,
            topology: if self.epoch == 0 { Some(topology) } else { None },
            process_id: Some(self.id[..1].to_owned()),
            user_endpoint: Some(Endpoint { host: self.id[..1].to_owned(), port: 1 }),
            active_tasks: Some(self.owned.active.clone()),
            standby_tasks: Some(self.owned.standby.clone()),
            warmup_tasks: Some(self.owned.warmup.clone()),
            ..Default::default()
        }
    }

    /// Sends a heartbeat and applies the response. After an error or a leave, the thread starts
    /// over.
    fn heartbeat(&mut self, bench: &mut Bench) -> Response {
        let response = send(bench, self.request());
        if response.error_code != 0 || self.epoch < 0 {
            assert_ne!(code(response.error_code), ErrorCode::InvalidRequest, "{response:?}");
            *self = Self::new(self.id);
            return response;
        }

        self.epoch = response.member_epoch;
        self.endpoint_epoch = response.endpoint_information_epoch;
        if let (Some(active), Some(standby)) = (&response.active_tasks, &response.standby_tasks) {
            self.owned =
                ByRole { active: active.clone(), standby: standby.clone(), warmup: Vec::new() };
        }
        response
    }

    fn tasks(&self) -> Tasks<'_> {
        let ByRole { active, standby, warmup } = &self.owned;
        tasks::read(ByRole { active, standby, warmup }, 0).collect()
    }
}

/// Sends a heartbeat and returns its response. An append that the fixture holds back fails.
fn send(bench: &mut Bench, request: Request) -> Response {
    let ticket = bench.request(StreamsRequest::Heartbeat(Box::new(request), requester(1)).into());
    bench.fail_held(ErrorCode::NotEnoughReplicas);
    let GroupResponse::StreamsHeartbeat(response, _) = &bench.responses[&ticket] else { panic!() };
    (**response).clone()
}

/// Resizes the source `t` and the changelog `c`, and so the task count. `u` keeps one partition.
fn resize(bench: &mut Bench, partitions: i32) {
    for (name, count) in [("t", partitions), ("u", 1), ("c", partitions)] {
        bench.set_topic(name, count);
    }
}

/// Sends heartbeats for long enough to pass the initial delay of 3 s and to reconcile.
fn settle(bench: &mut Bench, threads: &mut [Thread]) {
    for _ in 0..7 {
        bench.advance_ms(1_000);
        for thread in &mut *threads {
            thread.heartbeat(bench);
        }
    }
    assert_eq!(bench.coordinator.groups["g"].summary().state, "Stable");
}

/// Creates a stable group with four stateful tasks and `num.standby.replicas` set to 1.
fn settled<const N: usize>(ids: [&'static str; N]) -> (Bench, [Thread; N]) {
    let mut config = GroupConfig::default();
    config.streams.standby_replicas.default = 1;
    let mut bench = Bench::new(config);
    let mut threads = ids.map(Thread::new);

    resize(&mut bench, 4);
    settle(&mut bench, &mut threads);
    (bench, threads)
}

/// Checks that no task is active twice or twice in one process, and counts the actives and
/// standbys.
fn check_exclusive<'a>(members: impl Iterator<Item = (&'a str, Tasks<'a>)>) -> (usize, usize) {
    let mut active = BTreeSet::new();
    let mut local = BTreeSet::new();
    for (process, tasks) in members {
        for (role, task) in tasks.into_keys() {
            assert!(role != Role::Active || active.insert(task), "{task:?} is active twice");
            assert!(local.insert((process, task)), "{task:?} is twice in {process}");
        }
    }
    (active.len(), local.len() - active.len())
}

#[test]
fn random_histories_never_share_a_task_and_settle() {
    for seed in 0..30 {
        let (mut bench, mut threads) = settled(["a1", "a2", "b1", "c1"]);
        let mut random = Random::new(seed);
        let check_tasks = |threads: &[Thread]| {
            check_exclusive(threads.iter().map(|thread| (&thread.id[..1], thread.tasks())))
        };

        for _ in 0..200 {
            let thread = &mut threads[random.u32() as usize % 4];
            match random.u32() % 16 {
                0 => {
                    thread.epoch = -1;
                    thread.heartbeat(&mut bench);
                }
                // The append fails, or the response is lost.
                action @ 1..5 => {
                    bench.holds_appends = action == 1;
                    send(&mut bench, thread.request());
                    bench.holds_appends = false;
                }
                5 => bench.fail_over(),
                6 => resize(&mut bench, (random.u32() % 7) as i32),
                _ => _ = thread.heartbeat(&mut bench),
            }

            bench.advance_ms(150);
            check_tasks(&threads);
        }

        resize(&mut bench, 5);
        settle(&mut bench, &mut threads);
        assert_eq!(check_tasks(&threads), (5, 5), "seed {seed}");
    }
}

/// KAFKA-19661: the state must not depend on what only the previous coordinator had in memory.
#[test]
fn a_new_coordinator_continues_without_a_rebalance_and_repeats_the_endpoints() {
    let (mut bench, [mut thread, _]) = settled(["a1", "a2"]);
    bench.restart();
    assert_eq!(bench.coordinator.groups["g"].summary().state, "Stable");

    let records = bench.log.len();
    // The epoch equals that of the new coordinator, which must send the endpoints nevertheless.
    thread.endpoint_epoch = 0;
    let endpoints = thread.heartbeat(&mut bench).partitions_by_user_endpoint.unwrap();
    let partitions: Vec<_> =
        endpoints[0].active_partitions.iter().map(|topic| &topic.partitions[..]).collect();
    assert_eq!(
        partitions,
        [&[0, 1, 2, 3][..], &[0]],
        "both threads, and only partitions that exist"
    );

    assert_eq!(thread.heartbeat(&mut bench).partitions_by_user_endpoint, None);
    assert_eq!(bench.log.len(), records);
}

#[test]
fn a_member_that_does_not_revoke_in_time_is_removed() {
    let (mut bench, [slow]) = settled(["a1"]);
    Thread::new("b1").heartbeat(&mut bench);

    // The thread keeps reporting its old tasks, and its rebalance timeout is 20 s.
    for error in [ErrorCode::None, ErrorCode::None, ErrorCode::UnknownMemberId] {
        assert_eq!(code(send(&mut bench, slow.request()).error_code), error);
        bench.advance_ms(10_000);
    }
}

#[test]
fn offsets_expire_with_the_empty_group_and_transactions_are_fenced() {
    let (mut bench, [thread]) = settled(["a1"]);
    bench.commit("a1", thread.epoch, 5);

    let request = commit_request("a1", thread.epoch - 1, 6);
    let ticket = bench.request(GroupRequest::CommitInTransaction { producer: (1, 0), request });
    assert_eq!(bench.committed(ticket), ErrorCode::IllegalGeneration);

    // Even without retention, the offset stays while a member reads its topic.
    bench.coordinator.cx.config.offsets_retention_ms = 0;
    bench.coordinator.expire();
    bench.pump();
    assert_eq!(bench.fetch(), 5);

    // The member's session expires, and then the offset and the group.
    bench.advance_ms(3_600_000);
    assert_eq!(bench.coordinator.group_count(), 0);
}

#[test]
fn offset_expires_a_week_after_the_last_member_has_left() {
    let (mut bench, [mut thread]) = settled(["a1"]);
    bench.commit("a1", thread.epoch, 5);

    // The commit precedes the leave by more than the interval of the check.
    for _ in 0..60 {
        bench.advance_ms(30_000);
        thread.heartbeat(&mut bench);
    }

    let response = send(&mut bench, Request { member_epoch: -1, ..thread.request() });
    assert_eq!(code(response.error_code), ErrorCode::None);
    bench.assert_expires_in_a_week(5);
}

#[test]
fn malformed_topologies_are_refused_and_store_nothing() {
    // The faults are a duplicate id, no source topics, and an index beyond the two source topics.
    let faults: [fn(&mut Vec<Subtopology>); 3] = [
        |subtopologies| subtopologies.push(subtopologies[0].clone()),
        |subtopologies| subtopologies[0].source_topics.clear(),
        |subtopologies| {
            subtopologies[0]
                .copartition_groups
                .push(CopartitionGroup { source_topics: vec![2], ..Default::default() });
        },
    ];

    for fault in faults {
        let mut bench = Bench::without_delay();
        let mut request = Thread::new("a1").request();
        fault(&mut request.topology.as_mut().unwrap().subtopologies);

        assert_eq!(code(send(&mut bench, request).error_code), ErrorCode::StreamsInvalidTopology);
        assert_eq!(bench.coordinator.group_count(), 0);
    }
}

#[test]
fn a_topology_with_too_many_tasks_is_refused() {
    let mut bench = Bench::without_delay();
    let mut request = Thread::new("a1").request();
    resize(&mut bench, 500);
    let subtopologies = &mut request.topology.as_mut().unwrap().subtopologies;
    *subtopologies = (0..501)
        .map(|id| Subtopology { subtopology_id: id.to_string(), ..subtopologies[0].clone() })
        .collect();

    let message = send(&mut bench, request).error_message.unwrap();
    assert_eq!(message, "The topology has 250500 tasks, and the limit is 250000.");
    assert_eq!(bench.coordinator.group_count(), 0);
}

#[test]
fn every_task_of_a_large_group_has_a_copy_in_the_smaller_zone() {
    let processes: Vec<_> = (0..1_000).map(|index| index.to_string()).collect();
    let members = processes.iter().enumerate().map(|(index, process)| Candidate {
        process,
        tags: vec![Some(if index < 100 { "small" } else { "large" })],
        ..Candidate::default()
    });

    let targets = assign(&members.collect::<Vec<_>>(), &stateful(4_000), 2);

    for zone in [&targets[..100], &targets[100..]] {
        let tasks: BTreeSet<_> = zone.iter().flat_map(Tasks::keys).map(|(_, task)| *task).collect();
        assert_eq!(tasks.len(), 4_000);
    }
    assert_eq!(check_exclusive(processes.iter().map(String::as_str).zip(targets)), (4_000, 8_000));
}

fn stateful(count: u32) -> BTreeMap<Task<'static>, bool> {
    (0..count as i32).map(|index| (("0", index), true)).collect()
}

/// KAFKA-20899: every task gets its standbys, wherever the previous ones were.
#[test]
fn assignments_are_complete_and_even_and_keep_active_tasks_in_place() {
    let mut random = Random::new(2);
    let mut targets = Vec::new();
    let active = |tasks: &Tasks<'static>| -> BTreeSet<_> {
        tasks.keys().copied().filter(|(role, _)| *role == Role::Active).collect()
    };

    for round in 0..500 {
        let tasks = stateful(random.u32() % 20);
        let standbys = round % 3;
        let members: Vec<_> = (0..=random.u32() % 8)
            .map(|_| Candidate {
                process: ["a", "b", "c", "d"][random.u32() as usize % 4],
                before: targets.pop().unwrap_or_default(),
                ..Candidate::default()
            })
            .collect();

        targets = assign(&members, &tasks, standbys);

        let processes = || members.iter().map(|member| member.process);
        let standbys = standbys.min(processes().collect::<BTreeSet<_>>().len() - 1);
        assert_eq!(
            check_exclusive(processes().zip(targets.clone())),
            (tasks.len(), tasks.len() * standbys)
        );

        let quota = tasks.len() / members.len();
        for (member, target) in members.iter().zip(&targets) {
            let old = active(&member.before);
            let new = active(target);
            let keepable = old.iter().filter(|(_, task)| tasks.contains_key(task)).count();
            assert!((quota..=quota + 1).contains(&new.len()), "round {round}");
            assert!(old.intersection(&new).count() >= keepable.min(quota), "round {round}");
        }
    }
}

/// KAFKA-20719: after a restart, a task returns to the process with its most recent state.
#[test]
fn a_task_follows_its_state_and_its_standby_avoids_its_zone() {
    let members =
        [("a", "x", 5), ("b", "x", 9), ("c", "y", 1)].map(|(process, zone, offset)| Candidate {
            process,
            tags: vec![Some(zone)],
            on_disk: vec![(("0", 0), offset)],
            before: Tasks::new(),
        });

    let targets = assign(&members, &stateful(1), 1);
    let roles: Vec<_> =
        targets.iter().map(|tasks| tasks.keys().next().map(|(role, _)| *role)).collect();
    assert_eq!(roles, [None, Some(Role::Active), Some(Role::Standby)]);
}

/// KAFKA-19926.
#[test]
fn the_initial_delay_applies_whenever_the_group_was_empty() {
    let (mut bench, [mut thread]) = settled(["a1"]);
    thread.epoch = -1;
    thread.heartbeat(&mut bench);

    let status = thread.heartbeat(&mut bench).status.unwrap();
    assert_eq!(status[0].status_code, StreamsStatus::AssignmentDelayed as i8);

    // The default delay is 3 s.
    for (ms, state) in [(2_999, "Assigning"), (1, "Reconciling")] {
        bench.advance_ms(ms);
        assert_eq!(bench.coordinator.groups["g"].summary().state, state);
    }
}

#[test]
fn the_member_list_has_active_tasks_and_ends_at_its_limit() {
    let (bench, _) = settled(["a", "b"]);
    for (bytes_max, members) in [(0, 0), (1, 1), (10_000, 2)] {
        let mut list = crate::MemberList::new(bytes_max);
        bench.coordinator.list_members(&mut list);

        let reports = list.into_reports();
        let tasks =
            reports.iter().flat_map(|member| &member.assignment).flat_map(|part| &part.indexes);
        assert_eq!((reports.len(), tasks.count()), (members, 2 * members));
    }
}
