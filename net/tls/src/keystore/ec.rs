//! Completes the EC keys that Java writes. They lack the public key, which ring requires.

use rustls::crypto::ring::sign::any_ecdsa_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::prelude::X509Certificate;

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OCTET_STRING: u8 = 0x04;
const SEQUENCE: u8 = 0x30;
/// The tag of the field `publicKey` in RFC 5915.
const PUBLIC_KEY: u8 = 0xA1;

/// Returns `key` with the public key of its certificate. ring checks that the two belong together.
pub(super) fn with_public_key(
    key: &PrivateKeyDer<'_>,
    certificates: &[CertificateDer<'_>],
) -> Option<PrivateKeyDer<'static>> {
    // PKCS#8 has a version, an algorithm and the EC key, which starts with a version and the secret.
    let secret = field(field(key.secret_der(), 2)?, 1)?;
    let start = [encode(INTEGER, &[1])?, encode(OCTET_STRING, secret)?].concat();

    certificates.iter().find_map(|der| {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let point = encode(BIT_STRING, field(certificate.public_key().raw, 1)?)?;
        let fields = [start.clone(), encode(PUBLIC_KEY, &point)?].concat();
        let completed = PrivateKeyDer::Sec1(encode(SEQUENCE, &fields)?.into());
        any_ecdsa_type(&completed).is_ok().then_some(completed)
    })
}

/// Returns the content of one field of a DER sequence.
fn field(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).ok()?.0;
    }
    Some(Any::from_der(rest).ok()?.1.data)
}

/// Encodes a DER value of up to 255 bytes, which suffices for the supported curves.
fn encode(tag: u8, content: &[u8]) -> Option<Vec<u8>> {
    let length = u8::try_from(content.len()).ok()?;
    let header: &[u8] = if length < 0x80 { &[tag, length] } else { &[tag, 0x81, length] };
    Some([header, content].concat())
}
