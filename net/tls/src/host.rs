//! Host name verification by Java's rules, which accept more than those of rustls.

use crate::certificate::Certificate;

/// Whether the certificate is valid for a DNS name. The CN counts only if the certificate has no
/// DNS alternative name (RFC 2818, section 3.1).
pub(crate) fn covers_dns_name(certificate: &Certificate, host: &str) -> bool {
    let names = certificate.alternative_names.iter().filter_map(|name| name.strip_prefix("DNS:"));
    let mut names = names.peekable();
    if names.peek().is_some() {
        return names.any(|pattern| matches(pattern, host));
    }
    certificate.common_name.as_deref().is_some_and(|pattern| matches(pattern, host))
}

/// Compares label by label. A `*` matches within one label, and never in the last one.
fn matches(pattern: &str, host: &str) -> bool {
    let normalize = |name: &str| name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    let pattern = normalize(pattern);
    let host = normalize(host);
    let mut patterns = pattern.rsplit('.');
    let mut labels = host.rsplit('.');

    let label_matches = |(pattern, label): (&str, &str)| match pattern.split_once('*') {
        Some((start, end)) => label.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == label,
    };
    patterns.clone().count() == labels.clone().count()
        && patterns.next() == labels.next()
        && patterns.zip(labels).all(label_matches)
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn a_wildcard_matches_within_one_label() {
        for pattern in
            ["*.example.test", "KAFKA-*.example.test", "*.*.test", "kafka-1.example.test"]
        {
            assert!(matches(pattern, "kafka-1.Example.test"), "{pattern}");
            assert!(matches(pattern, "kafka-1.example.test."), "{pattern}");
        }

        for (pattern, host) in [
            ("*.example.test", "example.test"),
            ("*.example.test", "a.b.example.test"),
            ("*.example.test", "a.other.test"),
            ("kafka-*.example.test", "zk-1.example.test"),
            ("a*a.test", "a.test"),
            ("example.*", "example.test"),
            ("*", "localhost"),
        ] {
            assert!(!matches(pattern, host), "{pattern} {host}");
        }
    }
}
