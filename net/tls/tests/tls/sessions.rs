//! Tests handshakes and records against the rustls client, with the input split in any way.

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use millrace_io::WallMs;
use millrace_tls::keystore::{KeyMaterial, Passwords, read_key, read_trusted};
use millrace_tls::{
    Acceptor, AcceptorError, Certificate, ClientAuth, Clock, Connector, HostCheck, Phase, Session,
    Settings,
};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore};

/// 2027-06-01.
const NOW: WallMs = WallMs(1_811_808_000_000);
const ALL_VERSIONS: &[&str] = &["TLSv1.2", "TLSv1.3"];

fn server() -> KeyMaterial {
    read_key(include_bytes!("../../testdata/all.pem"), Passwords::default()).expect("a keystore")
}

fn root() -> Vec<CertificateDer<'static>> {
    read_trusted(include_bytes!("../../testdata/root.pem"), Passwords::default())
        .expect("a truststore")
}

fn acceptor(trusted: &[CertificateDer<'static>], auth: ClientAuth) -> Acceptor {
    let settings = Settings::new(ALL_VERSIONS, &[]).expect("the defaults");
    Acceptor::new(&server(), trusted, auth, &settings, &Clock::at(NOW)).expect("an acceptor")
}

/// Creates a client that trusts the server and presents `identity` on request.
fn client(
    version: &'static rustls::SupportedProtocolVersion,
    identity: Option<KeyMaterial>,
) -> ClientConnection {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(root());
    let provider = millrace_tls::crypto_provider();
    let builder =
        ClientConfig::builder_with_details(Arc::clone(&provider), Arc::new(Clock::at(NOW)))
            .with_protocol_versions(&[version])
            .expect("a version")
            .with_root_certificates(roots);
    let config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let key = provider.key_provider.load_private_key(identity.key).expect("a key");
            let certified = rustls::sign::CertifiedKey::new(identity.chain, key);
            builder.with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(
                certified,
            )))
        }
    };
    ClientConnection::new(Arc::new(config), "localhost".try_into().expect("a name"))
        .expect("a client")
}

/// A client and the server's side of its connection; what either sends arrives in pieces.
struct Pair {
    client: ClientConnection,
    session: Session,
    incoming: Vec<u8>,
    plain: Vec<u8>,
    received: Vec<u8>,
    piece: usize,
}

impl Pair {
    fn new(acceptor: &Acceptor, client: ClientConnection, piece: usize) -> Self {
        let session = acceptor.session().expect("a session");
        Self {
            client,
            session,
            incoming: Vec::new(),
            plain: Vec::new(),
            received: Vec::new(),
            piece,
        }
    }

    /// Exchanges data until both sides are idle. Returns the server's error if the session failed.
    fn run(&mut self) -> Result<(), String> {
        loop {
            let mut sent = Vec::new();
            while self.client.wants_write() {
                self.client.write_tls(&mut sent).expect("writing to a vector succeeds");
            }
            if sent.is_empty() {
                return Ok(());
            }

            let mut failure = None;
            for piece in sent.chunks(self.piece) {
                self.incoming.extend_from_slice(piece);
                let mut records = Vec::new();
                let plain = &mut self.plain;
                let result = self.session.process(
                    &mut self.incoming,
                    &mut |bytes| plain.extend_from_slice(bytes),
                    &mut records,
                );
                self.send_to_client(&records);
                failure = failure.or(result.err());
            }

            if let Some(failure) = failure {
                return Err(failure.to_string());
            }
        }
    }

    /// Feeds records to the client and returns its error, if any.
    fn send_to_client(&mut self, mut records: &[u8]) -> Option<rustls::Error> {
        while !records.is_empty() {
            self.client.read_tls(&mut records).expect("it reads");
            if let Err(error) = self.client.process_new_packets() {
                return Some(error);
            }
            // The reader returns `WouldBlock` once it has no more data.
            let _ = self.client.reader().read_to_end(&mut self.received);
        }
        None
    }

    fn seal(&mut self, plain: &[u8]) {
        let mut records = Vec::new();
        self.session.seal(plain, &mut records).expect("sealed");
        assert_eq!(self.send_to_client(&records), None);
    }

    fn received(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.received)
    }
}

#[test]
fn data_flows_both_ways_however_the_records_are_split() {
    let acceptor = acceptor(&[], ClientAuth::None);
    let payload: Vec<u8> = (0..40_000_u32).map(|index| (index % 251) as u8).collect();
    for (version, name) in
        [(&rustls::version::TLS13, "TLSv1.3"), (&rustls::version::TLS12, "TLSv1.2")]
    {
        for piece in [1, 7, 1000, 1 << 20] {
            let mut pair = Pair::new(&acceptor, client(version, None), piece);
            pair.run().expect("a handshake");
            assert_eq!(pair.session.phase(), Phase::Open, "{name}, {piece}");
            assert_eq!(pair.session.negotiated().map(|(version, _)| version), Some(name));
            assert!(pair.session.peer_certificates().is_empty());

            for _ in 0..2 {
                pair.client.writer().write_all(&payload).expect("the client buffers the data");
                pair.run().expect("records");
                assert!(std::mem::take(&mut pair.plain) == payload, "{name}, {piece}");
                pair.seal(&payload);
                assert!(pair.received() == payload, "{name}, {piece}");
            }

            pair.client.send_close_notify();
            pair.run().expect("an end");
            assert_eq!(pair.session.phase(), Phase::Closed);
        }
    }
}

/// Before TLS 1.3, each cipher has its own record format.
#[test]
fn every_cipher_suite_works() {
    for (version, name) in [
        (&rustls::version::TLS13, "TLS_AES_256_GCM_SHA384"),
        (&rustls::version::TLS13, "TLS_AES_128_GCM_SHA256"),
        (&rustls::version::TLS13, "TLS_CHACHA20_POLY1305_SHA256"),
        (&rustls::version::TLS12, "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"),
        (&rustls::version::TLS12, "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"),
        (&rustls::version::TLS12, "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"),
    ] {
        let settings = Settings::new(ALL_VERSIONS, &[name]).expect("the settings are supported");
        let acceptor = Acceptor::new(&server(), &[], ClientAuth::None, &settings, &Clock::at(NOW));
        let mut pair = Pair::new(&acceptor.expect("an acceptor"), client(version, None), 1000);
        pair.run().expect("a handshake");
        assert_eq!(pair.session.negotiated().map(|(_, suite)| suite), Some(name));

        for bytes in [0, 1, 16_384, 16_385, 50_000] {
            let payload = vec![7; bytes];
            pair.client.writer().write_all(&payload).expect("the client buffers the data");
            pair.run().expect("records");
            assert!(std::mem::take(&mut pair.plain) == payload, "{name}, {bytes}");
            pair.seal(&payload);
            assert!(pair.received() == payload, "{name}, {bytes}");
        }
    }
}

/// A modified, replayed or reordered record must be rejected.
#[test]
fn modified_or_replayed_record_ends_the_connection() {
    let acceptor = acceptor(&[], ClientAuth::None);
    for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
        let connect = || {
            let mut pair = Pair::new(&acceptor, client(version, None), 1000);
            pair.run().expect("a handshake");
            let mut sent = Vec::new();
            pair.client.writer().write_all(b"request").expect("the client buffers the data");
            pair.client.write_tls(&mut sent).expect("writing to a vector succeeds");
            (pair, sent)
        };

        let take = |pair: &mut Pair, mut bytes: Vec<u8>| {
            let mut plain = Vec::new();
            let mut records = Vec::new();
            let mut sink = |bytes: &[u8]| plain.extend_from_slice(bytes);
            let result = pair.session.process(&mut bytes, &mut sink, &mut records);
            let alert = pair.send_to_client(&records);
            (result.map(|_| plain), alert)
        };

        let length = connect().1.len();
        for position in 0..length {
            let (mut pair, mut record) = connect();
            record[position] ^= 1;
            match take(&mut pair, record) {
                (Err(_), alert) => {
                    assert!(
                        matches!(alert, Some(rustls::Error::AlertReceived(_))),
                        "{position}: {alert:?}"
                    );
                }
                // Either the length grew, or the version field changed, which is not checked.
                (Ok(plain), _) => {
                    assert!(plain.is_empty() || [1, 2].contains(&position), "{position}");
                }
            }
        }

        let (mut pair, record) = connect();
        assert_eq!(take(&mut pair, record.clone()).0, Ok(b"request".to_vec()));
        assert!(take(&mut pair, record).0.is_err(), "the record was replayed");
    }
}

#[test]
fn key_updates_are_followed() {
    let acceptor = acceptor(&[], ClientAuth::None);
    let mut pair = Pair::new(&acceptor, client(&rustls::version::TLS13, None), 100);
    pair.run().expect("a handshake");

    for round in 0..3 {
        pair.client.refresh_traffic_keys().expect("TLS 1.3 can");
        pair.client.writer().write_all(b"request").expect("the client buffers the data");
        pair.run().expect("records");
        assert_eq!(std::mem::take(&mut pair.plain), b"request", "{round}");
        pair.seal(b"response");
        assert_eq!(pair.received(), b"response", "{round}");
    }
}

/// Creates a certificate for `name`, signed by `issuer` or self-signed.
fn issue(name: &str, issuer: Option<&CertifiedIssuer<'_, KeyPair>>, is_ca: IsCa) -> KeyMaterial {
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    params.is_ca = is_ca;
    let key = KeyPair::generate().expect("a key");
    let certificate = match issuer {
        Some(issuer) => params.signed_by(&key, issuer),
        None => params.self_signed(&key),
    };
    let chain = vec![certificate.expect("a certificate").der().clone()];
    KeyMaterial { key: key.into(), chain }
}

#[test]
fn only_trusted_client_certificates_are_accepted() {
    let authority = {
        let mut params = CertificateParams::new(Vec::new()).expect("parameters");
        params.distinguished_name.push(rcgen::DnType::CommonName, "Authority");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key"))
            .expect("an authority")
    };
    let v1 = read_key(include_bytes!("../../testdata/v1-client.pem"), Passwords::default())
        .expect("a key");
    let self_signed = issue("itself", None, IsCa::NoCa);
    // This is directly trusted and has the CA flag, as `openssl req -x509` creates it.
    let self_signed_ca = issue("grand", None, IsCa::Ca(BasicConstraints::Unconstrained));
    let signed = issue("signed", Some(&authority), IsCa::NoCa);
    let untrusted = issue("stranger", None, IsCa::NoCa);

    let mut trusted = root();
    trusted.push(authority.der().clone());
    trusted.push(self_signed.chain[0].clone());
    trusted.push(self_signed_ca.chain[0].clone());

    for (auth, is_required) in [(ClientAuth::Requested, false), (ClientAuth::Required, true)] {
        let acceptor = acceptor(&trusted, auth);
        for version in [&rustls::version::TLS13, &rustls::version::TLS12] {
            let handshake = |identity: Option<&KeyMaterial>| {
                let mut pair = Pair::new(&acceptor, client(version, identity.cloned()), 1 << 20);
                pair.run().map(|()| {
                    let presented = pair.session.peer_certificates().first().cloned();
                    presented.map(|der| {
                        Certificate::read(&der).expect("the certificate was verified").subject
                    })
                })
            };

            for accepted in [&signed, &self_signed, &self_signed_ca, &v1] {
                let subject = Certificate::read(&accepted.chain[0]).expect("a certificate").subject;
                assert_eq!(handshake(Some(accepted)), Ok(Some(subject)), "{version:?}");
            }
            assert!(handshake(Some(&untrusted)).is_err(), "{version:?}");
            assert_eq!(handshake(None).is_err(), is_required, "{version:?}");
        }
    }
}

/// Returns a chain from `testdata/clients`, with the key that its script uses by default.
fn shipper(name: &str) -> KeyMaterial {
    let path = format!("{}/testdata/clients/{name}.pem", env!("CARGO_MANIFEST_DIR"));
    let chain = CertificateDer::pem_file_iter(path).expect("a file");
    KeyMaterial { chain: chain.map(|der| der.expect("a certificate")).collect(), ..server() }
}

/// Returns the results of a handshake with each version of TLS.
fn log_in(trusted: &[CertificateDer<'static>], identity: &KeyMaterial) -> [Result<(), String>; 2] {
    let acceptor = acceptor(trusted, ClientAuth::Required);
    [&rustls::version::TLS13, &rustls::version::TLS12]
        .map(|version| Pair::new(&acceptor, client(version, Some(identity.clone())), 1 << 20).run())
}

#[test]
fn certificate_for_any_usage_is_accepted_from_a_trusted_ca() {
    let identity = shipper("any-usage");
    let other_ca = issue("other", None, IsCa::Ca(BasicConstraints::Unconstrained)).chain;

    assert_eq!(log_in(&root(), &identity), [Ok(()), Ok(())]);
    for result in log_in(&other_ca, &identity) {
        assert!(result.expect_err("the CA is unknown").contains("not in the trust store"));
    }
}

#[test]
fn refused_certificates_are_explained() {
    for (name, cause) in [
        ("server-usage", "with clientAuth"),
        ("sha-1", "SHA-1"),
        ("version-1-sha-1", "SHA-1"),
        ("ecdsa-sha-512", "ECDSA with SHA-512"),
        ("rsa-1024", "RSA of 2048"),
        ("p-521", "P-256 or P-384"),
        ("marked-as-ca", "CA:FALSE"),
        ("critical-policy", "critical extension"),
        ("below-critical-policy", "critical extension"),
        ("version-1-below-intermediate", "version 1 certificate below an intermediate"),
    ] {
        for result in log_in(&root(), &shipper(name)) {
            let error = result.expect_err(name);
            assert!(error.contains(cause), "{name}: {error}");
        }
    }
}

/// The messages of these refusals recommend the truststore. Position 1 is the intermediate CA.
#[test]
fn truststore_admits_what_webpki_cannot_verify_but_only_with_the_key() {
    for (name, position) in [
        ("ecdsa-sha-512", 0),
        ("critical-policy", 0),
        ("below-critical-policy", 1),
        ("version-1-below-intermediate", 1),
    ] {
        let identity = shipper(name);
        let trusted = [identity.chain[position].clone()];
        assert_eq!(log_in(&trusted, &identity), [Ok(()), Ok(())], "{name}");

        let other_key = KeyMaterial { chain: identity.chain, ..issue(name, None, IsCa::NoCa) };
        assert!(log_in(&trusted, &other_key).iter().all(Result::is_err), "{name}");
    }
}

#[test]
fn client_with_only_cbc_suites_is_refused_with_the_remedy() {
    const TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256: [u8; 2] = [0xC0, 0x27];
    const SESSION_ID_POSITION: usize = 43;
    let mut hello = Vec::new();
    client(&rustls::version::TLS12, None).write_tls(&mut hello).expect("a ClientHello");

    // The suites follow the session id. Both begin with their length.
    let list = SESSION_ID_POSITION + 1 + usize::from(hello[SESSION_ID_POSITION]);
    let bytes = usize::from(hello[list + 1]);
    hello[list + 2..][..bytes].as_chunks_mut().0.fill(TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256);
    let mut session = acceptor(&[], ClientAuth::None).session().expect("a session");
    let result = session.process(&mut hello, &mut |_| (), &mut Vec::new());

    let error = result.expect_err("no suite is common").to_string();
    assert!(error.contains("CBC is not supported") && error.contains("AES-GCM"), "{error}");
}

/// A client whose own certificate is in the truststore could otherwise impersonate any principal.
#[test]
fn directly_trusted_certificate_cannot_sign_others() {
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.distinguished_name.push(rcgen::DnType::CommonName, "client");
    let trusted_client = CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key"))
        .expect("a client");
    let forged = issue("admin", Some(&trusted_client), IsCa::NoCa);

    for trusted in
        [vec![trusted_client.der().clone()], [root(), vec![trusted_client.der().clone()]].concat()]
    {
        let acceptor = acceptor(&trusted, ClientAuth::Required);
        let mut pair =
            Pair::new(&acceptor, client(&rustls::version::TLS13, Some(forged.clone())), 1 << 20);
        assert!(pair.run().is_err());
    }
}

#[test]
fn certificate_validity_follows_the_given_clock() {
    let clock = Clock::at(NOW);
    let settings = Settings::new(ALL_VERSIONS, &[]).expect("the defaults");
    let v1 = read_key(include_bytes!("../../testdata/v1-client.pem"), Passwords::default())
        .expect("a key");
    let acceptor = Acceptor::new(&server(), &root(), ClientAuth::Required, &settings, &clock);
    let acceptor = acceptor.expect("an acceptor");
    let handshake = || {
        let mut pair =
            Pair::new(&acceptor, client(&rustls::version::TLS13, Some(v1.clone())), 1 << 20);
        pair.run()
    };

    clock.set(WallMs(NOW.0 + 365 * 86_400_000));
    assert_eq!(handshake(), Ok(()));
    clock.set(WallMs(NOW.0 + 200 * 365 * 86_400_000));
    assert!(handshake().is_err());
}

#[test]
fn unsupported_settings_are_rejected() {
    assert!(Settings::new(&["TLSv1.2", "TLSv1.1", "TLSv1"], &[]).is_ok());
    assert!(Settings::new(&["TLSv1.2", "TLS1.3"], &[]).is_err(), "a typo");
    let old = Settings::new(&["TLSv1.1"], &[]).err();
    assert_eq!(old, Some(AcceptorError::Protocol("TLSv1.1".to_owned())));
    let none = Settings::new(ALL_VERSIONS, &["TLS_RSA_WITH_AES_128_CBC_SHA"]).err();
    assert_eq!(none, Some(AcceptorError::Suites));

    // With only a TLS 1.2 suite, only TLS 1.2 stays enabled.
    let suites = ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_RSA_WITH_AES_128_CBC_SHA"];
    let settings = Settings::new(ALL_VERSIONS, &suites).expect("one is served");
    let acceptor = Acceptor::new(&server(), &[], ClientAuth::None, &settings, &Clock::at(NOW));
    let acceptor = acceptor.expect("an acceptor");
    let mut pair = Pair::new(&acceptor, client(&rustls::version::TLS12, None), 1 << 20);
    pair.run().expect("a handshake");
    assert_eq!(pair.session.negotiated(), Some(("TLSv1.2", suites[0])));
    assert!(Pair::new(&acceptor, client(&rustls::version::TLS13, None), 1 << 20).run().is_err());

    let without_truststore =
        Acceptor::new(&server(), &[], ClientAuth::Required, &settings, &Clock::at(NOW));
    assert_eq!(without_truststore.err(), Some(AcceptorError::EmptyTruststore));
}

/// Invalid input must end the session with an error message, and never with a panic.
#[test]
fn hostile_bytes_end_the_session() {
    let acceptor = acceptor(&[], ClientAuth::None);
    let mut hello = Vec::new();
    client(&rustls::version::TLS13, None)
        .write_tls(&mut hello)
        .expect("writing to a vector succeeds");
    let take = |bytes: &[u8]| {
        let mut session = acceptor.session().expect("a session");
        let mut records = Vec::new();
        let result =
            session.process(&mut bytes.to_vec(), &mut |_| panic!("no plain bytes"), &mut records);
        result.map_err(|failure| failure.to_string())
    };

    let plain_kafka = take(&[0, 0, 0, 20, 0, 18, 0, 3, 0, 0, 0, 1, 0, 1, b'x', 0, 0, 0, 0, 0]);
    assert!(plain_kafka.expect_err("it is not TLS").contains("security.protocol"));
    assert!(take(b"GET / HTTP/1.1\r\n\r\n").is_err());
    assert!(take(&[22, 3, 1, 0xff, 0xff, 1]).is_err(), "a record longer than any");

    for length in 0..hello.len() {
        assert_eq!(take(&hello[..length]), Ok(Phase::Opening), "cut at {length}");
    }
    for position in 0..hello.len() {
        let mut changed = hello.clone();
        changed[position] ^= 0x55;
        // A changed ClientHello may still be valid, so only a panic fails the test.
        let _ = take(&changed);
    }
}

/// Feeds one session's records to the other, and returns the plaintext and the response.
fn exchange(from: &mut Session, to: &mut Session, records: &mut Vec<u8>) -> (Vec<u8>, Vec<u8>) {
    let mut received = Vec::new();
    let mut response = Vec::new();
    to.process(records, &mut |plain| received.extend_from_slice(plain), &mut response)
        .expect("taken");
    assert!(records.is_empty(), "{from:?} sends whole records");
    (received, response)
}

#[test]
fn client_and_server_sessions_interoperate() {
    for version in ALL_VERSIONS {
        let settings = Settings::new(&[version], &[]).expect("the settings are supported");
        let clock = Clock::at(NOW);
        let server = Acceptor::new(&server(), &[], ClientAuth::None, &settings, &clock);
        let mut server = server.expect("an acceptor").session().expect("a session");
        let connector = Connector::new(&root(), None, HostCheck::Https, &settings, &clock);
        let mut client = connector.expect("a connector").session("localhost").expect("a session");

        let mut records = Vec::new();
        client.process(&mut Vec::new(), &mut |_| (), &mut records).expect("a ClientHello");
        while client.phase() == Phase::Opening || server.phase() == Phase::Opening {
            let (_, mut response) = exchange(&mut client, &mut server, &mut records);
            (_, records) = exchange(&mut server, &mut client, &mut response);
        }

        assert_eq!(client.negotiated(), server.negotiated());
        assert!(!client.peer_certificates().is_empty(), "the server presented a certificate");

        for length in [1, 40_000] {
            let text = vec![7; length];
            let mut records = Vec::new();
            client.seal(&text, &mut records).expect("open");
            assert_eq!(exchange(&mut client, &mut server, &mut records).0, text, "{version}");
            server.seal(&text, &mut records).expect("open");
            assert_eq!(exchange(&mut server, &mut client, &mut records).0, text, "{version}");
        }
    }
}

#[test]
fn the_cn_names_the_host_unless_there_is_a_dns_alternative_name() {
    let settings = Settings::new(ALL_VERSIONS, &[]).expect("the defaults");
    let clock = Clock::at(NOW);
    for (common_name, alternative, host, is_valid) in [
        ("*.example.test", None, "node.example.test", true),
        ("*.example.test", None, "a.node.example.test", false),
        ("node.example.test", Some("127.0.0.1"), "node.example.test", true),
        ("node.example.test", Some("127.0.0.1"), "127.0.0.1", true),
        ("127.0.0.2", Some("127.0.0.1"), "127.0.0.2", false),
        ("*.0.0.1", None, "127.0.0.1", false),
        ("node.example.test", Some("other.example.test"), "node.example.test", false),
        ("node", Some("*.kafka"), "node.kafka", true),
    ] {
        let names: Vec<String> = alternative.into_iter().map(str::to_owned).collect();
        let mut params = CertificateParams::new(names).expect("names");
        params.distinguished_name.push(rcgen::DnType::CommonName, common_name);
        let key = KeyPair::generate().expect("a key");
        let pem = params.self_signed(&key).expect("signed").pem() + &key.serialize_pem();
        let identity = read_key(pem.as_bytes(), Passwords::default()).expect("a keystore");

        let acceptor = Acceptor::new(&identity, &[], ClientAuth::None, &settings, &clock);
        let connector = Connector::new(&identity.chain, None, HostCheck::Https, &settings, &clock);
        let mut client = connector.expect("a connector").session(host).expect("a session");
        let mut server = acceptor.expect("an acceptor").session().expect("a session");

        let mut hello = Vec::new();
        let mut response = Vec::new();
        client.process(&mut Vec::new(), &mut |_| (), &mut hello).expect("a ClientHello");
        server.process(&mut hello, &mut |_| (), &mut response).expect("a ServerHello");
        let verified = client.process(&mut response, &mut |_| (), &mut Vec::new());
        assert_eq!(verified.is_ok(), is_valid, "{common_name} {alternative:?} for {host}");
    }
}
