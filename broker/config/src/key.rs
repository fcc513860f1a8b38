//! Typed keys of settings. The compiler looks each name up in the tables, so an unknown name, or a
//! read as the wrong type, does not compile.

use std::cmp::Ordering;
use std::fmt;

use millrace_replication::config_key::{ConfigKey, ConfigKind};

// The types of values. They are numbers because a const parameter cannot be an enum.
pub(super) const TEXT: u8 = 0;
pub(super) const NUMBER: u8 = 1;
pub(super) const FRACTION: u8 = 2;
pub(super) const FLAG: u8 = 3;
pub(super) const LIST: u8 = 4;

/// The key of a broker setting, which `setting!` creates. It displays as the setting's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettingKey<const TYPE: u8>(&'static str);

/// A setting that can only be read as text: a string, or a scalar without a default.
pub(crate) type TextKey = SettingKey<TEXT>;
/// An integer setting with a default.
pub type NumberKey = SettingKey<NUMBER>;
/// A floating-point setting with a default.
pub(crate) type FractionKey = SettingKey<FRACTION>;
/// A boolean setting with a default.
pub(crate) type FlagKey = SettingKey<FLAG>;
/// A list setting.
pub(crate) type ListKey = SettingKey<LIST>;

/// Returns the key of the broker setting with this name.
#[macro_export]
macro_rules! setting {
    ($name:expr) => {
        $crate::key::SettingKey::<
                                    { $crate::key::value_type($crate::tables::BROKER, $name) },
                                >::unchecked($name)
    };
}

impl<const TYPE: u8> SettingKey<TYPE> {
    /// Only `setting!` may call this, because it takes `TYPE` from the table.
    pub const fn unchecked(name: &'static str) -> Self {
        Self(name)
    }

    /// Returns the name of the setting.
    pub const fn name(self) -> &'static str {
        self.0
    }
}

impl<const TYPE: u8> fmt::Display for SettingKey<TYPE> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Returns the type as which a setting is read. Panics if the sorted `table` lacks the name.
pub const fn value_type(table: &[ConfigKey], name: &str) -> u8 {
    let key = find(table, name).expect("no setting has this name");
    match (key.kind, key.default) {
        (ConfigKind::List, _) => LIST,
        (ConfigKind::String | ConfigKind::Class | ConfigKind::Password, _) | (_, None) => TEXT,
        (ConfigKind::Int | ConfigKind::Short | ConfigKind::Long, Some(_)) => NUMBER,
        (ConfigKind::Double, Some(_)) => FRACTION,
        (ConfigKind::Boolean, Some(_)) => FLAG,
    }
}

/// A binary search that runs at compile time, which that of the standard library cannot.
const fn find<'a>(table: &'a [ConfigKey], name: &str) -> Option<&'a ConfigKey> {
    let (before, [middle, after @ ..]) = table.split_at(table.len() / 2) else { return None };
    match compare(name.as_bytes(), middle.name.as_bytes()) {
        Ordering::Less => find(before, name),
        Ordering::Equal => Some(middle),
        Ordering::Greater => find(after, name),
    }
}

const fn compare(left: &[u8], right: &[u8]) -> Ordering {
    match (left, right) {
        ([], []) => Ordering::Equal,
        ([], _) => Ordering::Less,
        ([a, left @ ..], [b, right @ ..]) if *a == *b => compare(left, right),
        ([a, ..], [b, ..]) if *a < *b => Ordering::Less,
        _ => Ordering::Greater,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::BROKER;

    #[test]
    fn search_finds_exactly_the_names_in_the_table() {
        for key in BROKER {
            assert_eq!(find(BROKER, key.name).map(|entry| entry.name), Some(key.name));
        }
        for name in ["", "node.i", "node.idx", "zzz"] {
            assert!(find(BROKER, name).is_none(), "{name}");
        }
    }
}
