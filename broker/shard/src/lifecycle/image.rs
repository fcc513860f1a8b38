//! Applies a metadata image to the components of a shard.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_config::resources::{overridden_settings, unsupported_metadata_warnings};
use millrace_config::{setting, shared_defaults};
use millrace_io::ShardId;
use millrace_logging::target;
use millrace_replication::image::QuotaEntity;
use millrace_replication::{BrokerId, Image, ImageDelta, ResourceType};
use tracing::{info, warn};

use crate::context::StartupState;
use crate::lifecycle::Supervisor;
use crate::metadata::history;
use crate::settings::topic_config;

impl Supervisor<'_> {
    /// Switches to multi-broker operation when the image first contains another broker.
    fn detect_peers(&mut self) {
        let own_id = BrokerId(self.cx.setup.node_id);
        if self.cx.image.brokers().any(|broker| broker.id != own_id) {
            self.expect_peers();
        }
    }

    /// Switches to multi-broker operation.
    pub(super) fn expect_peers(&mut self) {
        let had_peers = std::mem::replace(&mut self.cx.has_peers, true);
        if !had_peers && self.cx.is_serving() {
            self.replicas.schedule_replica_check(self.cx);
            // Replication throttles apply from now on.
            self.update_quotas(&[]);
        }
    }

    /// Applies the image that startup has read, and begins to open the shard's partitions.
    pub(super) fn apply_first_image(&mut self, image: Arc<Image>, on_disk: Arc<StartupState>) {
        // A controller may have taken quotas from the stored image, which this one replaces.
        let quota_entities = [self.cx.image.quota_entities(), image.quota_entities()].concat();
        self.cx.set_image(image);
        self.cx.owners.clone_from(&on_disk.owners);
        self.cx.topics.clear();
        self.cx.directory_ids.clone_from(&on_disk.directory_ids);

        self.detect_peers();
        self.network.update_limiter(self.cx);
        self.network.update_logins(self.cx);
        self.network.update_authorizer(self.cx);
        // Clients may have logged in with the credentials of the stored image.
        self.network.revoke_sessions(self.cx, &BTreeSet::new());

        if self.cx.id == ShardId(0) {
            self.cx.setup.shared.telemetry.update(&self.cx.image);
            let unsupported =
                unsupported_metadata_warnings(&self.cx.image, self.network.has_authorizer());
            let overridden =
                overridden_settings(&topic_config::view(&self.cx.setup, &self.cx.image));
            for warning in unsupported.iter().chain(&overridden) {
                warn!(target: target::CONFIG, "{warning}");
            }
            self.log_disagreements();
            self.log_default_contract();
        }

        self.update_quotas(&quota_entities);
        self.upkeep.adopt(self.cx, self.replicas, &on_disk);
        self.replicas.open_all(self.cx, on_disk);
    }

    pub(super) fn apply_image(&mut self, image: Arc<Image>, delta: &ImageDelta) {
        if self.cx.id == ShardId(0) {
            history::log_image(self.cx, &image, delta);
        }

        self.cx.set_image(image);
        self.cx.owners.apply(delta, BrokerId(self.cx.setup.node_id));
        self.cx.topics.invalidate(delta);
        self.cx.deleted_topics.apply(delta);
        self.cx.access_version += u64::from(delta.security_changed || delta.brokers_changed);

        if delta.brokers_changed {
            self.detect_peers();
            self.metadata.publish_restart_blocker(self.cx);
        }
        if delta.broker_settings_changed {
            self.network.update_limiter(self.cx);
            self.network.update_logins(self.cx);
        }
        if delta.security_changed || delta.broker_settings_changed {
            self.network.revoke_sessions(self.cx, &delta.deleted_credentials);
        }
        self.network.apply_acl_changes(delta);
        // The replication throttle rates are broker settings.
        if !delta.quotas.is_empty() || (delta.broker_settings_changed && self.cx.has_peers) {
            self.update_quotas(&delta.quotas);
        }

        if self.cx.id == ShardId(0) {
            if delta.broker_settings_changed {
                self.log_disagreements();
            }
            self.forget_unneeded_dirs();
            self.metadata().publish_view();
            self.metadata().report_cordoned();
            if delta.configs.iter().any(|resource| resource.kind == ResourceType::ClientMetrics) {
                self.cx.setup.shared.telemetry.update(&self.cx.image);
            }
        }

        self.coordinators().apply_delta(delta);
        self.upkeep.on(self.replicas).apply_delta(self.cx, delta);
        self.replicas.apply_delta(self.cx, self.network, delta);
    }

    /// Logs the settings on which the brokers have begun to disagree.
    fn log_disagreements(&mut self) {
        let current = shared_defaults::disagreements(&self.cx.view());
        for summary in current.iter().filter(|line| !self.lifecycle.disagreements.contains(line)) {
            warn!(target: target::CONFIG, event = "settings_differ", "the brokers differ in {summary}");
        }
        self.lifecycle.disagreements = current;
    }

    /// Names the fsync that a user of Apache Kafka does not expect.
    fn log_default_contract(&self) {
        if self.cx.setup.has_broker() && !self.cx.view().is_set(setting!("millrace.durability")) {
            info!(
                target: target::CONFIG,
                "acks=all waits for an fsync while no other replica is in sync; \
                 millrace.durability=page-cache does not, like Apache Kafka"
            );
        }
    }

    /// Applies the quotas of the `changed` entities, and in any case the replication throttles.
    fn update_quotas(&mut self, changed: &[QuotaEntity]) {
        self.network.apply_quotas(self.cx, changed);
        self.replicas.update_throttles(self.cx);
        self.metadata().update_mutation_quotas(changed);
    }
}
