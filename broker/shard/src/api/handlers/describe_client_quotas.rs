//! DescribeClientQuotas, versions 0 and 1. Source: KIP-546.

use std::collections::BTreeMap;

use millrace_net::ErrorCode;
use millrace_net::messages::describe_client_quotas::{
    ComponentData, DescribeClientQuotasRequest, DescribeClientQuotasResponse, EntityData,
    EntryData, ValueData,
};
use millrace_replication::controller::{CLIENT_ID, IP, USER};
use millrace_replication::image::QuotaMatch;

use crate::api::Handler;
use crate::network::ReplyTo;

const MATCH_EXACT: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_ANY: i8 = 2;

impl Handler<'_> {
    pub(crate) fn describe_client_quotas(
        &mut self,
        to: &ReplyTo,
        body: DescribeClientQuotasRequest,
    ) {
        let (error, message, entries) = match filter(&body.components) {
            Ok(filter) => {
                let part = |(entity_type, entity_name)| EntityData { entity_type, entity_name };
                let limit = |(key, value)| ValueData { key, value };
                let matches = self.cx.image.quotas_matching(&filter, body.strict);
                let entries = matches.map(|(entity, limits)| EntryData {
                    entity: entity.clone().into_iter().map(part).collect(),
                    values: limits.clone().into_iter().map(limit).collect(),
                });
                (ErrorCode::None, String::new(), Some(entries.collect()))
            }
            Err((error, message)) => (error, message, None),
        };

        let mut response = DescribeClientQuotasResponse { entries, ..Default::default() };
        response.error_code = error.code();
        response.error_message = Some(message);
        self.reply(to, &response);
    }
}

/// Validates the filter components and indexes them by entity type.
fn filter(
    components: &[ComponentData],
) -> Result<BTreeMap<String, QuotaMatch>, (ErrorCode, String)> {
    let refuse = |message: String| Err((ErrorCode::InvalidRequest, message));
    let mut filter = BTreeMap::new();
    for component in components {
        let kind = component.entity_type.as_str();
        if kind.is_empty() {
            return refuse("Invalid empty entity type.".to_owned());
        }
        if filter.contains_key(kind) {
            return refuse(format!(
                "Entity type {kind} cannot appear more than once in the filter."
            ));
        }
        if ![USER, CLIENT_ID, IP].contains(&kind) {
            let message = format!("Unsupported entity type {kind}");
            return Err((ErrorCode::UnsupportedVersion, message));
        }

        let pattern = match (component.match_type, &component.r#match) {
            (MATCH_EXACT, Some(name)) => QuotaMatch::Exactly(Some(name.clone())),
            (MATCH_DEFAULT, None) => QuotaMatch::Exactly(None),
            (MATCH_ANY, None) => QuotaMatch::Any,
            (MATCH_EXACT, None) => {
                let reason = "Request specified MATCH_TYPE_EXACT, but set match string to null.";
                return refuse(reason.to_owned());
            }
            (kind @ (MATCH_DEFAULT | MATCH_ANY), Some(_)) => {
                let kind = if kind == MATCH_DEFAULT { "DEFAULT" } else { "SPECIFIED" };
                return refuse(format!(
                    "Request specified MATCH_TYPE_{kind}, but also specified a match string."
                ));
            }
            (other, _) => return refuse(format!("Unknown match type {other}")),
        };
        filter.insert(kind.to_owned(), pattern);
    }

    if filter.contains_key(IP) && filter.len() > 1 {
        let reason = "Invalid entity filter component combination. IP filter component should not be \
                   used with user or clientId filter component.";
        return refuse(reason.to_owned());
    }
    Ok(filter)
}
