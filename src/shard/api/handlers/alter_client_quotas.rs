//! AlterClientQuotas, versions 0 and 1. Source: KIP-546.

use std::collections::BTreeMap;

use millrace_net::ErrorCode;
use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, EntityData, ResponseEntryData,
};
use millrace_replication::controller::{AlterQuota, Mode};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::context::{AdminRequest, AdminResponse};
use crate::shard::network::{ReplyTo, Request};

/// The entities of a pending request, in request order.
#[derive(Debug)]
pub(crate) struct Waiting {
    entities: Vec<Vec<EntityData>>,
}

/// Keeps only the last name given for each entity type, as Kafka does.
fn each_type_once(entity: Vec<EntityData>) -> Vec<EntityData> {
    let names: BTreeMap<String, Option<String>> =
        entity.into_iter().map(|part| (part.entity_type, part.entity_name)).collect();
    let part = |(entity_type, entity_name)| EntityData { entity_type, entity_name };
    names.into_iter().map(part).collect()
}

impl Handler<'_> {
    pub(crate) fn handle_alter_client_quotas(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: AlterClientQuotasRequest = request.decode()?;
        let mode = if body.validate_only { Mode::Validate } else { Mode::Apply };
        let alter = |entry: &millrace_net::messages::alter_client_quotas::EntryData| AlterQuota {
            entity: each_type_once(entry.entity.clone())
                .iter()
                .map(|part| (part.entity_type.clone(), part.entity_name.clone()))
                .collect(),
            changes: entry
                .ops
                .iter()
                .map(|op| (op.key.clone(), (!op.remove).then_some(op.value)))
                .collect(),
        };
        let requested = body.entries.iter().map(alter).collect();
        let entities = body.entries.into_iter().map(|entry| each_type_once(entry.entity)).collect();
        let query = AdminRequest::AlterClientQuotas(requested, mode);
        self.request_and_wait(&request.to, query, Then::AlterClientQuotas(Waiting { entities }));
        Ok(())
    }

    pub(super) fn finish_alter_client_quotas(
        &mut self,
        to: &ReplyTo,
        waiting: Waiting,
        reply: AdminResponse,
    ) {
        let mut responses = match reply {
            AdminResponse::AlteredQuotas(responses) => responses,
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
            | AdminResponse::UpdatedFeatures(_)
            | AdminResponse::ProducerIds(_) => Vec::new(),
        }
        .into_iter();
        let entries = waiting.entities.into_iter().map(|entity| {
            let (error_code, error_message) = match responses.next() {
                Some(Ok(())) => (0, None),
                Some(Err(refusal)) => (refusal.code(), Some(refusal.message)),
                None => (ErrorCode::KafkaStorageError.code(), None),
            };
            ResponseEntryData { error_code, error_message, entity }
        });
        let response =
            AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() };
        self.network.reply(self.cx, to, &response);
    }
}
