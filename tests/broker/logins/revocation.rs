//! The end of the sessions whose credential is deleted.

use std::io::{ErrorKind, Read};
use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use millrace_net::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, ScramCredentialDeletion,
};
use millrace_net::messages::create_delegation_token::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse,
};
use millrace_net::messages::expire_delegation_token::ExpireDelegationTokenRequest;
use millrace_net::messages::sasl_authenticate::SaslAuthenticateRequest;
use millrace_net::messages::sasl_handshake::SaslHandshakeRequest;
use millrace_sasl::Secret;
use millrace_sasl::scram::Hash;
use ring::{digest, hmac};

use super::{JAAS, MODULE, REFUSED, SCRAM_SHA_256, SCRAM_SHA_512, admin, credential, start};
use crate::support::{
    Broker, Connection, FETCH_VERSION, Resource, fetch_request, wait_for, wait_until,
};

const TOKENS: &str = "delegation.token.secret.key=key";
const NODE_LOGIN: [&str; 2] = [
    "sasl.mechanism.inter.broker.protocol=SCRAM-SHA-256",
    "listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config=\
     org.apache.kafka.common.security.scram.ScramLoginModule required username=node password=pw;",
];

fn set_password(connection: &mut Connection, user: &str, mechanism: i8, password: &str) {
    let upsertions = vec![credential(user, mechanism, password)];
    let request = AlterUserScramCredentialsRequest { deletions: Vec::new(), upsertions };
    assert_eq!(connection.request(&request, 0).unwrap().results[0].error_code, 0);
}

fn delete(connection: &mut Connection, user: &str, mechanism: i8) {
    let deletions = vec![ScramCredentialDeletion { name: user.to_owned(), mechanism }];
    let request = AlterUserScramCredentialsRequest { deletions, upsertions: Vec::new() };
    assert_eq!(connection.request(&request, 0).unwrap().results[0].error_code, 0);
}

/// Logs in with the password `pw`, as soon as the broker knows it.
fn session(broker: &Broker, mechanism: &str, user: &str) -> Connection {
    wait_for("the user logs in", || {
        let mut connection = broker.connect();
        let response = connection.log_in(mechanism, user, "pw").ok()?;
        (response.error_code == 0).then_some(connection)
    })
}

/// Asserts that the broker closes a connection without a further request or response.
#[track_caller]
fn assert_closed(connection: &Connection) {
    let read = connection.socket().read(&mut [0]).map_err(|error| error.kind());
    assert!(matches!(read, Ok(0) | Err(ErrorKind::ConnectionReset)), "{read:?}");
}

/// A SCRAM-SHA-256 login that has received its challenge.
struct Challenged {
    connection: Connection,
    first: String,
    challenge: String,
}

impl Challenged {
    fn begin(broker: &Broker, user: &str, extensions: &str) -> Self {
        let mut connection = broker.connect();
        let mechanism = "SCRAM-SHA-256".to_owned();
        connection.request(&SaslHandshakeRequest { mechanism }, 1).unwrap();

        let first = format!("n={user},r=nonce{extensions}");
        let request = SaslAuthenticateRequest { auth_bytes: format!("n,,{first}").into() };
        let response = connection.request(&request, 2).unwrap();
        let challenge = String::from_utf8(response.auth_bytes.to_vec()).unwrap();
        Self { connection, first, challenge }
    }

    /// Sends the proof, and returns the connection or the error code.
    fn finish(self, password: &str) -> Result<Connection, i16> {
        let Self { mut connection, first, challenge } = self;
        let attributes: Vec<_> = challenge.split(',').map(|attribute| &attribute[2..]).collect();
        let [nonce, salt, iterations] = attributes[..] else { panic!("{challenge}") };
        let iterations: NonZeroU32 = iterations.parse().unwrap();
        let salt = STANDARD.decode(salt).unwrap();
        let salted = Hash::Sha256.salted(&Secret::new(password), &salt, iterations);

        let sign = |key: &[u8], text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
        };
        let last = format!("c=biws,r={nonce}");
        let client_key = sign(&salted, "Client Key");
        let stored_key = digest::digest(&digest::SHA256, client_key.as_ref());
        let signature = sign(stored_key.as_ref(), &format!("{first},{challenge},{last}"));
        let pairs = client_key.as_ref().iter().zip(signature.as_ref());
        let proof = STANDARD.encode(pairs.map(|(key, mask)| key ^ mask).collect::<Vec<_>>());

        let request = SaslAuthenticateRequest { auth_bytes: format!("{last},p={proof}").into() };
        match connection.request(&request, 2).unwrap().error_code {
            0 => Ok(connection),
            code => Err(code),
        }
    }
}

fn create_token(owner: &mut Connection) -> CreateDelegationTokenResponse {
    let request = CreateDelegationTokenRequest { max_lifetime_ms: -1, ..Default::default() };
    let token = owner.request(&request, 2).unwrap();
    assert_eq!(token.error_code, 0);
    token
}

fn log_in_with(broker: &Broker, token: &CreateDelegationTokenResponse) -> Result<Connection, i16> {
    Challenged::begin(broker, &token.token_id, ",tokenauth=true")
        .finish(&STANDARD.encode(&token.hmac))
}

#[test]
fn deleting_a_credential_closes_only_its_connections() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = admin(&broker);
    admin.create_topic("t", 1, &[]);
    set_password(&mut admin, "alice", SCRAM_SHA_256, "pw");
    set_password(&mut admin, "alice", SCRAM_SHA_512, "pw");
    set_password(&mut admin, "bob", SCRAM_SHA_256, "pw");

    // These connections are spread over both shards, and one has a fetch that waits for an hour.
    let mut deleted: Vec<_> = (0..6).map(|_| session(&broker, "SCRAM-SHA-256", "alice")).collect();
    deleted[0].send(&fetch_request("t", &[0], 0, 3_600_000), FETCH_VERSION).unwrap();
    let mut other_mechanism = session(&broker, "SCRAM-SHA-512", "alice");
    let mut other_user = session(&broker, "SCRAM-SHA-256", "bob");

    delete(&mut admin, "alice", SCRAM_SHA_256);

    for connection in &deleted {
        assert_closed(connection);
    }
    other_mechanism.metadata().unwrap();
    other_user.metadata().unwrap();
    broker.wait_for_log("closing a connection whose credential was deleted");
}

#[test]
fn a_user_that_deletes_itself_gets_the_response() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    set_password(&mut admin(&broker), "alice", SCRAM_SHA_256, "pw");
    let mut alice = session(&broker, "SCRAM-SHA-256", "alice");

    delete(&mut alice, "alice", SCRAM_SHA_256);
    assert_closed(&alice);
}

#[test]
fn a_new_password_keeps_sessions_but_fails_a_login_in_progress() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = admin(&broker);
    set_password(&mut admin, "alice", SCRAM_SHA_256, "pw");
    let mut established = Challenged::begin(&broker, "alice", "").finish("pw").unwrap();
    let in_progress = Challenged::begin(&broker, "alice", "");

    set_password(&mut admin, "alice", SCRAM_SHA_256, "new");

    assert_eq!(in_progress.finish("pw").err(), Some(REFUSED));
    established.metadata().unwrap();
}

#[test]
fn a_login_in_progress_fails_if_its_user_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = admin(&broker);
    set_password(&mut admin, "alice", SCRAM_SHA_256, "pw");
    let in_progress = Challenged::begin(&broker, "alice", "");

    delete(&mut admin, "alice", SCRAM_SHA_256);
    assert_eq!(in_progress.finish("pw").err(), Some(REFUSED));
}

#[test]
fn removing_a_plain_user_closes_its_connections() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[]);
    let mut admin = admin(&broker);
    let mut set_users = |users: &str| {
        let jaas = format!("{MODULE} required user_admin=new {users};");
        admin.set_configs(Resource::AllBrokers, &[(JAAS, Some(&jaas))]);
    };
    set_users("user_alice=pw");
    let alice = session(&broker, "PLAIN", "alice");

    set_users("");

    assert_closed(&alice);
    admin.metadata().expect("a changed password closes nothing");
}

#[test]
fn the_session_of_a_token_ends_when_the_token_is_expired() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[TOKENS]);
    let mut admin = admin(&broker);

    // A negative period removes the token at once.
    for expiry_time_period_ms in [-1, 1_000] {
        let token = create_token(&mut admin);
        let mut holder = log_in_with(&broker, &token).unwrap();
        holder.metadata().unwrap();

        let request = ExpireDelegationTokenRequest { hmac: token.hmac, expiry_time_period_ms };
        assert_eq!(admin.request(&request, 2).unwrap().error_code, 0);
        wait_until("the session ends", || holder.metadata().is_err());
    }
}

#[test]
fn tokens_are_deleted_with_the_last_credential_of_their_owner() {
    let dir = tempfile::tempdir().unwrap();
    let broker = start(dir.path(), &[TOKENS]);
    let mut admin = admin(&broker);
    set_password(&mut admin, "alice", SCRAM_SHA_256, "pw");
    set_password(&mut admin, "alice", SCRAM_SHA_512, "pw");
    let token = create_token(&mut session(&broker, "SCRAM-SHA-256", "alice"));
    let token_of_admin = create_token(&mut admin);
    let mut holder = log_in_with(&broker, &token).unwrap();

    delete(&mut admin, "alice", SCRAM_SHA_256);
    holder.metadata().expect("the owner still exists");

    delete(&mut admin, "alice", SCRAM_SHA_512);
    assert_closed(&holder);
    assert_eq!(log_in_with(&broker, &token).err(), Some(REFUSED));
    log_in_with(&broker, &token_of_admin).unwrap();
}

/// Starts two nodes that log in to each other as the SCRAM user `node`.
fn start_two_nodes(dir: &std::path::Path) -> [Broker; 2] {
    let first = start(&dir.join("1"), &NODE_LOGIN);
    set_password(&mut admin(&first), "node", SCRAM_SHA_256, "pw");

    let join = format!("millrace.join={}", first.address);
    let second = start(&dir.join("2"), &[&NODE_LOGIN[..], &[join.as_str()]].concat());
    wait_until("the second node serves", || admin(&second).metadata().unwrap().brokers.len() == 2);
    [first, second]
}

#[test]
fn another_node_closes_the_connections_of_a_user_that_was_deleted_and_created_again() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second] = start_two_nodes(dir.path());
    let mut admin = admin(&first);
    set_password(&mut admin, "alice", SCRAM_SHA_256, "pw");
    let alice = session(&second, "SCRAM-SHA-256", "alice");

    // The paused node's waiting fetch gets the first change, and its next one gets both others.
    second.signal("STOP");
    set_password(&mut admin, "bob", SCRAM_SHA_256, "pw");
    delete(&mut admin, "alice", SCRAM_SHA_256);
    set_password(&mut admin, "alice", SCRAM_SHA_256, "new");
    second.signal("CONT");

    assert_closed(&alice);
}

#[test]
fn nodes_keep_their_connections_when_their_user_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second] = start_two_nodes(dir.path());
    let mut admin = admin(&first);

    delete(&mut admin, "node", SCRAM_SHA_256);
    first.wait_for_log("keeping a node's connection");

    set_password(&mut admin, "alice", SCRAM_SHA_256, "pw");
    session(&second, "SCRAM-SHA-256", "alice");
}
