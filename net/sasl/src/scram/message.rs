//! The syntax of SCRAM messages: comma-separated `name=value` attributes.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Reads the attributes of a message in order.
pub(crate) struct Attributes<'a>(std::str::Split<'a, char>);

impl<'a> Attributes<'a> {
    pub(crate) fn new(message: &'a str) -> Self {
        Self(message.split(','))
    }

    /// Returns the value of the next attribute, which must have this name.
    pub(crate) fn take(&mut self, name: char) -> Option<&'a str> {
        self.0.next()?.strip_prefix(name)?.strip_prefix('=')
    }

    /// Returns the value of an optional attribute among the remaining ones.
    pub(crate) fn find(&self, name: &str) -> Option<&'a str> {
        self.0.clone().find_map(|attribute| attribute.strip_prefix(name)?.strip_prefix('='))
    }
}

/// Escapes `=` and `,` in a user name.
pub(crate) fn escape(name: &str) -> String {
    name.replace('=', "=3D").replace(',', "=2C")
}

/// Unescapes a user name, or returns `None` if it has an invalid escape.
pub(crate) fn unescape(text: &str) -> Option<String> {
    let mut name = String::new();
    let mut parts = text.split('=');
    name.push_str(parts.next()?);

    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        name.push(match code {
            "2C" => ',',
            "3D" => '=',
            _ => return None,
        });
        name.push_str(rest);
    }

    if name.is_empty() { None } else { Some(name) }
}

pub(crate) fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

pub(crate) fn decode(text: &str) -> Option<Vec<u8>> {
    STANDARD.decode(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_with_commas_and_equal_signs_survive() {
        for name in ["a", "CN=a,O=b", "=2C", ",", "ä"] {
            assert_eq!(unescape(&escape(name)).as_deref(), Some(name));
        }
        for malformed in ["", "a=", "a=2", "a=41", "a=2c", "=ä"] {
            assert_eq!(unescape(malformed), None, "{malformed}");
        }
    }
}
