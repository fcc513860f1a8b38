//! A secured broker from the command line: `millrace user`, `millrace acl`, and clients that log in.

use std::io::Write as _;
use std::time::Instant;

use super::broker::{Broker, TIMEOUT, run, spawn, text};

/// The broker of docs/SECURITY.md, section "Authentication with SASL", on a port of its own.
fn secured() -> Broker {
    Broker::start_with(&[
        "--shards",
        "1",
        "--set",
        "listeners=SASL_PLAINTEXT://127.0.0.1:0",
        "--set",
        "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512",
        "--set",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config=\
         org.apache.kafka.common.security.plain.PlainLoginModule required user_admin=\"change me\";",
        "--set",
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "--set",
        "super.users=User:admin",
    ])
}

#[test]
fn a_new_user_can_do_only_what_its_acls_allow() {
    let broker = secured();
    let file = broker.data.path().join("admin.properties");
    let admin_settings = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
        sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \\\n  \
        username=\"admin\" password=\"change me\";\n";
    std::fs::write(&file, admin_settings).unwrap();
    let as_admin = ["--command-config", file.to_str().unwrap()];
    let admin = |words: &[&str], input: &[u8]| broker.ok(&[words, &as_admin].concat(), input);

    let made = admin(&["user", "create", "alice", "--json"], b"");
    let made: serde_json::Value = serde_json::from_str(&made).unwrap();
    let password = made["password"].as_str().expect("one is made where nobody can be asked");
    admin(&["user", "create", "bob", "--password-file", "-"], b"bobs\n");
    assert!(admin(&["user", "list"], b"").contains("SCRAM-SHA-512"));

    let as_alice = [
        "--property",
        "security.protocol=SASL_PLAINTEXT",
        "--property",
        "sasl.mechanism=SCRAM-SHA-512",
        "--property",
        "sasl.username=alice",
        "--property",
        &format!("sasl.password={password}"),
    ];
    let alice = |words: &[&str], input: &[u8]| broker.run(&[words, &as_alice].concat(), input);
    let denied = alice(&["produce", "logs"], b"one\n");
    assert!(!denied.status.success());
    assert!(text(&denied.stderr).contains("AUTHORIZATION_FAILED"), "{}", text(&denied.stderr));

    admin(&["acl", "allow", "alice", "--produce", "log*", "--consume", "logs"], b"");
    let sent = alice(&["produce", "logs"], b"one\ntwo\n");
    assert!(sent.status.success(), "{}", text(&sent.stderr));
    let read = alice(&["consume", "logs"], b"");
    assert_eq!(text(&read.stdout), "one\ntwo\n", "{}", text(&read.stderr));
    assert!(!alice(&["topic", "delete", "logs"], b"").status.success());
    assert!(admin(&["acl", "list", "alice"], b"").contains("log*"));

    admin(&["acl", "remove", "alice", "--all"], b"");
    assert!(!alice(&["consume", "logs"], b"").status.success());
    admin(&["user", "delete", "alice"], b"");
    let gone = alice(&["topic", "list"], b"");
    assert!(text(&gone.stderr).contains("SASL_AUTHENTICATION_FAILED"), "{}", text(&gone.stderr));

    let nobody = broker.run(&["topic", "list"], b"");
    assert!(text(&nobody.stderr).contains("--command-config"), "{}", text(&nobody.stderr));
    let said = broker.said.lock().unwrap().join("\n");
    assert!(said.contains("added an ACL: User:alice"), "{said}");
    assert!(!said.contains("change me") && !said.contains(password), "a secret in the log: {said}");
}

/// Other shippers drop their data or exit when a broker temporarily rejects their login.
#[test]
fn a_running_client_retries_a_rejected_login() {
    let mut broker = Broker::start_with(&[
        "--set",
        "listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT",
        "--set",
        "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512",
        "--set",
        "listener.name.plaintext.plain.sasl.jaas.config=\
         org.apache.kafka.common.security.plain.PlainLoginModule required user_admin=\"a\";",
    ]);
    let login = |mechanism: &str, user: &str, password: &str| {
        [("mechanism", mechanism), ("username", user), ("password", password)]
            .iter()
            .flat_map(|(name, value)| ["--property".to_owned(), format!("sasl.{name}={value}")])
            .chain(["--property=security.protocol=SASL_PLAINTEXT".to_owned()])
            .collect::<Vec<String>>()
    };
    let (as_admin, as_shipper) =
        (login("PLAIN", "admin", "a"), login("SCRAM-SHA-512", "ship", "s"));
    let with = |words: &[&str], login: &[String]| {
        words.iter().map(|&word| word.to_owned()).chain(login.iter().cloned()).collect::<Vec<_>>()
    };
    let admin = |broker: &Broker, words: &[&str], input: &[u8]| {
        let words = with(words, &as_admin);
        broker.ok(&words.iter().map(String::as_str).collect::<Vec<_>>(), input)
    };
    let make = ["user", "create", "ship", "--password-file", "-"];
    admin(&broker, &make, b"s\n");
    admin(&broker, &["topic", "create", "logs"], b"");
    let words = with(&["produce", "logs", "--bootstrap", &broker.listen], &as_shipper);
    let mut produce = spawn(&words.iter().map(String::as_str).collect::<Vec<_>>());
    let mut input = produce.stdin.take().unwrap();
    input.write_all(b"one\n").unwrap();
    while admin(&broker, &["consume", "logs"], b"") != "one\n" {}

    admin(&broker, &["user", "delete", "ship"], b"");
    broker.end("KILL");
    broker.start_again();
    input.write_all(b"two\n").unwrap();
    let begun = Instant::now();
    while !broker
        .said
        .lock()
        .unwrap()
        .iter()
        .any(|line| line.contains("SASL authentication failed"))
    {
        assert!(begun.elapsed() < TIMEOUT, "nobody has tried to log in");
    }
    admin(&broker, &make, b"s\n");
    drop(input);
    let output = produce.wait_with_output().unwrap();
    assert!(output.status.success(), "{}", text(&output.stderr));
    assert_eq!(admin(&broker, &["consume", "logs"], b""), "one\ntwo\n");
}

/// With SASL over TLS, the principal comes from the login.
#[test]
fn a_user_logs_in_over_tls() {
    let certs = tempfile::tempdir().unwrap();
    let directory = certs.path().to_str().unwrap();
    assert!(run(&["certs", "make", directory], b"").status.success());
    let keystore = format!("ssl.keystore.location={directory}/broker.pem");
    let broker = Broker::start_with(&[
        "--shards",
        "1",
        "--set",
        "listeners=SASL_SSL://127.0.0.1:0",
        "--set",
        "ssl.keystore.type=PEM",
        "--set",
        &keystore,
        "--set",
        "sasl.enabled.mechanisms=PLAIN",
        "--set",
        "sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required user_a=b;",
        "--set",
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "--set",
        "super.users=User:a",
    ]);
    let truststore = format!("ssl.truststore.location={directory}/ca.pem");
    let log_in = |password: &str| {
        let password = format!("sasl.password={password}");
        let mut words = vec!["topic", "create", "t"];
        for property in [
            "security.protocol=SASL_SSL",
            "ssl.truststore.type=PEM",
            &truststore,
            "sasl.mechanism=PLAIN",
            "sasl.username=a",
            &password,
        ] {
            words.extend(["--property", property]);
        }
        broker.run(&words, b"")
    };
    let refused = log_in("c");
    assert!(
        text(&refused.stderr).contains("SASL_AUTHENTICATION_FAILED"),
        "{}",
        text(&refused.stderr)
    );
    let done = log_in("b");
    assert!(done.status.success(), "{}", text(&done.stderr));
}

#[test]
fn credentials_are_not_sent_unless_the_security_protocol_asks_for_a_login() {
    let broker = secured();
    let list = |protocol: &str| {
        let properties =
            [protocol, "sasl.mechanism=PLAIN", "sasl.username=admin", "sasl.password=change me"];
        let mut words = vec!["topic", "list"];
        words.extend(properties.iter().flat_map(|it| ["--property", it]));
        broker.run(&words, b"")
    };
    let typo = list("security.protocl=SASL_SSL");
    let warnings = text(&typo.stderr);
    assert!(!typo.status.success(), "the client logged in");
    assert!(warnings.contains("did you mean security.protocol?"), "{warnings}");
    assert!(warnings.contains("sasl.password (--property) is ignored"), "{warnings}");
    assert!(!warnings.contains("change me"), "{warnings}");
    let right = list("security.protocol=SASL_PLAINTEXT");
    assert_eq!((right.status.success(), text(&right.stderr)), (true, ""));
}
