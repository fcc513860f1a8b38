//! Tests broker registration, heartbeats, fencing and shutdown.
//! A partition's state is written as `leader | ISR | ELR`.

use millrace_replication::BrokerId;
use millrace_replication::controller::*;
use millrace_wire::Uuid;

use crate::many_brokers::rig::{Cluster, Elr, SESSION_MS, directory};

#[test]
fn a_new_broker_serves_once_it_knows_its_own_registration() {
    let mut cluster = Cluster::of(Elr::Off, &[1]);
    let request = cluster.registration(2);
    let epoch = cluster.register(&request).unwrap();
    assert!(cluster.state.image().broker(BrokerId(2)).unwrap().fenced);

    let lagging = HeartbeatRequest { applied_offset: epoch - 1, ..cluster.heartbeat_request(2) };
    let response = cluster.heartbeat(&lagging);
    assert_eq!((response.is_caught_up, response.is_fenced), (false, true));

    let starting = HeartbeatRequest { want_fence: true, ..cluster.heartbeat_request(2) };
    let response = cluster.heartbeat(&starting);
    assert_eq!((response.is_caught_up, response.is_fenced), (true, true));

    let ready = cluster.heartbeat_request(2);
    assert!(!cluster.heartbeat(&ready).is_fenced);
    assert_eq!(cluster.state.image().live_brokers().count(), 2);
}

#[test]
fn an_id_belongs_to_one_living_process() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    let another = cluster.registration(2);
    let code = |result: Result<i64, Refusal>| result.map_err(|refusal| refusal.code());
    assert_eq!(code(cluster.register(&another)), Err(101));

    cluster.now_ms += SESSION_MS + 1;
    assert!(cluster.register(&another).is_ok(), "the previous process's session has expired");
}

#[test]
fn stopped_broker_can_register_again_immediately() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.stop(2);
    cluster.start(2);
    assert_eq!(cluster.state.image().live_brokers().count(), 2);
}

#[test]
fn disconnect_shortens_the_session_until_the_next_heartbeat() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    for id in [1, 2] {
        cluster.heartbeats.on_disconnect(BrokerId(id), cluster.now_ms);
    }
    let beat = cluster.heartbeat_request(1);
    cluster.heartbeat(&beat);

    assert_eq!(cluster.heartbeats.stale(cluster.now_ms), None);
    let deadline = cluster.heartbeats.next_deadline().unwrap();
    assert!(deadline < cluster.now_ms + 1000, "{deadline}");
    assert_eq!(cluster.heartbeats.stale(deadline), Some(BrokerId(2)));
}

#[test]
fn repeated_registration_keeps_the_epoch_and_the_fencing_state() {
    let mut cluster = Cluster::of(Elr::Off, &[1]);
    let mut request = cluster.registration(2);
    let epoch = cluster.register(&request).unwrap();
    let beat = cluster.heartbeat_request(2);
    cluster.heartbeat(&beat);

    request.broker.rack = Some("a".to_owned());
    assert_eq!(cluster.register(&request), Ok(epoch));
    let broker = cluster.state.image().broker(BrokerId(2)).unwrap();
    assert_eq!((broker.rack.as_deref(), broker.fenced), (Some("a"), false));
}

#[test]
fn broker_can_reserve_its_id_without_endpoints() {
    let mut cluster = Cluster::of(Elr::Off, &[1]);
    let whole = cluster.registration(2);
    let mut claim = whole.clone();
    claim.broker.endpoints.clear();
    claim.broker.log_dirs.clear();

    let epoch = cluster.register(&claim).unwrap();
    let beat = cluster.heartbeat_request(2);
    assert!(cluster.heartbeat(&beat).is_fenced, "the broker has no endpoints");

    assert_eq!(cluster.register(&whole), Ok(epoch));
    assert!(!cluster.heartbeat(&beat).is_fenced);
}

#[test]
fn registrations_are_refused_as_by_kafka() {
    let mut cluster = Cluster::of(Elr::On, &[1]);
    let valid = cluster.registration(2);
    let with_directories = |ids: &[Uuid]| {
        let mut request = valid.clone();
        request.broker.log_dirs = ids.to_vec();
        request
    };
    let without = |name: &str| {
        let mut request = valid.clone();
        request.features.retain(|feature| feature.name != name);
        request
    };
    let mut old = valid.clone();
    for feature in &mut old.features {
        feature.max_supported_version = feature.max_supported_version.min(8);
    }

    let own = directory(2, 0);
    let cases = [
        (with_directories(&[]), 119, "No directories specified in request"),
        (with_directories(&[own, own]), 119, "Duplicate directory ID in request"),
        (with_directories(&[own, Uuid(1)]), 119, "Reserved directory ID in request"),
        (
            with_directories(&[directory(1, 1)]),
            119,
            "Broker 1 is already registered with directory",
        ),
        (without("metadata.version"), 119, "Request features do not contain 'metadata.version'"),
        (without("eligible.leader.replicas.version"), 35, "finalized version 1 of eligible"),
        (old, 35, "between 7 and 8, inclusive"),
    ];

    for (request, code, text) in cases {
        let refusal = cluster.register(&request).unwrap_err();
        assert_eq!(refusal.code(), code, "{}", refusal.message);
        assert!(refusal.message.contains(text), "{}", refusal.message);
    }

    assert!(cluster.register(&without("kraft.version")).is_ok(), "its level is 0");
}

#[test]
fn only_the_first_broker_disables_a_formatted_feature_that_it_lacks() {
    use millrace_replication::record::FeatureLevelRecord;
    const SHARE: &str = "share.version";
    for (brokers, level) in [(&[][..], 0), (&[1], 1)] {
        let mut cluster = Cluster::of(Elr::Off, brokers);
        cluster.apply(&[FeatureLevelRecord { name: SHARE.to_owned(), feature_level: 1 }.into()]);
        let mut request = cluster.registration(2);
        request.features.retain(|feature| feature.name != SHARE);

        assert_eq!(cluster.register(&request).is_ok(), level == 0);
        assert_eq!(cluster.state.image().feature_level(SHARE), level);
    }
}

#[test]
fn a_heartbeat_of_another_process_is_stale() {
    let mut cluster = Cluster::of(Elr::Off, &[1]);
    let beat = cluster.heartbeat_request(1);
    let others = [
        HeartbeatRequest { broker_epoch: beat.broker_epoch - 1, ..beat.clone() },
        HeartbeatRequest { broker: BrokerId(7), ..beat },
    ];

    for other in others {
        let refusal = heartbeat(&cluster.state, &mut cluster.heartbeats, &other, 0, cluster.now_ms)
            .unwrap_err();
        assert_eq!(refusal.code(), 77);
    }
}

/// KAFKA-13173: brokers that were all silent for a while are not fenced in one decision, which would give
/// the partitions of one to another that is about to go.
#[test]
fn expired_sessions_are_fenced_one_at_a_time() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);
    cluster.now_ms += 100;
    cluster.heartbeat_all_except(1);
    cluster.now_ms += 100;
    cluster.heartbeat_all_except(2);
    assert_eq!(cluster.heartbeats.stale(cluster.now_ms + SESSION_MS - 100), None);

    cluster.now_ms += SESSION_MS + 1;
    let mut fenced = Vec::new();
    while let Some(broker) = cluster.heartbeats.stale(cluster.now_ms) {
        fenced.push(broker.0);
        cluster.fence(broker.0);
    }

    // Broker 2 has the oldest heartbeat, and the other two follow in id order.
    assert_eq!(fenced, [2, 1, 3]);
    assert_eq!(cluster.leader_isr_elr("t"), "-1 | 3 | ");
    assert_eq!(cluster.heartbeats.next_deadline(), None);
}

#[test]
fn new_controller_restarts_all_sessions() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.now_ms += 10 * SESSION_MS;
    cluster.heartbeats = Heartbeats::new(SESSION_MS);
    cluster.heartbeats.follow(cluster.state.image(), cluster.now_ms);
    assert_eq!(cluster.heartbeats.stale(cluster.now_ms), None);

    // The previous process of the controller's own node is known to have exited.
    cluster.heartbeats.expire_session(BrokerId(1));
    let request = cluster.registration(1);
    assert!(cluster.register(&request).is_ok());
}

#[test]
fn a_controlled_shutdown_moves_leaderships_and_waits_until_all_know() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2, 3]);
    cluster.create("t", &[&[1, 2, 3]]);

    let stopping = HeartbeatRequest { want_shut_down: true, ..cluster.heartbeat_request(1) };
    let response = cluster.heartbeat(&stopping);
    assert_eq!((response.should_shut_down, response.is_fenced), (false, false));
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 3 | ");

    assert!(!cluster.heartbeat(&stopping).should_shut_down, "2 does not know yet that it leads");
    let beat = cluster.heartbeat_request(2);
    cluster.heartbeat(&beat);
    assert!(!cluster.heartbeat(&stopping).should_shut_down, "3 does not know yet whom to follow");
    let beat = cluster.heartbeat_request(3);
    cluster.heartbeat(&beat);
    let response = cluster.heartbeat(&stopping);
    assert_eq!((response.should_shut_down, response.is_fenced), (true, true));
}

#[test]
fn broker_without_leaderships_may_stop_immediately() {
    let mut cluster = Cluster::of(Elr::Off, &[1, 2]);
    cluster.create("t", &[&[1, 2]]);
    let stopping = HeartbeatRequest { want_shut_down: true, ..cluster.heartbeat_request(2) };
    assert!(cluster.heartbeat(&stopping).should_shut_down);
    assert_eq!(cluster.leader_isr_elr("t"), "1 | 1 | ");
}

#[test]
fn unregistered_broker_leaves_the_elr() {
    let mut cluster = Cluster::of(Elr::On, &[1, 2]);
    cluster.create("t", &[&[1, 2]]);
    cluster.configure("t", "min.insync.replicas", "2");

    cluster.fence(1);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | 1");

    let records = unregister_broker(&cluster.state, BrokerId(1)).unwrap();
    cluster.apply(&records);
    assert_eq!(cluster.leader_isr_elr("t"), "2 | 2 | ");
    assert!(cluster.state.image().broker(BrokerId(1)).is_none());

    let refusal = unregister_broker(&cluster.state, BrokerId(1)).unwrap_err();
    assert_eq!(refusal.code(), 102);
}
