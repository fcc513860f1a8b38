//! A running hash of all events, and optionally a readable log of them.

use std::fmt;

use crate::rng::scramble;

/// The hash of a run. Two runs of one seed must end with the same value.
#[derive(Clone, Debug, Default)]
pub struct Trace {
    hash: u64,
    lines: Option<Vec<String>>,
}

impl Trace {
    /// The hash so far.
    pub const fn hash(&self) -> u64 {
        self.hash
    }

    /// Enables the readable log. It costs time and memory, so it is meant for replays.
    pub fn enable_log(&mut self) {
        self.lines.get_or_insert_default();
    }

    /// The lines since the last call. Empty unless [`Trace::enable_log`] was called.
    pub fn take_log(&mut self) -> Vec<String> {
        self.lines.as_mut().map_or_default(std::mem::take)
    }

    /// Returns whether the readable log is enabled.
    pub const fn is_logging(&self) -> bool {
        self.lines.is_some()
    }

    /// Adds a number.
    pub const fn number(&mut self, value: u64) {
        self.hash = scramble(self.hash.rotate_left(5) ^ value).wrapping_add(0x9E37_79B9_7F4A_7C15);
    }

    /// Adds bytes and their count.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);

        let (words, remainder) = bytes.as_chunks();
        for word in words {
            let word = u64::from_le_bytes(*word);
            // This is cheaper than `number`. One multiplication per word detects a difference.
            self.hash = (self.hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
        }
        for &byte in remainder {
            self.number(u64::from(byte));
        }
    }

    /// Adds a line to the readable log, if it is enabled. The hash does not change.
    pub fn line(&mut self, line: fmt::Arguments<'_>) {
        if let Some(lines) = &mut self.lines {
            lines.push(line.to_string());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_depends_on_content_order_and_boundaries() {
        let hash = |parts: &[&[u8]]| {
            let mut trace = Trace::default();
            for part in parts {
                trace.bytes(part);
            }
            trace.hash()
        };
        assert_eq!(hash(&[b"abcdefghij"]), hash(&[b"abcdefghij"]));
        assert_ne!(hash(&[b"abcdefghij"]), hash(&[b"abcdefghik"]));
        assert_ne!(hash(&[b"ab", b"c"]), hash(&[b"a", b"bc"]));
    }
}
