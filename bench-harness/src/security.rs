//! How connections to a broker are secured: the properties that Kafka's own tools take in a file.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use millrace_io::WallMs;
use millrace_properties::decode::decode;
use millrace_sasl::{Mechanism, Secret, jaas};
use millrace_tls::keystore::{KeyMaterial, Passwords, read_key, read_trusted};
use millrace_tls::{ClientConnection, Clock, Connector, HostCheck, Settings, StreamOwned};

/// How connections are secured; by default not at all.
#[derive(Clone, Debug, Default)]
pub struct Security {
    tls: Option<Connector>,
    /// Who logs in, if somebody is to.
    pub login: Option<Credentials>,
}

/// Who logs in, and how.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// `sasl.mechanism`.
    pub mechanism: Mechanism,
    /// The user's name.
    pub user: String,
    /// The password, or the token of OAUTHBEARER.
    pub password: Secret,
}

/// Authorities that the system trusts, for a client without a truststore.
const SYSTEM_STORES: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Properties of Kafka's clients.
pub type Properties = BTreeMap<String, String>;

impl Security {
    /// Reads a file of `key=value` lines; what other tools set there means nothing here.
    pub fn read(path: &Path) -> Result<Self> {
        Self::of(&properties_of(path)?).with_context(|| path.display().to_string())
    }

    /// Reads properties.
    pub fn of(properties: &Properties) -> Result<Self> {
        let protocol = properties.get("security.protocol").map_or("PLAINTEXT", String::as_str);
        let (tls, sasl) = match protocol.to_ascii_uppercase().as_str() {
            "PLAINTEXT" => (false, false),
            "SSL" => (true, false),
            "SASL_PLAINTEXT" => (false, true),
            "SASL_SSL" => (true, true),
            _ => bail!("security.protocol: there is no '{protocol}'"),
        };
        Ok(Self {
            tls: tls.then(|| connector(properties)).transpose()?,
            login: sasl.then(|| credentials(properties)).transpose()?,
        })
    }

    /// Begins to make a connection to `host` what the properties say; [`Stream::shake_hands`] goes on.
    pub fn greet(&self, stream: TcpStream, host: &str) -> Result<Stream> {
        let Some(connector) = &self.tls else { return Ok(Stream::Plain(stream)) };
        let mut tls = StreamOwned::new(connector.connect(host)?, stream);
        tls.conn.write_tls(&mut tls.sock).context("TLS")?;
        Ok(Stream::Tls(Box::new(tls)))
    }
}

/// Reads a file of properties, as Java does.
pub fn properties_of(path: &Path) -> Result<Properties> {
    let name = path.display();
    let bytes = std::fs::read(path).with_context(|| name.to_string())?;
    let text = decode(&bytes).map_err(|what| anyhow!("{name} is {what}"))?;
    let all = millrace_properties::parse(&text)
        .map_err(|bad| anyhow!("{name}, line {}: \\u needs four hex digits", bad.line))?;
    Ok(all.into_iter().map(|it| (it.key, it.value.trim().to_owned())).collect())
}

fn credentials(properties: &Properties) -> Result<Credentials> {
    let name = properties.get("sasl.mechanism").map_or("PLAIN", String::as_str);
    let mechanism = Mechanism::from_name(&name.to_ascii_uppercase())
        .ok_or_else(|| anyhow!("sasl.mechanism: '{name}' is not known here"))?;
    let entries = properties.get("sasl.jaas.config").map(|text| jaas::parse(text)).transpose();
    let entries = entries.map_err(|error| anyhow!("sasl.jaas.config: {error}"))?;
    let option = |name: &str| entries.iter().flatten().find_map(|entry| entry.option(name));
    let user = properties.get("sasl.username").map(String::as_str);
    let user = user.or_else(|| option("username").map(Secret::reveal));
    let password = properties.get("sasl.password").map(|text| Secret::new(text.as_str()));
    let password = password.or_else(|| option("password").cloned());
    let (Some(user), Some(password)) = (user, password) else {
        bail!("sasl.jaas.config must name a user and a password");
    };
    Ok(Credentials { mechanism, user: user.to_owned(), password })
}

fn connector(properties: &Properties) -> Result<Connector> {
    let file = |name: &str| -> Result<Option<Vec<u8>>> {
        let Some(path) = properties.get(name).filter(|path| !path.is_empty()) else {
            return Ok(None);
        };
        Ok(Some(std::fs::read(path).with_context(|| format!("{name}: {path}"))?))
    };
    let password = |name: &str| properties.get(name).map(String::as_str);
    let own = match file("ssl.keystore.location")? {
        None => None,
        Some(bytes) => {
            let store = password("ssl.keystore.password");
            let passwords = Passwords { store, key: password("ssl.key.password") };
            let read: Result<KeyMaterial, _> = read_key(&bytes, passwords);
            Some(read.map_err(|error| anyhow!("ssl.keystore.location: {error}"))?)
        }
    };
    let trusted = match file("ssl.truststore.location")? {
        Some(bytes) => Some(bytes),
        None => SYSTEM_STORES.iter().find_map(|path| std::fs::read(path).ok()),
    };
    let trusted = trusted.context("ssl.truststore.location must say whom to trust")?;
    let store = password("ssl.truststore.password");
    let trusted = read_trusted(&trusted, Passwords { store, key: None })
        .map_err(|error| anyhow!("ssl.truststore.location: {error}"))?;
    let settings =
        Settings::new(&["TLSv1.2", "TLSv1.3"], &[]).map_err(|error| anyhow!("{error}"))?;
    let host_check = match properties.get("ssl.endpoint.identification.algorithm") {
        Some(name) if name.is_empty() => HostCheck::Off,
        Some(_) | None => HostCheck::Https,
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let clock = Clock::at(WallMs(i64::try_from(now.as_millis()).unwrap_or(i64::MAX)));
    ensure!(!trusted.is_empty(), "ssl.truststore.location holds no certificate");
    Connector::new(&trusted, own.as_ref(), host_check, &settings, &clock)
        .map_err(|error| anyhow!("{error}"))
}

/// A connection, secured or not.
#[derive(Debug)]
pub enum Stream {
    /// As it is.
    Plain(TcpStream),
    /// With TLS.
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Stream {
    /// Goes on with the handshake to its end, if there is one.
    pub fn shake_hands(&mut self) -> Result<()> {
        while let Self::Tls(tls) = self
            && tls.conn.is_handshaking()
        {
            tls.conn.complete_io(&mut tls.sock).context("TLS")?;
        }
        Ok(())
    }

    /// The socket below.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => &stream.sock,
        }
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.read(buffer),
            Self::Tls(stream) => stream.read(buffer),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(stream) => stream.write(bytes),
            Self::Tls(stream) => stream.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.flush(),
            Self::Tls(stream) => stream.flush(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(pairs: &[(&str, &str)]) -> Result<Security> {
        let pairs = pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Security::of(&pairs.collect())
    }

    #[test]
    fn properties_are_those_of_kafkas_clients() {
        let jaas = "org.apache.kafka.common.security.plain.PlainLoginModule required \
                    username=\"ann\" password=\"secret\";";
        let login = of(&[("security.protocol", "SASL_PLAINTEXT"), ("sasl.jaas.config", jaas)]);
        assert_eq!(login.unwrap().login.unwrap().user, "ann");
        assert!(of(&[]).unwrap().login.is_none());
        for wrong in [
            &[("security.protocol", "TLS")][..],
            &[("security.protocol", "SASL_PLAINTEXT")],
            &[("security.protocol", "SSL"), ("ssl.truststore.location", "/nowhere")],
        ] {
            assert!(of(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn a_login_is_read_as_people_write_and_save_it() {
        let text = "\u{feff}security.protocol: SASL_PLAINTEXT\r\nsasl.jaas.config=\\\r\n  \
                    org.apache.kafka.common.security.plain.PlainLoginModule required \\\r\n  \
                    username=\"a\" \\\r\n  password=\"b\";\r\n";
        let file = tempfile::NamedTempFile::new().expect("a file");
        for bytes in
            [text.into(), text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()]
        {
            std::fs::write(&file, bytes).expect("room for it");
            let login = Security::read(file.path()).expect("it is read").login.expect("a login");
            assert_eq!((login.user.as_str(), login.password.reveal()), ("a", "b"));
        }
    }
}
