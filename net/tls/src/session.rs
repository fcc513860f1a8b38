//! One connection's TLS: records in, plain bytes out, and the other way round.
//!
//! ```text
//!            take                    take                    take, or seal and close
//!  Opening ────────▶ Opening ───────────────▶ Open ──────────────────────────────────▶ Open
//!     │  the peer's certificate is there from here on ▲      │
//!     └──────────────▶ Failure: the alert is in `records`, the connection is to be closed
//!                                                            └─ close_notify ─▶ Closed
//! ```
//!
//! Taking bytes while [`Phase::Opening`] may cost a signature, up to some milliseconds; afterwards it costs
//! what decryption costs. A session can be sent to another thread for the former. The handshake is rustls',
//! the records behind it are made in `records.rs`.
//!
//! Invariants: plain bytes come out in the order of the records; what is sealed leaves in the order of the
//! calls; of a peer's bytes only records that are not whole are kept.

use std::ops::Range;
use std::sync::Arc;

use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::unbuffered::{
    ConnectionState, EncodeError, UnbufferedConnectionCommon, UnbufferedStatus,
};
use rustls::{ClientConfig, Error, ProtocolVersion, ServerConfig};

use crate::acceptor::suite_name;
use crate::records::Records;

/// How far a session is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is under way: no plain bytes yet.
    Opening,
    /// Plain bytes go both ways.
    Open,
    /// The peer has said that it sends no more.
    Closed,
}

/// Why a session ended: for the log, in rustls' words. What the peer is told is in the records.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure(pub rustls::Error);

impl std::fmt::Display for Failure {
    #[expect(clippy::wildcard_enum_match_arm, reason = "a library's enum, which may grow")]
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use rustls::{AlertDescription as Alert, InvalidMessage};
        match &self.0 {
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                f.write_str("the client does not speak TLS: its security.protocol may be missing")
            }
            Error::NoCertificatesPresented => {
                f.write_str("the client has no certificate, and ssl.client.auth is required")
            }
            Error::AlertReceived(Alert::UnknownCA | Alert::CertificateUnknown) => {
                f.write_str("the client does not trust the certificate: see its truststore")
            }
            Error::AlertReceived(Alert::BadCertificate) => {
                f.write_str("the client refuses the certificate: its name may not be in it")
            }
            other => write!(f, "{other}"),
        }
    }
}

impl std::error::Error for Failure {}

/// One side of a connection, the server's nearly always.
pub struct Session {
    phase: Phase,
    stage: Stage,
    peer_certificates: Vec<CertificateDer<'static>>,
    agreed: Option<(&'static str, &'static str)>,
}

enum Stage {
    Handshake(Box<UnbufferedServerConnection>),
    /// The same where the other side is the server.
    Dialing(Box<UnbufferedClientConnection>),
    Records(Box<Records>),
    /// It has failed.
    Ended,
}

impl Session {
    /// A session that waits for the client's first bytes.
    pub(crate) fn new(config: Arc<ServerConfig>) -> Result<Self, Failure> {
        let connection = UnbufferedServerConnection::new(config).map_err(Failure)?;
        Ok(Self::of(Stage::Handshake(Box::new(connection))))
    }

    /// A session with a server, whose first bytes come of taking none.
    pub(crate) fn dial(
        config: Arc<ClientConfig>,
        server: ServerName<'static>,
    ) -> Result<Self, Failure> {
        let connection = UnbufferedClientConnection::new(config, server).map_err(Failure)?;
        Ok(Self::of(Stage::Dialing(Box::new(connection))))
    }

    const fn of(stage: Stage) -> Self {
        Self { phase: Phase::Opening, stage, peer_certificates: Vec::new(), agreed: None }
    }

    /// How far it is.
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// The certificates that the peer showed and that were found good, its own first. None during the
    /// handshake, and where it showed none.
    pub fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        &self.peer_certificates
    }

    /// The version and the cipher suite that both agreed on, as Java names them; none during the handshake.
    pub const fn agreed(&self) -> Option<(&'static str, &'static str)> {
        self.agreed
    }

    /// Takes records off the front of `incoming`, whose bytes change on the way; what is left there are the
    /// first bytes of one that is not whole.
    ///
    /// - `plain`: is given the bytes of the client, in order.
    /// - `records`: where that goes which is to be sent now, after a failure too.
    pub fn take(
        &mut self,
        incoming: &mut Vec<u8>,
        plain: &mut dyn FnMut(&[u8]),
        records: &mut Vec<u8>,
    ) -> Result<Phase, Failure> {
        let result = match &mut self.stage {
            Stage::Handshake(connection) => {
                let phase = shake_hands(&mut ***connection, incoming, plain, records);
                phase.and_then(|phase| self.enter(phase))
            }
            Stage::Dialing(connection) => {
                let phase = shake_hands(&mut ***connection, incoming, plain, records);
                phase.and_then(|phase| self.enter(phase))
            }
            Stage::Records(both) => both.take(incoming, plain, records),
            Stage::Ended => Err(Error::HandshakeNotComplete),
        };
        self.after_taking(result)
    }

    /// As [`Self::take`] once the handshake is over, and without a copy. Tells a gap in `incoming`: before it are the
    /// bytes of the client, behind it the first of a record that is not whole.
    pub(crate) fn take_in_place(
        &mut self,
        incoming: &mut [u8],
        records: &mut Vec<u8>,
    ) -> (Range<usize>, Result<Phase, Failure>) {
        let (gap, result) = match self.records() {
            Some(both) => both.take_in_place(incoming, records),
            None => (0..0, Err(Error::HandshakeNotComplete)),
        };
        (gap, self.after_taking(result))
    }

    fn after_taking(&mut self, result: Result<(), Error>) -> Result<Phase, Failure> {
        if let Err(error) = result {
            self.stage = Stage::Ended;
            return Err(Failure(error));
        }
        if let Stage::Records(both) = &self.stage
            && both.is_closed()
        {
            self.phase = Phase::Closed;
        }
        Ok(self.phase)
    }

    /// Once the handshake is over, what it found out is kept, and its keys.
    fn enter(&mut self, phase: Phase) -> Result<(), Error> {
        if phase == Phase::Opening {
            return Ok(());
        }
        self.phase = phase;
        let records = match std::mem::replace(&mut self.stage, Stage::Ended) {
            Stage::Handshake(connection) => {
                self.remember(&connection);
                Records::of_server(*connection)?
            }
            Stage::Dialing(connection) => {
                self.remember(&connection);
                Records::of_client(*connection)?
            }
            Stage::Records(_) | Stage::Ended => return Ok(()),
        };
        self.stage = Stage::Records(Box::new(records));
        Ok(())
    }

    fn remember<Data>(&mut self, connection: &UnbufferedConnectionCommon<Data>) {
        self.peer_certificates = connection.peer_certificates().unwrap_or_default().to_vec();
        let version = match connection.protocol_version() {
            Some(ProtocolVersion::TLSv1_3) => "TLSv1.3",
            Some(_) | None => "TLSv1.2",
        };
        let suite = connection.negotiated_cipher_suite();
        self.agreed = suite.map(|suite| (version, suite_name(suite.suite())));
    }

    /// Encrypts `plain` at the end of `records`, once the handshake is over.
    pub fn seal(&mut self, plain: &[u8], records: &mut Vec<u8>) -> Result<(), Failure> {
        match &mut self.stage {
            Stage::Records(both) => both.seal(plain, records).map_err(Failure),
            Stage::Handshake(_) | Stage::Dialing(_) | Stage::Ended => {
                Err(Failure(Error::HandshakeNotComplete))
            }
        }
    }

    /// Its records, from the end of the handshake until it fails.
    pub(crate) fn records(&mut self) -> Option<&mut Records> {
        if let Stage::Records(both) = &mut self.stage { Some(both) } else { None }
    }

    /// Says at the end of `records` that nothing follows, once the handshake is over.
    pub(crate) fn part(&mut self, records: &mut Vec<u8>) -> Result<(), Failure> {
        match &mut self.stage {
            Stage::Records(both) => both.part(records).map_err(Failure),
            Stage::Handshake(_) | Stage::Dialing(_) | Stage::Ended => {
                Err(Failure(Error::HandshakeNotComplete))
            }
        }
    }
}

/// Either side of a handshake: rustls has one function for each.
trait Handshake<Data> {
    fn process<'c, 'i>(&'c mut self, incoming: &'i mut [u8]) -> UnbufferedStatus<'c, 'i, Data>;
}

impl Handshake<ServerConnectionData> for UnbufferedConnectionCommon<ServerConnectionData> {
    fn process<'c, 'i>(
        &'c mut self,
        incoming: &'i mut [u8],
    ) -> UnbufferedStatus<'c, 'i, ServerConnectionData> {
        self.process_tls_records(incoming)
    }
}

impl Handshake<ClientConnectionData> for UnbufferedConnectionCommon<ClientConnectionData> {
    fn process<'c, 'i>(
        &'c mut self,
        incoming: &'i mut [u8],
    ) -> UnbufferedStatus<'c, 'i, ClientConnectionData> {
        self.process_tls_records(incoming)
    }
}

/// Goes on with a handshake as far as the bytes reach.
fn shake_hands<Data>(
    connection: &mut UnbufferedConnectionCommon<Data>,
    incoming: &mut Vec<u8>,
    plain: &mut dyn FnMut(&[u8]),
    records: &mut Vec<u8>,
) -> Result<Phase, Error>
where
    UnbufferedConnectionCommon<Data>: Handshake<Data>,
{
    let mut phase = Phase::Opening;
    let mut taken = 0;
    let mut failure = None;
    // After a failure what is left is the alert: rustls gives it as long as it has some, and must not be shown
    // the bad record again.
    while failure.is_none() || connection.wants_write() {
        let UnbufferedStatus { mut discard, state } = connection.process(&mut incoming[taken..]);
        let mut is_done = false;
        match state {
            Ok(ConnectionState::ReadTraffic(mut traffic)) => {
                while let Some(record) = traffic.next_record() {
                    let record = record?;
                    discard += record.discard;
                    plain(record.payload);
                }
            }
            Ok(ConnectionState::EncodeTlsData(mut data)) => {
                let from = records.len();
                if let Err(EncodeError::InsufficientSize(size)) = data.encode(&mut []) {
                    records.resize(from + size.required_size, 0);
                    let written = data.encode(&mut records[from..]);
                    assert!(written.is_ok(), "the size is the one that was asked for");
                }
            }
            Ok(ConnectionState::TransmitTlsData(data)) => data.done(),
            Ok(ConnectionState::PeerClosed) => phase = Phase::Closed,
            Ok(ConnectionState::WriteTraffic(_)) => {
                if phase == Phase::Opening {
                    phase = Phase::Open;
                }
                is_done = true;
            }
            // More must arrive first, or nothing will.
            Ok(ConnectionState::Closed | ConnectionState::BlockedHandshake) => is_done = true,
            // Early data is off, and states to come are none that were asked for.
            Ok(_) => {
                is_done = true;
                failure = Some(Error::General("an unexpected state".to_owned()));
            }
            Err(error) => {
                is_done = failure.is_some();
                failure.get_or_insert(error);
            }
        }
        taken += discard;
        if is_done {
            break;
        }
    }
    incoming.drain(..taken);
    failure.map_or(Ok(phase), Err)
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Session({:?})", self.phase)
    }
}
