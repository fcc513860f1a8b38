//! Reads the client settings for a source, and tries them before they are stored.

use std::collections::BTreeSet;
use std::path::Path;

use millrace_cli_base::cluster::CLIENT_ID;
use millrace_cli_base::error::CliError;
use millrace_cli_base::output;
use millrace_client::{Client, Properties, Security};
use millrace_collections::CollectTree as _;
use millrace_mirror::{Filter, Settings, SourceSecurity, visibility};
use millrace_net::messages::metadata::{MetadataRequest, MetadataResponse};
use millrace_tls::Clock;
use millrace_uring::sys::block_stop_signals;

use super::access;

/// Kafka 2.4 added this version of Metadata, and the ApiVersions version that brokers send.
const METADATA_VERSION_MIN: i16 = 9;

pub(super) struct Source {
    security: Security,
    /// The same settings for the brokers.
    pub stored: SourceSecurity,
}

impl Source {
    /// Reads a properties file, and the stores that it names.
    pub(super) fn read(file: Option<&Path>) -> Result<Self, CliError> {
        let properties = Properties::read(file, &[])?;
        let replaced =
            [("bootstrap.servers", "--from"), ("ssl.ca.location", "ssl.truststore.location")];
        properties.unsupported(&replaced).iter().for_each(|text| output::warn(text));

        // The files and the security properties are also collected for the brokers, which make
        // their own connections to the source.
        let mut stored = SourceSecurity::default();
        let mut load =
            |path: &str| std::fs::read(path).inspect(|bytes| stored.add_file(path, bytes));
        let clock = Clock::at(millrace_uring::sys::now().wall);
        let security = Security::read_with(&properties, &mut load, &clock)?;
        properties.unused().iter().for_each(|text| output::warn(text));

        let is_needed = |name: &str| {
            ["security.", "sasl.", "ssl."].iter().any(|prefix| name.starts_with(prefix))
        };
        let needed = properties.pairs().filter(|(name, _)| is_needed(name));
        stored.properties =
            needed.map(|(name, value)| (name.to_owned(), value.to_owned())).collect_tree();
        Ok(Self { security, stored })
    }

    /// Connects to the source, and returns the metadata of all its topics.
    pub(super) fn connect(&self, from: &[String]) -> Result<(Client, MetadataResponse), CliError> {
        let failure = |error: millrace_client::Error| {
            let message = format!("the source: {error}");
            let is_unreachable = CliError::from(error).is_retriable();
            let error = if is_unreachable {
                CliError::unreachable(message)
            } else {
                CliError::refused(message)
            };
            error.hint(
                "check --from and --source-config, or add --skip-check if only the brokers can \
                 reach the source",
            )
        };

        let mut client = Client::connect_any(from, &self.security, CLIENT_ID, block_stop_signals)
            .map_err(failure)?;
        if client.versions().of::<MetadataRequest>(i16::MAX)? < METADATA_VERSION_MIN {
            return Err(CliError::refused(
                "the source must speak the protocol of Kafka 2.4 or later",
            ));
        }

        let request = MetadataRequest { topics: None, ..Default::default() };
        let metadata = client.call(&request).map_err(failure)?;
        Ok((client, metadata))
    }

    /// Returns the topics that a new mirror would copy into the cluster with the metadata `target`.
    pub(super) fn topics_to_copy(
        &self,
        settings: &Settings,
        filter: &Filter,
        target: &MetadataResponse,
    ) -> Result<BTreeSet<String>, CliError> {
        let (mut client, source) = self.connect(&settings.from)?;
        if source.cluster_id == target.cluster_id {
            return Err(CliError::refused(
                "the source has this cluster's id, and a cluster cannot mirror itself",
            )
            .hint("--from names the source, and --bootstrap the cluster that receives the copy"));
        }

        let names = source
            .topics
            .into_iter()
            .filter(|topic| !topic.is_internal)
            .filter_map(|topic| topic.name);
        let topics: BTreeSet<_> = names.filter(|name| filter.has_topic(name)).collect_tree();
        let existing = target.topics.iter().filter_map(|topic| topic.name.as_deref());
        let conflicts: Vec<_> = existing.filter(|name| topics.contains(*name)).collect();
        if !conflicts.is_empty() {
            return Err(CliError::refused(format!(
                "these topics already exist in this cluster: {}",
                conflicts.join(", ")
            ))
            .hint("delete them here, or leave them out with --exclude"));
        }

        access::check(&mut client, settings, &topics)?;
        for warning in visibility::missing_topics(settings, filter, |name| topics.contains(name)) {
            output::warn(&warning);
        }
        if topics.is_empty() {
            output::warn(
                "no topic of the source matches yet; a pattern is a regular expression for the \
                 whole name, such as 'logs-.*'",
            );
        }
        Ok(topics)
    }
}
