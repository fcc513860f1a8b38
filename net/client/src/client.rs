//! An authenticated connection that sends each request in the newest version that both sides support.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use backon::{BlockingRetryable as _, ConstantBuilder};
use millrace_collections::CollectTree as _;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::describe_cluster::{DescribeClusterRequest, DescribeClusterResponse};
use millrace_net::messages::describe_quorum::{
    DescribeQuorumRequest, PartitionData, ResponsePartitionData, TopicData,
};
use millrace_net::messages::sasl_authenticate::SaslAuthenticateRequest;
use millrace_net::{ErrorCode, Request};
use millrace_wire::CLUSTER_METADATA_TOPIC;

use crate::connection::{Connection, Sent};
use crate::error::{Error, ErrorKind};
use crate::race::{Stragglers, ThreadSetup, race};
use crate::security::{Security, Stream};

/// How long a broker that has just been started may take to listen.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
const STARTUP_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The `endpoint_type` of DescribeCluster that selects brokers, not controllers.
const BROKER_ENDPOINTS: i8 = 1;

/// The range of versions that a broker supports for each API.
#[derive(Clone, Debug)]
pub struct Versions {
    address: String,
    ranges: BTreeMap<i16, (i16, i16)>,
}

impl Versions {
    /// Whether the broker has listed the API of `R`.
    pub fn has<R: Request>(&self) -> bool {
        self.ranges.contains_key(&R::KEY.code())
    }

    /// Returns the newest version of `R`, up to `limit`, that both sides support.
    pub fn of<R: Request>(&self, limit: i16) -> Result<i16, Error> {
        let address = &self.address;
        let name = R::KEY.name();
        let own_min = R::VERSION_MIN;
        let own_max = R::VERSION_MAX.min(limit);

        let message = match self.ranges.get(&R::KEY.code()).copied() {
            Some((min, max)) if max.min(own_max) >= min.max(own_min) => return Ok(max.min(own_max)),
            Some((min, max)) => format!(
                "{address} supports {name} versions {min} to {max}, but this client supports \
                 {own_min} to {own_max}"
            ),
            None => format!("{address} does not support {name}"),
        };
        Err(Error::new(ErrorKind::Unsupported, message))
    }
}

/// A [`Connection`] that has negotiated API versions and, if so configured, authenticated.
#[derive(Debug)]
pub struct Client {
    connection: Connection,
    versions: Versions,
    /// Set after the first I/O or protocol error. A late response would otherwise be taken for the
    /// response to a later request.
    is_lost: bool,
}

impl Client {
    /// Connects to `host:port` and continues as [`Self::new`].
    pub fn connect(
        address: &str,
        security: &Security,
        client_id: &'static str,
    ) -> Result<Self, Error> {
        Self::new(Connection::open(address, security, client_id)?, security)
    }

    /// Connects to the first of `addresses` that responds. Returns the last error if none does.
    pub fn connect_any<'a>(
        addresses: impl IntoIterator<Item = &'a String>,
        security: &Security,
        client_id: &'static str,
        setup: ThreadSetup,
    ) -> Result<Self, Error> {
        let addresses: Vec<_> = addresses.into_iter().cloned().collect();
        let security = security.clone();
        let connect = move |address: &str| Self::connect(address, &security, client_id);

        race(&addresses, Stragglers::Abandon, setup, connect).map_err(|mut errors| {
            let kind = ErrorKind::Connect(io::ErrorKind::InvalidInput);
            errors
                .pop()
                .unwrap_or_else(|| Error::new(kind, "no broker address was given".to_owned()))
        })
    }

    /// Like [`Self::connect_any`], but retries a refused connection for a few seconds, because the
    /// broker may have only just been started.
    pub fn bootstrap(
        addresses: &[String],
        security: &Security,
        client_id: &'static str,
        setup: ThreadSetup,
    ) -> Result<Self, Error> {
        let refused = ErrorKind::Connect(io::ErrorKind::ConnectionRefused);
        let started = Instant::now();

        let connect = || Self::connect_any(addresses, security, client_id, setup);
        connect
            .retry(ConstantBuilder::new().with_delay(STARTUP_RETRY_INTERVAL).without_max_times())
            .when(|error| error.kind == refused && started.elapsed() < STARTUP_TIMEOUT)
            .call()
    }

    /// Completes the TLS handshake of a new connection, negotiates versions and authenticates.
    pub fn new(mut connection: Connection, security: &Security) -> Result<Self, Error> {
        connection.finish_handshake()?;
        let versions = negotiate(&mut connection)?;

        if let Some(credentials) = &security.credentials {
            let version = versions.of::<SaslAuthenticateRequest>(i16::MAX)?;
            let response = connection.authenticate(credentials, version)?;
            let subject = format!("user {} at {}", credentials.user, connection.address());
            Error::check(subject, response.error_code, response.error_message.as_deref())?;
        }

        Ok(Self { connection, versions, is_lost: false })
    }

    /// Returns the address as the caller gave it.
    pub fn address(&self) -> &str {
        self.connection.address()
    }

    /// Returns the broker's certificate chain, which is empty without TLS.
    pub fn certificates(&self) -> Vec<millrace_tls::Certificate> {
        self.connection.certificates()
    }

    /// Returns the API versions that the broker supports.
    pub const fn versions(&self) -> &Versions {
        &self.versions
    }

    /// Whether the broker and this client have a version of `R` in common.
    pub fn supports<R: Request>(&self) -> bool {
        self.versions.of::<R>(i16::MAX).is_ok()
    }

    /// Whether the connection has failed. All further requests on it fail too.
    pub const fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Sets how long later calls wait for a response.
    pub fn set_timeout(&mut self, timeout: Duration) -> Result<(), Error> {
        let result = self.connection.socket().set_read_timeout(Some(timeout));
        result.map_err(|error| self.connection.io_error(&error))
    }

    /// Sends a request and waits for its response.
    pub fn call<R: Request>(&mut self, request: &R) -> Result<R::Response, Error> {
        self.call_up_to(request, i16::MAX)
    }

    /// Like [`Self::call`], in a version no newer than `limit`.
    pub fn call_up_to<R: Request>(
        &mut self,
        request: &R,
        limit: i16,
    ) -> Result<R::Response, Error> {
        let version = self.versions.of::<R>(limit)?;
        self.unless_lost(|connection| connection.call(request, version))
    }

    /// Sends a request without waiting for its response.
    pub fn send<R: Request>(&mut self, request: &R) -> Result<Sent, Error> {
        let version = self.versions.of::<R>(i16::MAX)?;
        self.unless_lost(|connection| connection.send(request, version))
    }

    /// Waits for the response to `sent`, which must be the oldest request without one.
    pub fn receive<R: Request>(&mut self, sent: Sent) -> Result<R::Response, Error> {
        self.unless_lost(|connection| connection.receive::<R>(sent))
    }

    /// Runs `operation` unless the connection has failed. Any error marks the connection as lost.
    fn unless_lost<T>(
        &mut self,
        operation: impl FnOnce(&mut Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.is_lost {
            return Err(self.connection.io_error(&io::ErrorKind::BrokenPipe.into()));
        }
        operation(&mut self.connection).inspect_err(|_| self.is_lost = true)
    }

    /// Returns the cluster id and all registered brokers, including fenced ones.
    pub fn describe_cluster(&mut self) -> Result<DescribeClusterResponse, Error> {
        let response = self.call(&DescribeClusterRequest {
            endpoint_type: BROKER_ENDPOINTS,
            include_fenced_brokers: true,
            ..DescribeClusterRequest::default()
        })?;
        Error::check(self.address(), response.error_code, response.error_message.as_deref())?;
        Ok(response)
    }

    /// Returns the leader and the voters of the metadata quorum, if the broker reports them.
    pub fn describe_quorum(&mut self) -> Result<Option<ResponsePartitionData>, Error> {
        let response = self.call(&DescribeQuorumRequest {
            topics: vec![TopicData {
                topic_name: CLUSTER_METADATA_TOPIC.to_owned(),
                partitions: vec![PartitionData { partition_index: 0 }],
            }],
        })?;
        // Any other error, such as a missing controller, only means that no quorum is reported.
        if response.error_code == ErrorCode::ClusterAuthorizationFailed.code() {
            return Err(Error::broker(self.address(), response.error_code, None));
        }

        let topic = response.topics.into_iter().next();
        Ok(topic.and_then(|topic| topic.partitions.into_iter().next()))
    }

    /// Returns the byte stream and the versions, for a caller that continues with its own framing.
    pub fn into_parts(self) -> (Stream, Versions) {
        (self.connection.into_stream(), self.versions)
    }
}

/// Requests the broker's API versions with ApiVersions v3, and falls back to v0.
fn negotiate(connection: &mut Connection) -> Result<Versions, Error> {
    let request = ApiVersionsRequest {
        client_software_name: connection.client_id.to_owned(),
        client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
        lists_node_status: true,
        ..ApiVersionsRequest::default()
    };
    let sent = connection.send(&request, 3)?;
    let frame = connection.read_frame()?;

    // The error code follows the four bytes of the correlation id.
    let error_code = frame.get(4..6);
    // A broker that does not support the version responds in version 0. The error code has the same
    // position in every version (KIP-511).
    let response = if error_code == Some(&ErrorCode::UnsupportedVersion.code().to_be_bytes()) {
        connection.call(&request, 0)?
    } else {
        connection.decode::<ApiVersionsRequest>(&frame, sent)?
    };
    Error::check(connection.address(), response.error_code, None)?;

    let ranges =
        response.api_keys.iter().map(|api| (api.api_key, (api.min_version, api.max_version)));
    Ok(Versions { address: connection.address().to_owned(), ranges: ranges.collect_tree() })
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use millrace_net::messages::metadata::MetadataRequest;

    use super::*;

    /// An ApiVersions v0 response body that reports UNSUPPORTED_VERSION.
    const UNSUPPORTED: &[u8] = &[0, 35, 0, 0, 0, 0];
    /// An ApiVersions v0 response body that offers only version 0 of ApiVersions (key 18).
    const ONLY_V0: &[u8] = &[0, 0, 0, 0, 0, 1, 0, 18, 0, 0, 0, 0];

    /// Connects to a mock broker that sends these correlation ids and bodies, one for each request.
    fn connect(responses: Vec<(i32, &'static [u8])>) -> Client {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();

        std::thread::spawn(move || {
            let (mut socket, _) = listener.accept().unwrap();
            for (id, body) in responses {
                let mut length = [0; 4];
                socket.read_exact(&mut length).unwrap();
                socket.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize]).unwrap();
                let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
                socket.write_all(&[&length, &id.to_be_bytes(), body].concat()).unwrap();
            }
        });

        Client::connect(&address, &Security::default(), "test").unwrap()
    }

    #[test]
    fn negotiation_falls_back_to_version_0() {
        let mut client = connect(vec![(1, UNSUPPORTED), (2, ONLY_V0)]);

        assert_eq!(client.versions().of::<ApiVersionsRequest>(i16::MAX).unwrap(), 0);
        let error = client.call(&MetadataRequest::default()).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Unsupported);
        assert!(!client.is_lost());
    }

    #[test]
    fn a_wrong_correlation_id_fails_all_later_requests() {
        // The first two responses complete the negotiation. The third should have the id 3.
        let mut client = connect(vec![(1, UNSUPPORTED), (2, ONLY_V0), (9, ONLY_V0), (4, ONLY_V0)]);
        let mut call = || client.call(&ApiVersionsRequest::default()).unwrap_err().kind;
        assert_eq!(call(), ErrorKind::Protocol);
        assert_eq!(call(), ErrorKind::Closed(io::ErrorKind::BrokenPipe));
    }
}
