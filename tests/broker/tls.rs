//! TLS listeners: records arrive intact, bad handshakes affect no other client, and certificates can be replaced at
//! run time.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use millrace_engine::ProducerStamp;
use millrace_io::WallMs;
use millrace_net::Request;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::metadata::MetadataRequest;
use millrace_net::messages::sasl_authenticate::SaslAuthenticateRequest;
use millrace_net::messages::sasl_handshake::SaslHandshakeRequest;
use millrace_requests as requests;
use millrace_tls::keystore::{Passwords, read_trusted};
use millrace_tls::make::{Authority, Purpose};
use millrace_tls::{
    Certificate, ClientConnection, Clock, Connector, HostCheck, Settings, StreamOwned,
};

use crate::support::{
    Broker, FETCH_VERSION, PRODUCE_VERSION, Resource, backends, batch, fetch_request, now_ms,
    produce_request, read_frame, with_settings,
};

/// A client's connection.
struct TlsClient(StreamOwned<ClientConnection, TcpStream>);

fn now() -> WallMs {
    WallMs(now_ms())
}

fn connector(authority: &Authority) -> Connector {
    connector_with(authority, "TLSv1.3", &[])
}

fn connector_with(authority: &Authority, version: &str, suites: &[&str]) -> Connector {
    let trusted = read_trusted(authority.pem().as_bytes(), Passwords::default());
    let settings = Settings::new(&[version], suites).unwrap();
    let trusted = trusted.unwrap();
    let connector = Connector::new(&trusted, None, HostCheck::Https, &settings, &Clock::at(now()));
    connector.unwrap()
}

impl TlsClient {
    fn open(address: SocketAddr, authority: &Authority) -> std::io::Result<Self> {
        Self::begin(address, &connector(authority))?.shake_hands()
    }

    /// Sends the ClientHello without waiting for a response.
    fn begin(address: SocketAddr, connector: &Connector) -> std::io::Result<Self> {
        let tls = connector.connect("127.0.0.1").unwrap();
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(Duration::from_mins(1)))?;
        stream.set_nodelay(true)?;

        let mut client = Self(StreamOwned::new(tls, stream));
        // A flush would go through the whole handshake.
        client.0.conn.write_tls(&mut client.0.sock)?;
        Ok(client)
    }

    fn shake_hands(mut self) -> std::io::Result<Self> {
        while self.0.conn.is_handshaking() {
            std::thread::yield_now();
            self.0.conn.complete_io(&mut self.0.sock)?;
        }
        Ok(self)
    }

    /// Logs in by PLAIN as `admin`.
    fn log_in(mut self) -> std::io::Result<Self> {
        self.request(&SaslHandshakeRequest { mechanism: "PLAIN".to_owned() }, 1)?;
        let auth_bytes = b"\0admin\0admin".to_vec().into();
        let response = self.request(&SaslAuthenticateRequest { auth_bytes }, 2)?;
        assert_eq!(response.error_code, 0, "{:?}", response.error_message);
        Ok(self)
    }

    fn request<R: Request>(&mut self, request: &R, version: i16) -> std::io::Result<R::Response> {
        self.0.write_all(&request_frame(request, version, 7, Some("test")))?;
        self.0.flush()?;
        let frame = read_frame(&mut self.0)?;
        Ok(read_response::<R>(&frame[4..], version).unwrap().1)
    }

    /// Creates the topic `t`.
    fn create_topic(&mut self) {
        let request = requests::create_topic(requests::topic("t", 1, 1, &[]));
        assert_eq!(self.request(&request, 5).unwrap().topics[0].error_code, 0);
    }

    /// The subject of the broker's certificate.
    fn peer_subject(&self) -> String {
        let chain = self.0.conn.peer_certificates().unwrap();
        Certificate::read(&chain[0]).unwrap().subject
    }
}

fn write_certificate(path: &Path, authority: &Authority, name: &str, hosts: &[&str]) {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let signed = authority.sign(name, &hosts, Purpose::Broker, "").unwrap();
    std::fs::write(path, signed.pem).unwrap();
}

fn start(dir: &Path, keystore: &Path, backend: &str) -> Broker {
    start_with(dir, keystore, backend, &["listener.security.protocol.map=PLAINTEXT:SSL"])
}

fn start_with(dir: &Path, keystore: &Path, backend: &str, settings: &[&str]) -> Broker {
    let location = format!("ssl.keystore.location={}", keystore.display());
    let common = ["millrace.shards=2", "ssl.keystore.type=PEM", &location];
    let arguments = with_settings(&["--io-backend", backend], &[&common, settings].concat());
    Broker::start(&dir.join("data"), &arguments)
}

/// CVE-2022-34917 for handshakes: a length that an unauthenticated client declares must not be allocated. The cases
/// are records that declare 16 KiB, handshakes that declare 16 MiB, truncation at every byte, and input that is not
/// TLS.
#[test]
fn malformed_or_stalled_handshakes_use_little_memory_and_block_no_client_on_each_driver() {
    let authority = Authority::new("test", now(), 10).unwrap();
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let keystore = dir.path().join("broker.pem");
        write_certificate(&keystore, &authority, "broker", &["127.0.0.1"]);
        let mut broker = start(dir.path(), &keystore, backend);
        let mut client =
            TlsClient::open(broker.address, &authority).expect("the handshake succeeds");
        let request = MetadataRequest::default();
        client.request(&request, 8).unwrap();
        let before = broker.memory_bytes();

        let huge_handshake: &[u8] = &[22, 3, 1, 0x40, 0, 1, 0xff, 0xff, 0xff, 3, 3];
        let frame = [&[0, 0, 0, 20, 0, 18, 0, 3][..], &[0; 16]].concat();
        let inputs = [
            huge_handshake,
            &huge_handshake[..3],
            &[22, 3, 1, 0xff, 0xff],
            &frame,
            b"GET / HTTP/1.1\r\n\r\n",
            &[0x80, 0x2e, 1],
        ];
        let held: Vec<TcpStream> = (0..300)
            .map(|number| {
                let mut stream = TcpStream::connect(broker.address).unwrap();
                stream.write_all(inputs[number % inputs.len()]).unwrap();
                stream
            })
            .collect();

        client.request(&request, 8).expect("still served");
        TlsClient::open(broker.address, &authority)
            .expect("new clients can connect")
            .request(&request, 8)
            .unwrap();

        let grown = broker.memory_bytes().saturating_sub(before);
        // A connection in a handshake uses about 30 KiB. One in six declares 16 MiB here.
        let claimed = (held.len() / inputs.len()) as u64 * (16 << 20);
        assert!(grown < claimed / 10, "{backend}: {grown} bytes for {claimed} that were claimed");
        broker.wait_for_log("TLS connection failed");
        assert!(broker.is_up());
    }
}

/// Changes the listener's keystore, and returns the error code and message.
fn alter_keystore(client: &mut TlsClient, keystore: &Path) -> (i16, String) {
    let name = "listener.name.plaintext.ssl.keystore.location";
    let request = Resource::Broker("1").alter_request(&[(name, keystore.to_str())]);
    let response = client.request(&request, 1).unwrap().responses.remove(0);
    (response.error_code, response.error_message.unwrap_or_default())
}

#[test]
fn a_certificate_is_renewed_by_a_request_and_a_bad_one_is_refused() {
    const INVALID_REQUEST: i16 = 42;
    let authority = Authority::new("test", now(), 10).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let keystore = dir.path().join("broker.pem");
    write_certificate(&keystore, &authority, "broker", &["127.0.0.1", "old"]);
    let broker = start(dir.path(), &keystore, "auto");
    let mut client = TlsClient::open(broker.address, &authority).expect("the handshake succeeds");
    let certificate = |client: &TlsClient| client.0.conn.peer_certificates().unwrap()[0].clone();
    let first = certificate(&client);

    let next = dir.path().join("next.pem");
    for (name, hosts, part) in [
        ("another", &["127.0.0.1", "old"][..], "ssl.allow.dn.changes"),
        ("broker", &["127.0.0.1"][..], "ssl.allow.san.changes"),
    ] {
        write_certificate(&next, &authority, name, hosts);
        let (code, message) = alter_keystore(&mut client, &next);
        assert!(code == INVALID_REQUEST && message.contains(part), "{code}: {message}");
    }

    let (code, message) = alter_keystore(&mut client, &dir.path().join("missing.pem"));
    assert!(code == INVALID_REQUEST && message.contains("missing.pem"), "{code}: {message}");
    // CVE-2024-31141: config providers apply only to the operator's file. Values in requests are taken literally.
    let (code, message) = alter_keystore(&mut client, Path::new("${file:/etc/hostname:x}"));
    assert!(code == INVALID_REQUEST && message.contains("${file:/etc/hostname:x}"), "{message}");

    let other =
        TlsClient::open(broker.address, &authority).expect("the previous settings still apply");
    assert!(certificate(&other) == first, "nothing has changed");

    write_certificate(&next, &authority, "broker", &["127.0.0.1", "old", "new"]);
    assert_eq!(alter_keystore(&mut client, &next), (0, String::new()));
    let renewed = TlsClient::open(broker.address, &authority).expect("the handshake succeeds");
    assert!(certificate(&renewed) != first && renewed.peer_subject() == "CN=broker");

    // The path stays the same and only the file changes, as with renewal scripts.
    write_certificate(&next, &authority, "broker", &["127.0.0.1", "old", "new"]);
    assert_eq!(alter_keystore(&mut client, &next), (0, String::new()));
    let again = TlsClient::open(broker.address, &authority).expect("the handshake succeeds");
    assert!(certificate(&again) != certificate(&renewed));
    client.request(&MetadataRequest::default(), 8).expect("existing connections stay open");
}

/// Without close_notify, a client cannot distinguish an orderly close from truncation.
#[test]
fn the_broker_sends_close_notify_on_each_driver() {
    let authority = Authority::new("test", now(), 10).unwrap();
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let keystore = dir.path().join("broker.pem");
        write_certificate(&keystore, &authority, "broker", &["127.0.0.1"]);
        let broker = start(dir.path(), &keystore, backend);
        let mut client =
            TlsClient::open(broker.address, &authority).expect("the handshake succeeds");
        client.request(&MetadataRequest::default(), 8).unwrap();

        // This length exceeds the limit for requests, so the broker closes the connection.
        client.0.write_all(&i32::MAX.to_be_bytes()).unwrap();
        client.0.flush().unwrap();
        // rustls would report truncation as an error here.
        assert_eq!(client.0.read(&mut [0]).expect("the broker sends close_notify"), 0, "{backend}");
        assert!(broker.stop());
    }
}

/// Whether the kernel supports TLS key updates, which Linux 6.14 added.
fn kernel_renews_keys() -> bool {
    std::fs::read_to_string("/proc/net/tls_stat").is_ok_and(|stats| stats.contains("TlsTxRekeyOk"))
}

/// If the kernel has no TLS support, `tests/guest.sh` can run this test on one that has.
#[test]
fn large_fetches_arrive_intact_and_use_sendfile_with_kernel_tls_on_each_driver() {
    let has_kernel_tls = millrace_uring::sys::probe_kernel_tls().is_ok();
    println!("kernel TLS: {has_kernel_tls}, with new keys: {}", kernel_renews_keys());
    let authority = Authority::new("test", now(), 10).unwrap();
    let records = batch(ProducerStamp::default(), (0..90).map(|byte| vec![byte; 10_000]));

    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let keystore = dir.path().join("broker.pem");
        write_certificate(&keystore, &authority, "broker", &["127.0.0.1"]);
        let settings =
            ["listener.security.protocol.map=PLAINTEXT:SSL", "socket.send.buffer.bytes=100000"];
        let broker = start_with(dir.path(), &keystore, backend, &settings);

        let mut writer =
            TlsClient::open(broker.address, &authority).expect("the handshake succeeds");
        writer.create_topic();
        writer.request(&produce_request("t", 0, records.clone()), PRODUCE_VERSION).unwrap();
        let fetch = |client: &mut TlsClient| {
            let mut response = client.request(&fetch_request("t", &[0], 0, 0), FETCH_VERSION)?;
            let read = response.responses.remove(0).partitions.remove(0).records.unwrap();
            // The comparison skips the base offset and the leader epoch.
            assert!(read[16..] == records[16..]);
            std::io::Result::Ok(())
        };

        for (version, suites, is_aes) in [
            ("TLSv1.3", &["TLS_AES_128_GCM_SHA256"][..], true),
            ("TLSv1.3", &["TLS_AES_256_GCM_SHA384"], true),
            ("TLSv1.3", &["TLS_CHACHA20_POLY1305_SHA256"], false),
            ("TLSv1.2", &[], true),
        ] {
            let connected =
                TlsClient::begin(broker.address, &connector_with(&authority, version, suites));
            let mut client =
                connected.and_then(TlsClient::shake_hands).expect("the handshake succeeds");

            let sent = || broker.metric("millrace_driver_sendfile_bytes_total");
            let before = sent();
            for _ in 0..3 {
                client.request(&MetadataRequest::default(), 8).unwrap();
                fetch(&mut client).unwrap();
            }
            let uses_kernel_tls = has_kernel_tls && is_aes;
            assert_eq!(sent() > before, uses_kernel_tls, "{backend}, {version}, {suites:?}");

            // TLS 1.2 has no key updates. With kernel TLS, an update needs the kernel's support.
            let is_renewed = client.0.conn.refresh_traffic_keys().is_ok();
            let stays_open = !(is_renewed && uses_kernel_tls) || kernel_renews_keys();
            assert_eq!(fetch(&mut client).is_ok(), stays_open, "{backend}, {version}, {suites:?}");
            if stays_open {
                // An oversized frame length makes the broker close the connection.
                client.0.write_all(&i32::MAX.to_be_bytes()).unwrap();
                assert_eq!(client.0.read(&mut [0]).expect("the broker sends close_notify"), 0);
            }
        }
    }
}

/// After a restart or a network outage, all clients reconnect together, each with a handshake and a login.
/// `millrace-bench returning` measures the effect on connected clients.
#[test]
fn a_reconnect_storm_is_accepted_and_blocks_no_client_on_each_driver() {
    let authority = Authority::new("test", now(), 10).unwrap();
    let connector = connector(&authority);
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let keystore = dir.path().join("broker.pem");
        write_certificate(&keystore, &authority, "broker", &["127.0.0.1"]);
        let settings = [
            "listener.security.protocol.map=PLAINTEXT:SASL_SSL",
            "sasl.enabled.mechanisms=PLAIN",
            "millrace.shards=0",
            "listener.name.plaintext.plain.sasl.jaas.config=\
             org.apache.kafka.common.security.plain.PlainLoginModule required user_admin=admin;",
        ];
        let broker = start_with(dir.path(), &keystore, backend, &settings);
        let send_hello = |_| TlsClient::begin(broker.address, &connector).unwrap();
        let complete_login = |client: TlsClient| {
            client.shake_hands().and_then(TlsClient::log_in).expect("the login succeeds")
        };

        let mut established = complete_login(send_hello(0));
        established.create_topic();
        let request = produce_request("t", 0, batch(ProducerStamp::default(), [[7; 100]]));

        // All clients send their ClientHello before the first one continues.
        for client in (0..40).map(send_hello).collect::<Vec<TlsClient>>() {
            let response = established
                .request(&request, PRODUCE_VERSION)
                .expect("the connection is still served");
            assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
            complete_login(client);
        }
        assert!(broker.stop());
    }
}
