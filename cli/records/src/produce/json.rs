//! Parses the lines that `consume --json` writes.

use millrace_engine::Header;
use serde_json::{Map, Value};

/// These fields describe where a record was read, and do not apply to its copy.
const IGNORED: [&str; 3] = ["topic", "offset", "delivery_count"];

/// The record of one line.
#[derive(Debug)]
pub(super) struct JsonRecord {
    pub partition: Option<i64>,
    pub timestamp: Option<i64>,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    headers: Vec<OwnedHeader>,
}

#[derive(Debug)]
struct OwnedHeader {
    key: Vec<u8>,
    value: Option<Vec<u8>>,
}

/// The reason why a line is not a record.
#[derive(Debug, thiserror::Error)]
pub(super) enum JsonError {
    #[error("it is not valid JSON at column {}", .0.column())]
    Syntax(#[from] serde_json::Error),
    #[error("{subject} must be {expected}")]
    Type { subject: &'static str, expected: &'static str },
    #[error("{0}_hex must be a string of hexadecimal byte values")]
    Hex(&'static str),
    #[error("it has neither value nor value_hex; a tombstone needs \"value\": null")]
    NoValue,
    #[error("the field {0:.50} is unknown")]
    UnknownField(String),
}

impl JsonRecord {
    pub(super) fn parse(line: &[u8]) -> Result<Self, JsonError> {
        let mut fields = Fields::of("the line", serde_json::from_slice(line)?)?;
        // A forgotten value must not delete its key from a compacted topic.
        if !fields.0.contains_key("value") && !fields.0.contains_key("value_hex") {
            return Err(JsonError::NoValue);
        }

        let headers = match fields.take("headers") {
            None => Vec::new(),
            Some(Value::Array(headers)) => headers,
            Some(_) => return Err(JsonError::Type { subject: "headers", expected: "an array" }),
        };
        let record = Self {
            partition: fields.integer("partition")?,
            timestamp: fields.integer("timestamp")?,
            key: fields.bytes("key")?,
            value: fields.bytes("value")?,
            headers: headers.into_iter().map(parse_header).collect::<Result<_, _>>()?,
        };

        fields.finish(&IGNORED)?;
        Ok(record)
    }

    pub(super) fn headers(&self) -> impl Iterator<Item = Header<'_>> {
        self.headers
            .iter()
            .map(|header| Header { key: &header.key, value: header.value.as_deref() })
    }
}

fn parse_header(header: Value) -> Result<OwnedHeader, JsonError> {
    let mut fields = Fields::of("a header", header)?;
    let key = fields.bytes("key")?;
    let value = fields.bytes("value")?;
    fields.finish(&[])?;

    let key = key.ok_or(JsonError::Type { subject: "a header's key", expected: "a string" })?;
    Ok(OwnedHeader { key, value })
}

/// The fields of an object that have not been read yet.
struct Fields(Map<String, Value>);

impl Fields {
    fn of(subject: &'static str, value: Value) -> Result<Self, JsonError> {
        let Value::Object(fields) = value else {
            return Err(JsonError::Type { subject, expected: "an object" });
        };
        Ok(Self(fields))
    }

    fn take(&mut self, name: &str) -> Option<Value> {
        self.0.remove(name).filter(|value| !value.is_null())
    }

    fn integer(&mut self, name: &'static str) -> Result<Option<i64>, JsonError> {
        let error = JsonError::Type { subject: name, expected: "an integer" };
        self.take(name).map(|value| value.as_i64().ok_or(error)).transpose()
    }

    /// Reads `NAME_hex`, or else the text in `NAME`.
    fn bytes(&mut self, name: &'static str) -> Result<Option<Vec<u8>>, JsonError> {
        match (self.take(&format!("{name}_hex")), self.take(name)) {
            (Some(hex), _) => hex.as_str().and_then(from_hex).map(Some).ok_or(JsonError::Hex(name)),
            (None, Some(Value::String(text))) => Ok(Some(text.into_bytes())),
            (None, Some(_)) => Err(JsonError::Type { subject: name, expected: "a string or null" }),
            (None, None) => Ok(None),
        }
    }

    /// Refuses a remaining field, because its content would be lost silently.
    fn finish(self, ignored: &[&str]) -> Result<(), JsonError> {
        match self.0.into_iter().find(|(name, _)| !ignored.contains(&name.as_str())) {
            Some((name, _)) => Err(JsonError::UnknownField(name)),
            None => Ok(()),
        }
    }
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = |pair: &[u8]| u8::try_from(digit(pair[0])? * 16 + digit(*pair.get(1)?)?).ok();
    text.as_bytes().chunks(2).map(byte).collect()
}
