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

/// Returns the start of an unknown name from the command line, as far as it has the form of a name.
pub fn name(text: &str) -> &str {
    let is_foreign = |c: char| !c.is_ascii_lowercase() && !c.is_ascii_digit() && !"._-".contains(c);
    text.split(is_foreign).next().unwrap_or_default()
}

/// Whether the value of an ordinary setting holds a secret, because two lines were joined or a key was
/// pasted into the wrong one. `secret_names` are recognized even if their `=` was lost too.
pub fn holds_secret<'a>(value: &str, mut secret_names: impl Iterator<Item = &'a str>) -> bool {
    static SIGNS: LazyLock<Regex> = LazyLock::new(|| {
        regex(&format!(r"(?-u)PRIVATE KEY-----|LoginModule\s|\.(?:{SECRET_NAME})[\w.-]*\s*="))
    });

    // A path or a reference to a config provider may end in the name of a secret.
    let is_value = |rest: &str| !rest.trim().is_empty() && !rest.starts_with(['.', '/', ',', '}']);
    secret_names.any(|name| value.split(name).skip(1).any(is_value))
        || (value.contains(['=', ' ']) && SIGNS.is_match(value))
}

/// Hides private keys, tokens, the credentials and queries of URLs, and values that follow a secret's name.
/// Such a value is hidden up to the end of its line, because it may contain spaces and quotes.
pub fn text(text: &str) -> String {
    static RULES: LazyLock<[Regex; 8]> = LazyLock::new(|| {
        // Each rule keeps its groups 1 and 2.
        [
            r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*-----|\z)",
            // This matches a full line of a PEM block, or a JSON Web Token.
            r"(?m)^[A-Za-z0-9+/]{64}\r?$|eyJ[[:word:]-]+\.[[:word:]-]+\.[[:word:]-]*",
            // An older broker quotes the value of a misspelled setting.
            r"( = ).*(: unknown setting)",
            // It also takes each line of a pasted key for a name.
            r#"()[^ \n"]+( \(line [0-9]+ of the file\): unknown setting)"#,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_that_an_older_broker_has_logged_as_names_is_hidden() {
        let line = "WARN config: Zq4/xJ+7wKpV2n (line 5 of the file): unknown setting";
        assert_eq!(text(line), "WARN config: (hidden) (line 5 of the file): unknown setting");
    }
}
