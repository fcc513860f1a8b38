//! Parses broker addresses as users type them or copy them from Kafka configuration files.

/// An address without a port gets Kafka's default port.
const PORT: u16 = 9092;

/// Bootstrap addresses as `host:port`, in the order in which they are tried.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses(pub Vec<String>);

impl std::str::FromStr for Addresses {
    type Err = String;

    /// Addresses are separated by commas, semicolons or whitespace, and each may have a `NAME://`
    /// prefix. Surrounding quotes are removed, because tools that read environment files without a
    /// shell leave them in.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let unquoted =
            ['"', '\''].iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
        let text = unquoted.unwrap_or(text);

        let words = text.split([',', ';']).flat_map(str::split_whitespace);
        let addresses = words.map(address).collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            Err("no address was given".to_owned())
        } else {
            Ok(Self(addresses))
        }
    }
}

/// Parses the address of an admin port, which has no default port.
pub fn admin_address(text: &str) -> Result<String, String> {
    let address = text.trim().trim_start_matches("http://").trim_end_matches('/');
    // Parsing changes the text if it lacks a port or has several addresses.
    let is_valid = address.parse::<Addresses>().is_ok_and(|parsed| parsed.0 == [address]);
    if is_valid { Ok(address.to_owned()) } else { Err(format!("'{text}' is not HOST:PORT")) }
}

/// Normalizes one address to `host:port`, without a listener prefix and with the default port.
fn address(word: &str) -> Result<String, String> {
    let authority = match word.split_once("://") {
        Some((protocol, _)) if is_incompatible_scheme(protocol) => {
            return Err(format!(
                "'{word}' is not HOST:PORT; to use TLS, set security.protocol in the file given \
                 with --command-config"
            ));
        }
        Some((_, authority)) => authority.trim_end_matches('/'),
        None => word,
    };

    let (host, port) = host_and_port(authority);
    let port = match port {
        None => Some(PORT),
        Some(port) => port.parse::<u16>().ok().filter(|port| *port > 0),
    };
    match port {
        Some(port) if may_be_host(&host) => Ok(format!("{host}:{port}")),
        Some(_) | None => Err(format!("'{word}' is not HOST:PORT")),
    }
}

/// Whether the text can be a host name or IP address. A bare number is rejected because it is
/// probably a port.
fn may_be_host(host: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:[]%".contains(&byte);
    host.bytes().all(is_legal) && !host.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether a plaintext Kafka connection cannot work with this URL scheme.
fn is_incompatible_scheme(protocol: &str) -> bool {
    ["SSL", "SASL_SSL", "HTTP", "HTTPS"].iter().any(|other| other.eq_ignore_ascii_case(protocol))
}

/// Splits an address into its host, with brackets if it is IPv6, and its optional port.
fn host_and_port(authority: &str) -> (String, Option<&str>) {
    if authority.matches(':').count() > 1 && !authority.contains(']') {
        return (format!("[{authority}]"), None);
    }
    match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host.to_owned(), Some(port)),
        Some(_) | None => (authority.to_owned(), None),
    }
}

#[cfg(test)]
mod tests {
    use super::Addresses;

    fn parse(text: &str) -> Vec<String> {
        text.parse::<Addresses>().expect("right").0
    }

    #[test]
    fn missing_port_defaults_to_9092() {
        assert_eq!(parse("broker"), ["broker:9092"]);
        assert_eq!(parse("broker:1"), ["broker:1"]);
        assert_eq!(parse("::1"), ["[::1]:9092"]);
        assert_eq!(parse("[::1]"), ["[::1]:9092"]);
        assert_eq!(parse("[::1]:5"), ["[::1]:5"]);
    }

    #[test]
    fn lists_may_have_quotes_schemes_and_spaces() {
        assert_eq!(parse(" a:1, b ,PLAINTEXT://c:3/,"), ["a:1", "b:9092", "c:3"]);
        assert_eq!(parse("\"a:1,b\""), ["a:1", "b:9092"]);
        assert_eq!(parse("'a:1'"), ["a:1"]);
        assert_eq!(parse("EXTERNAL://[::1]:9093 d"), ["[::1]:9093", "d:9092"]);
    }

    #[test]
    fn invalid_addresses_are_refused() {
        for invalid in
            ["", " , ", "9092", ":9092", "'a:1", "a:", "a:b", "a:0", "a:70000", "SSL://a:1"]
        {
            assert!(invalid.parse::<Addresses>().is_err(), "{invalid}");
        }
    }
}
