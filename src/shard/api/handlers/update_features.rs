//! UpdateFeatures, versions 0 to 2: applies all updates or none. Source: KIP-584, KIP-1022.

use millrace_net::ErrorCode;
use millrace_net::messages::update_features::{
    UpdatableFeatureResult, UpdateFeaturesRequest, UpdateFeaturesResponse,
};
use millrace_replication::controller::{FeatureUpdate, Mode, UpgradeType};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::context::{AdminRequest, AdminResponse};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    /// Sends the updates to the controller. Like Kafka, it ignores version 0's `allow_downgrade`.
    pub(crate) fn handle_update_features(&mut self, request: &Request) -> Result<(), WireError> {
        let body: UpdateFeaturesRequest = request.decode()?;
        let mode = if body.validate_only { Mode::Validate } else { Mode::Apply };
        let update =
            |update: &millrace_net::messages::update_features::FeatureUpdateKey| FeatureUpdate {
                name: update.feature.clone(),
                level: update.max_version_level,
                upgrade_type: UpgradeType::of(update.upgrade_type),
            };
        let updates: Vec<FeatureUpdate> = body.feature_updates.iter().map(update).collect();
        let names = updates.iter().map(|update| update.name.clone()).collect();
        let query = AdminRequest::UpdateFeatures(updates, mode);
        self.request_and_wait(&request.to, query, Then::UpdateFeatures(names));
        Ok(())
    }

    pub(super) fn finish_update_features(
        &mut self,
        to: &ReplyTo,
        names: Vec<String>,
        reply: AdminResponse,
    ) {
        let mut response = UpdateFeaturesResponse { error_message: None, ..Default::default() };
        match reply {
            AdminResponse::UpdatedFeatures(Ok(())) => {
                let result = |feature| UpdatableFeatureResult {
                    feature,
                    error_code: ErrorCode::None.code(),
                    error_message: Some("NONE".to_owned()),
                };
                response.results = names.into_iter().map(result).collect();
            }
            AdminResponse::UpdatedFeatures(Err(refusal)) => {
                response.error_code = refusal.code();
                response.error_message = Some(refusal.message);
            }
            AdminResponse::LogFailed
            | AdminResponse::Brokers(_)
            | AdminResponse::AlteredScramCredentials(_)
            | AdminResponse::ChangedToken(_)
            | AdminResponse::CreatedAcls(_)
            | AdminResponse::DeletedAcls(_)
            | AdminResponse::CreatedTopics(_)
            | AdminResponse::DeletedTopics(_)
            | AdminResponse::CreatedPartitions(_)
            | AdminResponse::AlteredConfigs(_)
            | AdminResponse::AlteredQuotas(_)
            | AdminResponse::ProducerIds(_) => {
                response.error_code = ErrorCode::KafkaStorageError.code();
            }
        }
        self.network.reply(self.cx, to, &response);
    }
}
