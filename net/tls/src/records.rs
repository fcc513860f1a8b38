//! Encrypts and decrypts TLS records in place after the handshake.
//!
//! rustls derives and updates the keys ([`KernelConnection`], which is designed for kernel TLS).
//! Its own record layer copies data four times, which costs as much as the encryption, whereas this
//! one copies at most once. Sources: RFC 8446 section 5, RFC 5246 section 6.2.3, RFC 5288,
//! RFC 7905.
//!
//! ```text
//! TLS 1.3  type 23, 3 3, length │ plaintext, inner type (1) │ tag (16)
//!          nonce: IV xor sequence number
//! TLS 1.2  type, 3 3, length │ explicit nonce (8, AES only) │ plaintext │ tag (16)
//!          nonce: salt (4) and explicit nonce with AES, otherwise as in TLS 1.3
//! ```
//!
//! A sequence number is never reused with a key, and an invalid record ends the connection.

mod kernel;

use std::ops::Range;

use millrace_io::TlsStep;
use ring::aead::{
    AES_128_GCM, AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey,
};
use rustls::client::{ClientConnectionData, UnbufferedClientConnection};
use rustls::kernel::KernelConnection;
use rustls::server::{ServerConnectionData, UnbufferedServerConnection};
use rustls::{
    AlertDescription, ConnectionTrafficSecrets, Error, ExtractedSecrets, PeerMisbehaved,
    ProtocolVersion,
};

pub use kernel::KernelSealer;

const HEADER_BYTES: usize = 5;
/// The size of a sequence number, which is also that of an explicit nonce.
const NUMBER_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
/// The maximum plaintext size of a record.
const PLAIN_BYTES_MAX: usize = 16 * 1024;
/// The maximum overhead of a record after its header: 256 bytes in TLS 1.3, and 2,048 before.
const EXTRA_BYTES_MAX: usize = 2048;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
const WARNING: u8 = 1;
const FATAL: u8 = 2;
/// The alert that closes one direction cleanly.
const CLOSE_NOTIFY: u8 = 0;
/// A KeyUpdate message without its last byte, which says whether the peer must update too.
const KEY_UPDATE: [u8; 4] = [24, 0, 0, 1];

/// The number of records after which the key is updated or the connection ends. An AES-GCM key is
/// safe for 2^24 full records.
const RECORDS_MAX: u64 = 1 << 23;
/// The maximum number of key updates without data in between. No legitimate peer sends more.
const KEY_UPDATES_MAX: u32 = 32;

/// The record layer for both directions of a connection.
pub(crate) struct Records {
    connection: KeySchedule,
    sending: Cipher,
    /// The kernel TLS state, once the kernel encrypts the output.
    offload: Option<kernel::Offload>,
    receiving: Cipher,
    /// The number of key updates that the peer has sent since its last application data.
    key_updates: u32,
    /// Whether the peer has sent `close_notify`.
    is_closed: bool,
}

/// The rustls state that derives updated keys, for a server or a client.
enum KeySchedule {
    Server(KernelConnection<ServerConnectionData>),
    Client(KernelConnection<ClientConnectionData>),
}

/// The first sequence number and the traffic key for one direction.
type Secrets = (u64, ConnectionTrafficSecrets);

impl KeySchedule {
    fn next_to_send(&mut self) -> Result<Secrets, Error> {
        match self {
            Self::Server(connection) => connection.update_tx_secret(),
            Self::Client(connection) => connection.update_tx_secret(),
        }
    }

    fn next_to_receive(&mut self) -> Result<Secrets, Error> {
        match self {
            Self::Server(connection) => connection.update_rx_secret(),
            Self::Client(connection) => connection.update_rx_secret(),
        }
    }
}

/// The cipher state of one direction.
struct Cipher {
    key: LessSafeKey,
    /// The raw key, if it is an AES key that kernel TLS can use.
    aes_key: Option<Vec<u8>>,
    iv: [u8; NONCE_LEN],
    sequence_number: u64,
    form: Form,
}

/// The record format, which depends on the TLS version and the cipher.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Tls13,
    Tls12Aes,
    Tls12ChaCha,
}

impl Cipher {
    fn new(version: ProtocolVersion, secrets: Secrets) -> Result<Self, Error> {
        let (sequence_number, secrets) = secrets;
        let (algorithm, key, iv, tls12_form) = match &secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => {
                (&AES_128_GCM, key, iv, Form::Tls12Aes)
            }
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => {
                (&AES_256_GCM, key, iv, Form::Tls12Aes)
            }
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&CHACHA20_POLY1305, key, iv, Form::Tls12ChaCha)
            }
            _ => return Err(Error::General("unsupported cipher".to_owned())),
        };

        // Kernel TLS needs the raw key, and is used only with AES, in either TLS version.
        let aes_key = if tls12_form == Form::Tls12Aes { Some(key.as_ref().to_vec()) } else { None };
        let form = if version == ProtocolVersion::TLSv1_3 { Form::Tls13 } else { tls12_form };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| Error::EncryptError)?;
        let iv = *iv.as_ref().first_chunk().ok_or(Error::EncryptError)?;
        Ok(Self { key: LessSafeKey::new(key), aes_key, iv, sequence_number, form })
    }

    /// Returns the nonce, which is the IV XORed with the sequence number.
    fn nonce(&self) -> [u8; NONCE_LEN] {
        let mut nonce = self.iv;
        let low_bytes = &mut nonce[NONCE_LEN - NUMBER_BYTES..];
        for (byte, mask) in low_bytes.iter_mut().zip(self.sequence_number.to_be_bytes()) {
            *byte ^= mask;
        }
        nonce
    }

    /// Returns the TLS 1.2 additional data: the sequence number, type and plaintext length.
    fn tls12_aad(&self, kind: u8, plain_bytes: usize) -> [u8; 13] {
        let mut aad = [0; 13];
        aad[..8].copy_from_slice(&self.sequence_number.to_be_bytes());
        aad[8..].copy_from_slice(&header(kind, plain_bytes));
        aad
    }

    /// Encrypts one record and appends it to `out`.
    fn seal(&mut self, kind: u8, plain: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
        let nonce = self.nonce();
        // TLS 1.3 labels every record as data, and encrypts the real type in one byte after the
        // plaintext. TLS 1.2 with AES sends the end of the nonce before the ciphertext.
        let (outer_kind, overhead) = match self.form {
            Form::Tls13 => (DATA, 1 + TAG_BYTES),
            Form::Tls12Aes => (kind, NUMBER_BYTES + TAG_BYTES),
            Form::Tls12ChaCha => (kind, TAG_BYTES),
        };
        let header = header(outer_kind, plain.len() + overhead);
        out.extend_from_slice(&header);
        if self.form == Form::Tls12Aes {
            out.extend_from_slice(&nonce[NONCE_LEN - NUMBER_BYTES..]);
        }

        let begin = out.len();
        out.extend_from_slice(plain);
        let tls12_aad = self.tls12_aad(kind, plain.len());
        let aad = if self.form == Form::Tls13 {
            out.push(kind);
            &header[..]
        } else {
            &tls12_aad[..]
        };

        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(aad), &mut out[begin..]);
        out.extend_from_slice(tag.map_err(|_| Error::EncryptError)?.as_ref());
        self.sequence_number += 1;
        Ok(())
    }

    /// Decrypts the record that runs from `start` to the end of `bytes`, and moves its plaintext to
    /// the start of `bytes`. Returns the inner content type and the plaintext.
    fn open<'a>(&mut self, bytes: &'a mut [u8], start: usize) -> Result<(u8, &'a [u8]), Error> {
        let header: [u8; HEADER_BYTES] =
            *bytes[start..].first_chunk().ok_or(Error::DecryptError)?;
        let mut nonce = self.nonce();
        let mut body_start = start + HEADER_BYTES;
        if self.form == Form::Tls12Aes {
            let explicit_nonce =
                bytes.get(body_start..body_start + NUMBER_BYTES).ok_or(Error::DecryptError)?;
            // The nonce is the four bytes of the salt, followed by the record's explicit nonce.
            nonce[..4].copy_from_slice(&self.iv[..4]);
            nonce[4..].copy_from_slice(explicit_nonce);
            body_start += NUMBER_BYTES;
        }

        let plain_bytes =
            bytes.len().checked_sub(body_start + TAG_BYTES).ok_or(Error::DecryptError)?;
        let tls12_aad = self.tls12_aad(header[0], plain_bytes);
        let aad = if self.form == Form::Tls13 { &header[..] } else { &tls12_aad[..] };
        let nonce = Nonce::assume_unique_for_key(nonce);
        let plain = self.key.open_within(nonce, Aad::from(aad), bytes, body_start..);
        let plain: &[u8] = plain.map_err(|_| Error::DecryptError)?;
        self.sequence_number += 1;

        let (kind, plain) = if self.form == Form::Tls13 {
            // The inner content type is the last non-zero byte. The zeros after it are padding.
            let end = plain.iter().rposition(|byte| *byte != 0);
            let end = end.ok_or(PeerMisbehaved::IllegalTlsInnerPlaintext)?;
            (plain[end], &plain[..end])
        } else {
            (header[0], plain)
        };
        if plain.len() > PLAIN_BYTES_MAX {
            return Err(Error::PeerSentOversizedRecord);
        }
        Ok((kind, plain))
    }
}

/// Returns a record header: the content type, the version 3.3 that both TLS 1.2 and TLS 1.3 write,
/// and the length of the body.
fn header(kind: u8, bytes: usize) -> [u8; HEADER_BYTES] {
    debug_assert!(bytes <= PLAIN_BYTES_MAX + EXTRA_BYTES_MAX, "a record has {bytes} bytes");
    let [high, low] = u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes();
    [kind, 3, 3, high, low]
}

impl Records {
    /// Takes over from a completed server handshake that has nothing left to send.
    pub(crate) fn of_server(connection: UnbufferedServerConnection) -> Result<Self, Error> {
        let (secrets, connection) = connection.dangerous_into_kernel_connection()?;
        Self::new(secrets, connection.protocol_version(), KeySchedule::Server(connection))
    }

    /// Takes over from a completed client handshake that has nothing left to send.
    pub(crate) fn of_client(connection: UnbufferedClientConnection) -> Result<Self, Error> {
        let (secrets, connection) = connection.dangerous_into_kernel_connection()?;
        Self::new(secrets, connection.protocol_version(), KeySchedule::Client(connection))
    }

    fn new(
        ExtractedSecrets { tx, rx }: ExtractedSecrets,
        version: ProtocolVersion,
        connection: KeySchedule,
    ) -> Result<Self, Error> {
        Ok(Self {
            sending: Cipher::new(version, tx)?,
            receiving: Cipher::new(version, rx)?,
            connection,
            offload: None,
            key_updates: 0,
            is_closed: false,
        })
    }

    /// Returns whether the peer has sent `close_notify`.
    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns whether `incoming` is the start of a record that cannot be processed or refused yet.
    pub(crate) fn is_partial(incoming: &[u8]) -> bool {
        let [_, _, _, high, low, body @ ..] = incoming else { return true };
        let body_bytes = usize::from(u16::from_be_bytes([*high, *low]));
        body.len() < body_bytes && body_bytes <= PLAIN_BYTES_MAX + EXTRA_BYTES_MAX
    }

    /// Implements [`crate::Session::process`] after the handshake.
    pub(crate) fn process(
        &mut self,
        incoming: &mut Vec<u8>,
        plain: &mut dyn FnMut(&[u8]),
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let (gap, result) = self.process_in_place(incoming, out);
        // The plaintext now precedes `gap`, and any partial record follows it.
        if gap.start > 0 {
            plain(&incoming[..gap.start]);
        }
        incoming.drain(..gap.end);
        result
    }

    /// Implements [`crate::Session::process_in_place`]. After an error the alert is in `out`,
    /// unless kernel TLS is active.
    pub(crate) fn process_in_place(
        &mut self,
        incoming: &mut [u8],
        out: &mut Vec<u8>,
    ) -> (Range<usize>, Result<(), Error>) {
        // Plaintext is shorter than its record, so it never overtakes the unprocessed input.
        let mut plain_end = 0;
        let mut record_start = 0;
        let mut result = Ok(());
        while let Some(header) = incoming[record_start..].first_chunk::<HEADER_BYTES>()
            && !self.is_closed
            && result.is_ok()
        {
            let body_bytes = usize::from(u16::from_be_bytes([header[3], header[4]]));
            if body_bytes > PLAIN_BYTES_MAX + EXTRA_BYTES_MAX {
                result = Err(Error::PeerSentOversizedRecord);
                break;
            }

            let record_end = record_start + HEADER_BYTES + body_bytes;
            // The last record may be incomplete.
            let Some(bytes) = incoming.get_mut(plain_end..record_end) else { break };
            match self.process_record(bytes, record_start - plain_end, out) {
                Ok(plain_bytes) => plain_end += plain_bytes,
                Err(error) => result = Err(error),
            }
            record_start = record_end;
        }

        if let Err(error) = &result
            && let Err(alert_error) = self.send_fatal_alert(error, out)
        {
            result = Err(alert_error);
        }
        (plain_end..record_start, result)
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a library's enum, which may grow")]
    fn send_fatal_alert(&mut self, error: &Error, out: &mut Vec<u8>) -> Result<(), Error> {
        let alert = match error {
            Error::DecryptError => AlertDescription::BadRecordMac,
            Error::PeerSentOversizedRecord => AlertDescription::RecordOverflow,
            // An alert from the peer is not answered with another alert.
            Error::AlertReceived(_) => return Ok(()),
            _ => AlertDescription::UnexpectedMessage,
        };
        self.emit(ALERT, &[FATAL, alert.into()], out)
    }

    /// Processes the record that runs from `start` to the end of `bytes`. Returns the number of
    /// application bytes that are now at the start of `bytes`.
    fn process_record(
        &mut self,
        bytes: &mut [u8],
        start: usize,
        out: &mut Vec<u8>,
    ) -> Result<usize, Error> {
        const USER_CANCELED: u8 = 90;
        const SESSION_TICKET: u8 = 4;

        match self.receiving.open(bytes, start)? {
            (DATA, bytes) => {
                // The limit on key updates applies only to those without data between them.
                self.key_updates = 0;
                Ok(bytes.len())
            }
            (ALERT, [_, CLOSE_NOTIFY]) => {
                self.is_closed = true;
                Ok(0)
            }
            // This alert is ignored, because a `close_notify` follows it.
            (ALERT, [_, USER_CANCELED]) => Ok(0),
            (ALERT, [_, alert]) => Err(Error::AlertReceived(AlertDescription::from(*alert))),
            // Session tickets are ignored, because this client never resumes a session.
            (HANDSHAKE, [SESSION_TICKET, ..])
                if matches!(self.connection, KeySchedule::Client(_)) =>
            {
                Ok(0)
            }
            (HANDSHAKE, [message @ .., is_requested @ (0 | 1)])
                if *message == KEY_UPDATE && self.receiving.form == Form::Tls13 =>
            {
                self.update_receiving_key()?;
                if *is_requested == 1 {
                    self.update_sending_key(out)?;
                }
                Ok(0)
            }
            _ => Err(Error::General("unexpected TLS record".to_owned())),
        }
    }

    /// Appends a `close_notify` alert.
    pub(crate) fn send_close_notify(&mut self, out: &mut Vec<u8>) -> Result<(), Error> {
        self.emit(ALERT, &[WARNING, CLOSE_NOTIFY], out)
    }

    /// Switches to the next receiving key, after a KeyUpdate from the peer.
    fn update_receiving_key(&mut self) -> Result<(), Error> {
        self.key_updates += 1;
        if self.key_updates > KEY_UPDATES_MAX {
            return Err(PeerMisbehaved::TooManyKeyUpdateRequests.into());
        }

        self.receiving = Cipher::new(ProtocolVersion::TLSv1_3, self.connection.next_to_receive()?)?;
        Ok(())
    }

    /// Sends a KeyUpdate and switches to the next sending key.
    fn update_sending_key(&mut self, out: &mut Vec<u8>) -> Result<(), Error> {
        // TLS 1.2 has no key updates, so the connection ends when its key is exhausted.
        if self.sending.form != Form::Tls13 {
            return Err(Error::EncryptError);
        }

        const UPDATE_NOT_REQUESTED: u8 = 0;
        self.emit(HANDSHAKE, &[&KEY_UPDATE[..], &[UPDATE_NOT_REQUESTED]].concat(), out)?;
        let secrets = self.connection.next_to_send()?;
        self.sending = Cipher::new(ProtocolVersion::TLSv1_3, secrets)?;
        if let Some(offload) = &mut self.offload {
            offload.push(TlsStep::Key(self.sending.for_kernel().ok_or(Error::EncryptError)?));
        }
        Ok(())
    }

    /// Appends one record, or queues it for the kernel.
    fn emit(&mut self, kind: u8, plain: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
        let Some(offload) = &mut self.offload else { return self.sending.seal(kind, plain, out) };
        offload.push(TlsStep::Record { kind, body: plain.to_vec().into() });
        Ok(())
    }

    /// Encrypts `plain` as one or more records and appends them to `out`.
    pub(crate) fn seal(&mut self, plain: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
        for part in plain.chunks(PLAIN_BYTES_MAX) {
            if self.sending.sequence_number >= RECORDS_MAX {
                self.update_sending_key(out)?;
            }
            self.emit(DATA, part, out)?;
        }
        Ok(())
    }
}
