//! Configuration key definitions: the type, valid values and update mode of a key.
//!
//! The tables of keys belong to the broker. The types are defined in this crate because the
//! controller validates the values that it stores. Parsing follows Kafka's `ConfigDef`: values are
//! trimmed, booleans are case-insensitive, and lists are split at commas.

use millrace_properties::split_list;

/// The type of a configuration's value. The discriminants are those of DescribeConfigs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum ConfigKind {
    /// `true` or `false`.
    Boolean = 1,
    /// A string.
    String = 2,
    /// 32-bit integer.
    Int = 3,
    /// 16-bit integer.
    Short = 4,
    /// 64-bit integer.
    Long = 5,
    /// Floating-point number.
    Double = 6,
    /// A comma-separated list of strings.
    List = 7,
    /// A Java class name. Millrace accepts it but never loads the class.
    Class = 8,
    /// A secret string that is never displayed.
    Password = 9,
}

impl ConfigKind {
    /// Returns the type's id in the Kafka protocol.
    pub const fn id(self) -> i8 {
        self as i8
    }
}

/// A constraint on a configuration value, in addition to its type.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Rule {
    /// Every value of the type is valid.
    Any,
    /// The value is an integer with this minimum.
    AtLeast(i64),
    /// The value is an integer in this inclusive range.
    Between(i64, i64),
    /// The value is an integer in the inclusive range of the first two fields, or equals the third.
    BetweenOr(i64, i64, i64),
    /// The value is a floating-point number in this inclusive range.
    Fraction(f64, f64),
    /// The value is one of these strings.
    OneOf(&'static [&'static str]),
    /// The value is one of these strings, ignoring case.
    OneOfAnyCase(&'static [&'static str]),
    /// The value is a non-empty string.
    NotEmpty,
    /// The value is a possibly empty list in which duplicates count once. Its items must be among
    /// these strings; if none are given, any item is valid.
    Set(&'static [&'static str]),
    /// Like [`Rule::Set`], but the list must have at least one item.
    SetNotEmpty(&'static [&'static str]),
    /// The value is a list of `partition:broker` pairs, or `*`.
    ThrottledReplicas,
}

/// Whether a configuration can be updated dynamically, and in which scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateMode {
    /// A change requires a restart.
    ReadOnly,
    /// The value can be updated dynamically for a single broker.
    PerBroker,
    /// The value can be updated dynamically for a single broker or as a cluster-wide default.
    ClusterWide,
}

/// How Millrace treats a Kafka configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The configuration takes effect.
    Used,
    /// The configuration is accepted but currently has no effect.
    Accepted,
    /// Like `Accepted`, but DescribeConfigs lists it only if it is set, as Kafka does.
    Internal,
    /// Like `Used`, but DescribeConfigs lists it only if it is set, as Kafka does.
    InternalUsed,
    /// The configuration enables a feature that users rely on and Millrace lacks, so a value that
    /// enables it is rejected. The string describes the feature and completes "it would ".
    Unsupported(&'static str),
}

/// The definition of one configuration key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ConfigKey {
    /// The key's name: Kafka's name, or a name with the prefix `millrace.`.
    pub name: &'static str,
    /// The type of the value.
    pub kind: ConfigKind,
    /// The default value, or `None` if Kafka's default is null.
    pub default: Option<&'static str>,
    /// The constraint on the value.
    pub rule: Rule,
    /// The dynamic update mode. All topic configurations are `ClusterWide`.
    pub update: UpdateMode,
    /// Whether the key takes effect in Millrace.
    pub status: Status,
    /// A one-line description for users.
    pub doc: &'static str,
}

/// What a rejected value should have been. The message completes "must be ".
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Expected {
    #[error("true or false")]
    Boolean,
    #[error("an integer")]
    Integer,
    #[error("an integer of at most {max}")]
    IntegerAtMost { max: i64 },
    #[error("an integer of at least {min}")]
    IntegerAtLeast { min: i64 },
    #[error("an integer from {min} to {max}")]
    IntegerBetween { min: i64, max: i64 },
    #[error("an integer from {min} to {max}, or {or}")]
    IntegerBetweenOr { min: i64, max: i64, or: i64 },
    #[error("a number")]
    Number,
    #[error("a number from {min} to {max}")]
    NumberBetween { min: f64, max: f64 },
    #[error("a list that is not empty")]
    NonEmptyList,
    #[error("a list without empty values")]
    NonEmptyItems,
    #[error("a comma-separated list of partition:broker pairs, or *")]
    ThrottledReplicas,
    #[error("a list of {}", .0.join(", "))]
    ListOf(&'static [&'static str]),
    #[error("{}", .0.join(", "))]
    OneOf(&'static [&'static str]),
    #[error("a non-empty string")]
    NonEmptyString,
    #[error("unset: it would {0}, which this broker does not support")]
    Unset(&'static str),
}

impl ConfigKey {
    /// True when the value must never be shown.
    pub const fn is_sensitive(&self) -> bool {
        matches!(self.kind, ConfigKind::Password)
    }

    /// Returns the unsupported feature that `value` would enable, as text that completes "it would
    /// ". An empty value and the default value enable nothing.
    pub fn unsupported_feature(&self, value: &str) -> Option<&'static str> {
        let Status::Unsupported(unsupported_feature) = self.status else { return None };
        let enables_nothing = value.trim().is_empty()
            || self.default.is_some_and(|default| self.normalize(value) == self.normalize(default));
        if enables_nothing { None } else { Some(unsupported_feature) }
    }

    /// Normalizes a value the way Kafka reports it: `TRUE` becomes `true`, `a , b` becomes `a,b`,
    /// `.5` becomes `0.5` and `007` becomes `7`. A value of the wrong type is returned unchanged.
    pub fn normalize(&self, value: &str) -> String {
        let value = value.trim();
        let plain = match self.kind {
            ConfigKind::Boolean => parse_bool(value).map(|value| value.to_string()),
            ConfigKind::Int | ConfigKind::Short | ConfigKind::Long => {
                value.parse::<i64>().ok().map(|value| value.to_string())
            }
            ConfigKind::Double => value.parse().ok().map(double_text),
            ConfigKind::List => Some(self.normalize_list(value)),
            ConfigKind::String | ConfigKind::Class | ConfigKind::Password => None,
        };
        plain.unwrap_or_else(|| value.to_owned())
    }

    fn normalize_list(&self, value: &str) -> String {
        let is_set = matches!(self.rule, Rule::Set(_) | Rule::SetNotEmpty(_));
        let mut list: Vec<&str> = Vec::new();
        for value in split_list(value) {
            if !is_set || !list.contains(&value) {
                list.push(value);
            }
        }
        list.join(",")
    }

    /// Validates a value.
    pub fn check(&self, value: &str) -> Result<(), Expected> {
        self.check_form(value)?;
        match self.unsupported_feature(value) {
            Some(unsupported_feature) => Err(Expected::Unset(unsupported_feature)),
            None => Ok(()),
        }
    }

    /// Like [`ConfigKey::check`], but accepts a value that enables an unsupported feature.
    pub fn check_form(&self, value: &str) -> Result<(), Expected> {
        let value = value.trim();
        match self.kind {
            ConfigKind::Boolean => parse_bool(value).map(|_| ()).ok_or(Expected::Boolean),
            ConfigKind::Int => self.check_integer(value, i32::MIN.into(), i32::MAX.into()),
            ConfigKind::Short => self.check_integer(value, i16::MIN.into(), i16::MAX.into()),
            ConfigKind::Long => self.check_integer(value, i64::MIN, i64::MAX),
            ConfigKind::Double => self.check_double(value),
            ConfigKind::List => self.check_list(value),
            ConfigKind::String | ConfigKind::Class | ConfigKind::Password => self.check_text(value),
        }
    }

    /// Returns Kafka's error message for a value that [`Self::check`] rejected with the error
    /// `expected`.
    pub(crate) fn complaint(&self, value: &str, expected: &Expected) -> String {
        let name = self.name;
        let shown = if self.is_sensitive() { "[hidden]" } else { value };
        if self.unsupported_feature(value).is_some() && self.check_form(value).is_ok() {
            return format!("configuration '{name}' is '{shown}', must be {expected}");
        }

        let integer = value.trim().parse::<i64>().ok();
        let (kind, is_of_type) = match self.kind {
            ConfigKind::Int => ("INT", integer.is_some_and(|number| i32::try_from(number).is_ok())),
            ConfigKind::Short => {
                ("SHORT", integer.is_some_and(|number| i16::try_from(number).is_ok()))
            }
            ConfigKind::Long => ("LONG", integer.is_some()),
            ConfigKind::Double => ("DOUBLE", value.trim().parse::<f64>().is_ok()),
            ConfigKind::Boolean => ("BOOLEAN", false),
            ConfigKind::List | ConfigKind::String | ConfigKind::Class | ConfigKind::Password => {
                ("", true)
            }
        };

        let reason = match self.rule {
            _ if self.kind == ConfigKind::Boolean => {
                "Expected value to be either true or false".to_owned()
            }
            _ if !is_of_type => format!("Not a number of type {kind}"),
            Rule::AtLeast(min) => format!("Value must be at least {min}"),
            Rule::Between(min, _) if integer.is_some_and(|number| number < min) => {
                format!("Value must be at least {min}")
            }
            Rule::Between(_, max) => format!("Value must be no more than {max}"),
            Rule::BetweenOr(min, max, or) => {
                format!("Value must be between {min} and {max} or equal to {or}")
            }
            Rule::Fraction(min, _) if value.trim().starts_with('-') => {
                format!("Value must be at least {min}")
            }
            Rule::Fraction(_, max) => format!("Value must be no more than {max}"),
            Rule::OneOf(allowed) | Rule::Set(allowed) | Rule::SetNotEmpty(allowed)
                if !allowed.is_empty() =>
            {
                format!("String must be one of: {}", allowed.join(", "))
            }
            Rule::Any
            | Rule::OneOf(_)
            | Rule::OneOfAnyCase(_)
            | Rule::NotEmpty
            | Rule::Set(_)
            | Rule::SetNotEmpty(_)
            | Rule::ThrottledReplicas => format!("must be {expected}"),
        };
        format!("Invalid value {shown} for configuration {name}: {reason}")
    }

    /// Validates an integer against the key's rule, or else against the range of its type.
    fn check_integer(&self, value: &str, type_min: i64, type_max: i64) -> Result<(), Expected> {
        let (min, max, or) = match self.rule {
            Rule::AtLeast(min) => (min, type_max, None),
            Rule::Between(min, max) => (min, max, None),
            Rule::BetweenOr(min, max, or) => (min, max, Some(or)),
            Rule::Any
            | Rule::Fraction(..)
            | Rule::OneOf(_)
            | Rule::OneOfAnyCase(_)
            | Rule::NotEmpty
            | Rule::Set(_)
            | Rule::SetNotEmpty(_)
            | Rule::ThrottledReplicas => (type_min, type_max, None),
        };

        match value.parse::<i64>() {
            Ok(number) if (min..=max).contains(&number) || or == Some(number) => Ok(()),
            // The message names the type's own maximum only if the value exceeds it.
            Ok(_) | Err(_) => Err(match or {
                None if max == type_max && is_above(value, max) => Expected::IntegerAtMost { max },
                None if (min, max) == (type_min, type_max) => Expected::Integer,
                None if max == type_max => Expected::IntegerAtLeast { min },
                None => Expected::IntegerBetween { min, max },
                Some(or) => Expected::IntegerBetweenOr { min, max, or },
            }),
        }
    }

    fn check_double(&self, value: &str) -> Result<(), Expected> {
        let number = value.parse::<f64>().ok().filter(|number| number.is_finite());
        let (min, max) = match self.rule {
            Rule::Fraction(min, max) => (min, max),
            Rule::Any
            | Rule::AtLeast(_)
            | Rule::Between(..)
            | Rule::BetweenOr(..)
            | Rule::OneOf(_)
            | Rule::OneOfAnyCase(_)
            | Rule::NotEmpty
            | Rule::Set(_)
            | Rule::SetNotEmpty(_)
            | Rule::ThrottledReplicas => (f64::MIN, f64::MAX),
        };

        match number {
            Some(number) if (min..=max).contains(&number) => Ok(()),
            Some(_) => Err(Expected::NumberBetween { min, max }),
            None => Err(Expected::Number),
        }
    }

    fn check_text(&self, value: &str) -> Result<(), Expected> {
        match self.rule {
            Rule::OneOf(allowed) if !allowed.contains(&value) => Err(Expected::OneOf(allowed)),
            Rule::OneOfAnyCase(allowed)
                if !allowed.iter().any(|choice| choice.eq_ignore_ascii_case(value)) =>
            {
                Err(Expected::OneOf(allowed))
            }
            Rule::NotEmpty if value.is_empty() => Err(Expected::NonEmptyString),
            Rule::Any
            | Rule::AtLeast(_)
            | Rule::Between(..)
            | Rule::BetweenOr(..)
            | Rule::Fraction(..)
            | Rule::OneOf(_)
            | Rule::OneOfAnyCase(_)
            | Rule::NotEmpty
            | Rule::Set(_)
            | Rule::SetNotEmpty(_)
            | Rule::ThrottledReplicas => Ok(()),
        }
    }

    fn check_list(&self, value: &str) -> Result<(), Expected> {
        let values = split_list(value);
        let (allowed, empty_allowed) = match self.rule {
            Rule::Set(allowed) => (allowed, true),
            Rule::SetNotEmpty(allowed) => (allowed, false),
            Rule::ThrottledReplicas => return check_throttled(&values),
            Rule::Any
            | Rule::AtLeast(_)
            | Rule::Between(..)
            | Rule::BetweenOr(..)
            | Rule::Fraction(..)
            | Rule::OneOf(_)
            | Rule::OneOfAnyCase(_)
            | Rule::NotEmpty => return Ok(()),
        };

        if values.is_empty() && !empty_allowed {
            return Err(Expected::NonEmptyList);
        }
        for value in &values {
            if value.is_empty() {
                return Err(Expected::NonEmptyItems);
            }
            // A rule without a list of choices allows any item.
            if !allowed.is_empty() && !allowed.contains(value) {
                return Err(Expected::ListOf(allowed));
            }
        }
        Ok(())
    }
}

/// Whether `value` is an integer above `max`, even one that overflows `i64`.
fn is_above(value: &str, max: i64) -> bool {
    value.parse::<i128>().is_ok_and(|number| number > i128::from(max))
}

/// Checks a list of throttled replicas: either `*` alone, or `partition:broker` pairs.
fn check_throttled(values: &[&str]) -> Result<(), Expected> {
    let is_pair = |value: &&str| {
        value.split_once(':').is_some_and(|(partition, broker)| {
            partition.parse::<u32>().is_ok() && broker.parse::<u32>().is_ok()
        })
    };
    if values.is_empty() || *values == ["*"] || values.iter().all(is_pair) {
        Ok(())
    } else {
        Err(Expected::ThrottledReplicas)
    }
}

/// Formats a number like Java's `Double.toString`: `0.5`, `1.0`, `1.0E8`.
fn double_text(value: f64) -> String {
    if value == 0.0 || (1e-3..1e7).contains(&value.abs()) || !value.is_finite() {
        return format!("{value:?}");
    }

    let text = format!("{value:e}");
    match text.split_once('e') {
        Some((digits, power)) if digits.contains('.') => format!("{digits}E{power}"),
        Some((digits, power)) => format!("{digits}.0E{power}"),
        None => text,
    }
}

/// Parses a boolean as Kafka does: only `true` and `false` are valid, in any case.
pub fn parse_bool(value: &str) -> Option<bool> {
    let value = value.trim();
    if value.eq_ignore_ascii_case("true") {
        Some(true)
    } else if value.eq_ignore_ascii_case("false") {
        Some(false)
    } else {
        None
    }
}

/// The key tables that the controller validates configurations against. Each is sorted by name.
#[derive(Clone, Copy, Debug)]
pub struct ConfigTables {
    /// Topic configurations.
    pub topic: &'static [ConfigKey],
    /// Broker configurations.
    pub broker: &'static [ConfigKey],
    /// Group configurations.
    pub group: &'static [ConfigKey],
    /// Client metrics subscriptions.
    pub client_metrics: &'static [ConfigKey],
}

/// Looks up a key in a table that is sorted by name.
pub fn find_key<'a>(table: &'a [ConfigKey], name: &str) -> Option<&'a ConfigKey> {
    table.binary_search_by(|key| key.name.cmp(name)).ok().map(|index| &table[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_normalized_as_in_kafka() {
        let key = |kind, rule| ConfigKey {
            name: "name",
            kind,
            default: None,
            rule,
            update: UpdateMode::ReadOnly,
            status: Status::Used,
            doc: "",
        };

        // The expected values come from DescribeConfigs of Kafka 4.3.1 and `Double.toString`.
        for (kind, rule, value, reported) in [
            (ConfigKind::Boolean, Rule::Any, " TRUE ", "true"),
            (ConfigKind::Int, Rule::Any, "+007", "7"),
            (ConfigKind::Double, Rule::Any, ".5", "0.5"),
            (ConfigKind::Double, Rule::Any, "1", "1.0"),
            (ConfigKind::Double, Rule::Any, "100000000", "1.0E8"),
            (ConfigKind::Double, Rule::Any, "123456789.5", "1.234567895E8"),
            (ConfigKind::Double, Rule::Any, "0.0001", "1.0E-4"),
            (ConfigKind::Double, Rule::Any, "0", "0.0"),
            (ConfigKind::Double, Rule::Any, "1.7976931348623157e308", "1.7976931348623157E308"),
            (ConfigKind::List, Rule::Set(&[]), "compact , delete,compact", "compact,delete"),
            (ConfigKind::List, Rule::Any, "a, a", "a,a"),
            (ConfigKind::String, Rule::Any, " x y ", "x y"),
        ] {
            assert_eq!(key(kind, rule).normalize(value), reported, "{value}");
        }
    }
}
