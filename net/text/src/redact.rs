//! Removes secrets from settings and from free text.

use std::sync::LazyLock;

use regex::Regex;

/// The text that replaces a secret.
pub const HIDDEN: &str = "(hidden)";
/// Matches a part of a name whose value is secret.
const SECRET_NAME: &str = r"passw(?:or)?d|passphrase|secret|jaas|credential|(?:access|api|private|keystore)[._-]?key|user\.info";

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is a valid constant")
}

/// Whether the name of a setting shows that its value is secret.
pub fn is_secret(name: &str) -> bool {
    static NAME: LazyLock<Regex> =
        LazyLock::new(|| regex(&format!(r"(?i-u){SECRET_NAME}|token$|\.key$")));
    NAME.is_match(name)
}

/// Returns the value of a setting without secrets.
pub fn setting(name: &str, value: &str) -> String {
    if is_secret(name) { HIDDEN.to_owned() } else { text(value) }
}

/// Hides private keys, tokens, the credentials and queries of URLs, and values that follow a secret's name.
/// Such a value is hidden up to the end of its line, because it may contain spaces and quotes.
pub fn text(text: &str) -> String {
    static RULES: LazyLock<[Regex; 7]> = LazyLock::new(|| {
        // Each rule keeps its groups 1 and 2.
        [
            r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*-----|\z)",
            // This matches a full line of a PEM block, or a JSON Web Token.
            r"(?m)^[A-Za-z0-9+/]{64}\r?$|eyJ[[:word:]-]+\.[[:word:]-]+\.[[:word:]-]*",
            // An older broker quotes the value of a misspelled setting.
            r"( = ).*(: unknown setting)",
            // These two match the credentials and the query of a URL.
            r"(://)[^ \n]*(@)",
            r"(://[^ \n?]*\?)[^ \n]+",
            // These two match the value after a secret's name, the second with its continuation
            // lines.
            r#"((?i-u:bearer |(?:authorization|token)[\\"']* *[=:]|user_[!-<>-~]+ *=|--password )).*"#,
            &format!(r#"((?i-u:{SECRET_NAME})[[:word:].-]*[\\"']*[ \t]*[=:])(?:.*\\\r?\n)*.*"#),
        ]
        .map(regex)
    });

    let replacement = format!("${{1}}{HIDDEN}${{2}}");
    RULES
        .iter()
        .fold(text.to_owned(), |text, rule| rule.replace_all(&text, &replacement).into_owned())
}
