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
//!
//! Kafka then calls `String.replaceAll`, which searches the subject again without anchors. A lazy
//! pattern may therefore replace only a part, and `.*` matches a second time at the end.

use millrace_text::pattern::{
    DEFAULT_COMPILED_BYTES_MAX, PatternError, compile_anchored, compile_unanchored,
};
use regex::Regex;

/// An ordered list of principal mapping rules.
#[derive(Clone, Debug)]
pub struct Rules(Vec<Rule>);

#[derive(Clone, Debug)]
enum Rule {
    Default,
    Replace { whole: Regex, part: Regex, replacement: Vec<Piece>, case: Case },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Literal(char),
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
    #[error("a $ in the replacement names no group of the pattern; write \\$ for the character")]
    UnknownGroup,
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
        let Self::Replace { whole, part, replacement, case } = self else {
            return Some(subject.to_owned());
        };

        if !whole.is_match(subject) {
            return None;
        }

        let name = replace_all(part, subject, replacement);
        Some(match case {
            Case::Kept => name,
            Case::Lower => name.to_lowercase(),
            Case::Upper => name.to_uppercase(),
        })
    }
}

/// Replaces every match. Unlike in `Regex::replace_all`, an empty match may directly follow another.
fn replace_all(pattern: &Regex, subject: &str, replacement: &[Piece]) -> String {
    let mut name = String::new();
    let mut copied = 0;
    let mut from = 0;
    while let Some(groups) = pattern.captures_at(subject, from) {
        let found = groups.get_match();
        name.push_str(&subject[copied..found.start()]);
        for piece in replacement {
            match *piece {
                Piece::Literal(character) => name.push(character),
                Piece::Group(group) => name.extend(groups.get(group).map(|text| text.as_str())),
            }
        }

        copied = found.end();
        from = found.end();
        if found.is_empty() {
            let Some(next) = subject[from..].chars().next() else { break };
            from += next.len_utf8();
        }
    }
    name + &subject[copied..]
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

    let whole = compile_anchored(pattern, DEFAULT_COMPILED_BYTES_MAX)
        .map_err(SyntaxError::InvalidPattern)?;
    let part = compile_unanchored(pattern, DEFAULT_COMPILED_BYTES_MAX)
        .map_err(SyntaxError::InvalidPattern)?;
    let replacement = parse_replacement(replacement, &part).ok_or(SyntaxError::UnknownGroup)?;
    Ok((Rule::Replace { whole, part, replacement, case }, rest))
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

/// Parses a replacement, or returns `None` if Kafka would fail to apply it.
fn parse_replacement(replacement: &str, pattern: &Regex) -> Option<Vec<Piece>> {
    // Kafka takes one number without a group literally, provided that the pattern has groups.
    let mut allows_literal = pattern.captures_len() > 1;
    let mut pieces = Vec::new();
    let mut characters = replacement.chars();
    while let Some(character) = characters.next() {
        let rest = characters.as_str();
        pieces.push(match character {
            '\\' => Piece::Literal(characters.next()?),
            '$' if let Some((group, rest)) = parse_reference(rest, pattern) => {
                characters = rest.chars();
                Piece::Group(group)
            }
            '$' if allows_literal && rest.starts_with(|next: char| next.is_ascii_digit()) => {
                allows_literal = false;
                Piece::Literal('$')
            }
            '$' => return None,
            _ => Piece::Literal(character),
        });
    }
    Some(pieces)
}

/// Parses the `{name}` or the number after a `$`, and returns the group with the remaining text.
/// A number has as many digits as still name a group.
fn parse_reference<'t>(text: &'t str, pattern: &Regex) -> Option<(usize, &'t str)> {
    if let Some(braced) = text.strip_prefix('{') {
        let (name, rest) = braced.split_once('}')?;
        return Some((pattern.capture_names().position(|other| other == Some(name))?, rest));
    }

    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    (1..=digits).rev().find_map(|length| {
        let group: usize = text[..length].parse().ok()?;
        (group < pattern.captures_len()).then_some((group, &text[length..]))
    })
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
            ("RULE:^CN=(x)$/$1/,RULE:^.*C=(..)$/a\\/$1$7/L", Some("a/us$7")),
            ("RULE:^OU=(.*)$/$1/", None),
            ("RULE:Duke/$0/", None),
        ] {
            let name = Rules::parse(rules).map(|rules| rules.name(SUBJECT));
            assert_eq!(name, Ok(expected.map(str::to_owned)), "{rules}");
        }
    }

    /// The expected names are those of Kafka 4.4.
    #[test]
    fn replacements_give_the_names_that_kafka_gives() {
        for (rule, expected) in [
            ("RULE:^CN=(?<name>[^,]+),.*$/${name}/", "Duke"),
            (r"RULE:^CN=([\w-.]+),.*$/$1_user/", "Duke_user"),
            (r"RULE:^CN=(\p{Alnum}+),.*$/$12\$1/", "Duke2$1"),
            ("RULE:(.)(.)(.)(.)(.)(.)(.)(.)(.)(.).*/$10$1/", "UC"),
            ("RULE:^CN=(x)?(D).*/$1$2/", "D"),
            ("RULE:.*/user/", "useruser"),
            ("RULE:CN=(.*?),.*?/$1@/", "Duke@OU=JavaSoft,O=Sun Microsystems,C=US"),
        ] {
            let name = Rules::parse(rule).map(|rules| rules.name(SUBJECT));
            assert_eq!(name, Ok(Some(expected.to_owned())), "{rule}");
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
            "RULE:^CN=(?<name>.*)$/${other}/",
            "RULE:^CN=(?<name>.*)$/$name/",
            "RULE:^CN=.*$/$1/",
            "RULE:^CN=(.*)$/$1$/",
            "RULE:^CN=(.*)$/$2$3/",
        ] {
            assert!(Rules::parse(rules).is_err(), "{rules}");
        }
    }
}
