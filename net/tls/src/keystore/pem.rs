//! Reads PEM leniently. Blocks may be in any order, with other text between them, and with lines of
//! any length or no line breaks at all.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer,
};

use super::encrypted::decrypt;
use super::{Contents, KeystoreError, Passwords, Purpose};

const CORRUPT_BLOCK: KeystoreError = KeystoreError::Damaged("a PEM block is corrupt");

pub(super) fn read(
    text: &str,
    passwords: Passwords<'_>,
    purpose: Purpose,
) -> Result<Contents, KeystoreError> {
    let mut contents = Contents::default();
    let mut rest = text;
    let mut count = 0;
    while let Some((label, body, remaining)) = next_block(rest)? {
        rest = remaining;
        count += 1;

        let wants_key = purpose == Purpose::Key && contents.key.is_none();
        match label {
            "CERTIFICATE" | "X509 CERTIFICATE" => {
                let der = CertificateDer::from_pem_slice(&normalize_block("CERTIFICATE", body));
                contents.certificates.push(der.map_err(|_| CORRUPT_BLOCK)?);
            }
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" if wants_key => {
                contents.key = Some(read_unencrypted_key(label, body)?);
            }
            "ENCRYPTED PRIVATE KEY" if wants_key => {
                // The block is relabeled as an unencrypted key only to decode its base64.
                let der = PrivatePkcs8KeyDer::from_pem_slice(&normalize_block("PRIVATE KEY", body));
                let der = der.map_err(|_| CORRUPT_BLOCK)?;
                let password = passwords.key.ok_or(KeystoreError::NoPassword)?;
                contents.key = Some(decrypt(der.secret_pkcs8_der(), password)?);
            }
            // Other blocks, such as curve parameters and signing requests, are ignored.
            _ => {}
        }
    }

    if count == 0 {
        return Err(KeystoreError::Damaged("it contains no PEM block"));
    }
    contents.trusted.clone_from(&contents.certificates);
    Ok(contents)
}

fn read_unencrypted_key(label: &str, body: &str) -> Result<PrivateKeyDer<'static>, KeystoreError> {
    if body.contains("ENCRYPTED") {
        let reason = "it uses legacy PEM encryption; convert it with openssl pkcs8 -topk8";
        return Err(KeystoreError::Unusable(reason.to_owned()));
    }

    let pem = normalize_block(label, body);
    let key = match label {
        "PRIVATE KEY" => PrivatePkcs8KeyDer::from_pem_slice(&pem).map(PrivateKeyDer::from),
        "RSA PRIVATE KEY" => PrivatePkcs1KeyDer::from_pem_slice(&pem).map(PrivateKeyDer::from),
        _ => PrivateSec1KeyDer::from_pem_slice(&pem).map(PrivateKeyDer::from),
    };
    key.map_err(|_| CORRUPT_BLOCK)
}

/// Returns the next block's label and body, and the text after it.
fn next_block(text: &str) -> Result<Option<(&str, &str, &str)>, KeystoreError> {
    let Some((_, block)) = text.split_once("-----BEGIN ") else { return Ok(None) };
    let unterminated = KeystoreError::Damaged("a PEM block has no END line");
    let (label, body) = block.split_once("-----").ok_or(unterminated.clone())?;
    let (body, end) = body.split_once("-----END ").ok_or(unterminated.clone())?;
    let (_, remaining) = end.split_once("-----").ok_or(unterminated)?;
    Ok(Some((label.trim(), body, remaining)))
}

/// Reformats a block for a strict parser, with its body on one line and without whitespace.
fn normalize_block(label: &str, body: &str) -> Vec<u8> {
    let text: String = body.split_whitespace().collect();
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n").into_bytes()
}
