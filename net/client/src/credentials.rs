//! SASL credentials, read from the `sasl.*` properties of Kafka's Java client or of librdkafka.

use millrace_sasl::{Mechanism, Secret, jaas};

use crate::config_error::ConfigError;
use crate::properties::Properties;

/// The mechanism and the secret with which a client authenticates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// The value of `sasl.mechanism`.
    pub mechanism: Mechanism,
    /// The user name.
    pub user: String,
    /// The password, or the token for OAUTHBEARER.
    pub password: Secret,
}

impl Credentials {
    /// Reads the credentials. An error never contains the password.
    pub(crate) fn read(properties: &Properties) -> Result<Self, ConfigError> {
        let text = |name: &str| properties.text(name);
        // GSSAPI is Kafka's default. It is unsupported, so a missing mechanism is an error.
        let name = text("sasl.mechanism").or_else(|| text("sasl.mechanisms")).unwrap_or("GSSAPI");
        let mechanism = Mechanism::from_name(&name.to_ascii_uppercase())
            .ok_or_else(|| ConfigError::UnknownMechanism(name.to_owned()))?;

        let entries = text("sasl.jaas.config").map(jaas::parse).transpose();
        let entries = entries.map_err(ConfigError::Jaas)?;
        let option = |name: &str| entries.iter().flatten().find_map(|entry| entry.option(name));

        let user = text("sasl.username").or_else(|| option("username").map(Secret::reveal));
        let password = properties.password("sasl.password").map(Secret::new);
        let password = password.or_else(|| option("password").cloned());
        match (user, password) {
            (Some(user), Some(password)) => Ok(Self { mechanism, user: user.to_owned(), password }),
            _ => Err(ConfigError::MissingCredentials),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(properties: &[(&str, &str)]) -> Result<Credentials, ConfigError> {
        Credentials::read(&Properties::of(properties))
    }

    #[test]
    fn java_and_librdkafka_properties_give_the_same_credentials() {
        let module = "org.apache.kafka.common.security.scram.ScramLoginModule";
        let jaas = format!("{module} required username=\"a\" password=\"b;c\";");
        let java = read(&[("sasl.mechanism", "SCRAM-SHA-512"), ("sasl.jaas.config", &jaas)]);
        let librdkafka = read(&[
            ("sasl.mechanisms", "SCRAM-SHA-512"),
            ("sasl.username", "a"),
            ("sasl.password", "b;c"),
        ]);

        let java = java.unwrap();
        assert_eq!(java.password.reveal(), "b;c");
        assert_eq!(java, librdkafka.unwrap());
    }

    #[test]
    fn errors_do_not_contain_the_password() {
        for (properties, part) in [
            (&[][..], "SCRAM-SHA-512"),
            (&[("sasl.mechanism", "PLAIN"), ("sasl.username", "a")], "needs a user and a password"),
            (&[("sasl.mechanism", "PLAIN"), ("sasl.jaas.config", "x y=\"hunter2\"")], "required"),
        ] {
            let message = read(properties).unwrap_err().to_string();
            assert!(message.contains(part) && !message.contains("hunter2"), "{message}");
        }
    }
}
