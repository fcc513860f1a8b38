//! TLS and SASL settings of a client, as `security.protocol` selects them.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::UNIX_EPOCH;

use millrace_io::WallMs;
use millrace_properties::split_list;
use millrace_tls::keystore::{KeyMaterial, Passwords, SYSTEM_STORES, read_key, read_trusted};
use millrace_tls::{ClientConnection, Clock, Connector, HostCheck, Settings, StreamOwned};
use millrace_wire::SecurityProtocol;

use crate::config_error::ConfigError;
use crate::credentials::Credentials;
use crate::properties::Properties;

/// Returns the content of the file with a path.
type Load<'a> = &'a mut dyn FnMut(&str) -> io::Result<Vec<u8>>;

/// The TLS and SASL settings of a client. The default is `PLAINTEXT`.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// The TLS configuration, if connections are encrypted.
    pub tls: Option<Connector>,
    /// The SASL credentials, if the client authenticates.
    pub credentials: Option<Credentials>,
}

impl Security {
    /// Reads the settings. Only `security.protocol` turns SASL on: credentials alone must not, or a typo
    /// in that name would send the password in clear text.
    pub fn read(properties: &Properties) -> Result<Self, ConfigError> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let clock = Clock::at(WallMs(i64::try_from(now.as_millis()).unwrap_or(i64::MAX)));
        Self::read_with(properties, &mut |path| std::fs::read(path), &clock)
    }

    /// Like [`Self::read`], but `load` supplies the content of files, and `clock` the time at which
    /// certificates must be valid.
    pub fn read_with(
        properties: &Properties,
        load: Load<'_>,
        clock: &Clock,
    ) -> Result<Self, ConfigError> {
        let name = properties.text("security.protocol").unwrap_or("PLAINTEXT");
        let protocol = SecurityProtocol::from_name(name)
            .ok_or_else(|| ConfigError::UnknownProtocol(name.to_owned()))?;

        let mut security = Self::default();
        if protocol.has_tls() {
            security.tls = Some(connector(properties, load, clock)?);
        }
        if protocol.has_sasl() {
            security.credentials = Some(Credentials::read(properties)?);
        }
        Ok(security)
    }

    /// Wraps a socket that is connected to `host`. With TLS, this sends the first handshake message.
    pub(crate) fn start(&self, socket: TcpStream, host: &str) -> io::Result<Stream> {
        let Some(connector) = &self.tls else { return Ok(Stream::Plain(socket)) };
        let mut tls = StreamOwned::new(connector.connect(host).map_err(io::Error::other)?, socket);
        tls.conn.write_tls(&mut tls.sock)?;
        Ok(Stream::Tls(Box::new(tls)))
    }
}

/// Returns the contents of a store: the file that the property `location` names, or else the text
/// of `pem_properties`.
fn load_store(
    properties: &Properties,
    load: Load<'_>,
    location: &'static str,
    pem_properties: &[&str],
) -> Result<Option<Vec<u8>>, ConfigError> {
    if let Some(path) = properties.text(location) {
        return load(path).map(Some).map_err(|error| ConfigError::UnreadableStore {
            property: location,
            path: path.to_owned(),
            error,
        });
    }

    let texts: Vec<&str> = pem_properties.iter().filter_map(|name| properties.text(name)).collect();
    if texts.is_empty() {
        return Ok(None);
    }
    Ok(Some(texts.join("\n").into_bytes()))
}

/// Returns the client's certificate chain and key, if it has a keystore.
fn client_key(properties: &Properties, load: Load<'_>) -> Result<Option<KeyMaterial>, ConfigError> {
    let pem_properties = ["ssl.keystore.certificate.chain", "ssl.keystore.key"];
    let Some(keystore) = load_store(properties, load, "ssl.keystore.location", &pem_properties)?
    else {
        return Ok(None);
    };

    let passwords = Passwords {
        store: properties.password("ssl.keystore.password"),
        key: properties.password("ssl.key.password"),
    };
    read_key(&keystore, passwords).map(Some).map_err(ConfigError::Keystore)
}

/// Builds the TLS configuration from the `ssl.*` properties.
fn connector(
    properties: &Properties,
    load: Load<'_>,
    clock: &Clock,
) -> Result<Connector, ConfigError> {
    // The contents of a store determine its type. The lookups only mark these properties as used,
    // which suppresses their warnings.
    for name in ["ssl.keystore.type", "ssl.truststore.type"] {
        properties.get(name);
    }
    let key = client_key(properties, load)?;

    let truststore =
        load_store(properties, load, "ssl.truststore.location", &["ssl.truststore.certificates"])?
            .or_else(|| SYSTEM_STORES.iter().find_map(|path| load(path).ok()))
            .ok_or(ConfigError::NoSystemTruststore)?;
    let passwords = Passwords { store: properties.password("ssl.truststore.password"), key: None };
    let trusted = read_trusted(&truststore, passwords).map_err(ConfigError::Truststore)?;
    if trusted.is_empty() {
        return Err(ConfigError::EmptyTruststore);
    }

    let protocols = properties.text("ssl.enabled.protocols").unwrap_or("TLSv1.2,TLSv1.3");
    let suites = properties.text("ssl.cipher.suites").unwrap_or_default();
    let settings = Settings::new(&split_list(protocols), &split_list(suites))
        .map_err(ConfigError::TlsSettings)?;

    // Only the empty value disables the check. Any other value is `https` or a typo, which must not weaken it.
    let host_check = match properties.get("ssl.endpoint.identification.algorithm") {
        Some(name) if name.trim().is_empty() => HostCheck::Off,
        _ => HostCheck::Https,
    };
    Connector::new(&trusted, key.as_ref(), host_check, &settings, clock)
        .map_err(ConfigError::Connector)
}

/// The byte stream of a connection.
#[derive(Debug)]
pub enum Stream {
    /// An unencrypted socket.
    Plain(TcpStream),
    /// A TLS session and its socket.
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

impl Stream {
    /// Returns the underlying socket.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(tls) => &tls.sock,
        }
    }

    pub(crate) fn finish_handshake(&mut self) -> io::Result<()> {
        while let Self::Tls(tls) = self
            && tls.conn.is_handshaking()
        {
            tls.conn.complete_io(&mut tls.sock)?;
        }
        Ok(())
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
