//! A secured broker from the command line: `millrace user`, `millrace acl`, and clients that log in.

use std::io::Write as _;

use super::broker::{CliBroker, run, spawn, text};
use crate::support::{Connection, wait_until};

/// The broker of docs/SECURITY.md, section "Authentication with SASL", on a port of its own.
fn start_with_sasl() -> CliBroker {
    CliBroker::start_with(&[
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
fn doctor_names_a_client_that_repeatedly_fails_to_log_in() {
    let broker = start_with_sasl();
    for (client_id, attempts) in [("typist", 4), ("web-17", 5)] {
        for _ in 0..attempts {
            let mut client =
                Connection::open_as(broker.listen.parse().unwrap(), client_id).unwrap();
            let response = client.log_in("PLAIN", "secret-name", "wrong");
            assert!(!response.is_ok_and(|response| response.error_code == 0));
        }
    }

    let doctor = [
        "doctor",
        "--property=security.protocol=SASL_PLAINTEXT",
        "--property=sasl.mechanism=PLAIN",
        "--property=sasl.username=admin",
        "--property=sasl.password=change me",
    ];
    wait_until("the warning appears", || broker.ok(&doctor, b"").contains("[logins-failing]"));

    let findings = broker.ok(&doctor, b"");
    assert!(
        findings.contains(r#"failed logins (5) from client "web-17" at 127.0.0.1"#),
        "{findings}"
    );
    assert!(!findings.contains("typist") && !findings.contains("secret-name"), "{findings}");
}

#[test]
fn commands_about_a_user_name_the_other_passwords_that_still_work() {
    let broker = start_with_sasl();
    let user = |line: &str| {
        let mut arguments = vec![
            "user",
            "--property=security.protocol=SASL_PLAINTEXT",
            "--property=sasl.mechanism=PLAIN",
            "--property=sasl.username=admin",
            "--property=sasl.password=change me",
        ];
        arguments.splice(1..1, line.split(' '));
        let output = broker.run(&arguments, b"");
        (output.status.code().unwrap(), text(&[output.stdout, output.stderr].concat()).to_owned())
    };
    let plain =
        "can still log in with its PLAIN password at listener SASL_PLAINTEXT of the nodes [1]";

    for (line, expected_status, part) in [
        ("delete admin", 1, plain),
        ("create admin", 0, plain),
        (
            "create admin --mechanism=SCRAM-SHA-256",
            0,
            "still log in with its SCRAM-SHA-512 password",
        ),
        ("list", 0, "PLAIN"),
        ("delete admin", 1, "its SCRAM credentials were deleted"),
        ("delete nobody", 1, "RESOURCE_NOT_FOUND"),
    ] {
        let (status, printed) = user(line);
        assert!(status == expected_status && printed.contains(part), "{line}: {status}: {printed}");
        assert!(!printed.contains("deleted:") && !printed.contains("change me"), "{printed}");
    }
    assert!(!user("list").1.contains("SCRAM"));
}

#[test]
fn a_user_deletes_its_own_login_only_with_a_confirmation() {
    let broker = start_with_sasl();
    let user = |mechanism: &str, line: &str| {
        let mechanism = format!("--property=sasl.mechanism={mechanism}");
        let mut arguments: Vec<_> = line.split(' ').collect();
        arguments.extend([
            "--property=security.protocol=SASL_PLAINTEXT",
            &mechanism,
            "--property=sasl.username=admin",
            "--property=sasl.password=change me",
        ]);
        broker.run(&arguments, b"change me\n")
    };
    assert!(user("PLAIN", "user create admin --password-file=-").status.success());
    wait_until("the user logs in", || user("SCRAM-SHA-512", "user list").status.success());

    let refused = user("SCRAM-SHA-512", "user delete admin");
    assert!(text(&refused.stderr).contains("confirm with --allow-self"), "{refused:?}");

    let confirmed = user("SCRAM-SHA-512", "user delete admin --allow-self");
    assert!(text(&confirmed.stderr).contains("credentials were deleted"), "{confirmed:?}");
}

#[test]
fn a_new_user_can_do_only_what_its_acls_allow() {
    let broker = start_with_sasl();
    let file = broker.data.path().join("admin.properties");
    let admin_settings = "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n\
        sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \\\n  \
        username=\"admin\" password=\"change me\";\n";
    std::fs::write(&file, admin_settings).unwrap();
    let as_admin = ["--command-config", file.to_str().unwrap()];
    let admin =
        |arguments: &[&str], input: &[u8]| broker.ok(&[arguments, &as_admin].concat(), input);

    let created = admin(&["user", "create", "alice", "--json"], b"");
    let created: serde_json::Value = serde_json::from_str(&created).unwrap();
    let password =
        created["password"].as_str().expect("a password is generated without a terminal");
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
    let alice =
        |arguments: &[&str], input: &[u8]| broker.run(&[arguments, &as_alice].concat(), input);
    let denied = alice(&["produce", "logs"], b"one\n");
    assert!(!denied.status.success());
    assert!(text(&denied.stderr).contains("AUTHORIZATION_FAILED"), "{}", text(&denied.stderr));

    admin(&["acl", "allow", "alice", "--produce", "log*", "--consume", "logs"], b"");
    let sent = alice(&["produce", "logs"], b"one\ntwo\n");
    assert!(sent.status.success(), "{}", text(&sent.stderr));
    let read = alice(&["consume", "logs"], b"");
    assert_eq!(text(&read.stdout), "one\ntwo\n", "{}", text(&read.stderr));
    assert!(!alice(&["topic", "delete", "logs"], b"").status.success());
    let status = alice(&["cluster", "status", "--json"], b"");
    let nodes: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(nodes[0].get("halt without it"), Some(&serde_json::Value::Null), "{nodes}");
    assert!(admin(&["acl", "list", "alice"], b"").contains("log*"));

    admin(&["acl", "remove", "alice", "--all"], b"");
    assert!(!alice(&["consume", "logs"], b"").status.success());
    admin(&["user", "delete", "alice"], b"");
    let deleted = alice(&["topic", "list"], b"");
    assert!(
        text(&deleted.stderr).contains("SASL_AUTHENTICATION_FAILED"),
        "{}",
        text(&deleted.stderr)
    );

    let anonymous = broker.run(&["topic", "list"], b"");
    assert!(text(&anonymous.stderr).contains("--command-config"), "{}", text(&anonymous.stderr));
    wait_until("the ACL is logged", || broker.log().contains("added an ACL: User:alice"));
    let log = broker.log();
    assert!(!log.contains("change me") && !log.contains(password), "a secret in the log: {log}");
}

/// Other shippers drop their data or exit when a broker temporarily rejects their login.
#[test]
fn a_running_client_retries_a_rejected_login() {
    let mut broker = CliBroker::start_with(&[
        "--set",
        "listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT",
        "--set",
        "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512",
        "--set",
        "listener.name.plaintext.plain.sasl.jaas.config=\
         org.apache.kafka.common.security.plain.PlainLoginModule required user_admin=\"a\";",
    ]);
    let as_admin = [
        "--property=security.protocol=SASL_PLAINTEXT",
        "--property=sasl.mechanism=PLAIN",
        "--property=sasl.username=admin",
        "--property=sasl.password=a",
    ];
    let as_shipper = [
        "--property=security.protocol=SASL_PLAINTEXT",
        "--property=sasl.mechanism=SCRAM-SHA-512",
        "--property=sasl.username=ship",
        "--property=sasl.password=s",
    ];
    let admin = |broker: &CliBroker, arguments: &[&str], input: &[u8]| {
        broker.ok(&[arguments, &as_admin].concat(), input)
    };

    let create_user = ["user", "create", "ship", "--password-file", "-"];
    admin(&broker, &create_user, b"s\n");
    admin(&broker, &["topic", "create", "logs"], b"");

    let mut produce =
        spawn(&[["produce", "logs", "--bootstrap", &broker.listen], as_shipper].concat());
    let mut input = produce.stdin.take().unwrap();
    input.write_all(b"one\n").unwrap();
    wait_until("the line is stored", || admin(&broker, &["consume", "logs"], b"") == "one\n");

    admin(&broker, &["user", "delete", "ship"], b"");
    broker.end("KILL");
    broker.start_again();
    input.write_all(b"two\n").unwrap();
    wait_until("a login is rejected", || broker.log().contains("SASL authentication failed"));

    admin(&broker, &create_user, b"s\n");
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
    let broker = CliBroker::start_with(&[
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
        let mut arguments = vec!["topic", "create", "t"];
        for property in [
            "security.protocol=SASL_SSL",
            "ssl.truststore.type=PEM",
            &truststore,
            "sasl.mechanism=PLAIN",
            "sasl.username=a",
            &password,
        ] {
            arguments.extend(["--property", property]);
        }
        broker.run(&arguments, b"")
    };

    let refused = log_in("c");
    assert!(
        text(&refused.stderr).contains("SASL_AUTHENTICATION_FAILED"),
        "{}",
        text(&refused.stderr)
    );

    let accepted = log_in("b");
    assert!(accepted.status.success(), "{}", text(&accepted.stderr));
}

#[test]
fn credentials_are_not_sent_unless_the_security_protocol_asks_for_a_login() {
    let broker = start_with_sasl();
    let list = |protocol: &str| {
        let properties =
            [protocol, "sasl.mechanism=PLAIN", "sasl.username=admin", "sasl.password=change me"];
        let mut arguments = vec!["topic", "list"];
        arguments.extend(properties.iter().flat_map(|property| ["--property", property]));
        broker.run(&arguments, b"")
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
