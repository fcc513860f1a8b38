//! The boundary values of each type.

use millrace_codegen::schema::{Field, Type};
use millrace_engine::crc::crc32c;
use millrace_engine::{BatchIter, batch};
use millrace_wire::field::STRING_BYTES_MAX;
use millrace_wire::{Uuid, Writer};
use millrace_world::Rng;

use super::message::{Layout, Value, element, integer, width};

/// Texts that mean something to a parser of names, paths, numbers, lists or regular expressions.
const TEXTS: &str = "| |.|..|/|../x|\0|\n|*|:|,|=|-1|0|1|NaN|9223372036854775807|\u{1f600}|(|\\|[a-\
    |(.{1000}){1000}|(a*)*b|\\pL{999}|\\p{€|__cluster_metadata";
/// The numbers that a setting is tried with.
pub(super) const NUMBERS: [&str; 10] = [
    "-9223372036854775808",
    "-2147483648",
    "-2",
    "-1",
    "0",
    "1",
    "2147483647",
    "9223372036854775807",
    "NaN",
    "1e308",
];
/// A repeated element makes its array at most this large.
const ARRAY_BYTES_MAX: usize = 20_000;

pub(in crate::cluster) fn pick<T: Clone>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.index(choices.len())].clone()
}

/// Returns a boundary value of an integer of `width` bytes, or a neighbor of its current value.
fn boundary_integer(rng: &mut Rng, width: usize, current: i64) -> i64 {
    let max = i64::MAX >> (64 - 8 * width);
    let min = !max;
    let narrower = i64::MAX >> (64 - 4 * width);
    let small = rng.below(12).cast_signed() - 6;
    let neighbor = current.wrapping_add(pick(rng, &[-1, 1]));
    pick(rng, &[max, max, max, max - 1, min, min, narrower, narrower + 1, -1, 0, small, neighbor])
}

/// Replaces a big-endian integer with a boundary value.
pub(in crate::cluster) fn overwrite_integer(rng: &mut Rng, bytes: &mut [u8]) {
    let width = bytes.len();
    let number = boundary_integer(rng, width, integer(bytes));
    bytes.copy_from_slice(&number.to_be_bytes()[8 - width..]);
}

/// Returns a special text, or `current` with padding up to a limit.
pub(super) fn boundary_text(rng: &mut Rng, current: &str) -> String {
    if rng.chance_per_mille(450) {
        let texts: Vec<&str> = TEXTS.split('|').collect();
        return if rng.chance_per_mille(200) {
            String::new()
        } else {
            pick(rng, &texts).to_owned()
        };
    }

    // The lengths are at or near the limits of a topic name, a file name and a protocol string.
    let length = pick(rng, &[249, 256, STRING_BYTES_MAX - 7, STRING_BYTES_MAX, STRING_BYTES_MAX]);
    let padding = pick(rng, &["x", "x", "x", "€", "\"", "0"]);
    current.to_owned() + &padding.repeat(length.saturating_sub(current.len()) / padding.len())
}

/// Replaces the value of a field with a boundary value. The message stays well formed.
pub(super) fn mutate(rng: &mut Rng, layout: Layout, field: &Field, value: &mut Value) {
    if field.nullable_versions.is_some_and(|versions| versions.contains(layout.version))
        && rng.chance_per_mille(150)
    {
        *value = Value::Null;
    } else {
        mutate_value(rng, layout, &field.kind, value);
    }
}

fn mutate_value(rng: &mut Rng, layout: Layout, kind: &Type, value: &mut Value) {
    match value {
        Value::Int(flag) if *kind == Type::Fixed("bool") => *flag ^= 1,
        Value::Int(number) => *number = boundary_integer(rng, width(kind), *number),
        Value::Float(number) => {
            let infinite = f64::INFINITY;
            *number = pick(rng, &[f64::NAN, infinite, -infinite, f64::MAX, 5e-324, 0.0, 1.0, 9e18]);
        }
        Value::Uuid(id) => *id = Uuid(pick(rng, &[0, 1, 2, u128::MAX])),
        Value::Text(text) => *text = boundary_text(rng, text),
        Value::Null if *kind == Type::Text => *value = Value::Text(boundary_text(rng, "")),
        Value::Bytes(bytes) => mutate_bytes(rng, bytes),
        Value::List(items) => mutate_list(rng, layout, element(kind), items),
        Value::Null | Value::Struct(_) => {}
    }
}

/// Empties a list, repeats an element, or changes one.
fn mutate_list(rng: &mut Rng, layout: Layout, kind: &Type, items: &mut Vec<Value>) {
    let Some(mut first) = items.first().cloned() else { return };
    // The last case would have no effect on a struct.
    match rng.below(if kind.structure().is_some() { 4 } else { 8 }) {
        0 => items.clear(),
        1 => items.push(first),
        2 => {
            let mut encoded = Writer::new();
            layout.write(&mut encoded, kind, &first);
            // With 130 more elements, the length of a compact array needs a second byte.
            items.extend(vec![first; (ARRAY_BYTES_MAX / encoded.len()).min(130)]);
        }
        3 => {
            mutate_value(rng, layout, kind, &mut first);
            first.visit(&mut |field, value| {
                if rng.chance_per_mille(300) {
                    mutate(rng, layout, field, value);
                }
            });
            items.push(first);
        }
        _ => mutate_value(rng, layout, kind, &mut items[0]),
    }
}

/// Usually changes one record batch, if there is any. Otherwise it changes the length, or four
/// bytes at an even position.
fn mutate_bytes(rng: &mut Rng, bytes: &mut Vec<u8>) {
    let sizes: Vec<usize> = BatchIter::new(bytes).map(|batch| batch.bytes.len()).collect();
    if !sizes.is_empty() && rng.chance_per_mille(900) {
        let index = rng.index(sizes.len());
        let start: usize = sizes[..index].iter().sum();
        return mutate_batch(rng, &mut bytes[start..start + sizes[index]]);
    }

    match rng.below(5) {
        0 => bytes.clear(),
        1 => bytes.truncate(rng.index(bytes.len() + 1)),
        2 | 3 if bytes.len() >= 4 => {
            let start = rng.index(bytes.len() - 3) & !1;
            overwrite_integer(rng, &mut bytes[start..start + 4]);
        }
        _ => bytes.resize(STRING_BYTES_MAX + 1, 0xff),
    }
}

/// Changes fields of a record batch, and gives it the right checksum.
fn mutate_batch(rng: &mut Rng, bytes: &mut [u8]) {
    let fields = [
        (batch::BASE_OFFSET_AT, 8),
        (batch::LEADER_EPOCH_AT, 4),
        (batch::ATTRIBUTES_AT, 2),
        (batch::LAST_OFFSET_DELTA_AT, 4),
        (batch::BASE_TIMESTAMP_AT, 8),
        (batch::MAX_TIMESTAMP_AT, 8),
        (batch::PRODUCER_ID_AT, 8),
        (batch::PRODUCER_EPOCH_AT, 2),
        (batch::BASE_SEQUENCE_AT, 4),
        (batch::RECORD_COUNT_AT, 4),
        (rng.index(bytes.len()), 1),
    ];
    for _ in 0..rng.between(1, 2) {
        let (start, width) = pick(rng, &fields);
        overwrite_integer(rng, &mut bytes[start..start + width]);
    }

    let crc = crc32c(&bytes[batch::ATTRIBUTES_AT..]);
    bytes[batch::CRC_AT..batch::ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
}
