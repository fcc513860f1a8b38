//! Reads the TLS and SASL settings of the benchmark's clients from Kafka client properties.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, Error, Result};
use millrace_client::{Properties, Security};

/// Reads the settings from a properties file. Other properties in it are ignored.
pub fn read_security(path: &Path) -> Result<Security> {
    security_of(&properties_of(path)?).with_context(|| path.display().to_string())
}

/// Reads the settings from properties. `sasl.mechanism` defaults to PLAIN.
pub fn security_of(properties: &BTreeMap<String, String>) -> Result<Security> {
    let mut pairs = vec![("sasl.mechanism", "PLAIN")];
    pairs.extend(properties.iter().map(|(name, value)| (name.as_str(), value.as_str())));
    Security::read(&Properties::of(&pairs)).map_err(Error::msg)
}

/// Reads a Java properties file and trims the values.
pub fn properties_of(path: &Path) -> Result<BTreeMap<String, String>> {
    let properties = Properties::read(Some(path), &[])?;
    Ok(properties.pairs().map(|(name, value)| (name.to_owned(), value.trim().to_owned())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pairs: &[(&str, &str)]) -> Result<Security> {
        let pairs = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        security_of(&pairs.collect())
    }

    #[test]
    fn kafka_client_properties_are_parsed() {
        let jaas = "org.apache.kafka.common.security.plain.PlainLoginModule required \
                    username=\"ann\" password=\"secret\";";
        let login = parse(&[("security.protocol", "SASL_PLAINTEXT"), ("sasl.jaas.config", jaas)]);
        assert_eq!(login.unwrap().credentials.unwrap().user, "ann");
        assert!(parse(&[]).unwrap().credentials.is_none());

        for invalid in [
            &[("security.protocol", "TLS")][..],
            &[("security.protocol", "SASL_PLAINTEXT")],
            &[("security.protocol", "SSL"), ("ssl.truststore.location", "/nowhere")],
        ] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn credentials_are_read_from_utf8_and_utf16_with_continuation_lines() {
        let text = "\u{feff}security.protocol: SASL_PLAINTEXT\r\nsasl.jaas.config=\\\r\n  \
                    org.apache.kafka.common.security.plain.PlainLoginModule required \\\r\n  \
                    username=\"a\" \\\r\n  password=\"b\";\r\n";
        let file = tempfile::NamedTempFile::new().expect("a file");

        for bytes in
            [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()]
        {
            std::fs::write(&file, bytes).expect("room for it");
            let login =
                read_security(file.path()).expect("it is read").credentials.expect("a login");
            assert_eq!((login.user.as_str(), login.password.reveal()), ("a", "b"));
        }
    }
}
