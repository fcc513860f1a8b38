//! Compiles regular expressions, in Java's syntax or in that of the `regex` crate.

mod java;

use regex::{Regex, RegexBuilder};

/// The size limit of a compiled pattern from a trusted source. It is the `regex` crate's default.
pub const DEFAULT_COMPILED_BYTES_MAX: usize = 10 << 20;

/// The crate also applies a size limit to the reversed automaton, which is up to this many times as
/// large for Unicode classes.
const REVERSED_FACTOR: usize = 4;
/// The bytes of cached states that a pattern for names may keep on each thread that uses it.
const CACHE_BYTES_MAX: usize = 64 << 10;

/// The reason why a pattern cannot be compiled, in one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PatternError(String);

impl From<regex::Error> for PatternError {
    fn from(error: regex::Error) -> Self {
        // A syntax error quotes the pattern first, and has the reason in its last line.
        let message = error.to_string();
        let reason = message.lines().last().unwrap_or_default();
        Self(reason.trim_start_matches("error: ").to_owned())
    }
}

/// Checks that a pattern of the `regex` crate can be parsed.
pub fn check_syntax(pattern: &str) -> Result<(), PatternError> {
    // This size limit ends the compilation soon after parsing.
    match RegexBuilder::new(pattern).size_limit(0).build() {
        Ok(_) | Err(regex::Error::CompiledTooBig(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Compiles a Java pattern so that it matches only whole texts, as `Matcher.matches` does.
pub fn compile_anchored(pattern: &str, compiled_bytes_max: usize) -> Result<Regex, PatternError> {
    compile(&format!(r"\A(?:{})\z", java::translate(pattern)?), compiled_bytes_max)
}

/// Compiles a Java pattern so that it matches anywhere in a text, as `Matcher.find` does.
pub fn compile_unanchored(pattern: &str, compiled_bytes_max: usize) -> Result<Regex, PatternError> {
    compile(&java::translate(pattern)?, compiled_bytes_max)
}

/// Compiles a pattern of the `regex` crate for short texts, such as names, with bounded memory.
pub fn compile(pattern: &str, compiled_bytes_max: usize) -> Result<Regex, PatternError> {
    let mut builder = RegexBuilder::new(pattern);
    builder.size_limit(compiled_bytes_max.saturating_mul(REVERSED_FACTOR));
    Ok(builder.dfa_size_limit(CACHE_BYTES_MAX).build()?)
}

/// Compiles a pattern for the values of records, with the crate's larger default cache.
pub fn compile_for_bytes(pattern: &str) -> Result<regex::bytes::Regex, regex::Error> {
    let size_limit = DEFAULT_COMPILED_BYTES_MAX * REVERSED_FACTOR;
    regex::bytes::RegexBuilder::new(pattern).size_limit(size_limit).build()
}

#[cfg(test)]
mod tests {
    use super::{DEFAULT_COMPILED_BYTES_MAX, compile_anchored};

    #[test]
    fn every_alternative_must_match_the_whole_text() {
        let regex = compile_anchored("a|b+", DEFAULT_COMPILED_BYTES_MAX).unwrap();

        assert!(regex.is_match("a") && regex.is_match("bb"));
        assert!(!regex.is_match("ax") && !regex.is_match("xb") && !regex.is_match("a\n"));
    }

    #[test]
    fn unbalanced_parentheses_are_an_error() {
        let error = compile_anchored("a)|(b", DEFAULT_COMPILED_BYTES_MAX).unwrap_err();

        assert_eq!(error.to_string(), "unopened group");
    }

    #[test]
    fn pattern_that_fits_is_not_refused_for_its_reversed_automaton() {
        // Each repetition takes about 15 kB, and 43 kB when reversed.
        assert!(compile_anchored(r"\pL{55}", 1 << 20).is_ok());
        assert!(compile_anchored(r"\pL{100}", 1 << 20).is_err());
    }
}
