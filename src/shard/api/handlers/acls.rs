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

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::context::{AdminRequest, AdminResponse, SecurityRequest};
use crate::shard::network::{ReplyTo, Request};

const NO_AUTHORIZER: &str = "No Authorizer is configured.";
/// The variant of [`NO_AUTHORIZER`] that DescribeAcls returns.
const NONE_TO_DESCRIBE: &str = "No Authorizer is configured on the broker";

/// Rejects the request as malformed if an ACL field is 0 (UNKNOWN), as Kafka does.
fn known(numbers: [i8; 4]) -> Result<(), WireError> {
    if numbers.contains(&0) {
        return Err(WireError::Invalid("an ACL field has the value UNKNOWN"));
    }
    Ok(())
}

impl Handler<'_> {
    pub(crate) fn handle_describe_acls(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DescribeAclsRequest = request.decode()?;
        let DescribeAclsRequest { resource_type_filter, pattern_type_filter, .. } = body;
        known([resource_type_filter, pattern_type_filter, body.operation, body.permission_type])?;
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
            let found = self.cx.image.acls().filter(|entry| filter.matches(entry));
            DescribeAclsResponse { resources: by_resource(found), ..Default::default() }
        } else {
            DescribeAclsResponse {
                error_code: ErrorCode::SecurityDisabled.code(),
                error_message: Some(NONE_TO_DESCRIBE.to_owned()),
                ..DescribeAclsResponse::default()
            }
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    pub(crate) fn handle_create_acls(&mut self, request: &Request) -> Result<(), WireError> {
        let body: CreateAclsRequest = request.decode()?;
        for it in &body.creations {
            known([it.resource_type, it.resource_pattern_type, it.operation, it.permission_type])?;
        }
        if !self.network.has_authorizer() {
            let results = body.creations.iter().map(|_| AclCreationResult {
                error_code: ErrorCode::SecurityDisabled.code(),
                error_message: Some(NO_AUTHORIZER.to_owned()),
            });
            let response = CreateAclsResponse { results: results.collect(), ..Default::default() };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        let entries = body.creations.into_iter().map(|it| AccessControlEntry {
            id: Uuid::ZERO,
            resource_type: it.resource_type,
            resource_name: it.resource_name,
            pattern_type: it.resource_pattern_type,
            principal: it.principal,
            host: it.host,
            operation: it.operation,
            permission_type: it.permission_type,
        });
        let entries: Vec<_> = entries.collect();
        let then = Then::CreateAcls(entries.clone());
        self.request_and_wait(
            &request.to,
            AdminRequest::Security(SecurityRequest::CreateAcls(entries)),
            then,
        );
        Ok(())
    }

    pub(super) fn finish_create_acls(
        &mut self,
        to: &ReplyTo,
        entries: Vec<AccessControlEntry>,
        reply: AdminResponse,
    ) {
        let mut responses = if let AdminResponse::CreatedAcls(responses) = reply {
            responses.into_iter()
        } else {
            Vec::new().into_iter()
        };
        let mut results = Vec::with_capacity(entries.len());
        for entry in entries {
            let (error_code, error_message) = match responses.next() {
                Some(Ok(())) => {
                    self.report_changed(to, "added", &entry);
                    (0, None)
                }
                Some(Err(refusal)) => (refusal.code(), Some(refusal.message)),
                None => (ErrorCode::KafkaStorageError.code(), None),
            };
            results.push(AclCreationResult { error_code, error_message });
        }
        let response = CreateAclsResponse { results, ..CreateAclsResponse::default() };
        self.network.reply(self.cx, to, &response);
    }

    pub(crate) fn handle_delete_acls(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DeleteAclsRequest = request.decode()?;
        for it in &body.filters {
            let kinds = [it.resource_type_filter, it.pattern_type_filter];
            known([kinds[0], kinds[1], it.operation, it.permission_type])?;
        }
        if !self.network.has_authorizer() {
            let results = body.filters.iter().map(|_| DeleteAclsFilterResult {
                error_code: ErrorCode::SecurityDisabled.code(),
                error_message: Some(NO_AUTHORIZER.to_owned()),
                matching_acls: Vec::new(),
            });
            let response =
                DeleteAclsResponse { filter_results: results.collect(), ..Default::default() };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        let filters = body.filters.into_iter().map(|it| AclFilter {
            resource_type: it.resource_type_filter,
            resource_name: it.resource_name_filter,
            pattern_type: it.pattern_type_filter,
            principal: it.principal_filter,
            host: it.host_filter,
            operation: it.operation,
            permission_type: it.permission_type,
        });
        let filters: Vec<_> = filters.collect();
        let then = Then::DeleteAcls(filters.len());
        self.request_and_wait(
            &request.to,
            AdminRequest::Security(SecurityRequest::DeleteAcls(filters)),
            then,
        );
        Ok(())
    }

    pub(super) fn finish_delete_acls(&mut self, to: &ReplyTo, count: usize, reply: AdminResponse) {
        let filter_results = if let AdminResponse::DeletedAcls(responses) = reply {
            for entry in responses.iter().flatten() {
                self.report_changed(to, "removed", entry);
            }
            let result = |gone: Vec<AccessControlEntry>| DeleteAclsFilterResult {
                matching_acls: gone.into_iter().map(matching).collect(),
                ..DeleteAclsFilterResult::default()
            };
            responses.into_iter().map(result).collect()
        } else {
            let error_code = ErrorCode::KafkaStorageError.code();
            vec![DeleteAclsFilterResult { error_code, ..Default::default() }; count]
        };
        let response = DeleteAclsResponse { filter_results, ..DeleteAclsResponse::default() };
        self.network.reply(self.cx, to, &response);
    }

    /// Records an ACL change, and the principal that made it, in the audit log.
    fn report_changed(&mut self, to: &ReplyTo, what: &str, entry: &AccessControlEntry) {
        let did = format!("{what} an ACL: {}", Authorizer::describe(entry));
        self.network.audit_change(self.cx.now.mono, to.client, &did);
    }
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
    let resource = |((resource_type, name, pattern_type), acls): ((i8, &str, i8), _)| {
        DescribeAclsResource { resource_type, resource_name: name.to_owned(), pattern_type, acls }
    };
    resources.into_iter().map(resource).collect()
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
