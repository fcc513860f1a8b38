//! AlterClientQuotas, versions 0 and 1. Source: KIP-546.

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, EntityData, ResponseEntryData,
};
use millrace_replication::controller::AlterQuota;

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, mode};
use crate::context::AdminRequest;
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn alter_client_quotas(&mut self, to: &ReplyTo, mut body: AlterClientQuotasRequest) {
        let requested = body.entries.iter_mut().map(|entry| {
            // As in Kafka, only the last name that is given for each entity type counts.
            let names: BTreeMap<_, _> = entry
                .entity
                .drain(..)
                .map(|part| (part.entity_type, part.entity_name))
                .collect_tree();
            // The entity is written back, because the response repeats it.
            let part = |(entity_type, entity_name)| EntityData { entity_type, entity_name };
            entry.entity.extend(names.clone().into_iter().map(part));
            let changes = entry.ops.drain(..).map(|op| (op.key, (!op.remove).then_some(op.value)));
            AlterQuota { entity: names.into_iter().collect(), changes: changes.collect() }
        });

        let query = AdminRequest::AlterClientQuotas(requested.collect(), mode(body.validate_only));
        self.change_metadata(to, query, |handler, to, result| {
            handler.reply(to, &quotas_response(body, result.outcomes()));
        });
    }
}

/// Builds the response. `outcome` is called once for each entry of the request, in order.
pub(super) fn quotas_response(
    body: AlterClientQuotasRequest,
    mut outcome: impl FnMut() -> Outcome,
) -> AlterClientQuotasResponse {
    let entries = body.entries.into_iter().map(|entry| {
        let (error_code, error_message) = outcome();
        ResponseEntryData { error_code, error_message, entity: entry.entity }
    });
    AlterClientQuotasResponse { entries: entries.collect(), ..Default::default() }
}
