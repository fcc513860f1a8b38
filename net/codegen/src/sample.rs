//! Generates random message bodies from a schema, for tests and fuzzing seeds.
//!
//! This is deliberately a second encoder that does not use the codec, so that the two check each
//! other against the schema. Source: Kafka protocol guide, "Protocol Primitive Types"; KIP-482.

use crate::schema::{Field, Schema, Struct, Type};

/// A small deterministic random number generator (splitmix64).
#[derive(Clone, Debug)]
pub struct Random(pub u64);

impl Random {
    /// Returns 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a random number below `bound`. A bound of 0 is treated as 1.
    pub fn below(&mut self, bound: usize) -> usize {
        let bound = bound.max(1) as u64;
        usize::try_from(self.bits() % bound).expect("the remainder is below a usize")
    }

    /// Returns true with a probability of one in `times`.
    pub fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }
}

/// Generates random encoded message bodies for one schema and version.
#[derive(Clone, Debug)]
pub struct Sampler<'a> {
    /// The random number generator that drives every choice.
    pub random: Random,
    schema: &'a Schema,
    version: i16,
    out: Vec<u8>,
    /// Whether to add tagged fields that are not in the schema.
    unknown_tags: bool,
}

impl<'a> Sampler<'a> {
    /// Creates a seeded sampler for the messages of `schema` in `version`.
    pub fn new(schema: &'a Schema, version: i16, seed: u64) -> Self {
        let random = Random(seed);
        Self { random, schema, version, out: Vec::new(), unknown_tags: false }
    }

    /// Makes the sampler also add tagged fields that are not in the schema.
    #[must_use]
    pub fn with_unknown_tags(self) -> Self {
        Self { unknown_tags: true, ..self }
    }

    /// Generates a random body for `message`, which must belong to the schema.
    pub fn body(&mut self, message: &Struct) -> Vec<u8> {
        self.out.clear();
        self.structure(message, 0);
        std::mem::take(&mut self.out)
    }

    fn is_compact(&self) -> bool {
        self.schema.flexible.is_some_and(|first| self.version >= first)
    }

    /// Appends a struct with a random subset of its tagged fields. `depth` is the number of arrays
    /// around it.
    fn structure(&mut self, item: &Struct, depth: usize) {
        let version = self.version;
        let present = |field: &&Field| field.versions.contains(version);
        for field in item.fields.iter().filter(|field| field.tag.is_none()).filter(present) {
            self.field(field, depth);
        }
        if !self.is_compact() {
            return;
        }

        let mut tagged: Vec<&Field> =
            item.fields.iter().filter(|field| field.tag.is_some()).filter(present).collect();
        // No other implementation knows Millrace's own tags, so there is nothing to compare them
        // with.
        tagged.retain(|field| field.tag < Some(10_000));
        tagged.sort_by_key(|field| field.tag);
        tagged.retain(|_| self.random.one_in(2));
        let unknown = self.unknown_tags && self.random.one_in(3);

        self.uvarint(tagged.len() + usize::from(unknown));
        for field in tagged {
            let outer = std::mem::take(&mut self.out);
            self.field(field, depth);
            let inner = std::mem::replace(&mut self.out, outer);
            self.uvarint(field.tag.unwrap_or_default() as usize);
            self.uvarint(inner.len());
            self.out.extend(inner);
        }
        // No schema has tag 1000. Its size and three arbitrary bytes follow.
        if unknown {
            self.uvarint(1000);
            self.uvarint(3);
            self.out.extend(*b"???");
        }
    }

    /// Appends a random value for `field`. Deeply nested arrays are shorter, to limit the size.
    fn field(&mut self, field: &Field, depth: usize) {
        let is_nullable =
            field.nullable_versions.is_some_and(|versions| versions.contains(self.version));
        let is_null = is_nullable && self.random.one_in(4);
        match &field.kind {
            Type::Fixed(name) => self.fixed(name),
            Type::Text | Type::Bytes | Type::Array(_) if is_null => self.length(&field.kind, None),
            Type::Text => self.text(),
            Type::Bytes => self.bytes(),
            // A nullable struct has the prefix -1 if it is null, and otherwise 1.
            Type::Struct(_) if is_null => self.out.push(0xff),
            Type::Struct(name) => {
                if field.nullable_versions.is_some() {
                    self.out.push(1);
                }
                self.named_struct(name, depth);
            }
            Type::Array(inner) => {
                let count_max = if depth > 2 { 2 } else { 4 };
                let count = self.random.below(count_max);
                self.length(&field.kind, Some(count));
                for _ in 0..count {
                    self.element(inner, depth + 1);
                }
            }
        }
    }

    fn element(&mut self, kind: &Type, depth: usize) {
        match kind {
            Type::Fixed(name) => self.fixed(name),
            Type::Text => self.text(),
            Type::Bytes | Type::Array(_) => self.bytes(),
            Type::Struct(name) => self.named_struct(name, depth),
        }
    }

    fn named_struct(&mut self, name: &str, depth: usize) {
        let schema = self.schema;
        if let Some(item) = schema.find(name) {
            self.structure(item, depth);
        }
    }

    /// Appends a random value of the fixed-width type `name`.
    fn fixed(&mut self, name: &str) {
        // Boundary values and small numbers hit more special cases than uniform ones.
        let value = match self.random.below(4) {
            0 => i64::MAX,
            1 => -1,
            2 => self.random.below(5) as i64,
            _ => self.random.bits().cast_signed(),
        };

        let wide = value.to_be_bytes();
        match name {
            "bool" => self.out.push(wide[7] & 1),
            "i8" => self.out.extend(&wide[7..]),
            "i16" | "u16" => self.out.extend(&wide[6..]),
            "i32" | "u32" => self.out.extend(&wide[4..]),
            "i64" => self.out.extend(&wide),
            "f64" => {
                // Arbitrary bits could form a NaN, which does not compare equal to itself.
                let halves = f64::from(i16::from_be_bytes([wide[6], wide[7]])) / 2.0;
                self.out.extend(halves.to_be_bytes());
            }
            // The remaining type is `uuid`.
            _ => {
                self.out.extend(&wide);
                let low = self.random.bits();
                self.out.extend(low.to_be_bytes());
            }
        }
    }

    fn text(&mut self) {
        let text = ["", "a", "orders", "grüße", "a.b-c_d", "\u{1f600}"][self.random.below(6)];
        self.length(&Type::Text, Some(text.len()));
        self.out.extend(text.as_bytes());
    }

    fn bytes(&mut self) {
        // 200 bytes need a compact length of two bytes.
        let length = [0, 1, 7, 200][self.random.below(4)];
        self.length(&Type::Bytes, Some(length));
        for _ in 0..length {
            let byte = self.random.bits().to_be_bytes()[0];
            self.out.push(byte);
        }
    }

    /// Appends the length prefix of a value of this type. `None` stands for null.
    fn length(&mut self, kind: &Type, length: Option<usize>) {
        if self.is_compact() {
            self.uvarint(length.map_or(0, |length| length + 1));
            return;
        }

        let wide = length.map_or(-1, |length| length as i64).to_be_bytes();
        let width = if *kind == Type::Text { 2 } else { 4 };
        self.out.extend(&wide[wide.len() - width..]);
    }

    fn uvarint(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.out.push(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.out.push(value.to_le_bytes()[0]);
    }
}
