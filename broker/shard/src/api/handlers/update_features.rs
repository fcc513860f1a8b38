//! UpdateFeatures, versions 0 to 2: applies all updates or none. Source: KIP-584, KIP-1022.

use millrace_net::messages::update_features::{
    UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse,
};
use millrace_replication::controller::{FeatureUpdate, UpgradeType};

use crate::api::Handler;
use crate::api::handlers::admin::mode;
use crate::context::AdminRequest;
use crate::network::ReplyTo;

impl Handler<'_> {
    /// Sends the updates to the controller. Like Kafka, it ignores version 0's `allow_downgrade`.
    pub(crate) fn update_features(&mut self, to: &ReplyTo, body: UpdateFeaturesRequest) {
        let updates = body.feature_updates.iter().map(|update| FeatureUpdate {
            name: update.feature.clone(),
            level: update.max_version_level,
            upgrade_type: UpgradeType::of(update.upgrade_type),
        });
        let query = AdminRequest::UpdateFeatures(updates.collect(), mode(body.validate_only));

        self.change_metadata(to, query, |handler, to, result| {
            let mut response = UpdateFeaturesResponse::default();
            (response.error_code, response.error_message) = result.outcome();
            if response.error_code == 0 {
                let results =
                    body.feature_updates.into_iter().map(|update| UpdatableFeatureResult {
                        feature: update.feature,
                        error_code: 0,
                        error_message: Some("NONE".to_owned()),
                    });
                response.results.extend(results);
            }
            handler.reply(to, &response);
        });
    }
}
