//! Prints the results of commands as tables or JSON.
//!
//! Names and messages come from clients and brokers, so control characters are escaped here for all
//! commands. Only [`raw`] prints its input unchanged.

use std::borrow::Cow;
use std::io::{self, IsTerminal as _, Write};

use comfy_table::presets::NOTHING;
use millrace_text::escapes::{printable, printable_data, printable_json};
use serde_json::Value;

use crate::error::CliError;

/// The output format of a command.
#[derive(Clone, Copy, Debug)]
pub struct Output {
    is_json: bool,
}

impl Output {
    /// The output of a command that has no `--json`.
    pub const TEXT: Self = Self { is_json: false };

    /// Selects JSON or text.
    pub const fn new(is_json: bool) -> Self {
        Self { is_json }
    }

    /// Whether the output is JSON.
    pub const fn is_json(self) -> bool {
        self.is_json
    }

    /// Prints `value` with `--json`, and `text` otherwise.
    pub fn json_or_text(self, value: &Value, text: &str) -> Result<(), CliError> {
        if self.is_json { json(value) } else { line(text) }
    }

    /// Prints a line, except with `--json`.
    pub fn note(self, text: &str) -> Result<(), CliError> {
        if self.is_json { Ok(()) } else { line(text) }
    }

    /// Ends a command that has only printed its plan.
    pub fn not_executed(self) -> Result<(), CliError> {
        self.note("nothing was changed; add --execute to apply this plan")
    }

    /// Like [`Self::rows`], for objects that all have the same fields. A table shows `*_bytes` with a unit.
    pub fn list(self, objects: Vec<Value>, note: &str) -> Result<(), CliError> {
        if self.is_json {
            return json(&Value::Array(objects));
        }
        let Some(Value::Object(first)) = objects.first() else { return line(note) };

        let cell = |object: &Value, name: &String| match object[name].as_u64() {
            Some(bytes) if name.ends_with("_bytes") => {
                indicatif::HumanBytes(bytes).to_string().into()
            }
            Some(_) | None => object[name].clone(),
        };
        let rows: Vec<_> = objects
            .iter()
            .map(|object| first.keys().map(|name| cell(object, name)).collect())
            .collect();
        let names: Vec<_> = first.keys().map(|name| name.trim_end_matches("_bytes")).collect();
        line(&table(&names, &rows))
    }

    /// Prints rows as a JSON array of objects or as a table. `note` replaces an empty table.
    pub fn rows(self, names: &[&str], rows: Vec<Vec<Value>>, note: &str) -> Result<(), CliError> {
        if self.is_json {
            return json(&objects(names, rows));
        }
        if rows.is_empty() {
            return line(note);
        }
        line(&table(names, &rows))
    }
}

/// Text that [`line`] can print.
pub trait Text {
    /// Returns the text with its control characters escaped.
    fn escaped(&self) -> Cow<'_, str>;
}

impl<T: AsRef<str> + ?Sized> Text for T {
    fn escaped(&self) -> Cow<'_, str> {
        printable(self.as_ref())
    }
}

/// A rendered table whose cells are already escaped.
#[derive(Debug)]
pub struct Table(String);

impl Text for Table {
    fn escaped(&self) -> Cow<'_, str> {
        Cow::Borrowed(&self.0)
    }
}

/// Prints a table, or a string as exactly one line: a line feed in it is escaped.
pub fn line(text: &(impl Text + ?Sized)) -> Result<(), CliError> {
    raw(format!("{}\n", text.escaped()).as_bytes())
}

/// Prints a warning on standard error, as one line.
pub fn warn(text: &str) {
    // There is nowhere to report a failure of standard error.
    let _ = writeln!(io::stderr(), "warning: {}", printable(text));
}

/// Prints record data: unchanged into a pipe or file, with control characters escaped on a terminal.
pub fn data(bytes: &[u8]) -> Result<(), CliError> {
    if io::stdout().is_terminal() { raw(printable_data(bytes).as_bytes()) } else { raw(bytes) }
}

/// Prints bytes unchanged.
pub fn raw(bytes: &[u8]) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(|error| CliError::output(&error))
}

/// Prints a value as indented JSON.
pub fn json(value: &Value) -> Result<(), CliError> {
    let text = serde_json::to_string_pretty(value).unwrap_or_default();
    raw((printable_json(text) + "\n").as_bytes())
}

/// Formats a value as one line of JSON, including the line feed.
pub fn json_line(value: &Value) -> String {
    printable_json(value.to_string()) + "\n"
}

/// Converts rows to an array of objects.
pub fn objects(names: &[&str], rows: Vec<Vec<Value>>) -> Value {
    let object = |row: Vec<Value>| {
        Value::Object(names.iter().map(|name| (*name).to_owned()).zip(row).collect())
    };
    rows.into_iter().map(object).collect()
}

/// Renders rows as a table with upper-case headings.
pub fn table(names: &[&str], rows: &[Vec<Value>]) -> Table {
    let mut table = comfy_table::Table::new();
    table.load_style(NOTHING);
    table.set_header(names.iter().map(|name| heading(name)));
    for row in rows {
        table.add_row(row.iter().map(|value| printable(&cell(value)).into_owned()));
    }

    let text: String = table.lines().map(|line| line.trim_end().to_owned() + "\n").collect();
    Table(text.trim_end().to_owned())
}

/// Returns the table heading for a JSON field. Field names are a stable interface, so a clearer heading
/// is mapped here.
fn heading(field: &str) -> String {
    let text = match field {
        "leads" => "leaders",
        "not in sync" => "out of sync",
        "halt without it" => "offline if stopped",
        "no acks=all without it" => "under min isr if stopped",
        "what" => "item",
        "who" => "fixed by",
        "why" => "reason",
        "wanted" => "recommended",
        other => other,
    };
    text.replace('_', " ").to_uppercase()
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        Value::Bool(_) | Value::Number(_) | Value::Object(_) => value.to_string(),
    }
}

/// Formats a count with thousands separators, such as 1,234,567.
pub fn grouped(count: u64) -> String {
    let digits = count.to_string();
    let mut out = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn counts_are_grouped_from_the_right() {
        assert_eq!(grouped(0), "0");
        assert_eq!(grouped(999), "999");
        assert_eq!(grouped(1_234_567), "1,234,567");
    }

    #[test]
    fn table_and_json_have_the_same_values() {
        let rows = vec![vec![json!("a"), json!(null), json!([1, 2])]];
        let Table(text) = table(&["name", "log_end", "isr"], &rows);
        let words: Vec<Vec<&str>> =
            text.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(words, [vec!["NAME", "LOG", "END", "ISR"], vec!["a", "-", "1,2"]]);

        let value = objects(&["name", "log_end", "isr"], rows);
        assert_eq!(value, json!([{"name": "a", "log_end": null, "isr": [1, 2]}]));
    }
}
