//! Regular expression subscriptions, which are matched against whole topic names.
//!
//! The syntax is RE2's, as implemented by RE2/J, which Kafka uses. [`translate`] converts it to the
//! syntax of the `regex` crate, which also matches in linear time. Topic names are ASCII, so
//! character classes are restricted to ASCII. That keeps `\w` to a few bytes and `[\w.-]{1,249}`
//! small. Source: KIP-848, RE2's syntax page, and the behaviour of RE2/J 1.8.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_replication::Image;
use millrace_text::pattern::check_syntax;
use regex::Regex;

/// The maximum size of a compiled expression in bytes. It exists only during matching, but a client
/// must not be able to make the broker build a huge one.
const COMPILED_BYTES_MAX: usize = 1 << 20;

/// The maximum length of an expression in bytes, because it is parsed on the shard's thread in time
/// proportional to its length. Kafka accepts 32,767 bytes, the limit of a record key's string.
const EXPRESSION_BYTES_MAX: usize = 8 << 10;

/// A job that matches regular expressions against all topics. With thousands of both it would block
/// the shard for too long, so the coordinator's owner runs it in the background.
#[derive(Clone, Debug)]
pub struct RegexJob {
    pub(crate) expressions: BTreeSet<String>,
    pub(crate) image: Arc<Image>,
}

/// The topics that each regular expression matches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegexMatches {
    pub(crate) topics: BTreeMap<String, BTreeSet<String>>,
    /// The offset of the image whose topics were matched.
    pub(crate) image_offset: i64,
}

impl PartialEq for RegexJob {
    fn eq(&self, other: &Self) -> bool {
        self.expressions == other.expressions && self.image.offset() == other.image.offset()
    }
}

/// Matches each expression against all topics of the image.
pub fn resolve(requested: RegexJob) -> RegexMatches {
    let RegexJob { expressions, image } = requested;
    let matches = expressions.into_iter().map(|expression| {
        let topics = topics(&expression, &image);
        (expression, topics)
    });
    RegexMatches { topics: matches.collect_tree(), image_offset: image.offset() }
}

/// A compiled RE2 expression that matches whole names.
#[derive(Clone, Debug)]
pub struct Pattern(Regex);

impl Pattern {
    /// Compiles an expression, or returns `None` if it is invalid.
    pub fn new(expression: &str) -> Option<Self> {
        compile(expression).map(Self)
    }

    /// Whether the expression matches the whole name.
    pub fn matches(&self, name: &str) -> bool {
        self.0.is_match(name)
    }
}

/// Whether an expression compiles and is within the size limits.
pub fn is_valid(expression: &str) -> bool {
    expression.len() <= EXPRESSION_BYTES_MAX && compile(expression).is_some()
}

/// Returns the topics that an expression matches. An invalid expression matches none.
fn topics(expression: &str, image: &Image) -> BTreeSet<String> {
    let Some(regex) = compile(expression) else { return BTreeSet::new() };
    let names = image.topics().map(|topic| topic.name.as_ref());
    names.filter(|name| regex.is_match(name)).map(str::to_owned).collect_tree()
}

/// Compiles an expression, anchored so that it matches whole names only.
fn compile(expression: &str) -> Option<Regex> {
    let expression = translate(expression)?;
    // An invalid expression such as `a)|(b` would become valid in parentheses.
    check_syntax(&expression).ok()?;

    millrace_text::pattern::compile(&format!(r"\A(?:{expression})\z"), COMPILED_BYTES_MAX).ok()
}

/// The maximum repetition count that RE2 allows.
const REPEATS_MAX: u32 = 1_000;

/// The names of the POSIX character classes, which are written between `[:` and `:]`.
const NAMED_SETS: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct",
    "space", "upper", "word", "xdigit",
];

/// Translates an RE2 expression to the syntax of the `regex` crate, or returns `None` if RE2
/// rejects it. Errors that both reject may be left for that crate to find.
fn translate(expression: &str) -> Option<String> {
    let mut out = String::with_capacity(expression.len() * 2);
    let mut rest = expression;
    // RE2 rejects a repetition operator that directly follows another one.
    let mut follows_repetition = false;

    while let Some(next) = rest.chars().next() {
        let after_next = &rest[next.len_utf8()..];
        let operator_bytes = repetition_bytes(rest);
        rest = match next {
            '\\' => translate_escape(rest, &mut out)?,
            '[' => translate_set(after_next, &mut out)?,
            '(' => translate_group(after_next, &mut out)?,
            '.' => {
                push_set(&mut out, "[^\\n]");
                after_next
            }
            // In RE2, a brace that starts no repetition is a literal.
            '{' if operator_bytes == 0 => {
                out.push_str("\\{");
                after_next
            }
            _ => {
                let bytes = operator_bytes.max(next.len_utf8());
                out.push_str(&rest[..bytes]);
                &rest[bytes..]
            }
        };

        // A repetition operator was just copied to the end of `out`, where its counts are checked.
        let mut counts = out[out.len() - operator_bytes..].split(|c: char| !c.is_ascii_digit());
        let is_too_large =
            |count: &str| count.parse::<u32>().is_ok_and(|count| count > REPEATS_MAX);
        if operator_bytes > 0 && (follows_repetition || counts.any(is_too_large)) {
            return None;
        }
        follows_repetition = operator_bytes > 0;
    }
    Some(out)
}

/// Returns the length of the repetition operator at the start of `text`, including a lazy `?`, or 0
/// if there is none.
fn repetition_bytes(text: &str) -> usize {
    let bytes = match text.bytes().next() {
        Some(b'*' | b'+' | b'?') => 1,
        Some(b'{') if let Some(bytes) = counted_repetition_bytes(text) => bytes,
        Some(_) | None => return 0,
    };

    if text[bytes..].starts_with('?') { bytes + 1 } else { bytes }
}

/// Returns the length of the `{n}`, `{n,}` or `{n,m}` at the start of `text`, which starts with
/// `{`.
fn counted_repetition_bytes(text: &str) -> Option<usize> {
    let counts = &text[1..text.find('}')?];
    let (min, max) = counts.split_once(',').unwrap_or((counts, counts));

    let is_count =
        |count: &str| !count.is_empty() && count.bytes().all(|byte| byte.is_ascii_digit());
    if is_count(min) && (max.is_empty() || is_count(max)) { Some(counts.len() + 2) } else { None }
}

/// Writes a character class restricted to ASCII. `inner` is the text between its brackets.
fn push_set(out: &mut String, inner: &str) {
    out.push_str("[\\x00-\\x7F&&[");
    out.push_str(inner);
    out.push_str("]]");
}

/// Translates an escape sequence. Returns the remaining text, or `None` if it is invalid.
fn translate_escape<'t>(text: &'t str, out: &mut String) -> Option<&'t str> {
    if let Some(quoted) = text.strip_prefix("\\Q") {
        let (quoted, rest) = quoted.split_once("\\E").unwrap_or((quoted, ""));
        out.push_str(&regex::escape(quoted));
        return Some(rest);
    }

    if let Some((inner, rest)) = escaped_set(text) {
        push_set(out, &inner);
        return Some(rest);
    }

    if let Some(anchor) =
        ["\\A", "\\z", "\\b", "\\B"].iter().find(|anchor| text.starts_with(**anchor))
    {
        out.push_str(anchor);
        return Some(&text[anchor.len()..]);
    }

    let (character, rest) = character(text)?;
    out.push_str(&regex::escape(character.encode_utf8(&mut [0; 4])));
    Some(rest)
}

/// Parses a class escape such as `\d`, and returns it in the form used inside brackets. The
/// remaining text is returned too.
fn escaped_set(text: &str) -> Option<(String, &str)> {
    let letter = text.strip_prefix('\\')?.chars().next()?;
    let rest = &text[1 + letter.len_utf8()..];

    let inner = match letter.to_ascii_lowercase() {
        'd' => "0-9",
        's' => "\\t\\n\\x0C\\r ",
        'w' => "0-9A-Za-z_",
        'p' => {
            let (name, rest) = match rest.strip_prefix('{') {
                Some(name) => name.split_once('}')?,
                None => rest.split_at_checked(1)?,
            };
            // `\P{^…}` is a double negation.
            let (name, is_inverted) =
                name.strip_prefix('^').map_or((name, false), |name| (name, true));
            let letter = if is_inverted == (letter == 'p') { 'P' } else { 'p' };
            return Some((format!("\\{letter}{{{name}}}"), rest));
        }
        _ => return None,
    };

    let inverted = if letter.is_ascii_uppercase() { "^" } else { "" };
    Some((format!("[{inverted}{inner}]"), rest))
}

/// Parses one literal or escaped character, and returns it with the remaining text.
fn character(text: &str) -> Option<(char, &str)> {
    let number = |digits: &str, radix, rest| {
        let number = u32::from_str_radix(digits, radix).ok()?;
        Some((char::from_u32(number)?, rest))
    };

    let Some(escaped) = text.strip_prefix('\\') else {
        let next = text.chars().next()?;
        return Some((next, &text[next.len_utf8()..]));
    };

    let next = escaped.chars().next()?;
    let rest = &escaped[next.len_utf8()..];
    let character = match next {
        'a' => '\x07',
        'f' => '\x0C',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0B',
        'x' => {
            let braced = rest.strip_prefix('{').and_then(|digits| digits.split_once('}'));
            let (digits, rest) = braced.or_else(|| rest.split_at_checked(2))?;
            return number(digits, 16, rest);
        }
        '0'..='7' => {
            let is_octal = |byte: &u8| (b'0'..=b'7').contains(byte);
            let digits = escaped.bytes().take(3).take_while(is_octal).count();
            // A single nonzero digit would be a backreference, which RE2 does not support.
            let is_reference = digits == 1 && next != '0';
            let (digits, rest) = escaped.split_at(digits);
            return if is_reference { None } else { number(digits, 8, rest) };
        }
        _ if next.is_ascii_alphanumeric() => return None,
        _ => next,
    };
    Some((character, rest))
}

/// Translates a character class. `text` starts after the opening `[`.
fn translate_set<'t>(text: &'t str, out: &mut String) -> Option<&'t str> {
    let mut rest = text.strip_prefix('^').unwrap_or(text);
    let mut inner = String::from(if rest.len() < text.len() { "^" } else { "" });
    let mut is_first = true;

    // A `]` in the first position is a literal.
    while is_first || !rest.starts_with(']') {
        is_first = false;
        if let Some(name) = rest.strip_prefix("[:") {
            let bare = name.strip_prefix('^').unwrap_or(name);
            let (name, _) = bare.split_once(":]")?;
            if !NAMED_SETS.contains(&name) {
                return None;
            }
            let end = rest.len() - bare.len() + name.len() + ":]".len();
            inner.push_str(&rest[..end]);
            rest = &rest[end..];
        } else if let Some((escaped, after_escape)) = escaped_set(rest) {
            inner.push_str(&escaped);
            rest = after_escape;
        } else {
            // A single character is written as a range with equal ends.
            let (low, after_low) = character(rest)?;
            let (high, after_high) = match after_low.strip_prefix('-') {
                Some(range_end) if !range_end.starts_with(']') => character(range_end)?,
                Some(_) | None => (low, after_low),
            };
            rest = after_high;
            // Writing to a String cannot fail.
            let _ = write!(inner, "\\x{{{:X}}}-\\x{{{:X}}}", low as u32, high as u32);
        }
    }

    push_set(out, &inner);
    Some(&rest[1..])
}

/// Translates the opening of a group, including its flags or name. `text` starts after the `(`.
fn translate_group<'t>(text: &'t str, out: &mut String) -> Option<&'t str> {
    let end = match text.strip_prefix('?') {
        None => 0,
        Some(name) if name.starts_with(['P', '<']) => text.find('>')? + 1,
        Some(_) => text.find([':', ')'])? + 1,
    };

    let is_named = text[..end].ends_with('>');
    let flags = text[..end].trim_start_matches('?').trim_end_matches([':', ')']);
    // The `regex` crate accepts more flags than RE2 does.
    if !is_named && flags.contains(|flag| !"imsU-".contains(flag)) {
        return None;
    }

    out.push('(');
    out.push_str(&text[..end]);
    Some(&text[end..])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(expression: &str, name: &str) -> bool {
        compile(expression).is_some_and(|regex| regex.is_match(name))
    }

    #[test]
    fn whole_names_match_and_parts_do_not() {
        for (expression, name, expected) in [
            ("t", "t", true),
            ("t", "tt", false),
            ("t.*", "t-1", true),
            ("a|b", "b", true),
            ("a|b", "ab", false),
            ("(?i)ORDERS", "orders", true),
            ("[[:alpha:]]+-\\d{2}", "ab-12", true),
            ("\\Qa.b\\E.*", "a.bc", true),
            ("\\Qa.b\\E.*", "axbc", false),
            ("\\\\Q", "Q", false),
            ("^t$", "t", true),
            ("a??b{2}?[*+{3}]*?", "abb*+", true),
            ("(?P<n>a)(?:b)*(?i)C?", "abbc", true),
            ("", "t", false),
            ("[\\w.-]{1,60}", "app.orders-2_x", true),
            ("[\\w.-]{1,60}", "app orders", false),
            ("[^-]+-\\D\\W\\S", "a.b-c.d", true),
            ("[a&&b]+", "a&b", true),
            ("[[a]+", "[a", true),
            ("[a-c-]+[]x][^]x]", "b-]a", true),
            ("a{,3}", "a{,3}", true),
            ("\\_\\-\\x41\\102\\x{43}", "_-ABC", true),
            ("\\pL+\\PL[\\p{Lu}]\\p{^Lu}", "ab1Cd", true),
        ] {
            assert_eq!(matches(expression, name), expected, "{expression} and {name}");
        }
    }

    #[test]
    fn an_expression_of_many_kilobytes_is_refused() {
        assert!(is_valid(&"a".repeat(EXPRESSION_BYTES_MAX)));
        assert!(!is_valid(&"a".repeat(EXPRESSION_BYTES_MAX + 1)));
    }

    #[test]
    fn class_may_repeat_up_to_the_length_of_a_name() {
        for set in ["[\\w.-]", "\\w", "\\W", ".", "[^-]", "\\pL", "[^\\p{Greek}]", "[é-ü]", "\\S"]
        {
            assert!(is_valid(&format!("{set}{{1,249}}")), "{set}");
            assert!(is_valid(&format!("(?i){set}{{1000}}")), "{set}");
        }

        // This expression exceeds the limit on compiled size.
        assert!(!is_valid("((\\w{1000}){1000}){1000}"));
    }

    #[test]
    fn expressions_that_re2_rejects_are_invalid() {
        for invalid in [
            "(",
            "a)(b",
            "*a",
            "a**",
            "a+*",
            "a{2}*",
            "a???",
            "a{1001}",
            "a{1,1001}",
            "[z-a]",
            "\\",
            "(?=a)",
            "(a)\\1",
            "a{1001}{1001}{9}",
            "a{2,1}",
            "[a-\\d]",
            "[a--b]",
            "[a",
            "[]",
            "[[:letters:]]",
            "\\8",
            "\\Z",
            "\\h",
            "\\u0041",
            "(?x)a b",
            "(?i",
        ] {
            assert!(!is_valid(invalid), "{invalid}");
        }
    }
}
