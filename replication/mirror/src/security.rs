//! The TLS and SASL settings for a source, which are stored apart from the mirror's definition.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use millrace_replication::controller::mirror::MANAGED;
use millrace_replication::{Image, Record};
use serde::{Deserialize, Serialize};

use crate::MirrorError;
use crate::definition::{cluster_setting, to_json};

/// The JSON is stored in parts of this size, because a value holds at most 32,767 bytes.
const PART_BYTES: usize = 32_000;
/// The size limit of the JSON. A system's CA bundle takes about 300 kB.
const BYTES_MAX: usize = 800_000;

/// Kafka client properties, together with the files that they name. Brokers open no file for a
/// mirror.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceSecurity {
    /// The `security.protocol`, `sasl.*` and `ssl.*` properties.
    pub properties: BTreeMap<String, String>,
    /// The content of each file in Base64, by path.
    files: BTreeMap<String, String>,
}

impl std::fmt::Debug for SourceSecurity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

impl SourceSecurity {
    /// Adds a keystore or a truststore.
    pub fn add_file(&mut self, path: &str, content: &[u8]) {
        self.files.insert(path.to_owned(), BASE64_STANDARD.encode(content));
    }

    /// Returns the content of a file that was added.
    pub fn file(&self, path: &str) -> Option<Vec<u8>> {
        BASE64_STANDARD.decode(self.files.get(path)?).ok()
    }

    /// Returns the stored settings of a mirror, if it has any.
    pub fn of(image: &Image, mirror: &str) -> Option<Self> {
        let json: String = parts(image, mirror).map(|(_, part)| part.as_str()).collect();
        serde_json::from_str(&json).ok()
    }

    /// Returns the records that replace the stored settings of a mirror with these.
    pub(crate) fn records(&self, image: &Image, mirror: &str) -> Result<Vec<Record>, MirrorError> {
        let json = if self.properties.is_empty() { String::new() } else { to_json(self) };
        if json.len() > BYTES_MAX {
            return Err(MirrorError::SecurityTooLarge);
        }

        let mut records = Self::removal(image, mirror);
        let mut rest = json.as_str();
        let mut number = 0;
        while !rest.is_empty() {
            let (part, later) = rest.split_at(rest.floor_char_boundary(PART_BYTES));
            // The number is padded because the parts are read in the order of their names.
            let name = format!("{}{number:02}", prefix(mirror));
            records.push(cluster_setting(name, Some(part.to_owned())));
            rest = later;
            number += 1;
        }
        Ok(records)
    }

    /// Returns the records that remove the stored settings of a mirror.
    pub(crate) fn removal(image: &Image, mirror: &str) -> Vec<Record> {
        parts(image, mirror).map(|(name, _)| cluster_setting(name.clone(), None)).collect()
    }
}

fn prefix(mirror: &str) -> String {
    format!("{MANAGED}{mirror}.secret.")
}

fn parts<'a>(image: &'a Image, mirror: &str) -> impl Iterator<Item = (&'a String, &'a String)> {
    let prefix = prefix(mirror);
    image.cluster_config().into_iter().flatten().filter(move |(name, _)| name.starts_with(&prefix))
}
