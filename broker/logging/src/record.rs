//! One log event, and its text and JSON forms. Both escape control characters, so text from a
//! client cannot forge a line or send commands to a terminal.

use std::fmt;

use millrace_text::escapes::{printable, printable_json};
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

/// A message or field value is truncated to this many bytes.
const VALUE_BYTES_MAX: usize = 8 << 10;

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `TIMESTAMP LEVEL target: partition: message name=value`.
    Text,
    /// One JSON object per line.
    Json,
}

/// A log event that owns its values. `Display` gives the text form without the timestamp.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub(super) level: Level,
    pub(super) target: &'static str,
    pub(super) partition: Option<String>,
    pub(super) message: String,
    pub(super) fields: Vec<(&'static str, Value)>,
}

impl Record {
    /// Copies an event.
    pub fn of(event: &Event<'_>) -> Self {
        let metadata = event.metadata();
        let mut record = Self::new(*metadata.level(), metadata.target(), String::new());
        event.record(&mut record);
        record
    }

    pub(super) const fn new(level: Level, target: &'static str, message: String) -> Self {
        Self { level, target, partition: None, message, fields: Vec::new() }
    }

    /// The value of a field, if it is text.
    pub(super) fn text(&self, field: &str) -> Option<&str> {
        self.fields.iter().find(|(name, _)| *name == field)?.1.as_str()
    }

    /// The approximate number of bytes that the record occupies.
    pub(super) fn size(&self) -> usize {
        let field =
            |(_, value): &(_, Value)| size_of::<Value>() + value.as_str().map_or(0, str::len);
        size_of::<Self>() + self.message.len() + self.fields.iter().map(field).sum::<usize>()
    }

    /// The complete line, including the line feed.
    pub(super) fn line(&self, format: Format, timestamp: &str) -> String {
        match format {
            Format::Text => format!("{timestamp} {self}\n"),
            Format::Json => self.json(timestamp),
        }
    }

    fn json(&self, timestamp: &str) -> String {
        let mut object = Map::new();
        let head = [
            ("timestamp", timestamp),
            ("level", self.level.as_str()),
            ("target", self.target),
            ("message", &self.message),
        ];
        let partition = self.partition.as_deref().map(|name| ("partition", name));

        object.extend(
            head.into_iter().chain(partition).map(|(name, value)| (name.to_owned(), value.into())),
        );
        object.extend(self.fields.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        printable_json(Value::Object(object).to_string()) + "\n"
    }

    fn add_text(&mut self, field: &Field, mut text: String) {
        if text.len() > VALUE_BYTES_MAX {
            text = format!("{}...", &text[..text.floor_char_boundary(VALUE_BYTES_MAX)]);
        }

        match field.name() {
            "message" => self.message = text,
            "partition" => self.partition = Some(text),
            name => self.fields.push((name, text.into())),
        }
    }
}

impl Visit for Record {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add_text(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add_text(field, value.to_owned());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((field.name(), value.into()));
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<5} {}: ", self.level.as_str(), self.target)?;
        if let Some(partition) = &self.partition {
            write!(f, "{}: ", printable(partition))?;
        }
        write!(f, "{}", printable(&self.message))?;

        let needs_quotes = |c: char| c.is_whitespace() || c.is_control() || "\"=\\".contains(c);
        for (name, value) in &self.fields {
            match value.as_str() {
                Some(text) if text.is_empty() || text.contains(needs_quotes) => {
                    let text = text.replace('\\', "\\\\").replace('"', "\\\"");
                    write!(f, " {name}=\"{}\"", printable(&text))?;
                }
                Some(text) => write!(f, " {name}={}", printable(text))?,
                None => write!(f, " {name}={value}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "a\n\u{1b}[2J\u{9b}\u{202e}\" b=é";

    fn record() -> Record {
        Record {
            partition: Some("t-0".to_owned()),
            fields: vec![("offset", 7.into()), ("peer", "h:1".into()), ("user", HOSTILE.into())],
            ..Record::new(Level::WARN, "millrace.storage", "one\r\ntwo".to_owned())
        }
    }

    #[test]
    fn a_text_line_escapes_control_characters_and_quotes_values() {
        let expected = r#"T WARN  millrace.storage: t-0: one\r\ntwo offset=7 peer=h:1 user="a\n\x1b[2J\u009b\u202e\" b=é""#;
        assert_eq!(record().line(Format::Text, "T"), format!("{expected}\n"));
    }

    #[test]
    fn a_json_line_has_no_control_characters_and_keeps_the_values() {
        let line = record().line(Format::Json, "T");
        assert!(!line.strip_suffix('\n').unwrap().contains(char::is_control), "{line}");
        let expected = serde_json::json!({
            "timestamp": "T", "level": "WARN", "target": "millrace.storage", "message": "one\r\ntwo",
            "partition": "t-0", "offset": 7, "peer": "h:1", "user": HOSTILE,
        });
        assert_eq!(serde_json::from_str::<Value>(&line).unwrap(), expected);
    }
}
