//! Records once the handshake is over: encrypted and decrypted where they lie.
//!
//! rustls makes and renews the keys ([`KernelConnection`], made for kernels that do the rest). Its own records
//! are copied four times on their way, which costs as much as the encryption; here each is copied once at most.
//! Sources: RFC 8446 section 5, RFC 5246 section 6.2.3, RFC 5288, RFC 7905.
//!
//! ```text
//!  TLS 1.3   type 23, 3 3, length │ plain bytes, real type 1 │ tag 16      nonce: IV xor number
//!  TLS 1.2   type, 3 3, length │ number 8 (AES) │ plain bytes │ tag 16     nonce: salt 4, number (AES); as above
//! ```
//!
//! Invariants: no number is used twice under a key; a record that is not as it should be ends the connection.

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
const NUMBER_BYTES: usize = 8;
const TAG_BYTES: usize = 16;
/// Plain bytes of a record, at most.
const PLAIN_BYTES_MAX: usize = 16 * 1024;
/// What else a record may have behind its header: 256 bytes in TLS 1.3, 2,048 before.
const EXTRA_BYTES_MAX: usize = 2048;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
/// The alert that ends a direction in good order.
const CLOSE_NOTIFY: u8 = 0;
/// The body of a KeyUpdate message without its last byte, which asks for one of ours.
const KEY_UPDATE: [u8; 4] = [24, 0, 0, 1];

/// A key is good for 2^24 full records with AES-GCM; before that there is another, or an end.
const RECORDS_MAX: u64 = 1 << 23;
/// So many key updates without a byte between them are no client's.
const KEY_UPDATES_MAX: u32 = 32;

/// Both directions of a connection.
pub(crate) struct Records {
    connection: Keys,
    sending: Half,
    /// Once the kernel sends.
    offload: Option<kernel::Offload>,
    receiving: Half,
    key_updates: u32,
    /// The peer has said that it sends no more.
    is_closed: bool,
}

/// What makes the keys that follow, on either side.
enum Keys {
    Server(KernelConnection<ServerConnectionData>),
    Client(KernelConnection<ClientConnectionData>),
}

/// The number of the first record, and its key.
type Secrets = (u64, ConnectionTrafficSecrets);

impl Keys {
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

/// One direction.
struct Half {
    key: LessSafeKey,
    /// Its bytes, if it is one that kernels take.
    aes_key: Option<Vec<u8>>,
    iv: [u8; NONCE_LEN],
    number: u64,
    form: Form,
}

/// How a record is built.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Tls13,
    Tls12Aes,
    Tls12ChaCha,
}

impl Half {
    fn new(version: ProtocolVersion, (number, secrets): Secrets) -> Result<Self, Error> {
        let is_old = version != ProtocolVersion::TLSv1_3;
        let (algorithm, key, iv, form) = match &secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => {
                (&AES_128_GCM, key, iv, Form::Tls12Aes)
            }
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => {
                (&AES_256_GCM, key, iv, Form::Tls12Aes)
            }
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&CHACHA20_POLY1305, key, iv, Form::Tls12ChaCha)
            }
            _ => return Err(Error::General("a cipher that is not known".to_owned())),
        };
        let aes_key = (form == Form::Tls12Aes).then(|| key.as_ref().to_vec());
        let form = if is_old { form } else { Form::Tls13 };
        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| Error::EncryptError)?;
        let iv = *iv.as_ref().first_chunk().ok_or(Error::EncryptError)?;
        Ok(Self { key: LessSafeKey::new(key), aes_key, iv, number, form })
    }

    /// The IV with the record's number in it.
    fn nonce(&self) -> [u8; NONCE_LEN] {
        let mut nonce = self.iv;
        for (byte, number) in
            nonce[NONCE_LEN - NUMBER_BYTES..].iter_mut().zip(self.number.to_be_bytes())
        {
            *byte ^= number;
        }
        nonce
    }

    /// What is signed beside the record: before TLS 1.3 its number, type and plain length.
    fn beside(&self, kind: u8, plain_bytes: usize) -> [u8; 13] {
        let mut beside = [0; 13];
        beside[..8].copy_from_slice(&self.number.to_be_bytes());
        beside[8..].copy_from_slice(&header(kind, plain_bytes));
        beside
    }

    /// Appends one record.
    fn seal(&mut self, kind: u8, plain: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
        let nonce = self.nonce();
        let (outer, extra) = match self.form {
            Form::Tls13 => (DATA, 1 + TAG_BYTES),
            Form::Tls12Aes => (kind, NUMBER_BYTES + TAG_BYTES),
            Form::Tls12ChaCha => (kind, TAG_BYTES),
        };
        let header = header(outer, plain.len() + extra);
        out.extend_from_slice(&header);
        if self.form == Form::Tls12Aes {
            out.extend_from_slice(&nonce[NONCE_LEN - NUMBER_BYTES..]);
        }
        let begin = out.len();
        out.extend_from_slice(plain);
        let beside = self.beside(kind, plain.len());
        let beside = if self.form == Form::Tls13 {
            out.push(kind);
            &header[..]
        } else {
            &beside[..]
        };
        let nonce = Nonce::assume_unique_for_key(nonce);
        let tag = self.key.seal_in_place_separate_tag(nonce, Aad::from(beside), &mut out[begin..]);
        out.extend_from_slice(tag.map_err(|_| Error::EncryptError)?.as_ref());
        self.number += 1;
        Ok(())
    }

    /// Decrypts a record to the front of the bytes that it ends: its real type and its plain bytes.
    ///
    /// - `at`: where its header begins.
    fn open<'a>(&mut self, bytes: &'a mut [u8], at: usize) -> Result<(u8, &'a [u8]), Error> {
        let header: [u8; HEADER_BYTES] = *bytes[at..].first_chunk().ok_or(Error::DecryptError)?;
        let (mut nonce, mut body) = (self.nonce(), at + HEADER_BYTES);
        if self.form == Form::Tls12Aes {
            let number = bytes.get(body..body + NUMBER_BYTES).ok_or(Error::DecryptError)?;
            nonce[..4].copy_from_slice(&self.iv[..4]);
            nonce[4..].copy_from_slice(number);
            body += NUMBER_BYTES;
        }
        let plain_bytes = bytes.len().checked_sub(body + TAG_BYTES).ok_or(Error::DecryptError)?;
        let beside = self.beside(header[0], plain_bytes);
        let beside = if self.form == Form::Tls13 { &header[..] } else { &beside[..] };
        let nonce = Nonce::assume_unique_for_key(nonce);
        let plain = self.key.open_within(nonce, Aad::from(beside), bytes, body..);
        let plain: &[u8] = plain.map_err(|_| Error::DecryptError)?;
        self.number += 1;
        let (kind, plain) = if self.form == Form::Tls13 {
            // The real type is the last byte that is not zero; zeros behind it hide the length.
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

fn header(kind: u8, bytes: usize) -> [u8; HEADER_BYTES] {
    let [high, low] = u16::try_from(bytes).unwrap_or(u16::MAX).to_be_bytes();
    [kind, 3, 3, high, low]
}

impl Records {
    /// Takes over from a handshake that is over and has nothing left to send.
    pub(crate) fn of_server(connection: UnbufferedServerConnection) -> Result<Self, Error> {
        let (secrets, connection) = connection.dangerous_into_kernel_connection()?;
        Self::new(secrets, connection.protocol_version(), Keys::Server(connection))
    }

    /// The same at the other end.
    pub(crate) fn of_client(connection: UnbufferedClientConnection) -> Result<Self, Error> {
        let (secrets, connection) = connection.dangerous_into_kernel_connection()?;
        Self::new(secrets, connection.protocol_version(), Keys::Client(connection))
    }

    fn new(
        ExtractedSecrets { tx, rx }: ExtractedSecrets,
        version: ProtocolVersion,
        connection: Keys,
    ) -> Result<Self, Error> {
        Ok(Self {
            sending: Half::new(version, tx)?,
            receiving: Half::new(version, rx)?,
            connection,
            offload: None,
            key_updates: 0,
            is_closed: false,
        })
    }

    /// True once the peer has said that it sends no more.
    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// See [`crate::Session::take`].
    pub(crate) fn take(
        &mut self,
        incoming: &mut Vec<u8>,
        plain: &mut dyn FnMut(&[u8]),
        out: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let (gap, result) = self.take_in_place(incoming, out);
        if gap.start > 0 {
            plain(&incoming[..gap.start]);
        }
        incoming.drain(..gap.end);
        result
    }

    /// See [`crate::Session::take_in_place`]. After an error the alert is in `out`, unless the kernel sends.
    pub(crate) fn take_in_place(
        &mut self,
        incoming: &mut [u8],
        out: &mut Vec<u8>,
    ) -> (Range<usize>, Result<(), Error>) {
        let (mut plain, mut taken) = (0, 0);
        let mut result = Ok(());
        while let Some(header) = incoming[taken..].first_chunk::<HEADER_BYTES>()
            && !self.is_closed
        {
            let body_bytes = usize::from(u16::from_be_bytes([header[3], header[4]]));
            if body_bytes > PLAIN_BYTES_MAX + EXTRA_BYTES_MAX {
                result = Err(Error::PeerSentOversizedRecord);
                break;
            }
            let until = taken + HEADER_BYTES + body_bytes;
            let Some(bytes) = incoming.get_mut(plain..until) else { break };
            result = self.take_record(bytes, taken - plain, out).map(|bytes| plain += bytes);
            taken = until;
            if result.is_err() {
                break;
            }
        }
        (plain..taken, result.or_else(|error| self.alert(&error, out).and(Err(error))))
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a library's enum, which may grow")]
    fn alert(&mut self, error: &Error, out: &mut Vec<u8>) -> Result<(), Error> {
        let alert = match error {
            Error::DecryptError => AlertDescription::BadRecordMac,
            Error::PeerSentOversizedRecord => AlertDescription::RecordOverflow,
            // Who sent one wants none.
            Error::AlertReceived(_) => return Ok(()),
            _ => AlertDescription::UnexpectedMessage,
        };
        self.emit(ALERT, &[2, alert.into()], out)
    }

    /// Takes the record that begins `at`, and ends `bytes`. Tells how many bytes of the peer are at their front now.
    fn take_record(
        &mut self,
        bytes: &mut [u8],
        at: usize,
        out: &mut Vec<u8>,
    ) -> Result<usize, Error> {
        const USER_CANCELED: u8 = 90;
        const SESSION_TICKET: u8 = 4;
        match self.receiving.open(bytes, at)? {
            (DATA, bytes) => {
                self.key_updates = 0;
                Ok(bytes.len())
            }
            (ALERT, [_, CLOSE_NOTIFY]) => {
                self.is_closed = true;
                Ok(0)
            }
            // What it means is said by the close_notify behind it.
            (ALERT, [_, USER_CANCELED]) => Ok(0),
            (ALERT, [_, alert]) => Err(Error::AlertReceived(AlertDescription::from(*alert))),
            // Servers give tickets for the next connection; each begins anew here.
            (HANDSHAKE, [SESSION_TICKET, ..]) if matches!(self.connection, Keys::Client(_)) => {
                Ok(0)
            }
            (HANDSHAKE, [message @ .., is_requested @ (0 | 1)])
                if *message == KEY_UPDATE && self.receiving.form == Form::Tls13 =>
            {
                self.key_updates += 1;
                if self.key_updates > KEY_UPDATES_MAX {
                    return Err(PeerMisbehaved::TooManyKeyUpdateRequests.into());
                }
                let version = ProtocolVersion::TLSv1_3;
                self.receiving = Half::new(version, self.connection.next_to_receive()?)?;
                if *is_requested == 1 {
                    self.renew_key(out)?;
                }
                Ok(0)
            }
            _ => Err(Error::General("a record that has no place here".to_owned())),
        }
    }

    /// Appends the record that says that nothing follows.
    pub(crate) fn part(&mut self, out: &mut Vec<u8>) -> Result<(), Error> {
        const WARNING: u8 = 1;
        self.emit(ALERT, &[WARNING, CLOSE_NOTIFY], out)
    }

    /// Tells the peer that what follows has another key, and takes it.
    fn renew_key(&mut self, out: &mut Vec<u8>) -> Result<(), Error> {
        if self.sending.form != Form::Tls13 {
            return Err(Error::EncryptError);
        }
        self.emit(HANDSHAKE, &[&KEY_UPDATE[..], &[0]].concat(), out)?;
        let secrets = self.connection.next_to_send()?;
        self.sending = Half::new(ProtocolVersion::TLSv1_3, secrets)?;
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

    /// Appends records with these bytes.
    pub(crate) fn seal(&mut self, plain: &[u8], out: &mut Vec<u8>) -> Result<(), Error> {
        for part in plain.chunks(PLAIN_BYTES_MAX) {
            if self.sending.number >= RECORDS_MAX {
                self.renew_key(out)?;
            }
            self.emit(DATA, part, out)?;
        }
        Ok(())
    }
}
