//! SASL logins: who is admitted, what is served before a login, and how a session ends.

mod revocation;

use std::io::{Read, Write};
use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use millrace_net::ErrorCode;
use millrace_net::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion, ScramCredentialUpsertion,
};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::describe_user_scram_credentials::DescribeUserScramCredentialsRequest;
use millrace_net::messages::sasl_authenticate::SaslAuthenticateRequest;
use millrace_net::messages::sasl_handshake::SaslHandshakeRequest;
use millrace_sasl::Secret;
use millrace_sasl::scram::Hash;

use crate::support::{Broker, Connection, Resource, wait_until, with_settings};

const LISTENERS: &str = "SASL_PLAINTEXT://127.0.0.1:0";
const JAAS: &str = "listener.name.sasl_plaintext.plain.sasl.jaas.config";
const MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule";
const PASSWORD: &str = "hunter2;\"x";
const REFUSED: i16 = ErrorCode::SaslAuthenticationFailed.code();
const UNSUPPORTED_MECHANISM: i16 = ErrorCode::UnsupportedSaslMechanism.code();
const SCRAM_SHA_256: i8 = 1;
const SCRAM_SHA_512: i8 = 2;

fn start(dir: &std::path::Path, settings: &[&str]) -> Broker {
    let jaas = format!(r#"{JAAS}={MODULE} required user_admin="hunter2;\"x";"#);
    let mechanisms = "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512";
    let arguments = ["--shards", "2", "--admin", "", "--set", mechanisms, "--set", &jaas];
    Broker::start_on(LISTENERS, dir, &with_settings(&arguments, settings))
}

fn admin(broker: &Broker) -> Connection {
    let mut connection = broker.connect();
    let response = connection.log_in("PLAIN", "admin", PASSWORD).unwrap();
    assert_eq!(response.error_code, 0, "{:?}", response.error_message);
    connection
}

fn credential(user: &str, mechanism: i8, password: &str) -> ScramCredentialUpsertion {
    let hash = if mechanism == SCRAM_SHA_256 { Hash::Sha256 } else { Hash::Sha512 };
    let salted = hash.salted(&Secret::new(password), b"salt", NonZeroU32::new(4096).unwrap());
    ScramCredentialUpsertion {
        name: user.to_owned(),
        mechanism,
        iterations: 4096,
        salt: b"salt".to_vec().into(),
        salted_password: salted.into(),
    }
}

#[test]
fn only_the_right_password_logs_in_and_failures_reveal_no_cause() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = admin(&broker);
    assert_eq!(admin.metadata().unwrap().brokers.len(), 1);

    let upsertions =
        vec![credential("alice", SCRAM_SHA_256, "pw"), credential("alice", SCRAM_SHA_512, "pw")];
    let request = AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions };
    let altered = admin.request(&request, 0).unwrap().results;
    assert_eq!((altered.len(), altered[0].error_code), (1, 0), "{altered:?}");

    for mechanism in ["SCRAM-SHA-256", "SCRAM-SHA-512"] {
        let mut alice = broker.connect();
        assert_eq!(alice.log_in(mechanism, "alice", "pw").unwrap().error_code, 0);
        alice.metadata().unwrap();
    }

    for mechanism in ["PLAIN", "SCRAM-SHA-256"] {
        let refused = ["alice", "admin", "nobody"].map(|user| {
            let mut connection = broker.connect();
            let started = Instant::now();
            let response = connection.log_in(mechanism, user, "hunter2").unwrap();
            assert!(started.elapsed() >= Duration::from_millis(100), "a failure is delayed");
            assert_eq!(response.error_code, REFUSED, "{mechanism} {user}");
            assert!(connection.metadata().is_err(), "closed");
            response.error_message
        });
        assert!(refused.iter().all(|message| *message == refused[0]), "{refused:?}");
    }

    let log = broker.wait_for_log("user=nobody");
    assert!(log.contains("SASL authentication failed") && log.contains("user=nobody"), "{log}");
    let changed = "User:admin from 127.0.0.1 changed the SCRAM credentials of \"alice\"";
    assert!(log.contains(changed), "{log}");
    assert!(!log.contains("hunter2"), "a secret in the log: {log}");

    let name = "alice".to_owned();
    let deletions = vec![ScramCredentialDeletion { name, mechanism: SCRAM_SHA_256 }];
    let request = AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() };
    assert_eq!(admin.request(&request, 0).unwrap().results[0].error_code, 0);

    let mut alice = broker.connect();
    assert_eq!(alice.log_in("SCRAM-SHA-256", "alice", "pw").unwrap().error_code, REFUSED);
    let remaining =
        admin.request(&DescribeUserScramCredentialsRequest::default(), 0).unwrap().results;
    assert_eq!(remaining[0].credential_infos[0].mechanism, SCRAM_SHA_512, "{remaining:?}");
    assert!(broker.stop());
}

#[test]
fn before_a_login_nothing_else_is_served() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let open = || broker.connect();
    assert!(open().metadata().is_err());

    // Only one ApiVersions request is allowed before the login.
    let mut twice = open();
    twice.request(&ApiVersionsRequest::default(), 0).unwrap();
    assert!(twice.request(&ApiVersionsRequest::default(), 0).is_err());

    let mut other = open();
    let response = other.request(&SaslHandshakeRequest { mechanism: "GSSAPI".to_owned() }, 1);
    let response = response.unwrap();
    // The response lists the three enabled mechanisms.
    assert_eq!((response.error_code, response.mechanisms.len()), (UNSUPPORTED_MECHANISM, 3));
    assert!(other.metadata().is_err());

    let mut halfway = open();
    halfway.request(&SaslHandshakeRequest { mechanism: "PLAIN".to_owned() }, 1).unwrap();
    assert!(halfway.metadata().is_err());
}

/// Covers clients that predate SaslAuthenticate: librdkafka until 0.11.4, and the Java client until 1.0.
#[test]
fn raw_sasl_tokens_are_accepted_after_handshake_v0() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let log_in = |password: &str| {
        let mut connection = broker.connect();
        let mechanism = "PLAIN".to_owned();
        connection.request(&SaslHandshakeRequest { mechanism }, 0).unwrap();

        let token = format!("\0admin\0{password}").into_bytes();
        let length = u32::try_from(token.len()).unwrap().to_be_bytes();
        connection.socket().write_all(&[&length[..], &token].concat()).unwrap();
        let mut response = [1; 4];
        connection.socket().read_exact(&mut response).map(|()| (connection, response))
    };

    let (mut connection, response) = log_in(PASSWORD).expect("the login succeeds");
    assert_eq!(response, [0; 4], "the PLAIN response is empty");
    connection.metadata().unwrap();
    assert!(log_in("wrong").is_err(), "the connection closes without a response");
}

#[test]
fn an_expiring_session_is_reauthenticated_or_closed() {
    let dir = tempfile::tempdir().unwrap();
    let lifetime = "listener.name.sasl_plaintext.plain.connections.max.reauth.ms=4000";
    let broker = start(dir.path(), &[lifetime]);
    let mut renewed = broker.connect();
    let response = renewed.log_in("PLAIN", "admin", PASSWORD).expect("the login succeeds");
    assert_eq!(response.session_lifetime_ms, 4000);

    let mut silent = admin(&broker);
    let started = Instant::now();
    // The loop outlasts two session lifetimes, and renews each session before it ends.
    while started.elapsed() < Duration::from_millis(8200) {
        renewed.metadata().expect("the connection is still served");
        std::thread::sleep(Duration::from_millis(1100));
        assert_eq!(renewed.log_in("PLAIN", "admin", PASSWORD).unwrap().error_code, 0);
    }
    assert!(silent.metadata().is_err(), "the session has expired");

    std::thread::sleep(Duration::from_secs(1));
    let other = renewed.log_in("PLAIN", "someone", "else").unwrap();
    assert_eq!(other.error_code, REFUSED);
}

/// CVE-2022-34917: a length that was declared before the login was allocated unchecked.
#[test]
fn a_length_declared_before_login_allocates_little_memory() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let before = broker.memory_bytes();
    let declare_length = |length: i32| {
        let connection = broker.connect();
        connection.socket().write_all(&length.to_be_bytes()).unwrap();
        connection
    };

    // This is the largest frame that is accepted before a login.
    let held: Vec<_> = (0..200).map(|_| declare_length(524_288)).collect();
    for length in [524_289, 100 << 20, i32::MAX] {
        let mut stream = declare_length(length).socket().try_clone().unwrap();
        // This is shorter than the login timeout.
        stream.set_read_timeout(Some(std::time::Duration::from_secs(20))).unwrap();
        let read = stream.read(&mut [0]).map_err(|error| error.kind());
        let is_closed = matches!(read, Ok(0) | Err(std::io::ErrorKind::ConnectionReset));
        assert!(is_closed, "{length}: {read:?}");
    }

    admin(&broker).metadata().expect("others are served");
    let grown = broker.memory_bytes().saturating_sub(before);
    assert!(grown < 48 << 20, "{grown} bytes for {} claims", held.len());
}

#[test]
fn users_that_are_changed_while_the_broker_runs_can_log_in_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = admin(&broker);

    let new_jaas = format!("{MODULE} required user_admin=\"new\";");
    admin.set_configs(Resource::Broker("1"), &[(JAAS, Some(&new_jaas))]);
    wait_until("the new password is accepted", || {
        let mut connection = broker.connect();
        connection.log_in("PLAIN", "admin", "new").is_ok_and(|response| response.error_code == 0)
    });

    // A change that cannot take effect is rejected. Otherwise the old users could still log in unnoticed.
    const MECHANISMS: &str = "listener.name.sasl_plaintext.sasl.enabled.mechanisms";
    for (name, value) in [(MECHANISMS, "GSSAPI"), (JAAS, "x.PlainLoginModule required;")] {
        assert_ne!(
            admin.alter_configs(Resource::Broker("1"), &[(name, Some(value))]).error_code,
            0
        );
    }

    admin.set_configs(Resource::Broker("1"), &[(MECHANISMS, Some("SCRAM-SHA-256"))]);
    wait_until("PLAIN is disabled", || {
        let mut connection = broker.connect();
        let handshake = SaslHandshakeRequest { mechanism: "PLAIN".to_owned() };
        connection
            .request(&handshake, 1)
            .is_ok_and(|response| response.error_code == UNSUPPORTED_MECHANISM)
    });

    let broken =
        admin.alter_configs(Resource::Broker("1"), &[(JAAS, Some("x.JndiLoginModule required;"))]);
    assert_ne!(broken.error_code, 0);
}

/// CVE-2026-33558: debug logging wrote secrets to the log. Every password here contains the same word, which must
/// not appear in any line.
#[test]
fn secrets_never_appear_in_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &["delegation.token.secret.key=hunter2-key"]);
    let mut admin = admin(&broker);

    let jaas =
        |user: &str, rest: &str| format!("{MODULE} required user_{user}=\"hunter2-{user}\"{rest}");
    let users = jaas("new", " user_admin=hunter2;");
    admin.set_configs(Resource::Broker("1"), &[(JAAS, Some(&users))]);
    for broken in [jaas("a", ""), jaas("b", "hunter2\";"), format!("hunter2 {}", jaas("c", ";"))] {
        let refused = admin.alter_configs(Resource::Broker("1"), &[(JAAS, Some(&broken))]);
        assert_ne!(refused.error_code, 0, "{broken}");
        let message = refused.error_message.unwrap_or_default();
        assert!(!message.contains("hunter2"), "{message}");
    }

    let log_in = |mechanism: &str, user: &str, password: &str| {
        let mut connection = broker.connect();
        connection.log_in(mechanism, user, password).unwrap().error_code
    };
    wait_until("the new password is accepted", || log_in("PLAIN", "new", "hunter2-new") == 0);
    for mechanism in ["PLAIN", "SCRAM-SHA-256"] {
        assert_eq!(log_in(mechanism, "new", "hunter2-guessed"), REFUSED);
    }

    // A message with too many parts, as from a client that puts the password in the wrong field.
    let mut confused = broker.connect();
    confused.request(&SaslHandshakeRequest { mechanism: "PLAIN".to_owned() }, 1).unwrap();
    let auth_bytes = b"\0new\0hunter2\0more".to_vec().into();
    assert_eq!(
        confused.request(&SaslAuthenticateRequest { auth_bytes }, 2).unwrap().error_code,
        REFUSED
    );

    let log = broker.wait_for_log("SASL authentication failed");
    assert!(!log.contains("hunter2"), "{log}");
}

/// Other programs take characters of such passwords for syntax: https://github.com/provectus/kafka-ui/issues/2116,
/// https://github.com/tulios/kafkajs/pull/505 and
/// https://github.com/confluentinc/confluent-kafka-python/issues/1308.
#[test]
fn passwords_with_special_characters_are_accepted_verbatim() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("server.properties");
    let passwords =
        ["a,b=c", "xx^xx`xx<xx'@%*xxxx$", "${a:b}", " blank ", "\u{e4}\u{20ac}", "n,,n=a"];
    let users = passwords.iter().enumerate();
    let users = users.map(|(number, password)| format!(" user_{number}=\"{password}\""));
    let users = users.collect::<String>();
    std::fs::write(&file, format!("{JAAS}={MODULE} required user_admin=admin{users};\n")).unwrap();

    let file = file.display().to_string();
    let mechanisms = "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512";
    let arguments = ["--config", &file, "--shards", "2", "--admin", "", "--set", mechanisms];
    let broker = Broker::start_on(LISTENERS, &dir.path().join("data"), &arguments);
    let log_in = |mechanism: &str, user: &str, password: &str| {
        let mut connection = broker.connect();
        let response = connection.log_in(mechanism, user, password).unwrap();
        (connection, response.error_code)
    };

    let (mut admin, _) = log_in("PLAIN", "admin", "admin");
    for (number, password) in passwords.iter().enumerate() {
        let user = number.to_string();
        assert_eq!(log_in("PLAIN", &user, password).1, 0, "{password}");

        let upsertions = vec![credential(&user, SCRAM_SHA_256, password)];
        let request = AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions };
        assert_eq!(admin.request(&request, 0).unwrap().results[0].error_code, 0);
        assert_eq!(log_in("SCRAM-SHA-256", &user, password).1, 0, "{password}");
    }
}
