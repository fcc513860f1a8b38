//! OAUTHBEARER logins, with a mock identity provider on the loopback interface.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use millrace_net::ErrorCode;
use millrace_net::messages::sasl_authenticate::SaslAuthenticateResponse;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};

use crate::support::{
    ANY_PORT, Broker, Connection, Resource, reserve_address, wait_until, with_settings,
};

const REFUSED: i16 = 58;
const KEYS: &str = "listener.name.sasl_plaintext.oauthbearer.sasl.oauthbearer.jwks.endpoint.url";

/// Issues tokens.
struct Provider {
    name: &'static str,
    pair: EcdsaKeyPair,
}

impl Provider {
    fn new(name: &'static str) -> Self {
        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let document = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
        let pair = EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &random).unwrap();
        Self { name, pair }
    }

    /// Returns the public key as a JSON Web Key Set.
    fn keys(&self) -> String {
        // The key is an uncompressed point: one tag byte, then both coordinates.
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        let name = self.name;
        let x = URL_SAFE_NO_PAD.encode(x);
        let y = URL_SAFE_NO_PAD.encode(y);
        format!(r#"{{"keys":[{{"kty":"EC","crv":"P-256","kid":"{name}","x":"{x}","y":"{y}"}}]}}"#)
    }

    /// A token that expires after the given number of seconds.
    fn token(&self, user: &str, seconds: i64) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs();
        let expires_at = now.saturating_add_signed(seconds);
        let header = format!(r#"{{"alg":"ES256","kid":"{}"}}"#, self.name);
        let claims = format!(
            r#"{{"sub":"{user}","iss":"https://issuer","aud":"kafka","iat":{},"exp":{expires_at}}}"#,
            now - 100
        );

        let token =
            format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(claims));
        let signature = self.pair.sign(&SystemRandom::new(), token.as_bytes()).unwrap();
        format!("{token}.{}", URL_SAFE_NO_PAD.encode(signature.as_ref()))
    }
}

fn start(dir: &Path, url: &str) -> Broker {
    let keys = format!("{KEYS}={url}");
    let settings = [
        "sasl.enabled.mechanisms=OAUTHBEARER",
        "sasl.oauthbearer.expected.audience=kafka",
        "sasl.oauthbearer.expected.issuer=https://issuer",
        &keys,
    ];
    let arguments = with_settings(&["--shards", "2", "--admin", ""], &settings);
    Broker::start_on("SASL_PLAINTEXT://127.0.0.1:0", dir, &arguments)
}

/// Starts a broker that reads the provider's keys from a file.
fn start_with_key_file(dir: &Path, provider: &Provider) -> Broker {
    let file = dir.join("keys.json");
    std::fs::write(&file, provider.keys()).unwrap();
    start(&dir.join("data"), &format!("file://{}", file.display()))
}

fn log_in(broker: &Broker, token: &str) -> (Connection, SaslAuthenticateResponse) {
    let mut connection = broker.connect();
    let response = connection.log_in("OAUTHBEARER", "", token).unwrap();
    (connection, response)
}

#[test]
fn a_token_authenticates_its_subject_until_it_expires() {
    let dir = tempfile::tempdir().unwrap();
    let provider = Provider::new("a");
    let broker = start_with_key_file(dir.path(), &provider);

    let (mut alice, response) = log_in(&broker, &provider.token("alice", 7));
    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
    let lifetime = response.session_lifetime_ms;
    assert!((1..=7000).contains(&lifetime), "{lifetime} ms of a token with 7 s");
    alice.metadata().unwrap();

    let refusal = "{\"status\":\"invalid_token\"}";
    // The forged token has the right key id but another key. The expired one is just beyond the
    // allowed clock skew of 30 s.
    let forged = Provider::new("a").token("alice", 60);
    for token in [&forged, &provider.token("alice", -31), "a.b.c"] {
        let (mut connection, response) = log_in(&broker, token);
        assert_eq!(
            (response.error_code, response.error_message.as_deref()),
            (REFUSED, Some(refusal))
        );
        assert!(connection.metadata().is_err(), "closed");
    }
    let log = broker.wait_for_log("signature");
    assert!(log.contains("token's signature is invalid") && !log.contains(&forged), "{log}");

    std::thread::sleep(Duration::from_millis(u64::try_from(lifetime).unwrap()));
    assert!(alice.metadata().is_err(), "the token has expired");
    assert!(broker.stop());
}

/// The provider's HTTP server, which responds to every request with the text in `served`.
fn serve(listener: TcpListener, served: Arc<Mutex<String>>) {
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let mut head = Vec::new();
            let mut byte = [0];
            while !head.ends_with(b"\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
                head.push(byte[0]);
            }

            let body = served.lock().unwrap().clone();
            let length = body.len();
            let head =
                format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n");
            // The client may have disconnected.
            let _ = stream.write_all(format!("{head}\r\n{body}").as_bytes());
        }
    });
}

/// CVE-2025-27817: requests could set the URLs of keys and tokens, and so make the broker read files and contact
/// servers that only it can reach.
#[test]
fn a_request_cannot_set_the_key_source() {
    let dir = tempfile::tempdir().unwrap();
    let provider = Provider::new("a");
    let broker = start_with_key_file(dir.path(), &provider);
    let (mut alice, response) = log_in(&broker, &provider.token("alice", 60));
    assert_eq!(response.error_code, 0, "{:?}", response.error_message);

    let other = dir.path().join("other.json");
    std::fs::write(&other, Provider::new("a").keys()).unwrap();
    let url = format!("file://{}", other.display());
    let listener_prefix = KEYS.rsplit_once(".sasl.").unwrap().0;
    for name in ["sasl.oauthbearer.jwks.endpoint.url", "sasl.oauthbearer.token.endpoint.url"] {
        for name in [name, &format!("{listener_prefix}.{name}")] {
            let response = alice.alter_configs(Resource::Broker("1"), &[(name, Some(&url))]);
            let message = response.error_message.unwrap_or_default();
            assert!(
                response.error_code == ErrorCode::InvalidRequest.code()
                    && message.contains("dynamically"),
                "{name}: {message}"
            );
        }
    }

    assert_eq!(
        log_in(&broker, &provider.token("alice", 60)).1.error_code,
        0,
        "the previous settings still apply"
    );
}

/// Other brokers needed a restart after the provider rotated its keys or sent one invalid response:
/// https://github.com/strimzi/strimzi-kafka-oauth/issues/162 and 120.
#[test]
fn keys_are_fetched_again_after_the_provider_rotates_them() {
    let dir = tempfile::tempdir().unwrap();
    let old = Provider::new("old");
    let new = Provider::new("new");
    let served = Arc::new(Mutex::new(old.keys()));
    let listener = TcpListener::bind(ANY_PORT).unwrap();
    let url = format!("http://{}/keys", listener.local_addr().unwrap());
    serve(listener, Arc::clone(&served));
    let broker = start(dir.path(), &url);
    let log_in = |provider: &Provider| log_in(&broker, &provider.token("alice", 60)).1.error_code;
    assert_eq!(log_in(&old), 0);

    "<html>Bad gateway</html>".clone_into(&mut served.lock().unwrap());
    assert_eq!(log_in(&new), REFUSED, "the new key is not known yet");
    broker.wait_for_log("keeping the current keys: it is not JSON");
    assert_eq!(log_in(&old), 0, "the earlier keys still apply");

    *served.lock().unwrap() = new.keys();
    wait_until("the new key is accepted", || log_in(&new) == 0);
    assert_eq!(log_in(&old), REFUSED, "the old key is removed");
}

/// Other brokers did not start while the provider was down:
/// https://github.com/confluentinc/confluent-kubernetes-examples/issues/359.
#[test]
fn a_provider_that_is_down_at_startup_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let provider = Provider::new("a");
    let address = reserve_address();
    let broker = start(dir.path(), &format!("http://{address}/keys"));
    let token = provider.token("alice", 60);
    assert_eq!(log_in(&broker, &token).1.error_code, REFUSED);

    serve(TcpListener::bind(address).unwrap(), Arc::new(Mutex::new(provider.keys())));
    wait_until("the keys are there", || log_in(&broker, &token).1.error_code == 0);
}
