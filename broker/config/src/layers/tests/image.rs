//! Tests the variables of Compose files that were written for the images of Kafka and Confluent.

use super::*;
use crate::View;

const IMAGE_FILE: &str =
    "listeners=PLAINTEXT://:9092\nadvertised.listeners=PLAINTEXT://localhost:9092\nlog.dirs=/data";
const TLS: [(&str, &str); 6] = [
    ("KAFKA_ADVERTISED_LISTENERS", "SSL://localhost:9093"),
    ("KAFKA_SSL_KEYSTORE_FILENAME", "node.jks"),
    ("KAFKA_SSL_KEYSTORE_CREDENTIALS", "password"),
    ("KAFKA_SSL_KEY_CREDENTIALS", "password"),
    ("KAFKA_SSL_TRUSTSTORE_FILENAME", "missing.jks"),
    ("KAFKA_SSL_KEYSTORE_LOCATION", "/replaced.jks"),
];

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    match path.to_str() {
        Some("/etc/kafka/secrets/node.jks") => Ok(vec![0xFE, 0xED, 0]),
        Some("/etc/kafka/secrets/password") => Ok(b"hunter2\n".into()),
        _ => Err(std::io::ErrorKind::NotFound.into()),
    }
}

fn in_image(file: &str, variables: &[(&str, &str)]) -> Result<Loaded, ConfigError> {
    load(&Inputs {
        file: Some(file),
        image_file: Some(IMAGE_FILE),
        environment: &environment(variables),
        read: Some(read),
        ..Inputs::default()
    })
}

#[test]
fn controller_needs_neither_an_advertised_listener_nor_a_cluster_id() {
    let variables = [
        ("KAFKA_PROCESS_ROLES", "controller"),
        ("KAFKA_CONTROLLER_QUORUM_VOTERS", "1@localhost:9093"),
        ("KAFKA_CONTROLLER_LISTENER_NAMES", "CONTROLLER"),
        ("KAFKA_LISTENERS", "CONTROLLER://:9093"),
        ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "CONTROLLER:PLAINTEXT"),
    ];
    assert!(in_image(IMAGE_FILE, &variables).unwrap().cluster_id.is_some());
    assert_eq!(in_image(IMAGE_FILE, &[]).unwrap().cluster_id, None, "a single node creates one");
}

#[test]
fn advertised_listener_stays_with_the_images_listener_or_in_a_mounted_file() {
    let mounted = format!("{IMAGE_FILE}\nnum.partitions=3");
    for (file, listeners, is_kept) in [
        (IMAGE_FILE, "PLAINTEXT://0.0.0.0:9092", true),
        (IMAGE_FILE, "PLAINTEXT://:29092", false),
        (&mounted, "PLAINTEXT://:29092", true),
    ] {
        let loaded = in_image(file, &[("KAFKA_LISTENERS", listeners)]).unwrap();
        assert_eq!(loaded.statics.get("advertised.listeners").is_some(), is_kept, "{listeners}");
    }
}

#[test]
fn listeners_follow_the_advertised_ones_unless_only_the_published_port_differs() {
    let map = ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "PLAINTEXT:PLAINTEXT,HOST:PLAINTEXT");
    let zookeeper = ("KAFKA_ZOOKEEPER_CONNECT", "z:2181");
    for (advertised, other, expected) in [
        ("PLAINTEXT://a:29092,HOST://[::1]:9092", map, "PLAINTEXT://:29092,HOST://:9092"),
        ("PLAINTEXT://a:29092", zookeeper, "PLAINTEXT://:29092"),
        ("PLAINTEXT://a:29092", map, "PLAINTEXT://:9092"),
    ] {
        let variables = [("KAFKA_ADVERTISED_LISTENERS", advertised), other];
        let loaded = in_image(IMAGE_FILE, &variables).unwrap();
        assert_eq!(loaded.statics.get("listeners"), Some(expected), "{variables:?}");
    }
}

#[test]
fn mounted_file_without_listeners_is_reachable_from_outside_the_container() {
    assert_eq!(in_image("num.partitions=3", &[]).unwrap().config.listeners.bound[0].host, "");
}

#[test]
fn stores_and_passwords_come_from_the_directory_of_secrets() {
    let loaded = in_image(IMAGE_FILE, &TLS).unwrap();
    let view = View::of(&loaded.statics);

    assert_eq!(
        view.text(setting!("ssl.keystore.location")).unwrap(),
        "/etc/kafka/secrets/node.jks"
    );
    assert_eq!(loaded.statics.get("ssl.keystore.password"), Some("hunter2"));
    assert_eq!(loaded.statics.get("ssl.key.password"), Some("hunter2"));
    assert!(loaded.warnings[0].contains("KAFKA_SSL_TRUSTSTORE_FILENAME"), "{:?}", loaded.warnings);
}

#[test]
fn missing_file_stops_the_start_only_if_kafkas_image_would_read_it() {
    let with_clients = [&TLS[..], &[("KAFKA_SSL_CLIENT_AUTH", "required")]].concat();
    let message = in_image(IMAGE_FILE, &with_clients).unwrap_err().to_string();
    assert!(message.contains("KAFKA_SSL_TRUSTSTORE_FILENAME must name a readable"), "{message}");

    let mistaken = ("KAFKA_SSL_KEY_CREDENTIALS", "hunter2");
    let message = in_image(IMAGE_FILE, &[TLS[0], mistaken]).unwrap_err().to_string();
    assert!(message.contains(mistaken.0) && !message.contains("hunter2"), "{message}");
    assert!(in_image(IMAGE_FILE, &[mistaken]).is_ok());
}
