//! Formats distinguished names like Java's `X500Principal.getName()`, which is the form that
//! Kafka's ACLs and quotas use.

use std::fmt::Write as _;

use x509_parser::asn1_rs::{Any, Tag};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The attributes that have short names in RFC 2253. All others are written as their OID.
const SHORT_NAMES: &[(&str, &str)] = &[
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("0.9.2342.19200300.100.1.1", "UID"),
];

/// Formats a distinguished name, with the most specific part first.
pub(crate) fn rfc2253(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> = name
        .iter()
        .map(|part| part.iter().map(format_attribute).collect::<Vec<_>>().join("+"))
        .collect();
    parts.reverse();
    parts.join(",")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let short_name = SHORT_NAMES.iter().find(|(other, _)| *other == oid).map(|(_, name)| *name);

    match (short_name, text(attribute.attr_value())) {
        (Some(name), Some(text)) => format!("{name}={}", escaped(&text)),
        _ => format!("{}=#{}", short_name.unwrap_or(&oid), hex_of(attribute.attr_value())),
    }
}

/// Returns the value as text, if it has a string type.
fn text(value: &Any<'_>) -> Option<String> {
    let bytes = value.data;
    match value.tag() {
        Tag::Utf8String | Tag::PrintableString | Tag::Ia5String => {
            Some(String::from_utf8_lossy(bytes).into_owned())
        }
        Tag::T61String | Tag::GeneralString => {
            Some(bytes.iter().map(|byte| char::from(*byte)).collect())
        }
        Tag::BmpString => Some(String::from_utf16be_lossy(bytes)),
        _ => None,
    }
}

/// Escapes the special characters of a value, and the spaces at its start and end.
fn escaped(text: &str) -> String {
    let inner = text.trim_matches([' ', '\r']);
    let begin = text.find(inner).unwrap_or(0);

    let mut out = String::with_capacity(text.len());
    for (position, character) in text.char_indices() {
        let is_outer_space = position < begin || position >= begin + inner.len();
        if is_outer_space || ",=+<>#;\"\\".contains(character) {
            out.push('\\');
        }
        if character == '\0' { out.push_str("\\00") } else { out.push(character) }
    }
    out
}

/// Returns the value's DER encoding, with its tag and length, in hexadecimal.
fn hex_of(value: &Any<'_>) -> String {
    // The tag is universal and one byte long, as it is for all string types.
    let mut der = vec![u8::try_from(value.tag().0).unwrap_or(0)];
    let length = value.data.len();
    // A length from 128 on is written as 0x80 plus its number of bytes, followed by those bytes.
    match u8::try_from(length) {
        Ok(short) if short < 0x80 => der.push(short),
        _ => {
            let bytes = length.to_be_bytes();
            let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
            der.push(0x80 | u8::try_from(bytes.len() - zeros).unwrap_or(0));
            der.extend_from_slice(&bytes[zeros..]);
        }
    }
    der.extend_from_slice(value.data);

    der.iter().fold(String::new(), |mut out, byte| {
        let _ = write!(out, "{byte:02x}");
        out
    })
}
