//! Connection profiles: their files, their secrets and their precedence.

use std::os::unix::fs::MetadataExt as _;

use super::broker::{CliBroker, text};
use crate::support::millrace;

/// A home directory for the profiles of one test.
struct Home(tempfile::TempDir);

impl Home {
    /// Runs a command, which may start with environment variables, and returns all that it printed.
    fn run(&self, line: &str, status: i32) -> String {
        let mut command = millrace();
        command.env_clear().env("HOME", self.0.path()).current_dir(self.0.path());
        command.envs(line.split(' ').map_while(|word| word.split_once('=')));
        let output =
            command.args(line.split(' ').skip_while(|word| word.contains('='))).output().unwrap();

        let printed = [text(&output.stdout), text(&output.stderr)].concat();
        assert_eq!(output.status.code(), Some(status), "{line}: {printed}");
        // No command may print the test's password.
        assert!(!printed.contains("hunter2"), "{printed}");
        printed
    }
}

#[test]
fn a_profile_logs_in_only_to_its_own_cluster() {
    let home = Home(tempfile::tempdir().unwrap());
    let plaintext = CliBroker::start();
    let with_sasl = CliBroker::start_with(&[
        "--set=listener.security.protocol.map=PLAINTEXT:SASL_PLAINTEXT",
        "--set=sasl.enabled.mechanisms=PLAIN",
        "--set=listener.name.plaintext.plain.sasl.jaas.config=\
         org.apache.kafka.common.security.plain.PlainLoginModule required user_a=\" hunter2=#\\\\é🔑 \";",
    ]);

    let write = |name: &str, bytes: &[u8]| std::fs::write(home.0.path().join(name), bytes).unwrap();
    // The files are as Windows saves them. The value of the misspelled key must stay secret too.
    let client = format!(
        "\u{feff}bootstrap.servers={}\r\nsecurity.protocol=SASL_PLAINTEXT\r\nsasl.mechanism=PLAIN\r\n\
         sasl.username=a\r\nsasl.pasword=hunter2\r\n",
        with_sasl.listen
    );
    write("client", &client.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>());
    write("password", "\u{feff} hunter2=#\\é🔑 \r\n".as_bytes());

    home.run("profile set prod --command-config client --password-file password --json", 0);
    let path = home.0.path().join(".config/millrace/profiles/prod.properties");
    assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);

    let saved = std::fs::read(&path).unwrap();
    for wrong in [
        "set prod --property sasl.pasword=hunter2",
        "set prod --unset sasl.password",
        "set ../p -b a",
        "set new",
        "use new",
        "delete new",
    ] {
        home.run(&format!("profile {wrong}"), 2);
    }
    assert_eq!(std::fs::read(&path).unwrap(), saved);

    home.run("topic create in-prod --profile prod", 0);
    assert!(home.run("MILLRACE_PROFILE=prod topic list", 0).contains("in-prod"));
    home.run("profile use prod", 0);
    assert!(home.run("profile describe", 0).contains("sasl.password=(hidden)"));

    let flag = format!("-b {}", plaintext.listen);
    let variable = format!("MILLRACE_BOOTSTRAP={}", plaintext.listen);
    for (line, status, part) in [
        ("topic list".to_owned(), 0, "in-prod"),
        (format!("topic list {flag}"), 0, "no topics"),
        (format!("{variable} topic list"), 0, "no topics"),
        (
            format!("{variable} MILLRACE_COMMAND_CONFIG=missing topic list --profile prod"),
            0,
            "in-prod",
        ),
        (format!("{variable} MILLRACE_PROFILE=prod topic list"), 2, "both"),
        ("topic list --property sasl.password=wrong".to_owned(), 1, "AUTHENTICATION_FAILED"),
    ] {
        assert!(home.run(&line, status).contains(part), "{line}");
    }

    home.run("profile delete prod", 0);
    assert_eq!(home.run("profile list --json", 0), "[]\n");
    assert!(home.run("profile describe", 2).contains("no default"));
}
