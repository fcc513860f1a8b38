//! A TLS session, which converts between records and plaintext for one connection.
//!
//! A session goes from `Opening` to `Open` when the handshake completes, and to `Closed` on the
//! peer's `close_notify`. The peer's certificate is available from `Open` on. After a `Failure`,
//! the alert is in `records` and the connection must be closed.
//!
//! Processing input during [`Phase::Opening`] may compute a signature, which takes up to a few
//! milliseconds, so a session can be moved to another thread for that. Later input costs only
//! decryption. rustls performs the handshake, and `records.rs` handles the records after it.
//!
//! Plaintext is delivered in record order, and output is sent in call order. Only incomplete
//! records are buffered.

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
use crate::refusal;

/// The lifecycle phase of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The handshake is in progress, so no application data can flow yet.
    Opening,
    /// Application data flows in both directions.
    Open,
    /// The peer sent `close_notify`, so no more data will arrive.
    Closed,
}

/// The rustls error that ended a session, for the log. The alert for the peer is in the records.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure(pub rustls::Error);

impl Failure {
    /// Returns the failure within an error of a blocking TLS stream.
    pub fn within(error: &std::io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().cloned().map(Self)
    }

    /// Describes the failure for either side. `Display` takes the peer for a client.
    pub fn reason(&self) -> String {
        let Error::InvalidCertificate(error) = &self.0 else { return self.0.to_string() };
        format!("invalid peer certificate: {}", refusal::explain(error))
    }
}

impl std::fmt::Display for Failure {
    #[expect(clippy::wildcard_enum_match_arm, reason = "a library's enum, which may grow")]
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        use rustls::{AlertDescription as Alert, InvalidMessage, PeerIncompatible as Peer};
        match &self.0 {
            Error::InvalidMessage(InvalidMessage::InvalidContentType) => {
                f.write_str("the client does not use TLS: check its security.protocol")
            }
            // A client withholds its certificate if the broker cannot verify that kind of key.
            Error::NoCertificatesPresented => f.write_str(
                "the client sent no certificate, and ssl.client.auth is required: give it one \
                 from a trusted CA, with an RSA, P-256, P-384 or Ed25519 key (not P-521 or DSA)",
            ),
            Error::PeerIncompatible(Peer::NoCipherSuitesInCommon | Peer::NoKxGroupsInCommon) => f
                .write_str(
                    "the client offers no usable cipher suite or curve, and CBC is not supported: \
                     enable ECDHE on X25519, P-256 or P-384 with AES-GCM or ChaCha20 in the \
                     client, and check ssl.cipher.suites",
                ),
            // A client of TLS 1.1 or older sends no signature algorithms.
            Error::PeerIncompatible(
                Peer::SignatureAlgorithmsExtensionRequired
                | Peer::SupportedVersionsExtensionRequired
                | Peer::Tls12NotOffered
                | Peer::Tls12NotOfferedOrEnabled,
            ) => f.write_str(
                "the client offers no enabled version of TLS: enable TLS 1.2 or 1.3 in the \
                 client, and check ssl.enabled.protocols",
            ),
            Error::PeerIncompatible(Peer::NoSignatureSchemesInCommon) => f.write_str(
                "the client accepts no signature of the broker's key, and SHA-1 is not \
                 supported: update the client, or give the broker an RSA key",
            ),
            Error::AlertReceived(Alert::UnknownCA | Alert::CertificateUnknown) => {
                f.write_str("the client does not trust the certificate: check its truststore")
            }
            Error::AlertReceived(Alert::BadCertificate) => {
                f.write_str("the client rejected the certificate: it may not contain the host name")
            }
            _ => f.write_str(&self.reason()),
        }
    }
}

impl std::error::Error for Failure {}

/// One side of a TLS connection, which is usually the server.
pub struct Session {
    phase: Phase,
    stage: Stage,
    peer_certificates: Vec<CertificateDer<'static>>,
    negotiated: Option<(&'static str, &'static str)>,
}

enum Stage {
    /// The handshake is in progress, and this side is the server.
    ServerHandshake(Box<UnbufferedServerConnection>),
    /// The handshake is in progress, and this side is the client.
    ClientHandshake(Box<UnbufferedClientConnection>),
    Records(Box<Records>),
    /// The session has failed.
    Failed,
}

impl Session {
    /// Whether this side is the client of a handshake in progress.
    pub(crate) const fn is_dialing(&self) -> bool {
        matches!(self.stage, Stage::ClientHandshake(_))
    }

    /// A session that waits for the client's first bytes.
    pub(crate) fn new(config: Arc<ServerConfig>) -> Result<Self, Failure> {
        let connection = UnbufferedServerConnection::new(config).map_err(Failure)?;
        Ok(Self::of(Stage::ServerHandshake(Box::new(connection))))
    }

    /// Creates a client session. Calling `process` without input produces its ClientHello.
    pub(crate) fn dial(
        config: Arc<ClientConfig>,
        server: ServerName<'static>,
    ) -> Result<Self, Failure> {
        let connection = UnbufferedClientConnection::new(config, server).map_err(Failure)?;
        Ok(Self::of(Stage::ClientHandshake(Box::new(connection))))
    }

    const fn of(stage: Stage) -> Self {
        Self { phase: Phase::Opening, stage, peer_certificates: Vec::new(), negotiated: None }
    }

    /// Returns whether the session is opening, open or closed.
    pub const fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the peer's verified certificate chain, starting with its own certificate. It is
    /// empty during the handshake and if the peer presented none.
    pub fn peer_certificates(&self) -> &[CertificateDer<'static>] {
        &self.peer_certificates
    }

    /// Returns the negotiated version and cipher suite by their Java names, once the handshake is
    /// done.
    pub const fn negotiated(&self) -> Option<(&'static str, &'static str)> {
        self.negotiated
    }

    /// Processes and removes the complete records in `incoming`, which is modified in place. Only a
    /// partial record remains there.
    ///
    /// - `plain` receives the peer's application data, in order.
    /// - `records` receives the output that must be sent now, even after a failure.
    pub fn process(
        &mut self,
        incoming: &mut Vec<u8>,
        plain: &mut dyn FnMut(&[u8]),
        records: &mut Vec<u8>,
    ) -> Result<Phase, Failure> {
        let result = match &mut self.stage {
            Stage::ServerHandshake(connection) => {
                let phase = advance_handshake(&mut ***connection, incoming, plain, records);
                phase.and_then(|phase| self.finish_handshake_step(phase))
            }
            Stage::ClientHandshake(connection) => {
                let phase = advance_handshake(&mut ***connection, incoming, plain, records);
                phase.and_then(|phase| self.finish_handshake_step(phase))
            }
            Stage::Records(layer) => layer.process(incoming, plain, records),
            Stage::Failed => Err(Error::HandshakeNotComplete),
        };
        self.on_input_processed(result)
    }

    /// Like [`Self::process`] after the handshake, but without a copy. It returns a gap in
    /// `incoming`, with the plaintext before the gap and any partial record after it.
    pub(crate) fn process_in_place(
        &mut self,
        incoming: &mut [u8],
        records: &mut Vec<u8>,
    ) -> (Range<usize>, Result<Phase, Failure>) {
        let (gap, result) = match self.records() {
            Some(layer) => layer.process_in_place(incoming, records),
            None => (0..0, Err(Error::HandshakeNotComplete)),
        };
        (gap, self.on_input_processed(result))
    }

    /// Ends the session if processing input failed, and otherwise returns its new phase.
    fn on_input_processed(&mut self, result: Result<(), Error>) -> Result<Phase, Failure> {
        if let Err(error) = result {
            self.stage = Stage::Failed;
            return Err(Failure(error));
        }
        if let Stage::Records(layer) = &self.stage
            && layer.is_closed()
        {
            self.phase = Phase::Closed;
        }
        Ok(self.phase)
    }

    /// Stores the negotiated parameters and switches to the record layer once the handshake is
    /// done.
    fn finish_handshake_step(&mut self, phase: Phase) -> Result<(), Error> {
        if phase == Phase::Opening {
            return Ok(());
        }

        self.phase = phase;
        let records = match std::mem::replace(&mut self.stage, Stage::Failed) {
            Stage::ServerHandshake(connection) => {
                self.store_negotiated(&connection);
                Records::of_server(*connection)?
            }
            Stage::ClientHandshake(connection) => {
                self.store_negotiated(&connection);
                Records::of_client(*connection)?
            }
            Stage::Records(_) | Stage::Failed => {
                debug_assert!(false, "a handshake ended twice");
                return Ok(());
            }
        };
        self.stage = Stage::Records(Box::new(records));
        Ok(())
    }

    fn store_negotiated<Data>(&mut self, connection: &UnbufferedConnectionCommon<Data>) {
        self.peer_certificates = connection.peer_certificates().unwrap_or_default().to_vec();
        let version = match connection.protocol_version() {
            Some(ProtocolVersion::TLSv1_3) => "TLSv1.3",
            Some(_) | None => "TLSv1.2",
        };
        let suite = connection.negotiated_cipher_suite();
        self.negotiated = suite.map(|suite| (version, suite_name(suite.suite())));
    }

    /// Encrypts `plain` and appends the records to `records`. The handshake must be complete.
    pub fn seal(&mut self, plain: &[u8], records: &mut Vec<u8>) -> Result<(), Failure> {
        let layer = self.records().ok_or(Failure(Error::HandshakeNotComplete))?;
        layer.seal(plain, records).map_err(Failure)
    }

    /// Returns the record layer, which exists from the end of the handshake until a failure.
    pub(crate) fn records(&mut self) -> Option<&mut Records> {
        if let Stage::Records(layer) = &mut self.stage { Some(layer) } else { None }
    }

    /// Appends a `close_notify` alert to `records`. The handshake must be complete.
    pub(crate) fn send_close_notify(&mut self, records: &mut Vec<u8>) -> Result<(), Failure> {
        let layer = self.records().ok_or(Failure(Error::HandshakeNotComplete))?;
        layer.send_close_notify(records).map_err(Failure)
    }
}

/// Abstracts over the client and server handshakes, which rustls exposes as separate functions.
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

/// Advances the handshake as far as the received data allows.
fn advance_handshake<Data>(
    connection: &mut UnbufferedConnectionCommon<Data>,
    incoming: &mut Vec<u8>,
    plain: &mut dyn FnMut(&[u8]),
    records: &mut Vec<u8>,
) -> Result<Phase, Error>
where
    UnbufferedConnectionCommon<Data>: Handshake<Data>,
{
    let mut phase = Phase::Opening;
    let mut consumed = 0;
    let mut failure = None;
    // After a failure, the loop only drains the alert from rustls, which must not process the bad
    // record again.
    while failure.is_none() || connection.wants_write() {
        let UnbufferedStatus { mut discard, state } = connection.process(&mut incoming[consumed..]);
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
                // Encoding into an empty buffer fails with the size that is needed.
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
            // The handshake needs more input, or the connection is closed.
            Ok(ConnectionState::Closed | ConnectionState::BlockedHandshake) => is_done = true,
            // Early data is disabled, and any state that a future rustls adds is unexpected.
            Ok(_) => {
                is_done = true;
                failure = Some(Error::General("unexpected handshake state".to_owned()));
            }
            Err(error) => {
                is_done = failure.is_some();
                failure.get_or_insert(error);
            }
        }

        consumed += discard;
        if is_done {
            break;
        }
    }

    incoming.drain(..consumed);
    failure.map_or(Ok(phase), Err)
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Session({:?})", self.phase)
    }
}
