//! Reads PEM leniently. Blocks may be in any order, with other text between them, and with lines of
//! any length or no line breaks at all.

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer,
};

use super::encrypted::decrypt;
use super::{Contents, KeystoreError, Passwords, Purpose};

pub(super) fn read(
    text: &str,
    passwords: Passwords<'_>,
    purpose: Purpose,
) -> Result<Contents, KeystoreError> {
    let mut contents = Contents::default();
    let mut rest = text;
    let mut count = 0;
    while let Some((label, body, behind)) = next_block(rest)? {
        rest = behind;
        count += 1;
        let damaged = KeystoreError::Damaged("a PEM block is corrupt");
        let wants_key = purpose == Purpose::Key && contents.key.is_none();
        match label {
            "CERTIFICATE" | "X509 CERTIFICATE" => {
                let der = CertificateDer::from_pem_slice(&clean("CERTIFICATE", body));
                contents.certificates.push(der.map_err(|_| damaged)?);
            }
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" if wants_key => {
                if body.contains("ENCRYPTED") {
                    return Err(KeystoreError::Unusable(
                        "it uses legacy PEM encryption; convert it with openssl pkcs8 -topk8"
                            .to_owned(),
                    ));
                }
                let pem = clean(label, body);
                let key = match label {
                    "PRIVATE KEY" => {
                        PrivatePkcs8KeyDer::from_pem_slice(&pem).map(PrivateKeyDer::from)
                    }
                    "RSA PRIVATE KEY" => {
                        PrivatePkcs1KeyDer::from_pem_slice(&pem).map(PrivateKeyDer::from)
                    }
                    _ => PrivateSec1KeyDer::from_pem_slice(&pem).map(PrivateKeyDer::from),
                };
                contents.key = Some(key.map_err(|_| damaged)?);
            }
            "ENCRYPTED PRIVATE KEY" if wants_key => {
                // The block is relabeled as an unencrypted key only to decode its base64.
                let der = PrivatePkcs8KeyDer::from_pem_slice(&clean("PRIVATE KEY", body));
                let der = der.map_err(|_| damaged)?;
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

/// Returns the next block's label and body, and the text after it.
fn next_block(text: &str) -> Result<Option<(&str, &str, &str)>, KeystoreError> {
    let Some((_, begun)) = text.split_once("-----BEGIN ") else { return Ok(None) };
    let unended = KeystoreError::Damaged("a PEM block has no END line");
    let (label, body) = begun.split_once("-----").ok_or(unended.clone())?;
    let (body, end) = body.split_once("-----END ").ok_or(unended.clone())?;
    let (_, behind) = end.split_once("-----").ok_or(unended)?;
    Ok(Some((label.trim(), body, behind)))
}

/// Reformats a block for a strict parser, with its body on one line and without whitespace.
fn clean(label: &str, body: &str) -> Vec<u8> {
    let text: String = body.split_whitespace().collect();
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n").into_bytes()
}
