//! Finds the topics of the source that are new, have grown or have other settings.

use std::collections::BTreeMap;

use millrace_client::error_name;
use millrace_collections::CollectTree as _;
use millrace_mirror::protocol::Discovery;
use millrace_mirror::{Filter, Mirror, MirroredTopic, SourceTopic, visibility};
use millrace_net::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResponse,
};
use millrace_replication::ResourceType;

use crate::context::Context;
use crate::mirrors::source::Source;

/// The most topics in one DescribeConfigs request, and the most topics and errors in one report.
const TOPICS_MAX: usize = 200;

/// One comparison of all topics.
#[derive(Debug)]
pub(super) struct Comparison {
    /// The topics whose settings have not been requested yet.
    queued: Vec<(String, SourceTopic)>,
    requested: BTreeMap<String, SourceTopic>,
    result: Discovery,
}

impl Comparison {
    /// Begins with the metadata of all topics of the source.
    pub(super) fn new(
        cx: &Context,
        mirror: &Mirror,
        filter: &Filter,
        source: &Source,
        cluster_id: Option<String>,
    ) -> Self {
        let mut queued = Vec::new();
        let mut errors = Vec::new();
        for (name, topic) in &source.topics {
            let mirrored = MirroredTopic::named(&cx.image, &mirror.name, name);
            // An existing copy must match the source's topic id. A new topic must pass the filter.
            let is_selected = || !topic.is_internal && filter.has_topic(name);
            if !mirrored.map_or_else(is_selected, |copy| copy.is_copy_of(topic.topic_id)) {
                continue;
            }

            if mirrored.is_none() && cx.image.topic(name).is_some() {
                errors.push(format!(
                    "topic {name} already exists in this cluster and is not copied; delete it \
                     here, or add it to --exclude"
                ));
            } else if topic.error_code != 0 {
                errors.push(format!(
                    "topic {name}: the source reports {}",
                    error_name(topic.error_code)
                ));
            } else {
                queued.push((name.clone(), SourceTopic::new(topic)));
            }
        }

        let is_listed = |name: &str| source.topics.contains_key(name);
        let warnings = visibility::missing_topics(&mirror.settings, filter, is_listed);
        let result = Discovery { cluster_id, topics: Vec::new(), errors, warnings };
        Self { queued, requested: BTreeMap::new(), result }
    }

    /// Returns the next request, or `None` if the comparison is complete.
    pub(super) fn next_request(&mut self) -> Option<DescribeConfigsRequest> {
        if self.queued.is_empty() || self.result.topics.len() >= TOPICS_MAX {
            return None;
        }

        self.requested =
            self.queued.drain(self.queued.len().saturating_sub(TOPICS_MAX)..).collect_tree();
        let resources = self.requested.keys().map(|name| DescribeConfigsResource {
            resource_type: ResourceType::Topic.id(),
            resource_name: name.clone(),
            configuration_keys: None,
        });
        Some(DescribeConfigsRequest { resources: resources.collect(), ..Default::default() })
    }

    /// Takes the settings of the requested topics, and keeps the topics that are new or differ.
    pub(super) fn on_settings(
        &mut self,
        cx: &Context,
        mirror: &str,
        response: DescribeConfigsResponse,
    ) {
        for result in response.results {
            let name = result.resource_name;
            let Some(mut topic) = self.requested.remove(&name) else { continue };
            // With default settings, the topic could lose its records right after a promotion.
            if result.error_code != 0 {
                let error = error_name(result.error_code);
                self.result
                    .errors
                    .push(format!("topic {name}: the source answers DescribeConfigs with {error}"));
                continue;
            }

            topic.add_settings(cx.setup.tables.topic, result.configs);
            if MirroredTopic::named(&cx.image, mirror, &name)
                .is_none_or(|copy| !copy.matches_source(&topic))
            {
                self.result.topics.push(topic);
            }
        }

        let omitted = self
            .requested
            .keys()
            .map(|name| format!("topic {name}: the source omits its settings"));
        self.result.errors.extend(omitted);
    }

    pub(super) fn finish(mut self) -> Discovery {
        self.result.errors.truncate(TOPICS_MAX);
        self.result.warnings.truncate(TOPICS_MAX);
        self.result
    }
}
