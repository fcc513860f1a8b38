//! Sources with TLS, SASL and ACLs, the secrecy of their credentials, and who may manage mirrors.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use millrace_mirror::protocol::{Action, Report, Request, Response};

use super::*;
use crate::cli::broker::run;
use crate::support::{Broker, millrace, wait_until};

const PASSWORD: &str = "correct-horse";
const AUTHORIZER: &str =
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer";

/// Starts a broker that requires a client certificate, a login and ACLs, and writes the properties of
/// its users into `dir`.
fn tls_source(dir: &Path) -> Broker {
    let path = dir.display();
    let output = millrace().args(["certs", "make"]).current_dir(dir).output();
    assert!(output.unwrap().status.success());

    let write = |name: &str, certificate: &str, settings: String| {
        let stores = format!(
            "ssl.truststore.type=PEM\nssl.truststore.location={path}/certs/ca.pem\n\
             ssl.keystore.type=PEM\nssl.keystore.location={path}/certs/{certificate}.pem"
        );
        std::fs::write(dir.join(name), format!("{stores}\n{settings}\n")).unwrap();
    };

    // The truststore is too large for one setting, as a system's is.
    let authority = std::fs::read(dir.join("certs/ca.pem")).unwrap();
    std::fs::write(dir.join("certs/many.pem"), authority.repeat(100)).unwrap();
    for (file, mechanism, user, password) in [
        ("admin", "PLAIN", "admin", "secret"),
        ("reader", "SCRAM-SHA-512", "reader", PASSWORD),
        ("wrong", "SCRAM-SHA-512", "reader", "outdated"),
    ] {
        let login =
            format!("sasl.mechanism={mechanism}\nsasl.username={user}\nsasl.password={password}");
        write(
            file,
            "client",
            format!(
                "security.protocol=SASL_SSL\n{login}\nssl.truststore.location={path}/certs/many.pem"
            ),
        );
    }

    let module =
        "org.apache.kafka.common.security.plain.PlainLoginModule required user_admin=secret;";
    write(
        "server",
        "broker",
        format!(
            "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512\nlistener.name.sasl_ssl.ssl.client.auth=required\n\
         listener.name.sasl_ssl.plain.sasl.jaas.config={module}\n{AUTHORIZER}\nsuper.users=User:admin"
        ),
    );

    let config = format!("{path}/server");
    Broker::start_on("SASL_SSL://127.0.0.1:0", &dir.join("data"), &["--config", &config])
}

/// Returns the concatenated contents of all files below a directory.
fn content_below(dir: &Path) -> String {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // A path is a file or a directory, so one of the two reads fails and adds nothing.
    let read = |path: &Path| {
        String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
    };
    paths.map(|path| read(&path) + &content_below(&path)).collect()
}

#[test]
fn a_tls_source_is_mirrored_and_its_password_is_shown_nowhere() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().display();
    let source = tls_source(root.path());
    let from = source.address.to_string();
    let admin = |line: &str, input: &str| {
        let output = run(
            &words(&format!("{line} -b {from} --command-config {dir}/admin")),
            input.as_bytes(),
        );
        assert!(output.status.success(), "{line}: {output:?}");
    };

    admin("user create reader --password-file -", PASSWORD);
    admin("produce t", "a\nb\n");
    admin("acl allow reader --consume t --group g", "");

    let store = root.path().join("store");
    let mut copy = start(&format!(
        "--set millrace.tier.url=file://{} --set millrace.tier.upload.interval.ms=1000",
        store.display()
    ));

    // The command checks the login and the permissions before it creates a mirror.
    let create = format!("mirror create --from {from} --topics t");
    fails(&copy, &create, 3, "--source-config");
    fails(&copy, &format!("{create} --source-config {dir}/wrong"), 1, "the source: user reader");
    let lacking = "lacks DescribeConfigs on topic t, Describe on group h";
    fails(&copy, &format!("{create} --groups g,h --source-config {dir}/reader"), 1, lacking);
    admin("topic create unread", "");
    admin("acl allow reader --operation Describe --topic unread", "");
    fails(
        &copy,
        &format!("{create},unread --source-config {dir}/reader"),
        1,
        "lacks Read on topic unread",
    );
    admin("topic delete unread", "");

    // Without that check, the status reports the same problems.
    follow(&copy, &from, &format!("--source-config {dir}/wrong --skip-check"));
    await_error(&copy, "authentication");
    ok(&copy, &format!("mirror alter --source-config {dir}/reader"));
    await_error(&copy, "DescribeConfigs");
    admin("acl allow reader --operation DescribeConfigs --topic t", "");
    await_ends(&copy, &[2]);
    fails(&copy, &format!("mirror alter --from {}", copy.listen), 1, "needs --source-config again");

    // A restart needs no certificate files, and makes the metadata log private again.
    copy.end("TERM");
    let log = copy.data.path().join("__cluster_metadata-0/00000000000000000000.log");
    let mode = || log.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(), 0o600);
    std::fs::set_permissions(&log, std::fs::Permissions::from_mode(0o644)).unwrap();
    admin("produce t", "c\n");
    std::fs::remove_file(root.path().join("certs/client.pem")).unwrap();
    copy.start_again();
    await_ends(&copy, &[3]);

    wait_until("the backup has the mirror", || {
        content_below(&store).contains("millrace.mirror.name")
    });
    let commands =
        ["config describe --broker 1", "config describe --topic t", "mirror status", "mirror list"];
    let mut exposed = commands.map(|command| ok(&copy, &format!("{command} --json"))).concat();
    exposed.extend([content_below(&store), copy.admin_get("/metrics").1, copy.log()]);
    assert!(!exposed.contains(PASSWORD) && !exposed.contains("\"files\""));
    assert!(content_below(copy.data.path()).contains(PASSWORD), "the search would find it");
    assert_eq!(mode(), 0o600);

    ok(&copy, "mirror alter --groups g,h");
    await_error(&copy, "the source hides group h");
    ok(&copy, "mirror alter --groups .* --topics t.*,absent");
    await_status(&copy, |status| {
        status["warnings"].as_array().is_some_and(|warnings| warnings.len() == 4)
    });
    losses::warns(
        &copy,
        "mirror promote",
        &["all groups", "all topics", "topic absent is not copied"],
    );
}

#[test]
fn mirrors_need_permissions_on_the_cluster() {
    let broker = start(&format!("--set {AUTHORIZER}"));
    let report = Report {
        sender: (1, 0),
        version: 0,
        partitions: Vec::new(),
        discovery: None,
        groups: None,
        wants_ends: false,
    };

    for (action, operation) in [
        (Action::Describe, "Describe"),
        (Action::ForcePromote, "Alter"),
        (Action::Report(report), "ClusterAction"),
    ] {
        let request = Request { name: "default".to_owned(), action }.encode();
        let response = Response::decode(&broker.connect().request(&request, 2).unwrap());
        let denied = ErrorCode::ClusterAuthorizationFailed.code();
        assert!(
            matches!(&response, Response::Failed(code, reason) if *code == denied && reason.contains(operation)),
            "{response:?}"
        );
    }
}
