//! Kafka's `partition.metadata`, `meta.properties` and `.kafka_cleanshutdown` files.
//!
//! ```text
//! partition.metadata          meta.properties   .kafka_cleanshutdown
//! version: 0                  #                 {"version":0,"brokerEpoch":7}
//! topic_id: <22 characters>   version=1
//!                             cluster.id=…
//!                             node.id=…
//!                             directory.id=…
//! ```
//!
//! This module only parses and formats the files. The broker rejects a directory whose files
//! contradict the cluster metadata. As in Kafka, unknown keys are ignored.

use std::fmt::Write as _;

use millrace_properties::{Property, format_line};
use millrace_wire::Uuid;

use crate::checkpoint_file::{TextError, number, utf8};

/// The file in a partition directory that holds the topic ID.
pub const PARTITION_METADATA_FILE: &str = "partition.metadata";
/// The file in a log directory that holds the cluster, node and directory IDs.
pub const META_PROPERTIES_FILE: &str = "meta.properties";
/// The marker in a log directory that exists from a clean shutdown until the next startup.
pub const CLEAN_SHUTDOWN_FILE: &str = ".kafka_cleanshutdown";

/// The version in the `meta.properties` of a log directory that may have compressed segments. Kafka
/// and earlier releases would take those for missing, and refuse the directory because of it.
pub const COMPRESSED_VERSION: &str = "1-compressed-segments";

/// The error for a `meta.properties` file of version 0.
const ZOOKEEPER_VERSION: &str = "version 0 belongs to an Apache Kafka cluster that keeps its metadata \
    in ZooKeeper; migrate it to KRaft first, for example with Apache Kafka 3.9, and start again";

/// The error for a `meta.properties` file that a full disk or a power loss left empty.
const WITHOUT_VERSION: &str = "the version is missing; if the file is damaged, restore it, or remove it \
    and start once with CLUSTER_ID=… in the environment";

/// The text of `partition.metadata`, byte for byte as Kafka writes it: no newline at the end.
pub fn write_partition_metadata(topic_id: Uuid) -> String {
    format!("version: 0\ntopic_id: {topic_id}")
}

/// Parses `partition.metadata`. A reserved ID that names no topic is an error.
pub fn read_partition_metadata(bytes: &[u8]) -> Result<Uuid, TextError> {
    let mut lines = utf8(bytes)?.lines();
    let version = lines.next().and_then(|text| text.strip_prefix("version:"));
    if version.map(str::trim) != Some("0") {
        return Err(TextError { line: 1, reason: "the version is not 0" });
    }

    let Some(text) = lines.next().and_then(|text| text.strip_prefix("topic_id:")) else {
        return Err(TextError { line: 2, reason: "the topic id is missing" });
    };
    let topic_id: Uuid = text
        .trim()
        .parse()
        .map_err(|_| TextError { line: 2, reason: "the topic id is invalid" })?;
    if topic_id.is_zero() {
        return Err(TextError { line: 2, reason: "the topic id is a reserved value" });
    }

    if lines.any(|text| !text.trim().is_empty()) {
        return Err(TextError { line: 3, reason: "there is unexpected text after the topic id" });
    }
    Ok(topic_id)
}

/// The content of a `meta.properties` file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MetaProperties {
    /// The cluster that the log directory belongs to.
    pub cluster_id: String,
    /// The node that the log directory belongs to.
    pub node_id: i32,
    /// The ID of the log directory. Kafka versions before 3.7 do not write one.
    pub directory_id: Option<Uuid>,
}

/// The text of `meta.properties`, version 1.
pub fn write_meta_properties(properties: &MetaProperties) -> String {
    let mut text = String::from("#\nversion=1\n");
    text.push_str(&format_line("cluster.id", &properties.cluster_id));
    // Writing to a string cannot fail.
    let _ = writeln!(text, "node.id={}", properties.node_id);
    if let Some(directory_id) = properties.directory_id {
        let _ = writeln!(text, "directory.id={directory_id}");
    }
    text
}

/// Parses version 1 of `meta.properties`. If a key is repeated, the last value applies.
pub fn read_meta_properties(bytes: &[u8]) -> Result<MetaProperties, TextError> {
    let text = utf8(bytes)?;
    let end = text.lines().count() + 1;
    let mut version = None;
    let mut cluster_id = None;
    let mut node_id = None;
    let mut directory_id = None;

    let properties = millrace_properties::parse(text).map_err(|error| TextError {
        line: error.line,
        reason: "an escape sequence is incomplete",
    })?;
    for Property { key, value, line } in properties {
        match key.as_str() {
            "version" => version = Some((line, value)),
            "cluster.id" => cluster_id = Some(value),
            "node.id" => {
                node_id = Some(number(line, &value, "node.id is not a number")?);
            }
            "directory.id" => {
                let reason = "directory.id is not a valid UUID";
                let id: Uuid = value.parse().map_err(|_| TextError { line, reason })?;
                directory_id = Some(id);
            }
            _ => {}
        }
    }

    match version {
        Some((_, version)) if version == "1" || version == COMPRESSED_VERSION => {}
        Some((line, version)) => {
            let reason = if version == "0" { ZOOKEEPER_VERSION } else { "the version is not 1" };
            return Err(TextError { line, reason });
        }
        None => return Err(TextError { line: end, reason: WITHOUT_VERSION }),
    }

    Ok(MetaProperties {
        cluster_id: cluster_id.ok_or(TextError { line: end, reason: "cluster.id is missing" })?,
        node_id: node_id.ok_or(TextError { line: end, reason: "node.id is missing" })?,
        directory_id,
    })
}

/// Formats version 0 of `.kafka_cleanshutdown` exactly as Kafka does. If Kafka does not find its
/// key in the file, it treats the shutdown as unclean, which affects leader elections.
///
/// `broker_epoch` is the epoch of the registration that ended, or -1 if there was none.
pub fn write_clean_shutdown(broker_epoch: i64) -> String {
    format!(r#"{{"version":0,"brokerEpoch":{broker_epoch}}}"#)
}

/// Returns the broker epoch in `.kafka_cleanshutdown`, or -1 if the file has none.
///
/// The file's existence alone marks a clean shutdown, and Kafka before 3.8 leaves it empty.
/// Unparsable content therefore returns `None` instead of an error. The older key `broker_epoch` is
/// also accepted.
pub fn read_clean_shutdown(bytes: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(bytes).ok()?.trim();
    let mut rest = text.strip_prefix('{')?.strip_suffix('}')?.trim();
    let mut broker_epoch = -1;
    while !rest.is_empty() {
        let (key, tail) = json_scalar(rest)?;
        let (value, tail) = json_scalar(tail.trim_start().strip_prefix(':')?.trim_start())?;
        if matches!(key, "brokerEpoch" | "broker_epoch") {
            broker_epoch = value.parse().ok()?;
        }

        let tail = tail.trim_start();
        rest = match tail.strip_prefix(',') {
            Some(tail) => tail.trim_start(),
            None if tail.is_empty() => tail,
            None => return None,
        };
    }
    Some(broker_epoch)
}

/// Splits a JSON number, or a string without escapes, from the start of `text`.
fn json_scalar(text: &str) -> Option<(&str, &str)> {
    if let Some(inside) = text.strip_prefix('"') {
        let (value, tail) = inside.split_once('"')?;
        return (!value.contains('\\')).then_some((value, tail));
    }

    let end = text
        .find(|character: char| !character.is_ascii_digit() && character != '-')
        .unwrap_or(text.len());
    if end == 0 {
        return None;
    }
    Some(text.split_at(end))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn partition_metadata_has_kafkas_text() {
        let text = write_partition_metadata(Uuid(1));
        assert_eq!(text, "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ");
        assert_eq!(read_partition_metadata(text.as_bytes()), Ok(Uuid(1)));
        assert_eq!(read_partition_metadata(format!("{text}\n").as_bytes()), Ok(Uuid(1)));

        for (text, line) in [
            ("", 1),
            ("version: 1\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ", 1),
            ("topic_id: AAAAAAAAAAAAAAAAAAAAAQ", 1),
            ("version: 0\n", 2),
            ("version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAA", 2),
            ("version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAA", 2),
            ("version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAQ\nmore", 3),
        ] {
            let error_line = read_partition_metadata(text.as_bytes()).map_err(|error| error.line);
            assert_eq!(error_line, Err(line), "{text:?}");
        }
    }

    #[test]
    fn meta_properties_as_kafkas_formatter_writes_them_are_read() {
        let text = b"#\n#Thu Jan 01 00:00:00 UTC 2026\ncluster.id=MkU3OEVBNTcwNTJENDM2Qg\n\
            directory.id=AAAAAAAAAAAAAAAAAAAAAQ\nnode.id=1\nversion=1\nother.key=x\n";
        let properties = MetaProperties {
            cluster_id: "MkU3OEVBNTcwNTJENDM2Qg".to_owned(),
            node_id: 1,
            directory_id: Some(Uuid(1)),
        };
        assert_eq!(read_meta_properties(text), Ok(properties));

        let spaced = b"version = 1\n cluster.id : a\\=b\nnode.id 7\n";
        let properties =
            MetaProperties { cluster_id: "a=b".to_owned(), node_id: 7, directory_id: None };
        assert_eq!(read_meta_properties(spaced), Ok(properties));
    }

    #[test]
    fn incomplete_meta_properties_are_refused_with_the_line() {
        for (text, line) in [
            ("", 1),
            ("version=0\nbroker.id=1\n", 1),
            ("version=1\nnode.id=1\n", 3),
            ("version=1\ncluster.id=a\n", 3),
            ("version=1\ncluster.id=a\nnode.id=one\n", 3),
            ("version=1\ncluster.id=a\nnode.id=1\ndirectory.id=short\n", 4),
            ("cluster.id=a\\", 2),
            ("cluster.id=\\u00g0", 1),
        ] {
            let error_line = read_meta_properties(text.as_bytes()).map_err(|error| error.line);
            assert_eq!(error_line, Err(line), "{text:?}");
        }

        let error = read_meta_properties(b"version=0\nbroker.id=1003\n").unwrap_err();
        assert!(error.reason.contains("migrate it to KRaft"), "{error:?}");
    }

    #[test]
    fn the_clean_shutdown_marker_has_kafkas_text() {
        // This is the text that `CleanShutdownFileHandler` writes in Kafka 4.3.1 and 4.4.0.
        assert_eq!(write_clean_shutdown(7), r#"{"version":0,"brokerEpoch":7}"#);
        assert_eq!(read_clean_shutdown(write_clean_shutdown(-1).as_bytes()), Some(-1));
        assert_eq!(read_clean_shutdown(br#"{"broker_epoch":"12","version":"0"}"#), Some(12));
        assert_eq!(read_clean_shutdown(br#" { "version" : 0 , "broker_epoch" : 12 } "#), Some(12));
        assert_eq!(read_clean_shutdown(br#"{"version":"0"}"#), Some(-1));
        for text in ["", "{", r#"{"broker_epoch":"x"}"#, r#"{"a":"b" "c":"d"}"#, "[1]"] {
            assert_eq!(read_clean_shutdown(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn meta_properties_round_trip(
            cluster_id in "[ -~\\t\\n\\r\u{c}é水𝄞]{0,20}",
            node_id in any::<i32>(),
            directory_id in proptest::option::of(any::<u128>().prop_map(Uuid)),
        ) {
            let properties = MetaProperties { cluster_id, node_id, directory_id };
            let text = write_meta_properties(&properties);
            prop_assert_eq!(read_meta_properties(text.as_bytes()), Ok(properties), "{}", text);
        }

        #[test]
        fn reading_arbitrary_bytes_never_panics(
            bytes in proptest::collection::vec(any::<u8>(), 0..100),
            text in "[ =:\\\\a-c\"{},\n]{0,60}",
        ) {
            for bytes in [&bytes[..], text.as_bytes()] {
                let _ = read_partition_metadata(bytes);
                let _ = read_meta_properties(bytes);
                let _ = read_clean_shutdown(bytes);
            }
        }
    }
}
