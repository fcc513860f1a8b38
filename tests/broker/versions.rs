//! Version negotiation with a client that is newer than the broker.

use std::io::{Read as _, Write as _};

use millrace_net::ErrorCode;
use millrace_net::header::read_response;
use millrace_net::messages::api_versions::ApiVersionsRequest;

use crate::support::Broker;

/// streamnative/kop#176 and kroxylicious/kroxylicious#1635: an unknown version of ApiVersions ended
/// the connection.
#[test]
fn a_newer_client_falls_back_on_the_same_connection_before_it_logs_in() {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["--set", "sasl.enabled.mechanisms=SCRAM-SHA-256"];
    let broker = Broker::start_on("SASL_PLAINTEXT://127.0.0.1:0", dir.path(), &arguments);
    let mut connection = broker.connect();

    // Version 99 has a flexible header and a body that this broker cannot decode.
    let mut socket = connection.socket();
    socket.write_all(b"\0\0\0\x0e\0\x12\0\x63\0\0\0\x07\0\0\0\xff\xff\xff").unwrap();
    let mut frame = [0; 20];
    socket.read_exact(&mut frame).unwrap();
    let frame = bytes::Bytes::copy_from_slice(&frame[4..]);
    let (_, refusal) = read_response::<ApiVersionsRequest>(&frame, 0).unwrap();
    assert_eq!(refusal.error_code, ErrorCode::UnsupportedVersion.code());

    let request = ApiVersionsRequest {
        client_software_name: "newer".to_owned(),
        client_software_version: "1".to_owned(),
        ..ApiVersionsRequest::default()
    };
    let response = connection.request(&request, refusal.api_keys[0].max_version).unwrap();
    assert!(response.error_code == 0 && response.api_keys.len() > 1, "{response:?}");
}
