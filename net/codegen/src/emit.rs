//! Generates the Rust code for one schema file.
//!
//! The output is deliberately simple: structs with one decode and one encode function each, which
//! call the shared helpers in `millrace_wire::field`. It follows rustfmt's layout where that is
//! easy.

use crate::schema::{FIXED, Field, Kind, Schema, Struct, Type, Versions};
use std::fmt::{self, Write as _};

/// The indentation of a statement in a generated method.
const BODY_INDENT: &str = "        ";

/// Generates the code for `schema`. `source` is the schema's path from the repository root, which
/// goes into the file header.
pub(crate) fn rust(schema: &Schema, source: &str) -> String {
    let mut body = String::new();
    for message in &schema.messages {
        struct_definition(&mut body, schema, message);
        message_impl(&mut body, schema, message);
    }
    for inner in &schema.structs {
        struct_definition(&mut body, schema, inner);
        struct_impl(&mut body, schema, inner);
    }
    if let Kind::Api(_) = schema.kind {
        for message in &schema.messages {
            trait_impls(&mut body, schema, message);
        }
    }

    header(schema, source, &body) + &body
}

/// Returns the module's documentation, its lint exceptions and the imports that `body` needs.
fn header(schema: &Schema, source: &str, body: &str) -> String {
    let Versions { min, max } = schema.versions;
    let mut out = format!("//! {}, versions {min} to {max}.\n//!\n", schema.name);
    let _ = writeln!(out, "//! {}", schema.about);
    let _ = writeln!(out, "//! Generated from `{source}`.\n");

    out.push_str("#![allow(\n");
    // A crate may keep its records private and use only some of their items.
    if matches!(schema.kind, Kind::Record(_)) {
        out.push_str("    dead_code,\n    unreachable_pub,\n");
    }
    for lint in [
        "derivable_impls",
        "field_reassign_with_default",
        "single_match",
        "single_match_else",
        "too_many_lines",
    ] {
        let _ = writeln!(out, "    clippy::{lint},");
    }
    out.push_str("    reason = \"all generated messages share one structure\"\n)]\n\n");

    if matches!(schema.kind, Kind::Api(_)) {
        out.push_str("use crate::api_key::ApiKey;\nuse crate::message::{Message, Request};\n");
    }
    if body.contains("Bytes>") || body.contains(": Bytes") {
        out.push_str("use bytes::Bytes;\n");
    }
    if body.contains("Form::") {
        out.push_str("use millrace_wire::field::Form;\n");
    }

    let mut names = vec!["Reader", "Uuid", "WireError"];
    names.retain(|name| body.contains(name));
    names.push("Writer");
    if body.contains("field::") {
        names.push("field");
    }
    let _ = writeln!(out, "use millrace_wire::{{{}}};", names.join(", "));
    out
}

/// Emits the struct definition and its `Default` implementation.
fn struct_definition(out: &mut String, schema: &Schema, item: &Struct) {
    let is_message = schema.messages.iter().any(|message| message.name == item.name);
    let doc = if is_message {
        schema.about.clone()
    } else {
        format!("Part of {}{}.", schema.name, versions_suffix(item.versions, schema.versions))
    };

    let _ = write!(out, "\n/// {doc}\n#[derive(Clone, Debug, PartialEq)]\n");
    if item.fields.is_empty() {
        let _ = writeln!(out, "pub struct {} {{}}", item.name);
    } else {
        let _ = writeln!(out, "pub struct {} {{", item.name);
        for field in &item.fields {
            let _ = writeln!(out, "    /// {}", field_doc(field, item));
            let _ = writeln!(out, "    pub {}: {},", ident(field), rust_type(field));
        }
        out.push_str("}\n");
    }

    let _ = writeln!(out, "\nimpl Default for {} {{\n    fn default() -> Self {{", item.name);
    if item.fields.is_empty() {
        out.push_str("        Self {}\n    }\n}\n");
        return;
    }
    out.push_str("        Self {\n");
    for field in &item.fields {
        let _ = writeln!(out, "            {}: {},", ident(field), default_value(field));
    }
    out.push_str("        }\n    }\n}\n");
}

fn field_doc(field: &Field, item: &Struct) -> String {
    let mut text = field.doc.clone().unwrap_or_default();
    if !text.is_empty() {
        text.push(' ');
    }

    let Versions { min, max } = field.versions;
    if field.versions == item.versions {
        text.push_str("All versions");
    } else if min == max {
        let _ = write!(text, "Version {min}");
    } else {
        let _ = write!(text, "Versions {min} to {max}");
    }

    match field.nullable_versions {
        Some(null) if null == field.versions => text.push_str("; may be null"),
        Some(null) => {
            let _ = write!(text, "; may be null from version {}", null.min);
        }
        None => {}
    }
    if let Some(tag) = field.tag {
        let _ = write!(text, "; tag {tag}");
    }
    if let Some(default) = &field.default {
        let _ = write!(text, "; `{default}` by default");
    }
    text + "."
}

/// Names `versions` at the end of a doc comment, unless they are all of `outer`.
fn versions_suffix(versions: Versions, outer: Versions) -> String {
    if versions == outer {
        String::new()
    } else if versions.min == versions.max {
        format!(", version {}", versions.min)
    } else {
        format!(", versions {} to {}", versions.min, versions.max)
    }
}

fn ident(field: &Field) -> String {
    match field.name.as_str() {
        name @ ("type" | "match") => format!("r#{name}"),
        name => name.to_owned(),
    }
}

fn plain_type(kind: &Type) -> String {
    match kind {
        Type::Fixed("uuid") => "Uuid".to_owned(),
        Type::Fixed(name) => (*name).to_owned(),
        Type::Text => "String".to_owned(),
        Type::Bytes => "Bytes".to_owned(),
        Type::Struct(name) => name.clone(),
        Type::Array(inner) => format!("Vec<{}>", plain_type(inner)),
    }
}

fn rust_type(field: &Field) -> String {
    let plain = plain_type(&field.kind);
    match field.nullable_versions {
        Some(_) => format!("Option<{plain}>"),
        None => plain,
    }
}

fn default_value(field: &Field) -> String {
    let value = match (&field.kind, field.default.as_deref()) {
        (_, Some("null")) => return "None".to_owned(),
        (Type::Fixed("bool"), text) => text.unwrap_or("false").to_owned(),
        (Type::Fixed("f64"), text) => text.unwrap_or("0.0").to_owned(),
        (Type::Fixed("uuid"), _) => "Uuid::ZERO".to_owned(),
        (Type::Fixed(width), text) => integer_literal(width, text.unwrap_or("0")),
        (Type::Text, None) => "String::new()".to_owned(),
        (Type::Text, Some(text)) => format!("\"{text}\".to_owned()"),
        (Type::Bytes, _) => "Bytes::new()".to_owned(),
        (Type::Struct(name), _) => format!("{name}::default()"),
        (Type::Array(_), _) => "Vec::new()".to_owned(),
    };
    match field.nullable_versions {
        Some(_) => format!("Some({value})"),
        None => value,
    }
}

/// Formats an integer literal with digit separators, or as its type's `MIN` or `MAX`.
fn integer_literal(width: &str, text: &str) -> String {
    let limits: &[(i64, &str)] = match width {
        "i64" => &[(i64::MAX, "MAX")],
        "i32" => &[(i32::MAX as i64, "MAX"), (i32::MIN as i64, "MIN")],
        _ => &[],
    };
    if let Some((_, name)) = limits.iter().find(|(limit, _)| text == limit.to_string()) {
        return format!("{width}::{name}");
    }

    let digits = text.trim_start_matches('-');
    let mut out = text[..text.len() - digits.len()].to_owned();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push('_');
        }
        out.push(digit);
    }
    out
}

/// The length encoding that a struct uses. It displays as the expression that selects it.
#[derive(Clone, Copy)]
enum Form {
    Classic,
    Compact,
    /// The struct has both kinds of versions, so a local variable holds the form.
    CompactFrom(i16),
}

impl Form {
    fn of(schema: &Schema, item: &Struct) -> Self {
        match schema.flexible {
            Some(first) if first <= item.versions.min => Self::Compact,
            Some(first) if first <= item.versions.max => Self::CompactFrom(first),
            _ => Self::Classic,
        }
    }

    /// Emits the local variable, if the form depends on the version.
    fn declare(self, out: &mut String) {
        if let Self::CompactFrom(first) = self {
            statement(out, None, &format!("let form = field::form(version, {first});"));
        }
    }

    /// Emits `code` so that it runs only in flexible versions.
    fn if_compact(self, out: &mut String, code: &str) {
        match self {
            Self::Classic => {}
            Self::Compact => statement(out, None, code),
            Self::CompactFrom(_) => statement(out, Some("form == Form::Compact".to_owned()), code),
        }
    }
}

impl fmt::Display for Form {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Classic => "Form::Classic",
            Self::Compact => "Form::Compact",
            Self::CompactFrom(_) => "form",
        })
    }
}

/// Returns the version check for `inner`, given that `outer` holds, or `None` if none is needed.
fn condition(inner: Versions, outer: Versions) -> Option<String> {
    let starts_later = inner.min > outer.min;
    let ends_earlier = inner.max < outer.max;
    match (starts_later, ends_earlier) {
        (false, false) => None,
        _ if inner.min == inner.max => Some(format!("version == {}", inner.min)),
        (true, false) => Some(format!("version >= {}", inner.min)),
        (false, true) => Some(format!("version <= {}", inner.max)),
        (true, true) => Some(format!("({}..={}).contains(&version)", inner.min, inner.max)),
    }
}

/// Emits a message's version constants and its decode and encode functions.
fn message_impl(out: &mut String, schema: &Schema, item: &Struct) {
    let Versions { min, max } = schema.versions;
    let flexible = schema.flexible.unwrap_or(i16::MAX);
    let flexible = integer_literal("i16", &flexible.to_string());
    let _ = write!(out, "\nimpl {} {{\n", item.name);
    if let Kind::Record(Some(id)) = schema.kind {
        let _ = writeln!(out, "    /// The record's type number.\n    pub const TYPE: i16 = {id};");
    }

    let _ = write!(
        out,
        "    /// The first version that can be read and written.
    pub const VERSION_MIN: i16 = {min};
    /// The last version that can be read and written.
    pub const VERSION_MAX: i16 = {max};
    /// The first version with compact lengths and tagged fields.
    pub const FLEXIBLE_FROM: i16 = {flexible};

    /// Decodes the message in `version`. Trailing bytes are left unread.
    ///
    /// Fields that `version` lacks get their defaults. An unsupported version returns
    /// [`WireError::Invalid`].
    pub fn decode(reader: &mut Reader<'_>, version: i16) -> Result<Self, WireError> {{
        if !(Self::VERSION_MIN..=Self::VERSION_MAX).contains(&version) {{
            return Err(WireError::Invalid(\"{} has no such version\"));
        }}
",
        item.name
    );
    decode_body(out, schema, item);

    let _ = write!(
        out,
        "    }}

    /// Encodes the message in `version`. Fields that `version` lacks are not written.
    ///
    /// A null in a field that is not nullable in `version` is written as the empty value. An
    /// unsupported version is a bug in the caller and panics.
    pub fn encode(&self, writer: &mut Writer, version: i16) {{
        assert!(
            (Self::VERSION_MIN..=Self::VERSION_MAX).contains(&version),
            \"{} has no version {{version}}\"
        );
",
        item.name
    );
    encode_body(out, schema, item);
    out.push_str("    }\n}\n");
}

/// Emits the decode and encode functions of a struct inside a message.
fn struct_impl(out: &mut String, schema: &Schema, item: &Struct) {
    let mut decode = String::new();
    decode_body(&mut decode, schema, item);
    let mut encode = String::new();
    encode_body(&mut encode, schema, item);

    // An unused parameter gets an underscore, so that the generated code has no warnings.
    let version_parameter = |body: &str| {
        let mut words = body.split(|c: char| !c.is_alphanumeric() && c != '_');
        let used = words.any(|word| word == "version");
        if used { "version" } else { "_version" }
    };

    let _ = write!(
        out,
        "\nimpl {} {{
    pub(crate) fn decode(reader: &mut Reader<'_>, {}: i16) -> Result<Self, WireError> {{
{decode}    }}

    pub(crate) fn encode(&self, writer: &mut Writer, {}: i16) {{
{encode}    }}
}}
",
        item.name,
        version_parameter(&decode),
        version_parameter(&encode)
    );
}

/// Emits the statements of a decode function.
fn decode_body(out: &mut String, schema: &Schema, item: &Struct) {
    let form = Form::of(schema, item);
    let (tagged, untagged): (Vec<_>, Vec<_>) =
        item.fields.iter().partition(|field| field.tag.is_some());

    let mut body = String::new();
    for field in untagged {
        let assignment = format!("decoded.{} = {};", ident(field), read_field(schema, item, field));
        statement(&mut body, condition(field.versions, item.versions), &assignment);
    }
    form.if_compact(&mut body, &read_tagged_fields(schema, item, &tagged));
    if body.is_empty() {
        statement(out, None, "let _ = (reader, version);\nOk(Self::default())");
        return;
    }

    form.declare(out);
    let mutable = if item.fields.is_empty() { "" } else { "mut " };
    statement(out, None, &format!("let {mutable}decoded = Self::default();"));
    out.push_str(&body);
    statement(out, None, "Ok(decoded)");
}

/// Returns the code that reads a struct's tagged fields, and skips unknown ones.
fn read_tagged_fields(schema: &Schema, item: &Struct, tagged: &[&Field]) -> String {
    if tagged.is_empty() {
        return "reader.skip_tagged_fields()?;".to_owned();
    }

    let mut out = "reader.tagged_fields(|tag, reader| {\n    match tag {\n".to_owned();
    for field in tagged {
        let guard = condition(field.versions, flexible_versions(schema, item))
            .map_or(String::new(), |test| format!(" if {test}"));
        let tag = field.tag.unwrap_or_default();
        let value = read_field(schema, item, field).replace('\n', "\n        ");
        let _ = writeln!(out, "        {tag}{guard} => decoded.{} = {value},", ident(field));
    }
    out.push_str("        _ => {}\n    }\n    Ok(())\n})?;");
    out
}

fn flexible_versions(schema: &Schema, item: &Struct) -> Versions {
    let first = schema.flexible.unwrap_or(i16::MAX);
    Versions { min: item.versions.min.max(first), max: item.versions.max }
}

/// Appends `code` to a method's body, wrapped in an `if` when `condition` is given.
fn statement(out: &mut String, condition: Option<String>, code: &str) {
    let code = match condition {
        Some(condition) => format!("if {condition} {{\n    {}\n}}", code.replace('\n', "\n    ")),
        None => code.to_owned(),
    };
    for line in code.lines() {
        let _ = writeln!(out, "{BODY_INDENT}{line}");
    }
}

/// Returns the expression that reads `field`, including the `?` operator.
fn read_field(schema: &Schema, item: &Struct, field: &Field) -> String {
    let form = Form::of(schema, item);
    let nullable = if field.nullable_versions.is_some() { "nullable_" } else { "" };
    let value = match &field.kind {
        Type::Fixed(name) => format!("reader.{name}()?"),
        Type::Text => format!("field::read_{nullable}string(reader, {form})?"),
        Type::Bytes => format!("field::read_{nullable}bytes(reader, {form})?"),
        Type::Struct(name) if field.nullable_versions.is_some() => {
            format!(
                "field::read_nullable_struct(reader, |reader| {{\n    {name}::decode(reader, version)\n}})?"
            )
        }
        Type::Struct(name) => format!("{name}::decode(reader, version)?"),
        Type::Array(inner) => {
            let min_size = min_size(schema, inner, field.versions).max(1);
            let element = match &**inner {
                Type::Fixed(name) => format!("Reader::{name}"),
                Type::Text => format!("|reader| {{\n    field::read_string(reader, {form})\n}}"),
                Type::Struct(name) => {
                    format!("|reader| {{\n    {name}::decode(reader, version)\n}}")
                }
                Type::Bytes | Type::Array(_) => {
                    format!("|reader| {{\n    field::read_bytes(reader, {form})\n}}")
                }
            };
            format!("field::read_{nullable}array(reader, {form}, {min_size}, {element})?")
        }
    };

    match field.nullable_versions.and_then(|null| condition(null, field.versions)) {
        Some(test) => format!("field::null_only_if({value}, {test})?"),
        None => value,
    }
}

/// Returns the minimum encoded size of a value across `versions`.
fn min_size(schema: &Schema, kind: &Type, versions: Versions) -> usize {
    let all = versions.min..=versions.max;
    all.map(|version| min_size_in(schema, kind, version, None)).min().unwrap_or(1)
}

/// Returns the minimum encoded size of a value in one version. `null` has the versions in which the
/// value is nullable.
fn min_size_in(schema: &Schema, kind: &Type, version: i16, null: Option<Versions>) -> usize {
    let compact = schema.flexible.is_some_and(|first| version >= first);
    match kind {
        Type::Fixed(name) => {
            FIXED.iter().find(|(fixed, _)| fixed == name).map_or(1, |(_, width)| *width)
        }
        Type::Text if compact => 1,
        Type::Text => 2,
        Type::Bytes | Type::Array(_) if compact => 1,
        Type::Bytes | Type::Array(_) => 4,
        Type::Struct(_) if null.is_some() => 1,
        Type::Struct(name) => {
            let fields = schema.find(name).map_or(&[][..], |item| &item.fields);
            let present = fields
                .iter()
                .filter(|field| field.tag.is_none() && field.versions.contains(version));
            let sum: usize = present
                .map(|field| min_size_in(schema, &field.kind, version, field.nullable_versions))
                .sum();
            // A flexible struct ends with at least the count of its tagged fields.
            sum + usize::from(compact)
        }
    }
}

/// Emits the statements of an encode function.
fn encode_body(out: &mut String, schema: &Schema, item: &Struct) {
    let form = Form::of(schema, item);
    let (tagged, untagged): (Vec<_>, Vec<_>) =
        item.fields.iter().partition(|field| field.tag.is_some());

    let mut body = String::new();
    for field in untagged {
        let call = format!("{};", write_field(schema, item, field));
        statement(&mut body, condition(field.versions, item.versions), &call);
    }
    form.if_compact(&mut body, &write_tagged_fields(schema, item, &tagged));
    if body.is_empty() {
        statement(out, None, "let _ = (writer, version);");
        return;
    }

    form.declare(out);
    out.push_str(&body);
}

/// Returns the code that writes those of a struct's tagged fields that differ from their defaults.
fn write_tagged_fields(schema: &Schema, item: &Struct, tagged: &[&Field]) -> String {
    if tagged.is_empty() {
        return "writer.no_tagged_fields();".to_owned();
    }

    let mut out = "let mut tagged = field::TaggedFields::new();\n".to_owned();
    let mut tagged = tagged.to_vec();
    tagged.sort_by_key(|field| field.tag);
    for field in tagged {
        let version_check = condition(field.versions, flexible_versions(schema, item))
            .map_or(String::new(), |test| format!("{test} && "));
        let name = ident(field);
        let is_not_default = match (&field.kind, field.default.as_deref()) {
            (_, Some("null")) => format!("self.{name}.is_some()"),
            (Type::Array(_) | Type::Text | Type::Bytes, None)
                if field.nullable_versions.is_none() =>
            {
                format!("!self.{name}.is_empty()")
            }
            (Type::Fixed("bool"), None | Some("false")) => format!("self.{name}"),
            _ => format!("self.{name} != {}", default_value(field)),
        };

        let tag = field.tag.unwrap_or_default();
        let value = write_field(schema, item, field).replace('\n', "\n        ");
        let _ = write!(
            out,
            "if {version_check}{is_not_default} {{\n    tagged.add({tag}, |writer| {{\n"
        );
        let _ = write!(out, "        {value};\n    }});\n}}\n");
    }

    out.push_str("tagged.finish(writer);");
    out
}

/// Returns the expression that writes `field`, without its semicolon.
fn write_field(schema: &Schema, item: &Struct, field: &Field) -> String {
    let form = Form::of(schema, item);
    let name = format!("self.{}", ident(field));
    let (nullable, borrowed) = match field.nullable_versions {
        None => ("", format!("&{name}")),
        Some(null) => {
            let plain = match field.kind {
                Type::Struct(_) => format!("{name}.as_ref()"),
                Type::Fixed(_) | Type::Text | Type::Bytes | Type::Array(_) => {
                    format!("{name}.as_deref()")
                }
            };
            let value = match condition(null, field.versions) {
                Some(test) => format!("field::null_or_empty({plain}, {test})"),
                None => plain,
            };
            ("nullable_", value)
        }
    };

    match &field.kind {
        Type::Fixed(kind) => format!("writer.{kind}({name})"),
        Type::Text if field.is_message() => {
            format!("field::write_{nullable}message(writer, {form}, {borrowed})")
        }
        Type::Text => format!("field::write_{nullable}string(writer, {form}, {borrowed})"),
        Type::Bytes => format!("field::write_{nullable}bytes(writer, {form}, {borrowed})"),
        Type::Struct(_) if field.nullable_versions.is_some() => format!(
            "field::write_nullable_struct(writer, {borrowed}, |writer, item| {{\n    item.encode(writer, version);\n}})"
        ),
        Type::Struct(_) => format!("{name}.encode(writer, version)"),
        Type::Array(inner) => {
            let element = match &**inner {
                Type::Fixed(kind) => format!("writer.{kind}(*item)"),
                Type::Text => format!("field::write_string(writer, {form}, item)"),
                Type::Struct(_) => "item.encode(writer, version)".to_owned(),
                Type::Bytes | Type::Array(_) => format!("field::write_bytes(writer, {form}, item)"),
            };
            format!(
                "field::write_{nullable}array(writer, {form}, {borrowed}, |writer, item| {{\n    {element};\n}})"
            )
        }
    }
}

/// Emits the `Message` implementation, and the `Request` implementation for a request.
fn trait_impls(out: &mut String, schema: &Schema, item: &Struct) {
    let _ = write!(
        out,
        "
impl Message for {name} {{
    const KEY: ApiKey = ApiKey::{api};
    const VERSION_MIN: i16 = Self::VERSION_MIN;
    const VERSION_MAX: i16 = Self::VERSION_MAX;

    fn decode(reader: &mut Reader<'_>, version: i16) -> Result<Self, WireError> {{
        Self::decode(reader, version)
    }}

    fn encode(&self, writer: &mut Writer, version: i16) {{
        self.encode(writer, version);
    }}
{error_codes}}}
",
        error_codes = error_code_visitor(schema, item),
        name = item.name,
        api = schema.name
    );

    if item.name.ends_with("Request") {
        let _ = write!(
            out,
            "\nimpl Request for {} {{\n    type Response = {}Response;\n}}\n",
            item.name, schema.name
        );
    }
}

/// Returns the method `for_each_error_code`, or nothing if the message has no error code.
fn error_code_visitor(schema: &Schema, item: &Struct) -> String {
    let lines = visit_error_codes(schema, item, "self");
    if lines.is_empty() {
        return String::new();
    }

    let body = lines.join(&format!("\n{BODY_INDENT}"));
    // The body's only conditions are version checks, so without any the parameter is unused.
    let version = if body.contains("if ") { "version" } else { "_version" };
    format!(
        "
    fn for_each_error_code(&self, {version}: i16, mut visit: impl FnMut(i16)) {{
        {body}
    }}
"
    )
}

/// Returns the statements that pass each error code in `value` to `visit`.
fn visit_error_codes(schema: &Schema, item: &Struct, value: &str) -> Vec<String> {
    let block = |head: String, body: Vec<String>| -> Vec<String> {
        if body.is_empty() {
            return body;
        }
        let body = body.iter().map(|line| format!("    {line}"));
        [format!("{head} {{")].into_iter().chain(body).chain(["}".to_owned()]).collect()
    };

    let mut lines = Vec::new();
    for field in &item.fields {
        let name = format!("{value}.{}", ident(field));
        let visits = match field.kind.structure().and_then(|name| schema.find(name)) {
            // All structs with an error code are in arrays, or the generated code does not compile.
            Some(inner) => {
                let head = match field.nullable_versions {
                    Some(_) => format!("for item in {name}.iter().flatten()"),
                    None => format!("for item in &{name}"),
                };
                block(head, visit_error_codes(schema, inner, "item"))
            }
            None if field.is_error_code() => vec![format!("visit({name});")],
            None => continue,
        };

        lines.extend(match condition(field.versions, item.versions) {
            Some(test) => block(format!("if {test}"), visits),
            None => visits,
        });
    }
    lines
}
