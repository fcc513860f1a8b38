//! Invalid settings stop startup with their cause before any file is created. Valid ones are reported as in Apache
//! Kafka.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::{Command, Output};

use crate::support::{ANY_PORT, Broker, Resource, millrace};

/// Exit status for a configuration that is refused.
const EXIT_CONFIG: i32 = 78;

fn serve(dir: &Path) -> Command {
    let mut command = millrace();
    command.current_dir(dir).args(["serve", "--admin", ""]);
    command
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn an_unknown_authorizer_stops_startup_before_files_are_created() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("server.properties");
    let class = "com.example.OwnAuthorizer";
    std::fs::write(&file, format!("log.dirs=made\nauthorizer.class.name={class}\n")).unwrap();

    let output = serve(dir.path()).arg("--config").arg(&file).output().unwrap();
    assert_eq!(output.status.code(), Some(EXIT_CONFIG), "{}", stderr(&output));
    assert!(
        stderr(&output).contains("authorizer.class.name = 'com.example"),
        "{}",
        stderr(&output)
    );
    assert!(!dir.path().join("made").exists());
}

#[test]
fn a_port_in_use_is_reported_with_a_remedy_before_files_are_created() {
    let dir = tempfile::tempdir().unwrap();
    let taken = std::net::TcpListener::bind(ANY_PORT).unwrap();
    let address = taken.local_addr().unwrap();

    let output = serve(dir.path()).args(["--listen", &address.to_string()]).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
    let last = stderr(&output).lines().last().unwrap_or_default().to_owned();
    assert!(last.contains(&address.to_string()) && last.contains("--listen 127.0.0.1:"), "{last}");
    assert!(!dir.path().join("data").exists());
}

#[test]
fn a_non_utf8_environment_variable_matters_only_if_it_is_a_setting() {
    let dir = tempfile::tempdir().unwrap();
    let latin1 = OsStr::from_bytes(b"M\xFCller");
    // The last flag ends the start once the environment has been read.
    let run = |name| serve(dir.path()).env(name, latin1).args(["--set", "no=1"]).output();

    let unrelated = stderr(&run("COMPANY").unwrap());
    assert!(unrelated.contains("--set no: unknown setting"), "{unrelated}");
    let unknown = stderr(&run("KAFKA_OWNER").unwrap());
    assert!(unknown.contains("--set no: unknown setting"), "{unknown}");

    let setting = stderr(&run("KAFKA_BROKER_RACK").unwrap());
    assert!(setting.contains("environment variable KAFKA_BROKER_RACK"), "{setting}");
    assert!(!setting.contains("panicked"), "{setting}");
}

/// The values on the right are those of Apache Kafka 4.3.1 for the same file.
#[test]
fn a_utf16_file_is_read_and_its_values_are_reported_as_in_kafka() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("server.properties");
    let text = "num.partitions= 007 \r\nauto.create.topics.enable=TRUE\r\n\
                log.cleanup.policy=compact , delete\r\nlog.cleaner.min.cleanable.ratio=.5\r\n\
                listener.name.plaintext.max.connections=50\r\n";
    let units = text.encode_utf16().flat_map(u16::to_le_bytes);
    std::fs::write(&file, [0xFF, 0xFE].into_iter().chain(units).collect::<Vec<u8>>()).unwrap();

    let config = file.to_str().unwrap();
    let broker = Broker::start(&dir.path().join("data"), &["--config", config]);
    let mut connection = broker.connect();
    let request = Resource::Broker("1").describe_request(None);
    let configs = connection.request(&request, 4).unwrap().results.remove(0).configs;

    for (name, value) in [
        ("num.partitions", "7"),
        ("auto.create.topics.enable", "true"),
        ("log.cleanup.policy", "compact,delete"),
        ("log.cleaner.min.cleanable.ratio", "0.5"),
        ("listener.name.plaintext.max.connections", "50"),
    ] {
        let config = configs.iter().find(|config| config.name == name).unwrap();
        assert_eq!(config.value.as_deref(), Some(value), "{name}");
    }
    assert!(broker.stop());
}
