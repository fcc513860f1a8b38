//! `ssl.principal.mapping.rules`, which map the subject of a client certificate to a principal
//! name.
//!
//! ```text
//! rules := rule ("," rule)*
//! rule  := "DEFAULT" | "RULE:" pattern "/" replacement "/" ["L" | "U"]
//! ```
//!
//! The first rule whose pattern matches the whole subject produces the name, and `DEFAULT` uses the
//! subject itself. In patterns and replacements, a backslash escapes the next character, including
//! `/` and `,`.

use millrace_text::pattern::{DEFAULT_COMPILED_BYTES_MAX, PatternError, compile_anchored};
use regex::Regex;

/// An ordered list of principal mapping rules.
#[derive(Clone, Debug)]
pub struct Rules(Vec<Rule>);

#[derive(Clone, Debug)]
enum Rule {
    Default,
    Replace { pattern: Regex, replacement: Vec<Piece>, case: Case },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Text(String),
    Group(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    Kept,
    Lower,
    Upper,
}

/// The error for a rule that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rule '{rule}': {reason}")]
pub struct RuleError {
    /// The text of the rule, up to the first comma.
    pub rule: String,
    reason: SyntaxError,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum SyntaxError {
    #[error("it begins with neither DEFAULT nor RULE:")]
    UnknownKind,
    #[error("the pattern is not followed by /")]
    UnterminatedPattern,
    #[error("the replacement is not followed by /")]
    UnterminatedReplacement,
    #[error("the pattern is invalid: {0}")]
    InvalidPattern(PatternError),
    #[error("only L or U may follow the replacement")]
    TrailingText,
}

impl Rules {
    /// Parses the setting. An empty value means `DEFAULT`.
    pub fn parse(text: &str) -> Result<Self, RuleError> {
        let mut rules = Vec::new();
        let mut rest = text.trim();
        while !rest.is_empty() {
            let (rule, remaining) = parse_rule(rest).map_err(|reason| {
                let rule = rest.split(',').next().unwrap_or_default().to_owned();
                RuleError { rule, reason }
            })?;
            rules.push(rule);
            rest = remaining;
        }

        if rules.is_empty() {
            rules.push(Rule::Default);
        }
        Ok(Self(rules))
    }

    /// Creates an empty list, which maps no subject and so rejects every client certificate.
    pub const fn reject_all() -> Self {
        Self(Vec::new())
    }

    /// Maps a certificate subject to a principal name. If no rule matches, it returns `None` and
    /// the client must be rejected.
    pub fn name(&self, subject: &str) -> Option<String> {
        self.0.iter().find_map(|rule| rule.name(subject))
    }
}

impl Rule {
    fn name(&self, subject: &str) -> Option<String> {
        let Self::Replace { pattern, replacement, case } = self else {
            return Some(subject.to_owned());
        };

        let groups = pattern.captures(subject)?;
        let name: String = replacement
            .iter()
            .map(|piece| match piece {
                Piece::Text(text) => text.as_str(),
                Piece::Group(group) => groups.get(*group).map_or("", |capture| capture.as_str()),
            })
            .collect();

        Some(match case {
            Case::Kept => name,
            Case::Lower => name.to_lowercase(),
            Case::Upper => name.to_uppercase(),
        })
    }
}

/// Parses the first rule, and returns it with the text after its comma.
fn parse_rule(text: &str) -> Result<(Rule, &str), SyntaxError> {
    let (rule, rest) = match text.strip_prefix("DEFAULT") {
        Some(rest) => (Rule::Default, rest),
        None => parse_replace_rule(text)?,
    };

    let rest = rest.trim_start();
    if rest.is_empty() {
        return Ok((rule, rest));
    }
    let rest = rest.strip_prefix(',').ok_or(SyntaxError::TrailingText)?;
    Ok((rule, rest.trim_start()))
}

/// Parses `RULE:pattern/replacement/` and its case flag, and returns the text after them too.
fn parse_replace_rule(text: &str) -> Result<(Rule, &str), SyntaxError> {
    let rest = text.strip_prefix("RULE:").ok_or(SyntaxError::UnknownKind)?;
    let (pattern, rest) = until_slash(rest).ok_or(SyntaxError::UnterminatedPattern)?;
    let (replacement, rest) = until_slash(rest).ok_or(SyntaxError::UnterminatedReplacement)?;
    let (case, rest) = match rest.as_bytes().first() {
        Some(b'L') => (Case::Lower, &rest[1..]),
        Some(b'U') => (Case::Upper, &rest[1..]),
        _ => (Case::Kept, rest),
    };

    let pattern = compile_anchored(pattern, DEFAULT_COMPILED_BYTES_MAX)
        .map_err(SyntaxError::InvalidPattern)?;
    let replacement = parse_replacement(replacement, pattern.captures_len());
    Ok((Rule::Replace { pattern, replacement, case }, rest))
}

/// Splits the text at its first unescaped `/`.
fn until_slash(text: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    let end = text.find(|character| {
        let is_end = character == '/' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_end
    })?;
    Some((&text[..end], &text[end + 1..]))
}

/// Parses a replacement into text and group references. A `$` with a nonexistent group is literal.
fn parse_replacement(replacement: &str, groups: usize) -> Vec<Piece> {
    let mut pieces = Vec::new();
    let mut text = String::new();
    let mut characters = replacement.chars().peekable();
    while let Some(character) = characters.next() {
        let group =
            characters.peek().and_then(|next| next.to_digit(10)).map(|digit| digit as usize);
        match (character, group) {
            ('$', Some(group)) if group < groups => {
                characters.next();
                if !text.is_empty() {
                    pieces.push(Piece::Text(std::mem::take(&mut text)));
                }
                pieces.push(Piece::Group(group));
            }
            ('\\', _) => text.extend(characters.next()),
            _ => text.push(character),
        }
    }

    if !text.is_empty() {
        pieces.push(Piece::Text(text));
    }
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUBJECT: &str = "CN=Duke,OU=JavaSoft,O=Sun Microsystems,C=US";

    #[test]
    fn the_first_rule_that_matches_gives_the_name() {
        for (rules, expected) in [
            ("", Some(SUBJECT)),
            ("DEFAULT", Some(SUBJECT)),
            ("RULE:^CN=(.*?),OU=.*$/$1/", Some("Duke")),
            ("RULE:^CN=(.*?),OU=.*$/$1/L , DEFAULT", Some("duke")),
            ("RULE:^CN=(.*?), *OU=(.*?),.*$/$1@$2/U", Some("DUKE@JAVASOFT")),
            ("RULE:CN=(.*?)/$1/", Some("Duke,OU=JavaSoft,O=Sun Microsystems,C=US")),
            ("RULE:^CN=x$/$1/,RULE:^.*C=(..)$/a\\/$1$7/L", Some("a/us$7")),
            ("RULE:^OU=(.*)$/$1/", None),
            ("RULE:Duke/$0/", None),
        ] {
            let name = Rules::parse(rules).map(|rules| rules.name(SUBJECT));
            assert_eq!(name, Ok(expected.map(str::to_owned)), "{rules}");
        }
    }

    #[test]
    fn malformed_rules_are_rejected() {
        for rules in [
            "default",
            "RULE:^CN=(.*?),OU=.*$/$1",
            "RULE:^CN=(.*?),OU=.*$",
            "RULE:^CN=(.*?),OU=.*$/$1/LU",
            "RULE:^CN=(.*?),OU=.*$/$1/X,DEFAULT",
            "RULE:^CN=(/$1/",
            "DEFAULT DEFAULT",
            "RULE:^CN=(?!x)(.*)$/$1/",
        ] {
            assert!(Rules::parse(rules).is_err(), "{rules}");
        }
    }
}
