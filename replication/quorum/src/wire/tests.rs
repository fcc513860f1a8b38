//! Tests that the quorum's requests and responses survive encoding and decoding.

use bytes::Bytes;
use millrace_io::WallMs;
use millrace_net::ApiKey;
use millrace_net::header::{begin_response, finish_frame};
use millrace_replication::control::Voter;
use millrace_wire::{Reader, Writer};

use super::requests::{self, Message};
use super::responses::{self, Content};
use super::*;
use crate::message::{
    Ack, Address, Control, Fetch, LogEnd, Request, Response, ResponseBody, ResponseStatus, VoteKind,
};
use crate::records;

const CLUSTER: &str = "a-cluster";

fn voter(id: i32) -> Voter {
    Voter {
        id: BrokerId(id),
        directory_id: Uuid(u128::from(id.unsigned_abs()) + 70),
        endpoints: vec![("CONTROLLER".to_owned(), format!("host{id}"), 9093)],
        kraft_versions: (0, 1),
    }
}

fn address() -> Option<Address> {
    Some(Address { host: "host2".to_owned(), port: 9093 })
}

/// Encodes and decodes a message in its newest version.
fn round_trip_request(message: Message) -> Message {
    fn round_trip<M: millrace_net::Message>(message: &M) -> M {
        let mut writer = Writer::new();
        message.encode(&mut writer, M::VERSION_MAX);
        M::decode(&mut Reader::new(writer.as_slice()), M::VERSION_MAX).unwrap()
    }

    match message {
        Message::Vote(body) => Message::Vote(round_trip(&body)),
        Message::BeginQuorumEpoch(body) => Message::BeginQuorumEpoch(round_trip(&body)),
        Message::EndQuorumEpoch(body) => Message::EndQuorumEpoch(round_trip(&body)),
        Message::Fetch(body) => Message::Fetch(round_trip(&body)),
        Message::FetchSnapshot(body) => Message::FetchSnapshot(round_trip(&body)),
        Message::AddRaftVoter(body) => Message::AddRaftVoter(round_trip(&body)),
        Message::RemoveRaftVoter(body) => Message::RemoveRaftVoter(round_trip(&body)),
        Message::UpdateRaftVoter(body) => Message::UpdateRaftVoter(round_trip(&body)),
        Message::ApiVersions(body) => Message::ApiVersions(round_trip(&body)),
    }
}

fn requests() -> Vec<Request> {
    let me = key(1, Uuid(71));
    let other = key(2, Uuid(72));
    let last = LogEnd { epoch: 4, offset: 77 };
    let fetch = Fetch { replica: me, epoch: 5, last, high_watermark: 70, wait_ms: 500 };

    vec![
        Request::Vote {
            receiver: Some(other),
            candidate: me,
            epoch: 5,
            last,
            kind: VoteKind::Standard,
        },
        Request::Vote { receiver: None, candidate: me, epoch: 5, last, kind: VoteKind::Pre },
        Request::BeginEpoch { receiver: Some(other), leader: me.id, epoch: 5, address: address() },
        Request::EndEpoch { leader: me.id, epoch: 5, successors: vec![other, me] },
        Request::Fetch(fetch),
        Request::FetchSnapshot {
            replica: me,
            epoch: 5,
            snapshot: last,
            position: 1 << 33,
            bytes_max: 1 << 20,
        },
        Request::AddVoter { voter: voter(3), ack: Ack::Appended },
        Request::RemoveVoter(other),
        Request::UpdateVoter { epoch: 5, voter: voter(2) },
        Request::Versions,
    ]
}

#[test]
fn requests_round_trip() {
    for request in requests() {
        let message = round_trip_request(requests::write(CLUSTER, "CONTROLLER", request.clone()));
        assert_eq!(requests::read(CLUSTER, message), Ok(request));
    }
}

#[test]
fn requests_for_another_cluster_or_topic_are_rejected() {
    let write = |request| requests::write(CLUSTER, "CONTROLLER", request);
    for request in requests() {
        let is_api_versions = request == Request::Versions;
        let read = requests::read("another", write(request));
        assert_eq!(read.err(), (!is_api_versions).then_some(ErrorCode::InconsistentClusterId));
    }

    let Message::Vote(mut vote) = write(requests().remove(0)) else { panic!("a Vote") };
    vote.topics[0].topic_name = "topic".to_owned();
    assert_eq!(requests::read(CLUSTER, Message::Vote(vote)), Err(ErrorCode::InvalidRequest));
}

fn round_trip_response(
    key: ApiKey,
    version: i16,
    status: &ResponseStatus,
    response: &Response,
    content: Content,
) -> (ResponseStatus, ResponseBody) {
    let mut writer = begin_response(key, version, 9);
    responses::write(&mut writer, key, version, status, response, content);
    let frame = finish_frame(writer);
    // The reader expects a frame without its length prefix.
    responses::read(&frame[4..], key, version).unwrap()
}

#[test]
fn responses_round_trip() {
    let status =
        ResponseStatus { fault: None, epoch: 5, leader: Some(BrokerId(2)), address: address() };
    let end = LogEnd { epoch: 3, offset: 40 };
    let controls = [Control::KraftVersion(1), Control::Voters(vec![voter(1)])];
    let batch = records::write(WallMs(1), &controls).bytes;
    let chunk = Bytes::from_static(b"a piece");
    let cases = [
        (ApiKey::Vote, Response::Vote { granted: true }, ResponseBody::Vote { granted: true }),
        (ApiKey::BeginQuorumEpoch, Response::Nothing, ResponseBody::Nothing),
        (ApiKey::EndQuorumEpoch, Response::Nothing, ResponseBody::Nothing),
        (ApiKey::Fetch, Response::Diverging(end), ResponseBody::Diverging(end)),
        (ApiKey::Fetch, Response::Snapshot(end), ResponseBody::Snapshot(end)),
        (
            ApiKey::Fetch,
            Response::Records { from: 0, high_watermark: 7 },
            ResponseBody::Records { batches: records::read(&batch), high_watermark: 7 },
        ),
        (
            ApiKey::FetchSnapshot,
            Response::Chunk { snapshot: end, position: 3, bytes_max: 9 },
            ResponseBody::Chunk { size: 10, position: 3, bytes: chunk.clone() },
        ),
    ];

    for (key, response, expected) in cases {
        let bytes = if key == ApiKey::Fetch { batch.clone() } else { chunk.clone() };
        let decoded =
            round_trip_response(key, version(key), &status, &response, Content { bytes, size: 10 });
        assert_eq!(decoded, (status.clone(), expected), "{key:?}");
    }

    let decoded = round_trip_response(
        ApiKey::UpdateRaftVoter,
        0,
        &status,
        &Response::Nothing,
        Content::default(),
    );
    assert_eq!(decoded, (status, ResponseBody::Nothing));
}

fn version(key: ApiKey) -> i16 {
    millrace_net::api_versions::advertised(key).map_or(0, |row| row.max)
}

#[test]
fn error_responses_name_the_leader_if_their_api_can() {
    let fault = Some(Fault::FencedLeaderEpoch);
    let status = ResponseStatus { fault, epoch: 5, leader: Some(BrokerId(2)), address: address() };
    let with_leader = [
        ApiKey::Vote,
        ApiKey::BeginQuorumEpoch,
        ApiKey::EndQuorumEpoch,
        ApiKey::Fetch,
        ApiKey::FetchSnapshot,
        ApiKey::UpdateRaftVoter,
    ];
    for key in with_leader {
        let decoded =
            round_trip_response(key, version(key), &status, &Response::Nothing, Content::default());
        assert_eq!(decoded.0, status, "{key:?}");
    }

    for key in [ApiKey::AddRaftVoter, ApiKey::RemoveRaftVoter] {
        let decoded =
            round_trip_response(key, version(key), &status, &Response::Nothing, Content::default());
        assert_eq!((decoded.0.fault, decoded.0.epoch), (fault, -1), "{key:?}");
    }
}
