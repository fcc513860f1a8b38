//! Any request or response as a tree of values. It is encoded and decoded from its schema.

use std::path::Path;
use std::sync::LazyLock;

use millrace_codegen::schema::{Field, Kind, Schema, Struct, Type};
use millrace_net::ApiKey;
use millrace_wire::field::{self, Form, TaggedFields};
use millrace_wire::{Reader, Uuid, WireError, Writer};

static SCHEMAS: LazyLock<Vec<Schema>> = LazyLock::new(|| {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../net/schema");
    millrace_codegen::load(&directory).expect("the schemas are valid").into_values().collect()
});

#[derive(Clone, Debug)]
pub(super) enum Value {
    Null,
    /// An integer of any width, or a boolean.
    Int(i64),
    Float(f64),
    Uuid(Uuid),
    Text(String),
    Bytes(Vec<u8>),
    List(Vec<Value>),
    Struct(Vec<(&'static Field, Value)>),
}

impl Value {
    /// Calls `visitor` for every field at any depth, the inner ones first.
    pub(super) fn visit(&mut self, visitor: &mut impl FnMut(&'static Field, &mut Self)) {
        if let Self::List(items) = self {
            for item in items {
                item.visit(visitor);
            }
        } else if let Self::Struct(fields) = self {
            for (field, value) in fields {
                value.visit(visitor);
                visitor(field, value);
            }
        }
    }

    /// Returns an error code of a response, or 0 if it has no error.
    pub(super) fn error_code(&mut self) -> i16 {
        let mut first_error = 0;
        self.visit(&mut |field, value| {
            if let Self::Int(code) = *value
                && field.name.ends_with("error_code")
                && first_error == 0
            {
                first_error = i16::try_from(code).expect("an error code has 16 bits");
            }
        });
        first_error
    }
}

/// The schema of one version of an API.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub key: ApiKey,
    pub version: i16,
    pub schema: &'static Schema,
}

impl Layout {
    pub(super) fn new(key: ApiKey, version: i16) -> Self {
        let schema = SCHEMAS.iter().find(|schema| schema.kind == Kind::Api(key.code()));
        Self { key, version, schema: schema.expect("every API has a schema") }
    }

    pub(super) fn request(self) -> Type {
        Type::Struct(self.schema.messages[0].name.clone())
    }

    pub(super) fn response(self) -> Type {
        Type::Struct(self.schema.messages[1].name.clone())
    }

    /// Returns the fields of a struct, or of the elements of an array.
    pub(super) fn fields(self, kind: &Type) -> impl Iterator<Item = &'static Field> + use<> {
        let item: Option<&Struct> = kind.structure().and_then(|name| self.schema.find(name));
        let all = item.into_iter().flat_map(|item| &item.fields);
        all.filter(move |field| field.versions.contains(self.version))
    }

    /// Like [`Self::fields`], at any depth.
    pub(super) fn nested_fields(self, kind: &Type) -> Vec<&'static Field> {
        let with_inner = |field: &'static Field| [vec![field], self.nested_fields(&field.kind)];
        self.fields(kind).flat_map(with_inner).flatten().collect()
    }

    fn form(self) -> Form {
        field::form(self.version, self.schema.flexible.unwrap_or(i16::MAX))
    }

    pub(super) fn write(self, writer: &mut Writer, kind: &Type, value: &Value) {
        let form = self.form();
        match (value, kind) {
            (Value::Null, Type::Text) => field::write_nullable_string(writer, form, None),
            (Value::Null, Type::Struct(_)) => writer.i8(-1),
            (Value::Null, _) => field::write_count(writer, form, None),
            (Value::Int(number), _) => writer.raw(&number.to_be_bytes()[8 - width(kind)..]),
            (Value::Float(number), _) => writer.f64(*number),
            (Value::Uuid(id), _) => writer.uuid(*id),
            (Value::Text(text), _) => field::write_string(writer, form, text),
            (Value::Bytes(bytes), _) => field::write_bytes(writer, form, bytes),
            (Value::List(items), _) => field::write_array(writer, form, items, |writer, item| {
                self.write(writer, element(kind), item);
            }),
            (Value::Struct(fields), _) => self.write_struct(writer, fields),
        }
    }

    fn write_struct(self, writer: &mut Writer, fields: &[(&Field, Value)]) {
        let mut tagged = TaggedFields::new();
        for (field, value) in fields {
            let write = |writer: &mut Writer| {
                // A nullable struct starts with a marker: 1 if it is present, and -1 if it is null.
                if field.nullable_versions.is_some() && matches!(value, Value::Struct(_)) {
                    writer.i8(1);
                }
                self.write(writer, &field.kind, value);
            };
            match field.tag {
                Some(tag) => tagged.add(tag, write),
                None => write(writer),
            }
        }

        if self.form() == Form::Compact {
            tagged.finish(writer);
        }
    }

    pub(super) fn read(self, reader: &mut Reader<'_>, kind: &Type) -> Result<Value, WireError> {
        let form = self.form();
        let value = match kind {
            Type::Fixed("f64") => Some(Value::Float(reader.f64()?)),
            Type::Fixed("uuid") => Some(Value::Uuid(reader.uuid()?)),
            Type::Fixed(_) => Some(Value::Int(integer(reader.raw(width(kind))?))),
            Type::Text => field::read_nullable_string(reader, form)?.map(Value::Text),
            Type::Bytes => {
                field::read_nullable_bytes(reader, form)?.map(|bytes| Value::Bytes(bytes.into()))
            }
            Type::Array(inner) => {
                field::read_nullable_array(reader, form, 1, |reader| self.read(reader, inner))?
                    .map(Value::List)
            }
            Type::Struct(_) => Some(self.read_struct(reader, kind)?),
        };
        Ok(value.unwrap_or(Value::Null))
    }

    fn read_struct(self, reader: &mut Reader<'_>, kind: &Type) -> Result<Value, WireError> {
        let mut fields = Vec::new();
        let mut read = |reader: &mut Reader<'_>, field: &'static Field| {
            let has_marker =
                field.nullable_versions.is_some() && matches!(field.kind, Type::Struct(_));
            let is_null = has_marker && reader.i8()? <= 0;
            let value = if is_null { Value::Null } else { self.read(reader, &field.kind)? };
            fields.push((field, value));
            Ok(())
        };

        for field in self.fields(kind).filter(|field| field.tag.is_none()) {
            read(reader, field)?;
        }
        if self.form() == Form::Compact {
            reader.tagged_fields(|tag, reader| {
                let tagged = self.fields(kind).find(|field| field.tag == Some(tag));
                tagged.map_or(Ok(()), |field| read(reader, field))
            })?;
        }
        Ok(Value::Struct(fields))
    }
}

/// Returns the type of an array's elements, or any other type itself.
pub(super) fn element(kind: &Type) -> &Type {
    if let Type::Array(inner) = kind { inner } else { kind }
}

/// Returns the size of an integer type in bytes.
pub(super) fn width(kind: &Type) -> usize {
    let Type::Fixed(name) = kind else { unreachable!("{kind:?} is not an integer") };
    // Names such as `i16` end in the number of bits, and `bool` takes one byte.
    name[1..].parse::<usize>().map_or(1, |bits| bits / 8)
}

/// Decodes a signed big-endian integer of one to eight bytes.
pub(super) fn integer(bytes: &[u8]) -> i64 {
    let sign = i64::from(bytes[0].cast_signed() >> 7);
    bytes.iter().fold(sign, |number, byte| number << 8 | i64::from(*byte))
}
