//! A node with SASL for its clients and Kafka's usual PLAINTEXT controller listener.

use std::net::SocketAddr;

use millrace_net::messages::add_raft_voter::AddRaftVoterRequest;
use millrace_net::messages::api_versions::{ApiVersionsRequest, Caller};
use millrace_net::messages::broker_registration::BrokerRegistrationRequest;
use millrace_net::messages::describe_configs::DescribeConfigsRequest;
use millrace_net::messages::envelope::EnvelopeRequest;
use millrace_net::messages::fetch_snapshot::FetchSnapshotRequest;
use millrace_requests as requests;
use millrace_status::protocol::ReportKind;
use tempfile::TempDir;

use super::access::{AUTHORIZER, LOGIN, responds};
use super::{CLUSTER_DENIED, open};
use crate::support::{
    Broker, Connection, fetch_request, millrace, reserve_address, wait_until, with_settings,
};

const CLIENTS: &str = "SASL_PLAINTEXT://127.0.0.1:0";
const WARNING: &str = "no authentication on listener CONTROLLER";

struct Site {
    dir: TempDir,
    controller: SocketAddr,
    config: String,
}

impl Site {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let controller = reserve_address();
        let config = format!("{}/server.properties", dir.path().display());
        let text = format!(
            "process.roles=broker,controller\nnode.id=1\ncontroller.quorum.voters=1@{controller}\n\
             listeners={CLIENTS},CONTROLLER://{controller}\ncontroller.listener.names=CONTROLLER\n\
             listener.security.protocol.map=CONTROLLER:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT\n\
             millrace.shards=1\n{}",
            LOGIN.join("\n")
        );
        std::fs::write(&config, text).unwrap();
        Self { dir, controller, config }
    }

    fn start_first(&self, settings: &[&str]) -> Broker {
        self.start("1", &format!("{CLIENTS},CONTROLLER://{}", self.controller), settings)
    }

    fn start(&self, name: &str, listeners: &str, settings: &[&str]) -> Broker {
        let arguments = with_settings(&["--config", &self.config], settings);
        Broker::start_on(listeners, &self.dir.path().join(name), &arguments)
    }
}

#[test]
fn an_anonymous_peer_can_neither_administer_nor_read_a_single_node() {
    for settings in [&[][..], &[AUTHORIZER, "super.users=User:app;User:ANONYMOUS"]] {
        let site = Site::new();
        let node = site.start_first(settings);
        let mut client = open(node.address, "app");
        client.create_topic("t", 1, &[]);
        let connect = || Connection::open(site.controller).unwrap();

        // This fetch would start a quorum, which admits every peer.
        let mut fetch = fetch_request("__cluster_metadata", &[0], 0, 0);
        fetch.replica_id = 99;
        let codes = [
            connect().request(&fetch, 12).unwrap().error_code,
            connect().request(&BrokerRegistrationRequest::default(), 0).unwrap().error_code,
            connect().request(&AddRaftVoterRequest::default(), 0).unwrap().error_code,
        ];
        assert_eq!(codes, [CLUSTER_DENIED; 3]);
        assert!(!responds::<EnvelopeRequest>(&connect, 0));
        assert!(!responds::<FetchSnapshotRequest>(&connect, 0));
        assert!(!responds::<DescribeConfigsRequest>(&connect, 1));

        let greeting = || ApiVersionsRequest {
            client_software_name: "millrace".to_owned(),
            client_software_version: "1".to_owned(),
            ..Default::default()
        };
        for kind in ReportKind::ALL {
            assert_eq!(connect().request(&kind.request(), 0).unwrap().error_code, CLUSTER_DENIED);
        }

        let caller = Caller {
            cluster_id: "another".to_owned(),
            host: "127.0.0.1".to_owned(),
            port: site.controller.port(),
            expected_id: 1,
            has_voters: true,
            ..Default::default()
        };
        let probed = connect().request(&ApiVersionsRequest { caller, ..greeting() }, 3).unwrap();
        assert_eq!(probed.responder.cluster_id, "");

        let delete = requests::delete_topic("t", 0);
        assert!(connect().request(&delete, 1).is_err());
        assert_eq!(client.fetch("t", 0, 0).unwrap().error_code, 0);
    }
}

#[test]
fn a_broker_joins_once_it_is_admitted_and_an_existing_cluster_needs_no_setting() {
    let site = Site::new();
    let first = site.start_first(&[]);
    let second = site.start("2", CLIENTS, &["node.id=2", "process.roles=broker"]);
    first.wait_for_log("add User:ANONYMOUS to millrace.node.principals");
    second.wait_for_log("the controller denies this node access");
    assert!(first.stop());

    let first = site.start_first(&["millrace.node.principals=User:ANONYMOUS"]);
    wait_until("the broker has joined", || {
        open(first.address, "app").metadata().unwrap().brokers.len() == 2
    });
    open(second.address, "app").create_topic("before", 1, &[]);
    assert!(first.stop());

    let first = site.start_first(&[]);
    open(first.address, "app").create_topic("after", 1, &[]);
    let mut client = open(second.address, "app");
    wait_until("the broker follows the metadata", || client.metadata().unwrap().topics.len() == 2);
}

#[test]
fn startup_the_configuration_check_and_doctor_name_the_open_listener() {
    let site = Site::new();
    let node = site.start_first(&[]);
    node.wait_for_log(WARNING);

    let run = |arguments: &[&str]| millrace().args(arguments).output().unwrap();
    let checked = run(&["--check-config", "--config", &site.config]);
    assert!(checked.status.success() && String::from_utf8_lossy(&checked.stderr).contains(WARNING));

    let login = format!("{}/client.properties", site.dir.path().display());
    let text = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username=app\nsasl.password=app";
    std::fs::write(&login, text).unwrap();
    wait_until("doctor reports the listener", || {
        let report = run(&["doctor", "-b", &node.address.to_string(), "--command-config", &login]);
        String::from_utf8_lossy(&report.stdout).contains(WARNING)
    });
}
