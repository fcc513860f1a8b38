//! Regular expressions that must match a whole text, as Java's `Matcher.matches` requires.

use regex::{Regex, RegexBuilder};

/// The size limit of a compiled pattern from a trusted source. It is the `regex` crate's default.
pub const DEFAULT_COMPILED_BYTES_MAX: usize = 10 << 20;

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

/// Checks that a pattern can be parsed.
pub fn check_syntax(pattern: &str) -> Result<(), PatternError> {
    // This size limit ends the compilation soon after parsing.
    match RegexBuilder::new(pattern).size_limit(0).build() {
        Ok(_) | Err(regex::Error::CompiledTooBig(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Compiles a pattern so that it matches only whole texts.
pub fn compile_anchored(pattern: &str, compiled_bytes_max: usize) -> Result<Regex, PatternError> {
    // An invalid pattern such as `a)|(b` would become valid in parentheses, and escape the anchors.
    check_syntax(pattern)?;

    let anchored = format!(r"\A(?:{pattern})\z");
    Ok(RegexBuilder::new(&anchored).size_limit(compiled_bytes_max).build()?)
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
}
