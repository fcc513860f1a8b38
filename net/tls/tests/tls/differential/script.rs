//! Runs a script against a Millrace session and against rustls, and compares the outcomes. The fuzz
//! target `tls_records` includes this file too.
//!
//! Each of the two *subjects* has a rustls peer of its own. Any byte string is a script:
//!
//! ```text
//! cipher suite and role (1) │ size of the pieces that arrive (1) │ steps: opcode (1), operand (2)
//! ```
//!
//! No script reaches the known differences, which decision 28 lists.

use std::io::{Read as _, Write as _};
use std::sync::{Arc, LazyLock};

use millrace_io::WallMs;
use millrace_tls::keystore::{KeyMaterial, Passwords, read_key};
use millrace_tls::{Acceptor, ClientAuth, Clock, Connector, HostCheck, Phase, Session, Settings};
use rustls::crypto::cipher::{MessageEncrypter, OutboundPlainMessage};
use rustls::crypto::ring::cipher_suite;
use rustls::{
    ClientConfig, ClientConnection, Connection, ConnectionTrafficSecrets, ContentType,
    ProtocolVersion, RootCertStore, ServerConfig, ServerConnection, SupportedCipherSuite,
};

/// The steps of a script. An opcode is taken modulo `COUNT`, and one without a name sends data.
pub(crate) mod opcode {
    /// The peer sends a record with one changed bit.
    pub(crate) const CORRUPT: u8 = 0;
    /// The peer sends a record twice.
    pub(crate) const REPLAY: u8 = 1;
    /// The peer sends two records, of which the first is lost.
    pub(crate) const LOSE: u8 = 2;
    /// The peer sends an authentic record that rustls would not write. The script ends there.
    pub(crate) const FORGE: u8 = 3;
    /// The peer sends `close_notify`.
    pub(crate) const CLOSE: u8 = 4;
    /// The peer updates its key and requests the same of the subject.
    pub(crate) const UPDATE_KEYS: std::ops::Range<u8> = 5..10;
    /// The subject sends data.
    pub(crate) const REPLY: std::ops::Range<u8> = 10..18;
    pub(crate) const COUNT: u8 = 32;
}

/// The number of cipher suites times the two roles.
pub(crate) const CONFIGURATIONS: u8 = 12;
/// The number of records that [`forged_record`] knows.
pub(crate) const FORGED_KINDS: u8 = 14;
/// This is below the limits of both subjects on consecutive key updates.
const STEPS_MAX: usize = 24;
const PLAIN_BYTES_MAX: usize = 16 * 1024;
/// 2027-06-01.
const NOW: WallMs = WallMs(1_811_808_000_000);
const SERVER_NAME: &str = "localhost";

static SERVER_KEY: LazyLock<KeyMaterial> = LazyLock::new(|| {
    read_key(include_bytes!("../../../testdata/all.pem"), Passwords::default()).expect("a keystore")
});

/// The state of one end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum State {
    Open,
    Closed,
    Failed,
}

/// Runs a script on both subjects, panics if they differ, and returns the state that they end in.
pub(crate) fn compare(script: &[u8]) -> State {
    // The first byte selects the cipher suite and the subject's role, and the second the size of
    // the pieces in which records arrive.
    let [configuration, piece, steps @ ..] = script else { return State::Open };
    let suite = [
        cipher_suite::TLS13_AES_128_GCM_SHA256,
        cipher_suite::TLS13_AES_256_GCM_SHA384,
        cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        cipher_suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
        cipher_suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ][usize::from(configuration % CONFIGURATIONS / 2)];
    let is_server = configuration % 2 == 0;
    let piece_bytes = [usize::MAX, 16_389, 4096, 1000, 100, 13][usize::from(piece % 6)];

    let run = |subject: Box<dyn Endpoint>| {
        let peer = Rustls::new(suite, !is_server);
        Link { subject, peer, piece_bytes, outcome: Outcome::new() }.run(steps)
    };
    let actual = run(Box::new(Millrace::new(is_server)));
    let expected = run(Box::new(Rustls::new(suite, is_server)));

    let label = format!("{suite:?}, script {script:?}");
    assert_eq!(actual.state, expected.state, "{label}");
    assert!(actual.received == expected.received, "the subjects received other data: {label}");
    assert!(actual.replies == expected.replies, "their peers received other data: {label}");
    actual.state
}

/// What a subject has done during a script.
struct Outcome {
    state: State,
    /// The plaintext that the subject has accepted.
    received: Vec<u8>,
    /// The plaintext that its peer has accepted.
    replies: Vec<u8>,
}

impl Outcome {
    const fn new() -> Self {
        Self { state: State::Open, received: Vec::new(), replies: Vec::new() }
    }

    /// Passes records to the subject in pieces, until it closes or fails.
    fn deliver(&mut self, subject: &mut dyn Endpoint, records: &[u8], piece_bytes: usize) {
        for piece in records.chunks(piece_bytes) {
            if self.state == State::Open {
                self.state = subject.receive(piece, &mut self.received);
            }
        }
    }
}

/// A subject and its peer.
struct Link {
    subject: Box<dyn Endpoint>,
    peer: Rustls,
    piece_bytes: usize,
    outcome: Outcome,
}

impl Link {
    /// Completes the handshake, and performs `steps` until the session ends. A forgery is always
    /// the last step, because it consumes the peer.
    fn run(mut self, steps: &[u8]) -> Outcome {
        self.exchange();
        assert!(!self.peer.0.is_handshaking() && self.outcome.state == State::Open);

        for &[opcode, high, low] in steps.as_chunks().0.iter().take(STEPS_MAX) {
            let opcode = opcode % opcode::COUNT;
            if opcode == opcode::FORGE {
                return self.forge(low % FORGED_KINDS);
            }

            self.step(opcode, u16::from_be_bytes([high, low]).into());
            if self.outcome.state != State::Open {
                break;
            }
        }

        self.exchange();
        self.outcome
    }

    /// Performs one step. Data and key updates stay queued in the peer, so that several records
    /// arrive together.
    fn step(&mut self, opcode: u8, operand: usize) {
        match opcode {
            opcode::CORRUPT => {
                // The subjects authenticate different parts of the type and the version.
                const SKIPPED_BYTES: usize = 3;
                let mut record = self.next_record();
                let position = SKIPPED_BYTES + operand / 8 % (record.len() - SKIPPED_BYTES);
                record[position] ^= 1 << (operand % 8);
                // If the length has grown, the subject decides only when that much has arrived.
                record.resize(2 * PLAIN_BYTES_MAX, 0);
                self.deliver(&record);
            }
            opcode::REPLAY => {
                let record = self.next_record();
                self.deliver(&record.repeat(2));
            }
            opcode::LOSE => {
                // This record is the lost one.
                self.next_record();
                let record = self.next_record();
                self.deliver(&record);
            }
            opcode::CLOSE => {
                self.peer.0.send_close_notify();
                self.exchange();
            }
            // TLS 1.2 has no key updates, so this fails without an effect.
            _ if opcode::UPDATE_KEYS.contains(&opcode) => drop(self.peer.0.refresh_traffic_keys()),
            _ if opcode::REPLY.contains(&opcode) => {
                self.exchange();
                self.subject.send(&payload(operand));
            }
            _ => self.peer.send(&payload(operand)),
        }
    }

    /// Moves records in both directions until neither side has any.
    fn exchange(&mut self) {
        loop {
            let to_peer = self.subject.take_output();
            let peer_state = self.peer.receive(&to_peer, &mut self.outcome.replies);
            if self.outcome.state == State::Failed {
                return assert_eq!(peer_state, State::Failed, "the subject sent no alert");
            }
            assert_eq!(peer_state, State::Open, "the subject sent an invalid record");

            let to_subject = self.peer.take_output();
            if to_peer.is_empty() && to_subject.is_empty() {
                return;
            }
            self.deliver(&to_subject);
        }
    }

    fn deliver(&mut self, records: &[u8]) {
        self.outcome.deliver(&mut *self.subject, records, self.piece_bytes);
    }

    /// Returns a new record of the peer without delivering it.
    fn next_record(&mut self) -> Vec<u8> {
        self.exchange();
        self.peer.send(b"intercepted");
        self.peer.take_output()
    }

    /// Encrypts a forged record and then a valid one with the peer's key, and delivers them.
    fn forge(mut self, kind: u8) -> Outcome {
        self.exchange();
        let (first_number, mut encrypter) = self.peer.into_encrypter();

        let valid = (ContentType::ApplicationData, b"valid".to_vec());
        for ((typ, body), number) in [forged_record(kind), valid].into_iter().zip(first_number..) {
            let version = ProtocolVersion::TLSv1_2;
            let message = OutboundPlainMessage { typ, version, payload: body.as_slice().into() };
            let record = encrypter.encrypt(message, number).expect("the record is small").encode();
            self.outcome.deliver(&mut *self.subject, &record, self.piece_bytes);
        }
        self.outcome
    }
}

/// Returns the content type and the plaintext of an unusual record.
fn forged_record(kind: u8) -> (ContentType, Vec<u8>) {
    // TLS 1.3 appends the content type to the plaintext, so this one becomes a byte of padding.
    const PADDING: ContentType = ContentType::Unknown(0);
    match kind {
        0 => (ContentType::ApplicationData, Vec::new()),
        1 => (ContentType::ApplicationData, vec![0; PLAIN_BYTES_MAX]),
        2 => (ContentType::ApplicationData, vec![7; PLAIN_BYTES_MAX + 1]),
        3 => (PADDING, b"padded data\0\x17\0\0\0".to_vec()),
        4 => (PADDING, vec![0; 20]),
        5 => (ContentType::Unknown(99), vec![1]),
        6 => (ContentType::ChangeCipherSpec, vec![1]),
        // These are a fatal `internal_error`, the warning `user_canceled` and a truncated alert.
        7 => (ContentType::Alert, vec![2, 80]),
        8 => (ContentType::Alert, vec![1, 90]),
        9 => (ContentType::Alert, vec![1]),
        // Nothing is accepted after `close_notify`.
        10 => (ContentType::Alert, vec![1, 0]),
        // These are a KeyUpdate after which the old key is used, an invalid one and a Finished.
        11 => (ContentType::Handshake, vec![24, 0, 0, 1, 0]),
        12 => (ContentType::Handshake, vec![24, 0, 0, 1, 2]),
        _ => (ContentType::Handshake, vec![20, 0, 0, 1, 0]),
    }
}

/// Returns data that is short, about as long as a full record, or of any length.
fn payload(operand: usize) -> Vec<u8> {
    let length = match operand % 4 {
        0 | 1 => operand / 4 % 40,
        2 => PLAIN_BYTES_MAX - 2 + operand / 4 % 5,
        _ => operand,
    };

    // The pattern includes zeros, which must not be taken for padding.
    let pattern: Vec<u8> = (0..251).collect();
    let mut data = pattern.repeat(length / pattern.len() + 1);
    data.truncate(length);
    data
}

/// One end of a TLS connection.
trait Endpoint {
    /// Processes received bytes, and appends their plaintext to `plain`.
    fn receive(&mut self, bytes: &[u8], plain: &mut Vec<u8>) -> State;
    /// Encrypts data for the next [`Self::take_output`].
    fn send(&mut self, plain: &[u8]);
    fn take_output(&mut self) -> Vec<u8>;
}

struct Millrace {
    session: Session,
    incoming: Vec<u8>,
    output: Vec<u8>,
}

impl Millrace {
    /// Creates a session with all cipher suites, of which the peer offers one.
    fn new(is_server: bool) -> Self {
        let settings = Settings::new(&[], &[]).expect("the defaults");
        let clock = Clock::at(NOW);
        let session = if is_server {
            let acceptor = Acceptor::new(&SERVER_KEY, &[], ClientAuth::None, &settings, &clock);
            acceptor.expect("an acceptor").session()
        } else {
            let connector =
                Connector::new(&SERVER_KEY.chain, None, HostCheck::Https, &settings, &clock);
            connector.expect("a connector").session(SERVER_NAME)
        };

        let session = session.expect("a session");
        let mut endpoint = Self { session, incoming: Vec::new(), output: Vec::new() };
        // This makes a client write its ClientHello.
        endpoint.receive(&[], &mut Vec::new());
        endpoint
    }
}

impl Endpoint for Millrace {
    fn receive(&mut self, bytes: &[u8], plain: &mut Vec<u8>) -> State {
        self.incoming.extend_from_slice(bytes);
        let mut append = |data: &[u8]| plain.extend_from_slice(data);
        match self.session.process(&mut self.incoming, &mut append, &mut self.output) {
            Ok(Phase::Opening | Phase::Open) => State::Open,
            Ok(Phase::Closed) => State::Closed,
            Err(_) => State::Failed,
        }
    }

    fn send(&mut self, plain: &[u8]) {
        self.session.seal(plain, &mut self.output).expect("the session is open");
    }

    fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }
}

struct Rustls(Connection);

impl Rustls {
    fn new(suite: SupportedCipherSuite, is_server: bool) -> Self {
        let mut provider = millrace_tls::crypto_provider();
        Arc::make_mut(&mut provider).cipher_suites = vec![suite];
        let clock = Arc::new(Clock::at(NOW));
        let KeyMaterial { key, chain } = SERVER_KEY.clone();

        let mut connection: Connection = if is_server {
            let mut config = ServerConfig::builder_with_details(provider, clock)
                .with_protocol_versions(&[suite.version()])
                .expect("the suite has this version")
                .with_no_client_auth()
                .with_single_cert(chain, key)
                .expect("the key matches the chain");
            config.enable_secret_extraction = true;
            ServerConnection::new(Arc::new(config)).expect("a server").into()
        } else {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(chain.last().cloned());
            let mut config = ClientConfig::builder_with_details(provider, clock)
                .with_protocol_versions(&[suite.version()])
                .expect("the suite has this version")
                .with_root_certificates(roots)
                .with_no_client_auth();
            config.enable_secret_extraction = true;
            let name = SERVER_NAME.try_into().expect("a host name");
            ClientConnection::new(Arc::new(config), name).expect("a client").into()
        };

        connection.set_buffer_limit(None);
        Self(connection)
    }

    /// Returns the next sequence number, and an encrypter with the current sending key.
    fn into_encrypter(self) -> (u64, Box<dyn MessageEncrypter>) {
        use ConnectionTrafficSecrets::{Aes128Gcm, Aes256Gcm, Chacha20Poly1305};

        let suite = self.0.negotiated_cipher_suite().expect("the handshake is complete");
        let (number, secrets) = self.0.dangerous_extract_secrets().expect("extraction is on").tx;
        let (Aes128Gcm { key, iv } | Aes256Gcm { key, iv } | Chacha20Poly1305 { key, iv }) =
            secrets
        else {
            panic!("{suite:?} has an unknown cipher")
        };

        let encrypter = match suite {
            SupportedCipherSuite::Tls13(suite) => suite.aead_alg.encrypter(key, iv),
            SupportedCipherSuite::Tls12(suite) => {
                let fixed_bytes = suite.aead_alg.key_block_shape().fixed_iv_len;
                let (fixed, explicit) = iv.as_ref().split_at(fixed_bytes);
                suite.aead_alg.encrypter(key, fixed, explicit)
            }
        };
        (number, encrypter)
    }
}

impl Endpoint for Rustls {
    fn receive(&mut self, mut bytes: &[u8], plain: &mut Vec<u8>) -> State {
        while !bytes.is_empty() {
            self.0.read_tls(&mut bytes).expect("the buffer has room");
            let result = self.0.process_new_packets();
            // The reader returns `WouldBlock` once it has no more data.
            let _ = self.0.reader().read_to_end(plain);

            match result {
                Ok(state) if state.peer_has_closed() => return State::Closed,
                Ok(_) => {}
                Err(_) => return State::Failed,
            }
        }
        State::Open
    }

    fn send(&mut self, plain: &[u8]) {
        self.0.writer().write_all(plain).expect("the buffer has no limit");
    }

    fn take_output(&mut self) -> Vec<u8> {
        let mut output = Vec::new();
        while self.0.wants_write() {
            self.0.write_tls(&mut output).expect("writing to a vector succeeds");
        }
        output
    }
}
