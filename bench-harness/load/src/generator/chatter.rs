//! Requests that carry no records and always get the same response. They measure the cost of idle
//! clients.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context as _, Result, bail, ensure};
use millrace_net::Request;
use millrace_net::header::{request_frame, response_frame};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::heartbeat::HeartbeatRequest;
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupRequestProtocol};
use millrace_net::messages::metadata::MetadataRequest;
use millrace_net::messages::sync_group::SyncGroupRequest;

use super::{Leader, Plan};
use crate::client::Client;

const TOPIC: &str = "bench-chatter";
const PARTITIONS: i32 = 16;
/// How long each long poll waits.
const POLL_MS: i32 = 2;
/// Members must outlast the runs of all other arms.
const SESSION_MS: i32 = 1_800_000;

/// The request that each connection repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chatter {
    /// Each connection sends heartbeats as the only member of a group.
    Heartbeats,
    /// Each connection requests the metadata of all topics.
    Metadata,
    /// Each connection long-polls briefly at the end of a partition that gets no records.
    LongPolls,
}

/// The server, the request and the expected response of each connection.
#[derive(Debug)]
pub struct ChatterPlan {
    exchanges: Vec<Exchange>,
    scratch: Vec<u8>,
}

#[derive(Debug)]
struct Exchange {
    addr: SocketAddr,
    request: Vec<u8>,
    response: Vec<u8>,
}

/// The progress of one connection's request and response.
#[derive(Debug)]
pub struct ChatterConnection {
    index: usize,
    unsent: Vec<u8>,
    /// The number of bytes of the next response that have arrived.
    received: usize,
}

impl ChatterPlan {
    /// Creates the topic and any groups, and sends each request once.
    pub fn prepare(kind: Chatter, addr: SocketAddr, connections: usize) -> Result<Self> {
        let mut client = Client::connect(addr)?;
        client.create_topic(TOPIC, PARTITIONS, &[])?;
        let leaders = client.leaders(TOPIC)?;

        let exchanges = match kind {
            Chatter::Heartbeats => heartbeats(&mut client, connections)?,
            Chatter::Metadata | Chatter::LongPolls => {
                let exchange_for = |partition| {
                    let leader =
                        leaders.iter().find(|leader| leader.partitions.contains(&partition));
                    let addr = leader.context("the partition has no leader")?.addr;
                    if kind == Chatter::Metadata { metadata(addr) } else { poll(addr, partition) }
                };
                (0..PARTITIONS)
                    .cycle()
                    .take(connections)
                    .map(exchange_for)
                    .collect::<Result<_>>()?
            }
        };
        Ok(Self { exchanges, scratch: vec![0; 64 << 10] })
    }

    /// Returns the server of each connection.
    pub fn servers(&self) -> Vec<Leader> {
        self.exchanges.iter().flat_map(|exchange| Leader::of_all(exchange.addr, 1)).collect()
    }
}

impl Plan for ChatterPlan {
    type Connection = ChatterConnection;

    fn connect(&self, index: usize) -> ChatterConnection {
        ChatterConnection { index, unsent: Vec::new(), received: 0 }
    }

    fn server(&self, index: usize) -> usize {
        index
    }

    fn queue(&mut self, connection: &mut ChatterConnection) {
        connection.unsent.extend_from_slice(&self.exchanges[connection.index].request);
    }

    /// Returns whether the socket accepted all queued requests.
    fn send(
        &mut self,
        connection: &mut ChatterConnection,
        mut stream: &TcpStream,
    ) -> io::Result<bool> {
        while !connection.unsent.is_empty() {
            match stream.write(&connection.unsent) {
                Ok(count) => drop(connection.unsent.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Reads once. Returns the number of completed responses, or `None` if no data is available.
    fn receive(
        &mut self,
        connection: &mut ChatterConnection,
        mut stream: &TcpStream,
    ) -> Result<Option<usize>> {
        let count = match stream.read(&mut self.scratch) {
            Ok(0) => bail!("the server closed a connection"),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            Err(error) => return Err(error.into()),
        };

        // The stream repeats one response, and a read may start or end anywhere in it.
        let response = &self.exchanges[connection.index].response;
        let expected = response.iter().cycle().skip(connection.received).take(count);
        ensure!(expected.eq(&self.scratch[..count]), "a response differs from the first one");

        let total = connection.received + count;
        connection.received = total % response.len();
        Ok(Some(total / response.len()))
    }

    fn record_bytes(&self) -> u64 {
        0
    }
}

/// Sends a request once. If `is_good` accepts the response, all later ones must equal it.
fn exchange<R: Request>(
    addr: SocketAddr,
    request: &R,
    version: i16,
    is_good: impl Fn(&R::Response) -> bool,
) -> Result<Exchange> {
    let response = Client::connect(addr)?.call(request, version)?;
    ensure!(is_good(&response), "the {} request failed", R::KEY.name());
    let request = request_frame(request, version, 1, Some("bench"));
    Ok(Exchange { addr, request, response: response_frame(&response, version, 1) })
}

fn metadata(addr: SocketAddr) -> Result<Exchange> {
    let request = MetadataRequest { topics: None, ..MetadataRequest::default() };
    exchange(addr, &request, 9, |response| !response.topics.is_empty())
}

/// Sends a long poll for a partition once, and returns the exchange for repetition.
fn poll(addr: SocketAddr, partition: i32) -> Result<Exchange> {
    let partitions =
        vec![FetchPartition { partition, partition_max_bytes: 1 << 20, ..Default::default() }];
    let request = FetchRequest {
        max_wait_ms: POLL_MS,
        min_bytes: 1,
        max_bytes: 1 << 20,
        topics: vec![FetchTopic { topic: TOPIC.to_owned(), partitions, ..Default::default() }],
        ..FetchRequest::default()
    };

    exchange(addr, &request, 12, |response| {
        response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions)
            .any(|data| data.error_code == 0)
    })
}

/// Forms `count` groups with one member each, and returns the heartbeat of each member.
fn heartbeats(client: &mut Client, count: usize) -> Result<Vec<Exchange>> {
    // All joins are sent first, because each new group waits for further members.
    let mut joining = Vec::new();
    for group_id in (0..count).map(|number| format!("bench-{number}")) {
        let addr = client.await_coordinator(&group_id)?;
        let request = JoinGroupRequest {
            group_id: group_id.clone(),
            session_timeout_ms: SESSION_MS,
            rebalance_timeout_ms: SESSION_MS,
            protocol_type: "bench".to_owned(),
            protocols: vec![JoinGroupRequestProtocol {
                name: "any".to_owned(),
                ..Default::default()
            }],
            ..JoinGroupRequest::default()
        };
        let mut member = Client::connect(addr)?;
        joining.push((member.send(&request, 3)?, member, addr, group_id));
    }

    let mut exchanges = Vec::new();
    for (sent, mut member, addr, group_id) in joining {
        let joined = member.receive::<JoinGroupRequest>(sent)?;
        ensure!(
            joined.error_code == 0,
            "cannot join group {group_id}: error code {}",
            joined.error_code
        );

        let generation_id = joined.generation_id;
        let member_id = joined.member_id;
        let sync = SyncGroupRequest {
            group_id: group_id.clone(),
            generation_id,
            member_id: member_id.clone(),
            ..Default::default()
        };
        member.call(&sync, 3)?;

        let heartbeat =
            HeartbeatRequest { group_id, generation_id, member_id, ..Default::default() };
        exchanges.push(exchange(addr, &heartbeat, 3, |response| response.error_code == 0)?);
    }
    Ok(exchanges)
}
