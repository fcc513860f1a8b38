//! DescribeAcls, CreateAcls and DeleteAcls, versions 1 to 3. Source: KIP-140, KIP-290.
//!
//! As in Kafka, these requests fail if no authorizer is configured: every operation is then
//! allowed, and a stored ACL would suggest otherwise.

use std::collections::BTreeMap;

use millrace_authorizer::Authorizer;
use millrace_net::ErrorCode;
use millrace_net::messages::create_acls::{
    AclCreationResult, CreateAclsRequest, CreateAclsResponse,
};
use millrace_net::messages::delete_acls::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse,
};
use millrace_net::messages::describe_acls::{
    AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse,
};
use millrace_replication::controller::AclFilter;
use millrace_replication::image::AccessControlEntry;
use millrace_wire::{Uuid, WireError};

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure};
use crate::api::table::Handled;
use crate::context::{AdminRequest, AdminResponse};
use crate::network::{ReplyTo, Request};

/// The variant of [`no_authorizer`] that DescribeAcls returns.
const NONE_TO_DESCRIBE: &str = "No Authorizer is configured on the broker";

/// Rejects the request as malformed if an ACL field is 0 (UNKNOWN), as Kafka does.
fn reject_unknown_values(fields: [i8; 4]) -> Handled {
    if fields.contains(&0) {
        return Err(WireError::Invalid("an ACL field has the value UNKNOWN"));
    }
    Ok(())
}

impl Handler<'_> {
    pub(crate) fn handle_describe_acls(&mut self, request: &Request) -> Handled {
        let body: DescribeAclsRequest = request.decode()?;
        let DescribeAclsRequest { resource_type_filter, pattern_type_filter, .. } = body;
        reject_unknown_values([
            resource_type_filter,
            pattern_type_filter,
            body.operation,
            body.permission_type,
        ])?;

        let response = if self.network.has_authorizer() {
            let filter = AclFilter {
                resource_type: resource_type_filter,
                resource_name: body.resource_name_filter,
                pattern_type: pattern_type_filter,
                principal: body.principal_filter,
                host: body.host_filter,
                operation: body.operation,
                permission_type: body.permission_type,
            };
            let entries = filter.select(&self.cx.image);
            DescribeAclsResponse { resources: by_resource(entries), ..Default::default() }
        } else {
            DescribeAclsResponse {
                error_code: ErrorCode::SecurityDisabled.code(),
                error_message: Some(NONE_TO_DESCRIBE.to_owned()),
                ..Default::default()
            }
        };

        self.reply(&request.to, &response);
        Ok(())
    }

    pub(crate) fn handle_create_acls(&mut self, request: &Request) -> Handled {
        let body: CreateAclsRequest = request.decode()?;
        for acl in &body.creations {
            reject_unknown_values([
                acl.resource_type,
                acl.resource_pattern_type,
                acl.operation,
                acl.permission_type,
            ])?;
        }
        if !self.network.has_authorizer() {
            self.reply(&request.to, &creations_refused(&body, no_authorizer()));
            return Ok(());
        }

        let entries = body.creations.into_iter().map(|acl| AccessControlEntry {
            id: Uuid::ZERO,
            resource_type: acl.resource_type,
            resource_name: acl.resource_name,
            pattern_type: acl.resource_pattern_type,
            principal: acl.principal,
            host: acl.host,
            operation: acl.operation,
            permission_type: acl.permission_type,
        });
        let entries: Vec<_> = entries.collect();

        let query = AdminRequest::CreateAcls(entries.clone());
        self.change_metadata(&request.to, query, |handler, to, result| {
            let mut response = CreateAclsResponse::default();
            let mut outcome = result.outcomes();
            for entry in entries {
                let (error_code, error_message) = outcome();
                if error_code == 0 {
                    handler.report_changed(to, "added", &entry);
                }
                response.results.push(AclCreationResult { error_code, error_message });
            }
            handler.reply(to, &response);
        });
        Ok(())
    }

    pub(crate) fn handle_delete_acls(&mut self, request: &Request) -> Handled {
        let body: DeleteAclsRequest = request.decode()?;
        for filter in &body.filters {
            reject_unknown_values([
                filter.resource_type_filter,
                filter.pattern_type_filter,
                filter.operation,
                filter.permission_type,
            ])?;
        }
        if !self.network.has_authorizer() {
            self.reply(&request.to, &deletions_refused(&body, no_authorizer()));
            return Ok(());
        }

        let filters = body.filters.iter().cloned().map(|filter| AclFilter {
            resource_type: filter.resource_type_filter,
            resource_name: filter.resource_name_filter,
            pattern_type: filter.pattern_type_filter,
            principal: filter.principal_filter,
            host: filter.host_filter,
            operation: filter.operation,
            permission_type: filter.permission_type,
        });

        let query = AdminRequest::DeleteAcls(filters.collect());
        self.change_metadata(&request.to, query, move |handler, to, result| {
            let AdminResponse::DeletedAcls(deleted) = result else {
                return handler.reply(to, &deletions_refused(&body, result.outcome()));
            };
            for entry in deleted.iter().flatten() {
                handler.report_changed(to, "removed", entry);
            }

            let result = |entries: Vec<_>| DeleteAclsFilterResult {
                matching_acls: entries.into_iter().map(matching).collect(),
                ..Default::default()
            };
            let filter_results = deleted.into_iter().map(result).collect();
            handler.reply(to, &DeleteAclsResponse { filter_results, ..Default::default() });
        });
        Ok(())
    }

    /// Records an ACL change, and the principal that made it, in the audit log.
    fn report_changed(&mut self, to: &ReplyTo, verb: &str, entry: &AccessControlEntry) {
        let action = format!("{verb} an ACL: {}", Authorizer::describe(entry));
        self.network.audit_change(self.cx.now.mono, to.client, &action);
    }
}

fn no_authorizer() -> Outcome {
    failure(ErrorCode::SecurityDisabled, "No Authorizer is configured.")
}

pub(super) fn creations_refused(body: &CreateAclsRequest, error: Outcome) -> CreateAclsResponse {
    let (error_code, error_message) = error;
    let result = AclCreationResult { error_code, error_message };
    CreateAclsResponse { results: vec![result; body.creations.len()], ..Default::default() }
}

pub(super) fn deletions_refused(body: &DeleteAclsRequest, error: Outcome) -> DeleteAclsResponse {
    let (error_code, error_message) = error;
    let mut result = DeleteAclsFilterResult { error_code, ..Default::default() };
    result.error_message = error_message.or(result.error_message);
    DeleteAclsResponse { filter_results: vec![result; body.filters.len()], ..Default::default() }
}

fn by_resource<'a>(
    entries: impl Iterator<Item = &'a AccessControlEntry>,
) -> Vec<DescribeAclsResource> {
    let mut resources: BTreeMap<(i8, &str, i8), Vec<AclDescription>> = BTreeMap::new();
    for entry in entries {
        let resource = (entry.resource_type, &*entry.resource_name, entry.pattern_type);
        resources.entry(resource).or_default().push(AclDescription {
            principal: entry.principal.clone(),
            host: entry.host.clone(),
            operation: entry.operation,
            permission_type: entry.permission_type,
        });
    }

    resources
        .into_iter()
        .map(|((resource_type, name, pattern_type), acls)| DescribeAclsResource {
            resource_type,
            resource_name: name.to_owned(),
            pattern_type,
            acls,
        })
        .collect()
}

fn matching(entry: AccessControlEntry) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl {
        error_code: 0,
        error_message: None,
        resource_type: entry.resource_type,
        resource_name: entry.resource_name,
        pattern_type: entry.pattern_type,
        principal: entry.principal,
        host: entry.host,
        operation: entry.operation,
        permission_type: entry.permission_type,
    }
}
