//! A model client's connection, which sends requests and receives responses in order. In a run with
//! TLS, it also encrypts and authenticates.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};

use bytes::{Buf, Bytes, BytesMut};
use millrace_io::{ListenerId, WallMs};
use millrace_net::messages::sasl_authenticate::SaslAuthenticateRequest;
use millrace_net::messages::sasl_handshake::SaslHandshakeRequest;
use millrace_net::{ErrorCode, Request, header};
use millrace_tls::keystore::{Passwords, read_trusted};
use millrace_tls::{ClientConnection, Clock, Connector, HostCheck, Settings};
use millrace_world::{ClientId, World};

use crate::setup::AUTHORITY;

/// One end of a connection: a machine, and the connection's id in that machine's world.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Socket {
    /// The machine's index.
    pub node: usize,
    /// The connection's id.
    pub client: ClientId,
}

/// One connection of a model client.
#[derive(Debug)]
pub struct Link {
    client: ClientId,
    tls: Option<Box<ClientConnection>>,
    arrived: BytesMut,
    next_correlation: i32,
    /// The number of login responses that are still to arrive. They precede all others.
    login_responses: u8,
    /// Requests that wait for a response, oldest first.
    waiting: VecDeque<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    correlation: i32,
    version: i16,
    /// When it was sent, ns of the world's time.
    sent: u64,
}

impl Link {
    /// Connects to the broker's shared address or to a shard's own, and authenticates in a run with
    /// TLS.
    pub fn connect<M>(world: &mut World<M>) -> Self {
        let mut link = Self::connect_without_login(world);
        if link.tls.is_some() {
            link.log_in(world);
        }
        link
    }

    /// Like `connect`, but does not authenticate.
    pub fn connect_without_login<M>(world: &mut World<M>) -> Self {
        let addresses = u64::from(world.shard_count()) + 1;
        // The time chooses the listener, so that no random generator is needed.
        let address = ListenerId(u16::try_from(world.time() % addresses).unwrap_or(0));
        Self::to(world, address)
    }

    /// Connects to the given listener without authenticating.
    pub fn to<M>(world: &mut World<M>, address: ListenerId) -> Self {
        let client = world.connect(address);
        let tls = world.is_encrypted().then(|| Box::new(begin_tls()));
        let mut link = Self {
            client,
            tls,
            arrived: BytesMut::new(),
            next_correlation: 1,
            login_responses: 0,
            waiting: VecDeque::new(),
        };

        if let Some(tls) = &mut link.tls {
            send_records(world, client, tls);
        }
        link
    }

    /// Sends both requests of a login. Other requests may follow without waiting for the responses.
    pub(crate) fn log_in<M>(&mut self, world: &mut World<M>) {
        let handshake = SaslHandshakeRequest { mechanism: "PLAIN".to_owned() };
        self.send_only(world, &handshake, 1);
        let token = Bytes::from_static(b"\0sim\0sim");
        self.send_only(world, &SaslAuthenticateRequest { auth_bytes: token }, 1);
        self.login_responses = 2;
    }

    /// Returns the connection's id in the simulated world.
    pub const fn client(&self) -> ClientId {
        self.client
    }

    /// Sends a request whose response will come through [`Link::receive`].
    pub fn send<M, R: Request>(&mut self, world: &mut World<M>, request: &R, version: i16) {
        let correlation = self.send_only(world, request, version);
        self.waiting.push_back(Waiting { correlation, version, sent: world.time() });
    }

    /// Sends a request that gets no response. Returns its correlation id.
    pub fn send_only<M, R: Request>(
        &mut self,
        world: &mut World<M>,
        request: &R,
        version: i16,
    ) -> i32 {
        let correlation = self.next_correlation;
        self.next_correlation += 1;

        let frame = header::request_frame(request, version, correlation, Some("sim"));
        match &mut self.tls {
            None => world.client_send(self.client, &frame),
            Some(tls) => {
                tls.writer().write_all(&frame).expect("its buffer has no limit");
                send_records(world, self.client, tls);
            }
        }
        correlation
    }

    /// Reads the available bytes and returns the next complete response, without its length prefix.
    pub fn receive<M>(&mut self, world: &mut World<M>) -> Option<Bytes> {
        let bytes = world.client_receive(self.client);
        match &mut self.tls {
            None => self.arrived.extend_from_slice(&bytes),
            Some(tls) => {
                let mut plain = Vec::new();
                let mut records = &bytes[..];
                while !records.is_empty() {
                    tls.read_tls(&mut records).expect("a slice can be read");
                    tls.process_new_packets().expect("the broker's records are good");
                    // This ends with `WouldBlock` once the plaintext is consumed.
                    let _ = tls.reader().read_to_end(&mut plain);
                }
                send_records(world, self.client, tls);
                self.arrived.extend_from_slice(&plain);
            }
        }

        let length = self.arrived.get(..4)?.try_into().map(i32::from_be_bytes).ok()?;
        let length = usize::try_from(length).ok()?;
        if self.arrived.len() < 4 + length {
            return None;
        }
        self.arrived.advance(4);
        let frame = self.arrived.split_to(length).freeze();

        if self.login_responses == 0 {
            return Some(frame);
        }

        self.login_responses -= 1;
        // In both login responses, the error code follows the correlation id.
        assert_eq!(frame.get(4..6), Some(&[0, 0][..]), "a login is refused: {frame:?}");
        self.receive(world)
    }

    /// Decodes the response to the oldest pending request, which must have been an `R`.
    pub fn take<R: Request>(&mut self, frame: &[u8]) -> Result<R::Response, String> {
        let Some(waiting) = self.waiting.pop_front() else {
            return Err("a response that nobody asked for".to_owned());
        };

        let (correlation, response) = header::read_response::<R>(frame, waiting.version)
            .map_err(|error| format!("{:?} v{}: {error}", R::KEY, waiting.version))?;
        if correlation != waiting.correlation {
            let expected = waiting.correlation;
            return Err(format!("response {correlation} came where {expected} was due"));
        }
        Ok(response)
    }

    /// Whether the connection has ended.
    pub fn has_ended<M>(&self, world: &World<M>) -> bool {
        world.client_end(self.client).is_some()
    }

    /// Returns when the oldest pending request was sent, in ns of simulated time.
    pub fn waits_since(&self) -> Option<u64> {
        self.waiting.front().map(|waiting| waiting.sent)
    }

    /// Returns the received bytes of an incomplete response.
    pub(crate) fn arrived_bytes(&self) -> usize {
        self.arrived.len()
    }

    /// Returns the number of pending requests.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }
}

/// Decodes the error code of a response. An unknown code is a violation.
pub(crate) fn error_of(code: i16) -> Result<ErrorCode, String> {
    ErrorCode::from_code(code).ok_or_else(|| format!("error code {code}"))
}

/// Starts a TLS client that trusts the broker's certificate authority.
fn begin_tls() -> ClientConnection {
    // This time is in 2027, because the certificate is not valid yet when the simulation starts.
    let clock = Clock::at(WallMs(1_811_808_000_000));
    let trusted = read_trusted(AUTHORITY, Passwords::default()).expect("a truststore");
    let settings = Settings::new(&["TLSv1.3"], &[]).expect("it is served");
    let connector = Connector::new(&trusted, None, HostCheck::Https, &settings, &clock);

    let mut tls = connector.expect("a connector").connect("localhost").expect("a client");
    tls.set_buffer_limit(None);
    tls
}

/// Sends the pending TLS records.
fn send_records<M>(world: &mut World<M>, client: ClientId, tls: &mut ClientConnection) {
    let mut records = Vec::new();
    while tls.wants_write() {
        tls.write_tls(&mut records).expect("a vector takes all");
    }
    if !records.is_empty() {
        world.client_send(client, &records);
    }
}
