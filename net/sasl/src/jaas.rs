//! Parses JAAS configuration strings, `CLASS FLAG key=value ... ;`, which configure Java login
//! modules.
//!
//! Parsing follows Kafka, which uses Java's tokenizer. A value is a word, or a string in single or
//! double quotes with escapes such as `\n` and `\"`. `//` and `/* */` are comments, and line breaks
//! are whitespace. An unquoted value must start with an alphabetic character, so `password=5` must
//! be written `password="5"`.
//!
//! A JAAS file holds such entries in named sections: `NAME { ENTRY ... };`.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

use crate::Secret;

/// A login module and its options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The Java class.
    pub module: String,
    /// The module's options, in the order written.
    pub options: Vec<(String, Secret)>,
}

impl Entry {
    /// Returns the value of an option. If it is repeated, the last value applies.
    pub fn option(&self, name: &str) -> Option<&Secret> {
        self.options.iter().rev().find(|(key, _)| key == name).map(|(_, value)| value)
    }
}

/// A JAAS syntax error. Messages never quote the input, because a misplaced quote can turn any
/// token into part of a password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JaasError {
    /// The input has no entries.
    Empty,
    /// The module's class is missing.
    Module,
    /// The class is not followed by one of the four control flags.
    Flag,
    /// The text ends before the `;` of an entry.
    Unterminated,
    /// The option with this one-based index has no `=`.
    Key(usize),
    /// The option with this one-based index has a value that is neither a word nor quoted.
    Value(usize),
    /// The section with this one-based index is not `NAME { ... };`, or repeats a name.
    Section(usize),
}

impl std::fmt::Display for JaasError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Empty => f.write_str("it is empty"),
            Self::Module => f.write_str("it must begin with the class of a login module"),
            Self::Flag => f.write_str(
                "the class must be followed by required, requisite, sufficient or optional",
            ),
            Self::Unterminated => f.write_str("it must end with ;"),
            Self::Section(number) => {
                write!(f, "section {number} must have the form NAME {{ ... }}; and a unique name")
            }
            Self::Key(number) => write!(f, "option {number} is not key=value"),
            Self::Value(number) => {
                write!(
                    f,
                    "the value of option {number} must be quoted or begin with an alphabetic \
                     character"
                )
            }
        }
    }
}

impl std::error::Error for JaasError {}

/// Parses a JAAS string, which must have at least one entry.
pub fn parse(text: &str) -> Result<Vec<Entry>, JaasError> {
    let mut tokens = Tokens { chars: text.chars().peekable() };
    let mut entries = Vec::new();
    while let Some(token) = tokens.next() {
        let Token::Word(module) = token else { return Err(JaasError::Module) };
        entries.push(Entry { module, options: options(&mut tokens)? });
    }
    if entries.is_empty() { Err(JaasError::Empty) } else { Ok(entries) }
}

/// Reads the sections of a JAAS file, by name.
pub fn parse_file(text: &str) -> Result<BTreeMap<String, Vec<Entry>>, JaasError> {
    let mut tokens = Tokens { chars: text.chars().peekable() };
    let mut sections = BTreeMap::new();
    while let Some(token) = tokens.next() {
        let malformed = JaasError::Section(sections.len() + 1);
        let (Token::Word(name) | Token::Quoted(name)) = token else { return Err(malformed) };
        if tokens.next() != Some(Token::Symbol('{')) {
            return Err(malformed);
        }

        let mut entries = Vec::new();
        loop {
            match tokens.next() {
                Some(Token::Symbol('}')) => break,
                Some(Token::Word(module) | Token::Quoted(module)) => {
                    entries.push(Entry { module, options: options(&mut tokens)? });
                }
                Some(Token::Symbol(_)) | None => return Err(malformed),
            }
        }

        if tokens.next() != Some(Token::Symbol(';')) || sections.insert(name, entries).is_some() {
            return Err(malformed);
        }
    }
    Ok(sections)
}

/// Parses an entry's control flag, options and closing semicolon.
fn options(tokens: &mut Tokens<'_>) -> Result<Vec<(String, Secret)>, JaasError> {
    const FLAGS: [&str; 4] = ["required", "requisite", "sufficient", "optional"];
    match tokens.next() {
        Some(Token::Word(flag)) if FLAGS.iter().any(|name| flag.eq_ignore_ascii_case(name)) => {}
        Some(_) => return Err(JaasError::Flag),
        None => return Err(JaasError::Unterminated),
    }

    let mut options = Vec::new();
    loop {
        let number = options.len() + 1;
        let key = match tokens.next() {
            Some(Token::Symbol(';')) => return Ok(options),
            Some(Token::Word(key) | Token::Quoted(key)) => key,
            Some(Token::Symbol(_)) => return Err(JaasError::Key(number)),
            None => return Err(JaasError::Unterminated),
        };

        if tokens.next() != Some(Token::Symbol('=')) {
            return Err(JaasError::Key(number));
        }
        match tokens.next() {
            Some(Token::Word(value) | Token::Quoted(value)) => {
                options.push((key, Secret::new(value)));
            }
            Some(Token::Symbol(_)) | None => return Err(JaasError::Value(number)),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    Quoted(String),
    Symbol(char),
}

/// Java's `StreamTokenizer`, as Kafka sets it up.
struct Tokens<'a> {
    chars: Peekable<Chars<'a>>,
}

impl Tokens<'_> {
    fn next(&mut self) -> Option<Token> {
        loop {
            let character = self.chars.next()?;
            match character {
                _ if character <= ' ' => {}
                '/' => self.skip_comment(),
                '"' | '\'' => return Some(Token::Quoted(self.quoted(character))),
                _ if starts_word(character) => {
                    let mut word = character.to_string();
                    while let Some(character) =
                        self.chars.next_if(|character| is_word_character(*character))
                    {
                        word.push(character);
                    }
                    return Some(Token::Word(word));
                }
                _ => return Some(Token::Symbol(character)),
            }
        }
    }

    /// Skips a comment. In Java's tokenizer, a single slash also starts one.
    fn skip_comment(&mut self) {
        if self.chars.next_if_eq(&'*').is_none() {
            while self.chars.next().is_some_and(|character| character != '\n') {}
            return;
        }

        let mut previous = ' ';
        for character in self.chars.by_ref() {
            if (previous, character) == ('*', '/') {
                return;
            }
            previous = character;
        }
    }

    /// Reads a string up to the closing quote or the end of the line.
    fn quoted(&mut self, quote: char) -> String {
        let mut text = String::new();
        while let Some(character) = self.chars.next_if(|character| !"\r\n".contains(*character)) {
            match character {
                _ if character == quote => break,
                '\\' => text.extend(self.escaped()),
                _ => text.push(character),
            }
        }
        text
    }

    /// Reads the rest of an escape sequence after its backslash.
    fn escaped(&mut self) -> Option<char> {
        let character = self.chars.next()?;
        Some(match character {
            'a' => '\u{7}',
            'b' => '\u{8}',
            'f' => '\u{c}',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\u{b}',
            '0'..='7' => {
                // An octal escape has at most three digits and a maximum of \377.
                let digits_max = if character <= '3' { 3 } else { 2 };
                let mut code = character.to_digit(8)?;
                for _ in 1..digits_max {
                    let Some(digit) = self.chars.next_if(|next| next.is_digit(8)) else { break };
                    code = code * 8 + digit.to_digit(8)?;
                }
                char::from_u32(code)?
            }
            _ => character,
        })
    }
}

fn starts_word(character: char) -> bool {
    is_word_character(character) && !character.is_ascii_digit() && !"-.".contains(character)
}

fn is_word_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._$-".contains(character) || character >= '\u{a0}'
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PLAIN: &str = "org.apache.kafka.common.security.plain.PlainLoginModule";

    fn option(text: &str, name: &str) -> Option<String> {
        let entry = parse(&format!("{PLAIN} required {text};")).ok()?.remove(0);
        entry.option(name).map(|value| value.reveal().to_owned())
    }

    #[test]
    fn options_support_quotes_escapes_and_comments() {
        for (text, value) in [
            (r#"user_a="secret""#, "secret"),
            ("user_a='sec\"ret'", "sec\"ret"),
            (r#"user_a="a;b\"c""#, "a;b\"c"),
            (r#"user_a="tab\tline\nbackslash\\octal\101""#, "tab\tline\nbackslash\\octalA"),
            ("user_a=word.of-all_kinds$9", "word.of-all_kinds$9"),
            ("username=\"x\"\n  user_a=\"one\" // why\n", "one"),
            ("/* user_a=\"no\" */ user_a = \"yes\"", "yes"),
            ("\"user_a\"=\"quoted key\"", "quoted key"),
            ("user_a=\"\"", ""),
            ("user_a=\"ä€\"", "ä€"),
            ("user_a=first user_a=last", "last"),
        ] {
            assert_eq!(option(text, "user_a").as_deref(), Some(value), "{text}");
        }
    }

    #[test]
    fn several_modules_are_parsed_in_order() {
        let text = format!("{PLAIN} REQUIRED a=b;\n x.ScramLoginModule optional;");
        let modules: Vec<_> = parse(&text).unwrap().into_iter().map(|entry| entry.module).collect();
        assert_eq!(modules, [PLAIN, "x.ScramLoginModule"]);
    }

    #[test]
    fn syntax_errors_do_not_quote_the_input() {
        for (text, error) in [
            ("", JaasError::Empty),
            (" // nothing", JaasError::Empty),
            ("x.Y", JaasError::Unterminated),
            ("x.Y maybe a=b;", JaasError::Flag),
            ("x.Y required a=b", JaasError::Unterminated),
            ("x.Y required a=5;", JaasError::Value(1)),
            ("x.Y required a=;", JaasError::Value(1)),
            ("x.Y required a;", JaasError::Key(1)),
            ("x.Y required a=hunter2@host;", JaasError::Key(2)),
            ("x.Y required a=hunter2/3;", JaasError::Unterminated),
            ("x.Y required a=\"b\"hunter2\";", JaasError::Key(2)),
            ("\"x.Y\" required;", JaasError::Module),
        ] {
            let actual = parse(text).unwrap_err();
            assert_eq!(actual, error, "{text}");
            assert!(!actual.to_string().contains("hunter2"), "{actual}");
        }
    }

    #[test]
    fn a_file_has_named_sections() {
        let text = "// users\nKafkaServer {\n a.B required x=\"};\";\n c.D optional;\n};\nin.KafkaServer{};";
        let sections = parse_file(text).unwrap();
        assert_eq!(sections["KafkaServer"], parse("a.B required x=\"};\"; c.D optional;").unwrap());
        assert!(sections["in.KafkaServer"].is_empty());

        for (text, error) in [
            ("A { a.B required; }", JaasError::Section(1)),
            ("A { a.B required;", JaasError::Section(1)),
            ("a.B required;", JaasError::Section(1)),
            ("A {}; A {};", JaasError::Section(2)),
            ("A { a.B required x=y };", JaasError::Key(2)),
        ] {
            assert_eq!(parse_file(text), Err(error), "{text}");
        }
    }

    /// Covers CVE-2026-33558, in which debug output contained passwords.
    #[test]
    fn a_secret_is_not_printed() {
        let entries = parse("x.Y required a=hunter2;").unwrap();
        assert!(!format!("{entries:?}").contains("hunter2"));
    }

    proptest! {
        #[test]
        fn any_password_survives_quotes(password in "[^\\r\\n\\\\\"]*") {
            let text = format!("x.Y required a=\"{password}\";");
            let entry = parse(&text).unwrap().remove(0);
            prop_assert_eq!(entry.option("a").unwrap().reveal(), password);
        }

        #[test]
        fn parsing_never_panics(text in ".*") {
            let _ = (parse(&text), parse_file(&text));
        }
    }
}
