//! Parses and checks the message schema language.
//!
//! Each text file describes one API (a request and a response) or one record:
//!
//! ```text
//! api 2 ListOffsets            or: record 3 PartitionRecord, record OffsetCommitKey
//! about One sentence.
//! versions 1-11                versions the code can read and write
//! flexible 6+                  first version with compact lengths and tagged fields, or none
//!
//! request                      for a record: fields
//!   name TYPE [VERSIONS] [@TAG] [= DEFAULT] [# note]
//!     field of the struct that TYPE introduces, two spaces deeper
//! ```
//!
//! TYPE is one of `bool i8 i16 u16 i32 u32 i64 f64 uuid string bytes records`, a struct name, or
//! any of these in brackets for an array. A struct is defined below the first field that uses it,
//! and can then be used anywhere in the file. `TYPE?` is nullable in all of the field's versions,
//! and `TYPE?7+` only in those given.
//!
//! VERSIONS is `5+`, `0-8` or `3`, and defaults to the versions of the enclosing struct. A tagged
//! field is written only if it differs from its default. The default is zero, false or empty unless
//! one is given, and may be `= null` for a nullable field.

use std::collections::BTreeMap;

use ParseError::{MissingLine, Syntax};

/// A closed range of versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The lowest version in the range.
    pub min: i16,
    /// The highest version in the range, inclusive.
    pub max: i16,
}

impl Versions {
    /// Returns whether the range contains `version`.
    pub fn contains(self, version: i16) -> bool {
        (self.min..=self.max).contains(&version)
    }

    /// Returns the smallest range that contains both.
    fn hull(self, other: Self) -> Self {
        Self { min: self.min.min(other.min), max: self.max.max(other.max) }
    }

    fn intersection(self, other: Self) -> Self {
        Self { min: self.min.max(other.min), max: self.max.min(other.max) }
    }
}

/// The empty range, which stands for versions that are not resolved yet.
const UNRESOLVED: Versions = Versions { min: i16::MAX, max: i16::MIN };

/// The type of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Type {
    /// A fixed-width number, boolean or UUID, identified by its schema type name.
    Fixed(&'static str),
    /// A UTF-8 string.
    Text,
    /// A byte string or record batches.
    Bytes,
    /// A struct that the same file defines, identified by its name.
    Struct(String),
    /// An array. Its elements cannot be arrays.
    Array(Box<Type>),
}

impl Type {
    /// Returns the struct name if this type is a struct or an array of structs.
    pub fn structure(&self) -> Option<&str> {
        match self {
            Self::Struct(name) => Some(name),
            Self::Array(inner) => inner.structure(),
            Self::Fixed(_) | Self::Text | Self::Bytes => None,
        }
    }
}

/// One field of a struct.
#[derive(Clone, Debug)]
pub struct Field {
    /// Kafka's name in snake case.
    pub name: String,
    /// The type of the field's value.
    pub kind: Type,
    /// The versions in which the field exists, within those of its struct.
    pub versions: Versions,
    /// The versions in which the field is nullable.
    pub nullable_versions: Option<Versions>,
    /// The tag number, if this is a tagged field.
    pub tag: Option<u32>,
    /// The default value as written in the schema.
    pub default: Option<String>,
    /// The text of the field's doc comment.
    pub doc: Option<String>,
}

impl Field {
    /// Returns whether the field is text for people, which is shortened if it is too long.
    pub fn is_message(&self) -> bool {
        self.name.ends_with("error_message") || self.name == "status_detail"
    }

    /// Whether the field reports that a request or one of its items has failed.
    pub fn is_error_code(&self) -> bool {
        // This one only explains why the settings of a created topic are not listed.
        self.name.ends_with("error_code") && self.name != "topic_config_error_code"
    }
}

/// A struct, or the body of a message.
#[derive(Clone, Debug)]
pub struct Struct {
    /// The name of the generated Rust type.
    pub name: String,
    /// The versions in which the struct is used.
    pub versions: Versions,
    /// The fields in wire order.
    pub fields: Vec<Field>,
}

/// What a file describes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A request and a response with this API key.
    Api(i16),
    /// A record, with its type number where it has one.
    Record(Option<i16>),
}

/// A parsed schema file.
#[derive(Clone, Debug)]
pub struct Schema {
    /// Kafka's name for the API or record.
    pub name: String,
    /// Whether the file describes an API or a record.
    pub kind: Kind,
    /// A one-sentence description, used as the doc comment.
    pub about: String,
    /// The versions that the generated code supports.
    pub versions: Versions,
    /// The first flexible version, if there is one.
    pub flexible: Option<i16>,
    /// The messages: request and response, or the one record.
    pub messages: Vec<Struct>,
    /// All other structs, in the order of the file.
    pub structs: Vec<Struct>,
}

impl Schema {
    /// The struct or message with this name.
    pub fn find(&self, name: &str) -> Option<&Struct> {
        self.structs.iter().chain(&self.messages).find(|item| item.name == name)
    }

    /// Parses one schema file.
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let mut parser = Parser::default();
        for (index, line) in text.lines().enumerate() {
            parser.line(line).map_err(|error| ParseError::AtLine(index + 1, Box::new(error)))?;
        }
        parser.finish()
    }
}

/// The reason that a text is not a valid schema.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// The line with this one-based number has an error.
    #[error("line {0}: {1}")]
    AtLine(usize, Box<Self>),
    /// The header lacks the line with this keyword.
    #[error("the {0} line is missing")]
    MissingLine(&'static str),
    /// The text violates the grammar.
    #[error("{0}")]
    Syntax(&'static str),
    /// A version is not a number.
    #[error("invalid version range {0}")]
    InvalidVersions(String),
    /// A type is neither built in nor the name of a struct.
    #[error("unknown type {0}")]
    UnknownType(String),
    /// A struct is used without a definition.
    #[error("struct {0} is not defined")]
    UndefinedStruct(String),
    /// A struct that is not a message has no fields.
    #[error("{0} has no fields")]
    EmptyStruct(String),
}

#[derive(Default)]
struct Parser {
    /// The rest of each header line, by its first word.
    header: BTreeMap<String, String>,
    structs: Vec<Struct>,
    messages: Vec<Struct>,
    /// The structs whose fields are being read, outermost first.
    open: Vec<String>,
    /// The struct that the most recent field mentioned for the first time.
    introduced: Option<String>,
}

impl Parser {
    /// Parses one line. Its indentation selects the struct that a field belongs to.
    fn line(&mut self, line: &str) -> Result<(), ParseError> {
        let text = line.trim_end();
        if text.is_empty() || text.starts_with('#') {
            return Ok(());
        }

        let body = text.trim_start();
        let depth = (text.len() - body.len()) / 2;
        if depth == 0 {
            return self.header_line(body);
        }
        if self.messages.is_empty() {
            return Err(Syntax("a field precedes the first section"));
        }

        // One more level of indentation defines the struct that the previous field introduced.
        if depth > self.open.len() {
            let name = match self.introduced.take() {
                Some(name) if depth == self.open.len() + 1 => name,
                _ => {
                    return Err(Syntax(
                        "nested fields are allowed only below a struct's first use",
                    ));
                }
            };
            self.structs.push(Struct {
                name: name.clone(),
                versions: UNRESOLVED,
                fields: Vec::new(),
            });
            self.open.push(name);
        }
        self.open.truncate(depth);
        self.field(body)
    }

    /// Handles a line without indentation, which is a header line or starts a message.
    fn header_line(&mut self, body: &str) -> Result<(), ParseError> {
        let (word, rest) = body.split_once(' ').unwrap_or((body, ""));
        let suffix = match word {
            "request" => "Request",
            "response" => "Response",
            "fields" => "",
            _ => {
                self.header.insert(word.to_owned(), rest.trim().to_owned());
                return Ok(());
            }
        };

        let name = format!("{}{suffix}", self.name()?);
        let versions = self.versions()?;
        self.messages.push(Struct { name: name.clone(), versions, fields: Vec::new() });
        self.open = vec![name];
        Ok(())
    }

    fn name(&self) -> Result<&str, ParseError> {
        let header = self.header.get("api").or_else(|| self.header.get("record"));
        header.and_then(|header| header.split(' ').next_back()).ok_or(MissingLine("api or record"))
    }

    fn versions(&self) -> Result<Versions, ParseError> {
        let text = self.header.get("versions").ok_or(MissingLine("versions"))?;
        parse_versions(text, Versions { min: 0, max: 0 })
    }

    /// Adds the field that `line` defines to the innermost open struct.
    fn field(&mut self, line: &str) -> Result<(), ParseError> {
        let owner = self.open.last().ok_or(Syntax("the field is outside a section"))?;
        let field = parse_field(line, self.versions()?)?;
        self.introduced = self.introduces(&field.kind);

        let mut items = self.structs.iter_mut().chain(&mut self.messages);
        let item = items.rfind(|item| item.name == *owner);
        item.ok_or(Syntax("the enclosing struct is unknown"))?.fields.push(field);
        Ok(())
    }

    /// Returns the struct that must be defined below this field, if this is its first use.
    fn introduces(&self, kind: &Type) -> Option<String> {
        let name = kind.structure()?;
        if self.structs.iter().any(|item| item.name == name) {
            return None;
        }
        Some(name.to_owned())
    }

    fn finish(self) -> Result<Schema, ParseError> {
        let flexible = match self.header.get("flexible").map(String::as_str) {
            Some("none") => None,
            Some(text) => Some(
                text.trim_end_matches('+')
                    .parse()
                    .map_err(|_| Syntax("the flexible line is invalid"))?,
            ),
            None => return Err(MissingLine("flexible")),
        };

        let number = |key: &str| {
            let header = self.header.get(key)?;
            header.split_once(' ').and_then(|(number, _)| number.parse().ok())
        };
        let kind = if self.header.contains_key("api") {
            Kind::Api(number("api").ok_or(Syntax("the api line has no key"))?)
        } else {
            Kind::Record(number("record"))
        };

        let mut schema = Schema {
            name: self.name()?.to_owned(),
            kind,
            about: self.header.get("about").ok_or(MissingLine("about"))?.clone(),
            versions: self.versions()?,
            flexible,
            messages: self.messages,
            structs: self.structs,
        };
        schema.check()?;
        schema.resolve();
        Ok(schema)
    }
}

impl Schema {
    /// Propagates versions from messages to structs, so that each struct covers all its uses.
    /// Fields without explicit versions then inherit their struct's.
    fn resolve(&mut self) {
        let mut pending: Vec<(String, Versions)> = Vec::new();
        for message in &self.messages {
            pending.push((message.name.clone(), message.versions));
        }
        while let Some((name, versions)) = pending.pop() {
            let mut items = self.structs.iter_mut().chain(&mut self.messages);
            let item = items.find(|item| item.name == name).expect("`check` found every struct");
            item.versions = item.versions.hull(versions);
            for field in &item.fields {
                if let Some(inner) = field.kind.structure() {
                    let narrowed = match field.versions {
                        UNRESOLVED => versions,
                        own => own.intersection(versions),
                    };
                    pending.push((inner.to_owned(), narrowed));
                }
            }
        }

        for item in self.structs.iter_mut().chain(&mut self.messages) {
            for field in &mut item.fields {
                if field.versions == UNRESOLVED {
                    field.versions = item.versions;
                }
                field.versions = field.versions.intersection(item.versions);
                field.nullable_versions =
                    field.nullable_versions.map(|range| range.intersection(field.versions));
            }
        }
    }

    fn check(&self) -> Result<(), ParseError> {
        for item in self.structs.iter().chain(&self.messages) {
            if item.fields.is_empty()
                && !self.messages.iter().any(|message| message.name == item.name)
            {
                return Err(ParseError::EmptyStruct(item.name.clone()));
            }

            for field in &item.fields {
                if let Some(name) = field.kind.structure()
                    && self.find(name).is_none()
                {
                    return Err(ParseError::UndefinedStruct(name.to_owned()));
                }
            }
        }
        Ok(())
    }
}

/// Parses `name TYPE [VERSIONS] [@TAG] [= DEFAULT] [# note]` in a file with the versions `outer`.
fn parse_field(line: &str, outer: Versions) -> Result<Field, ParseError> {
    let (line, doc) = split_optional(line, " # ");
    let (line, default) = split_optional(line, " = ");
    let mut words = line.split_whitespace();
    let name = words.next().ok_or(Syntax("the field has no name"))?.to_owned();
    let kind = words.next().ok_or(Syntax("the field has no type"))?;

    let mut versions = UNRESOLVED;
    let mut tag = None;
    for word in words {
        match word.strip_prefix('@') {
            Some(number) => {
                tag = Some(number.parse().map_err(|_| Syntax("the tag is not a number"))?);
            }
            None => versions = parse_versions(word, outer)?,
        }
    }

    let (kind, nullable_versions) = match kind.split_once('?') {
        None => (kind, None),
        Some((kind, "")) => (kind, Some(outer)),
        Some((kind, range)) => (kind, Some(parse_versions(range, outer)?)),
    };
    Ok(Field { name, kind: parse_type(kind)?, versions, nullable_versions, tag, default, doc })
}

/// Returns the text before `separator`, and the text after it if it occurs.
fn split_optional<'a>(text: &'a str, separator: &str) -> (&'a str, Option<String>) {
    match text.split_once(separator) {
        Some((before, after)) => (before.trim_end(), Some(after.trim().to_owned())),
        None => (text, None),
    }
}

/// Parses `5+`, `0-8` or `3`. An open range ends at the maximum of `outer`.
fn parse_versions(text: &str, outer: Versions) -> Result<Versions, ParseError> {
    let number =
        |text: &str| text.parse::<i16>().map_err(|_| ParseError::InvalidVersions(text.to_owned()));
    if let Some(min) = text.strip_suffix('+') {
        return Ok(Versions { min: number(min)?, max: outer.max });
    }
    match text.split_once('-') {
        Some((min, max)) => Ok(Versions { min: number(min)?, max: number(max)? }),
        None => Ok(Versions { min: number(text)?, max: number(text)? }),
    }
}

/// The fixed-width types, with their schema names and widths in bytes.
pub const FIXED: [(&str, usize); 9] = [
    ("bool", 1),
    ("i8", 1),
    ("i16", 2),
    ("u16", 2),
    ("i32", 4),
    ("u32", 4),
    ("i64", 8),
    ("f64", 8),
    ("uuid", 16),
];

fn parse_type(text: &str) -> Result<Type, ParseError> {
    if let Some(inner) = text.strip_prefix('[') {
        let inner = inner.strip_suffix(']').ok_or(Syntax("the closing bracket is missing"))?;
        return Ok(Type::Array(Box::new(parse_type(inner)?)));
    }
    if let Some((name, _)) = FIXED.iter().find(|(name, _)| *name == text) {
        return Ok(Type::Fixed(name));
    }

    match text {
        "string" => Ok(Type::Text),
        "bytes" | "records" => Ok(Type::Bytes),
        name if name.starts_with(|c: char| c.is_ascii_uppercase()) => {
            Ok(Type::Struct(name.to_owned()))
        }
        other => Err(ParseError::UnknownType(other.to_owned())),
    }
}
