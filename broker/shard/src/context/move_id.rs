//! The directory names of a move between log directories.
//!
//! As in Kafka, the copy is `<topic>-<partition>.<32 hex digits>-future`, and the replaced directory
//! ends in `-delete`. Kafka's digits are random. Millrace uses the same digits in both names, so
//! that startup can pair them: a constant (8), the end of the topic id (16), and a random number (8).

use millrace_wire::Uuid;

pub(crate) const FUTURE: &str = "future";
pub(crate) const DELETE: &str = "delete";

const MAGIC: u128 = u32::from_be_bytes(*b"mill") as u128;
/// The bit positions of the constant and of the end of the topic id in a [`MoveId`].
const MAGIC_SHIFT: u32 = 96;
const TOPIC_SHIFT: u32 = 32;
/// The maximum length of a file name.
const NAME_BYTES_MAX: usize = 255;

/// The hex digits in the names of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MoveId(pub u128);

impl MoveId {
    pub(crate) fn new(topic: Uuid, random: u64) -> Self {
        let topic_end = topic.0 & u128::from(u64::MAX);
        let random_part = u128::from(random >> 32);
        Self(MAGIC << MAGIC_SHIFT | topic_end << TOPIC_SHIFT | random_part)
    }

    /// Whether Millrace chose the id.
    pub(crate) const fn is_own(self) -> bool {
        self.0 >> MAGIC_SHIFT == MAGIC
    }

    /// Whether Millrace chose the id for a move of this topic. The random part is ignored.
    pub(crate) fn is_of(self, topic: Uuid) -> bool {
        self.0 >> TOPIC_SHIFT == Self::new(topic, 0).0 >> TOPIC_SHIFT
    }
}

/// Returns `<topic>-<index>.<32 hex digits>-<suffix>`. As in Kafka, a long topic name is shortened.
pub(crate) fn suffixed_name(topic: &str, index: i32, unique: u128, suffix: &str) -> String {
    let end = format!("-{index}.{unique:032x}-{suffix}");
    format!("{}{end}", &topic[..topic.floor_char_boundary(NAME_BYTES_MAX - end.len())])
}

/// Splits a name with this suffix into `<topic>-<index>` and its hex digits.
pub(crate) fn split_suffixed<'a>(name: &'a str, suffix: &str) -> Option<(&'a str, u128)> {
    let (partition, digits) = name.strip_suffix(suffix)?.strip_suffix('-')?.rsplit_once('.')?;
    let is_hex = digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_hex {
        return None;
    }
    Some((partition, u128::from_str_radix(digits, 16).ok()?))
}
