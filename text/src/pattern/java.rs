//! Translates Java's regular expressions to the syntax of the `regex` crate.
//!
//! The two look alike, but a pattern cannot be passed through. In Java, `\w`, `\p{Alpha}` and `(?i)`
//! know only ASCII, `a*+` is possessive, `\<` is a literal and `[\w-.]` is valid. The translation
//! therefore spells out every character and class, and refuses each construct that it does not know.
//!
//! Two differences remain. `$` matches only at the very end, and not also before a final line break.
//! A group inside a repetition never keeps the text of an abandoned attempt, as it can in Java.
//!
//! Source: the documentation of `java.util.regex.Pattern`, and the behavior of Java 25.

use super::PatternError;

/// The limit for nested groups and classes, which bounds the recursion.
const DEPTH_MAX: u32 = 50;

/// The names that `\p` takes besides Unicode's categories, with their members.
const ASCII_CLASSES: [(&str, &str); 13] = [
    ("ASCII", "[:ascii:]"),
    ("Alnum", "[:alnum:]"),
    ("Alpha", "[:alpha:]"),
    ("Blank", "[:blank:]"),
    ("Cntrl", "[:cntrl:]"),
    ("Digit", "[:digit:]"),
    ("Graph", "[:graph:]"),
    ("Lower", "[:lower:]"),
    ("Print", "[:print:]"),
    ("Punct", "[:punct:]"),
    ("Space", "[:space:]"),
    ("Upper", "[:upper:]"),
    ("XDigit", "[:xdigit:]"),
];

/// Returns a pattern of the `regex` crate with the same matches and groups.
pub(super) fn translate(pattern: &str) -> Result<String, PatternError> {
    let pattern = without_quotes(pattern);
    let mut translator =
        Translator { rest: &pattern, out: String::new(), flags: Flags::default(), depth: 0 };

    translator.alternatives()?;
    if translator.rest.is_empty() { Ok(translator.out) } else { Err(error("unopened group")) }
}

fn error(reason: &str) -> PatternError {
    PatternError(reason.to_owned())
}

fn unsupported(construct: &str) -> PatternError {
    PatternError(format!("{construct} is not supported"))
}

/// Escapes a character in a way that both syntaxes read, inside and outside of classes.
fn escaped(character: char) -> String {
    format!(r"\x{{{:X}}}", u32::from(character))
}

/// Replaces each `\Q…\E` with its escaped characters, as Java does before it parses.
fn without_quotes(pattern: &str) -> String {
    let mut out = String::new();
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        if character == '\\'
            && let Some(text) = characters.as_str().strip_prefix('Q')
        {
            let (quoted, rest) = text.split_once(r"\E").unwrap_or((text, ""));
            out.extend(quoted.chars().map(escaped));
            characters = rest.chars();
            continue;
        }

        out.push(character);
        if character == '\\' {
            out.extend(characters.next());
        }
    }
    out
}

#[derive(Clone, Copy, Default)]
struct Flags {
    /// `(?i)`.
    ignores_case: bool,
    /// `(?s)`.
    dot_matches_all: bool,
}

struct Translator<'a> {
    /// The part of the pattern that is not translated yet.
    rest: &'a str,
    out: String,
    flags: Flags,
    depth: u32,
}

impl<'a> Translator<'a> {
    /// Skips `prefix` if it comes next.
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest;
        true
    }

    fn take(&mut self) -> Result<char, PatternError> {
        let mut characters = self.rest.chars();
        let next = characters.next().ok_or_else(|| error("it ends in a class or an escape"))?;
        self.rest = characters.as_str();
        Ok(next)
    }

    /// Returns the text before `end`, and skips both.
    fn take_until(&mut self, end: char) -> Result<&'a str, PatternError> {
        let missing = || PatternError(format!("a {end} is missing"));
        let (text, rest) = self.rest.split_once(end).ok_or_else(missing)?;
        self.rest = rest;
        Ok(text)
    }

    fn descend(&mut self) -> Result<(), PatternError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX { Err(error("it is nested too deeply")) } else { Ok(()) }
    }

    /// Translates up to a `)` or the end. Returns whether that part can match the empty text.
    fn alternatives(&mut self) -> Result<bool, PatternError> {
        let mut is_any_optional = false;
        let mut is_current_optional = true;
        while !self.rest.is_empty() && !self.rest.starts_with(')') {
            if self.eat("|") {
                self.out.push('|');
                is_any_optional |= is_current_optional;
                is_current_optional = true;
            } else if let Some(is_optional) = self.atom()? {
                is_current_optional &= self.repetition(is_optional)?;
            }
        }
        Ok(is_any_optional || is_current_optional)
    }

    /// Translates one operand of a repetition, and returns whether it can match the empty text.
    /// Flags such as `(?i)` are no operand, and give `None`.
    fn atom(&mut self) -> Result<Option<bool>, PatternError> {
        const ANCHORS: [(&str, &str); 7] = [
            ("^", r"\A"),
            (r"\A", r"\A"),
            ("$", r"\z"),
            (r"\Z", r"\z"),
            (r"\z", r"\z"),
            (r"\b", r"(?-u:\b)"),
            (r"\B", r"(?-u:\B)"),
        ];
        if let Some((_, anchor)) = ANCHORS.iter().find(|(java, _)| self.eat(java)) {
            self.out.push_str(anchor);
            return Ok(Some(true));
        }
        if self.eat("(") {
            return self.group();
        }
        if self.rest.starts_with(['*', '+', '?', '{']) {
            return Err(error("a repetition has nothing to repeat"));
        }

        let class = if self.eat("[") {
            self.class()?
        } else if self.eat(".") {
            let line = r"[^\n\r\x{85}\x{2028}\x{2029}]";
            String::from(if self.flags.dot_matches_all { "(?s:.)" } else { line })
        } else if let Some(class) = self.named_class()? {
            class
        } else {
            let character = self.character()?;
            self.range(character, character)
        };
        self.out.push_str(&class);
        Ok(Some(false))
    }

    /// Translates the repetition that follows an operand, if any. Returns whether the two together
    /// can match the empty text.
    fn repetition(&mut self, is_operand_optional: bool) -> Result<bool, PatternError> {
        let counts = match self.rest.chars().next() {
            Some('?') => "0,1",
            Some('*') => "0,",
            Some('+') => "1,",
            Some('{') => "",
            Some(_) | None => return Ok(is_operand_optional),
        };
        let counts = if self.take()? == '{' { self.take_until('}')? } else { counts };

        let (min, max) = counts.split_once(',').unwrap_or((counts, counts));
        if min.is_empty() || !min.bytes().chain(max.bytes()).all(|byte| byte.is_ascii_digit()) {
            return Err(error("a repetition is not {n}, {n,} or {n,m}"));
        }
        // The `regex` crate would drop the operand with its groups.
        if !max.is_empty() && max.bytes().all(|digit| digit == b'0') {
            return Err(unsupported("a repetition of zero times"));
        }
        // The two engines end such a loop at different points, and then capture different texts.
        if is_operand_optional && max != "1" {
            return Err(unsupported("repeating a group that can be empty"));
        }
        if self.eat("+") {
            return Err(unsupported("a possessive repetition"));
        }

        let lazy = if self.eat("?") { "?" } else { "" };
        self.out.extend(["{", counts, "}", lazy]);
        Ok(is_operand_optional || min.bytes().all(|digit| digit == b'0'))
    }

    /// Translates what follows a `(`. The result is that of [`Self::atom`].
    fn group(&mut self) -> Result<Option<bool>, PatternError> {
        if ["?=", "?!", "?<=", "?<!"].iter().any(|prefix| self.eat(prefix)) {
            return Err(unsupported("a lookahead or lookbehind"));
        }
        if self.eat("?>") {
            return Err(unsupported("an atomic group"));
        }

        let outer_flags = self.flags;
        if self.eat("?<") {
            let name = self.take_until('>')?;
            if !name.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
                return Err(error("a group's name must be alphanumeric"));
            }
            self.out.extend(["(?<", name, ">"]);
        } else if self.eat("?") {
            self.read_flags()?;
            // These flags last until the end of the enclosing group.
            if self.take()? == ')' {
                return Ok(None);
            }
            self.out.push_str("(?:");
        } else {
            self.out.push('(');
        }

        self.descend()?;
        let is_optional = self.alternatives()?;
        if !self.eat(")") {
            return Err(error("unclosed group"));
        }
        self.out.push(')');
        self.depth -= 1;
        self.flags = outer_flags;
        Ok(Some(is_optional))
    }

    /// Applies the flags before the next `:` or `)`.
    fn read_flags(&mut self) -> Result<(), PatternError> {
        let mut is_on = true;
        while !self.rest.starts_with([':', ')']) {
            match self.take().map_err(|_| error("unclosed group"))? {
                '-' if is_on => is_on = false,
                'i' => self.flags.ignores_case = is_on,
                's' => self.flags.dot_matches_all = is_on,
                flag => return Err(unsupported(&format!("the flag (?{flag})"))),
            }
        }
        Ok(())
    }

    /// Returns the translation of the class that follows a `[`.
    fn class(&mut self) -> Result<String, PatternError> {
        self.descend()?;
        let mut class = String::from(if self.eat("^") { "[^" } else { "[" });

        // A `]` in the first position is a literal.
        let mut is_first = true;
        while is_first || !self.eat("]") {
            if self.eat("&&") {
                let operand = if !is_first && self.eat("[") { Some(self.class()?) } else { None };
                let (Some(operand), true) = (operand, self.rest.starts_with(']')) else {
                    return Err(unsupported("&& other than in [a&&[b]]"));
                };
                class.push_str("&&");
                class.push_str(&operand);
            } else {
                class.push_str(&self.class_member()?);
            }
            is_first = false;
        }

        self.depth -= 1;
        Ok(class + "]")
    }

    fn class_member(&mut self) -> Result<String, PatternError> {
        // Java reads `[:alpha:]` as a list of characters, which is never what its author meant.
        if self.rest.starts_with("[:") {
            return Err(error(r"Java has no classes such as [:alpha:]; write \p{Alpha}"));
        }
        if self.eat("[") {
            return self.class();
        }
        if let Some(class) = self.named_class()? {
            return Ok(class);
        }

        let low = self.character()?;
        let is_range = !self.rest.starts_with("-]") && !self.rest.starts_with("-[");
        let high = if is_range && self.eat("-") { self.character()? } else { low };
        if high < low {
            return Err(error("a range of characters ends before its start"));
        }
        Ok(self.range(low, high))
    }

    /// Returns a class with a range of characters. With `(?i)`, it has both cases of those in A to Z.
    fn range(&self, low: char, high: char) -> String {
        let alphabet = ('A'..='Z').chain('a'..='z');
        let folded = alphabet.filter(|character| {
            let cases = [character.to_ascii_lowercase(), character.to_ascii_uppercase()];
            self.flags.ignores_case && cases.iter().any(|case| (low..=high).contains(case))
        });
        format!("[{}-{}{}]", escaped(low), escaped(high), folded.collect::<String>())
    }

    /// Returns the translation of an escape such as `\d` or `\p{L}`, if one comes next.
    fn named_class(&mut self) -> Result<Option<String>, PatternError> {
        let mut characters = self.rest.chars();
        let (Some('\\'), Some(escape)) = (characters.next(), characters.next()) else {
            return Ok(None);
        };
        if !"dDhHsSwWpP".contains(escape) {
            return Ok(None);
        }

        self.rest = characters.as_str();
        let members = match escape.to_ascii_lowercase() {
            'd' => "[:digit:]".to_owned(),
            'h' => r"\t\x{180E}\p{Zs}".to_owned(),
            's' => "[:space:]".to_owned(),
            'w' => "[:word:]".to_owned(),
            _ => self.property()?,
        };
        let negation = if escape.is_ascii_uppercase() { "^" } else { "" };
        Ok(Some(format!("[{negation}{members}]")))
    }

    /// Returns the members of the class whose name follows a `\p`.
    fn property(&mut self) -> Result<String, PatternError> {
        let name =
            if self.eat("{") { self.take_until('}')?.to_owned() } else { self.take()?.to_string() };
        let name = match name.as_str() {
            "Lower" | "Upper" if self.flags.ignores_case => "Alpha",
            "Ll" | "Lu" | "Lt" if self.flags.ignores_case => return Ok(r"\p{gc=LC}".to_owned()),
            name => name,
        };

        if let Some((_, members)) = ASCII_CLASSES.iter().find(|(known, _)| *known == name) {
            return Ok((*members).to_owned());
        }
        match name.as_bytes() {
            [b'A'..=b'Z'] | [b'A'..=b'Z', b'a'..=b'z'] => Ok(format!(r"\p{{gc={name}}}")),
            _ => Err(unsupported(&format!(r"the class \p{{{name}}}"))),
        }
    }

    /// Reads one literal or escaped character.
    fn character(&mut self) -> Result<char, PatternError> {
        if !self.eat("\\") {
            return self.take();
        }

        let digits = match self.take()? {
            'a' => "7",
            'e' => "1B",
            'f' => "C",
            'n' => "A",
            'r' => "D",
            't' => "9",
            'x' if self.eat("{") => self.take_until('}')?,
            escape @ ('x' | 'u') => {
                let count = if escape == 'x' { 2 } else { 4 };
                let (digits, rest) = self.rest.split_at_checked(count).unwrap_or_default();
                self.rest = rest;
                digits
            }
            '1'..='9' | 'k' => return Err(unsupported("a backreference")),
            other if other.is_ascii_alphanumeric() => {
                return Err(unsupported(&format!(r"the escape \{other} in this place")));
            }
            other => return Ok(other),
        };

        // Rust accepts a sign, and Java does not.
        let code =
            if digits.starts_with('+') { None } else { u32::from_str_radix(digits, 16).ok() };
        code.and_then(char::from_u32).ok_or_else(|| error("a hexadecimal escape is no character"))
    }
}

#[cfg(test)]
mod tests {
    use crate::pattern::{DEFAULT_COMPILED_BYTES_MAX, compile_anchored};

    /// The expected values are those of Java 25.
    #[test]
    fn patterns_match_what_they_match_in_java() {
        for (pattern, matching, other) in [
            (r"\w+", "a_1", "é"),
            (r"\d", "1", "٣"),
            (r"\s\h", "\x0B\u{A0}", "\u{A0}\u{A0}"),
            (r"\p{Alpha}\P{Alnum}", "aé", "é-"),
            (r"\p{Lu}\pL", "Éé", "éé"),
            (r"a\b.", "aé", "ab"),
            ("(?i)ké", "Ké", "KÉ"),
            ("(?i)k", "K", "\u{212A}"),
            ("(?i)[^a-c]", "d", "B"),
            (r"(?i)\p{Lower}", "A", "1"),
            ("(a(?i)b|c)d", "Cd", "CD"),
            (".", "é", "\r"),
            ("(?s:.).", "\na", "\n\n"),
            (r"[\w-.]+", "a-.", "/"),
            ("[a-z0-9-_.]+", "a-_", "A"),
            ("[+--~~]+", ",~", "."),
            ("[]a[x-z]]+", "]ay", "["),
            ("[a-z&&[^b]]", "a", "b"),
            (r"\<a\>\ \,\é}]", "<a> ,é}]", "a ,é}]"),
            (r"\Qa.\E+\\Q", r"a..\Q", r"ab\Q"),
            (r"\x41\u00e9\x{1F600}\t", "Aé😀\t", "A"),
            ("(a*)?b{2,}?", "bbb", "ab"),
        ] {
            let regex = compile_anchored(pattern, DEFAULT_COMPILED_BYTES_MAX).expect(pattern);

            assert!(regex.is_match(matching), "{pattern} does not match {matching}");
            assert!(!regex.is_match(other), "{pattern} matches {other}");
        }
    }

    #[test]
    fn other_patterns_are_refused_with_the_reason() {
        for (pattern, reason) in [
            ("a*+a", "possessive"),
            ("(?!a).", "lookahead"),
            ("(?>a)", "atomic"),
            (r"(a)\1", "backreference"),
            ("(a*)+", "can be empty"),
            ("(a){0}", "zero times"),
            ("(?U)a+", "the flag (?U)"),
            (r"\p{InGreek}", r"\p{InGreek}"),
            (r"\R", r"the escape \R"),
            ("[[:alpha:]]", r"\p{Alpha}"),
            ("[a&&b]", "&&"),
            ("[b-a]", "range"),
            ("a{2}{3}", "nothing to repeat"),
            ("a{,3}", "{n,m}"),
            ("(?<a_b>a)", "name"),
            (r"\uD83D", "hexadecimal"),
            ("[a", "ends in a class"),
            ("(a", "unclosed group"),
            (&"(".repeat(100_000), "nested"),
            (&"[".repeat(100_000), "nested"),
        ] {
            let error = compile_anchored(pattern, DEFAULT_COMPILED_BYTES_MAX).unwrap_err();

            assert!(error.to_string().contains(reason), "{pattern}: {error}");
        }
    }
}
