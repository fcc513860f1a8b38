//! Describes the requests that change ACLs, credentials and delegation tokens.

use millrace_authorizer::Authorizer;
use millrace_net::messages::alter_user_scram_credentials::{
    AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
};
use millrace_net::messages::create_acls::{CreateAclsRequest, CreateAclsResponse};
use millrace_net::messages::create_delegation_token::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse,
};
use millrace_net::messages::delete_acls::{DeleteAclsRequest, DeleteAclsResponse};
use millrace_net::messages::expire_delegation_token::{
    ExpireDelegationTokenRequest, ExpireDelegationTokenResponse,
};
use millrace_net::messages::renew_delegation_token::{
    RenewDelegationTokenRequest, RenewDelegationTokenResponse,
};
use millrace_replication::image::AccessControlEntry;
use millrace_wire::Uuid;

use super::changes::{Changes, Outcome, Outcomes, Subject};

pub(super) fn create_acls(
    changes: &mut Changes,
    request: CreateAclsRequest,
    response: Option<CreateAclsResponse>,
) {
    let mut results = response.unwrap_or_default().results.into_iter();
    for acl in request.creations {
        let entry = Authorizer::describe(&AccessControlEntry {
            id: Uuid::ZERO,
            resource_type: acl.resource_type,
            resource_name: acl.resource_name,
            pattern_type: acl.resource_pattern_type,
            principal: acl.principal,
            host: acl.host,
            operation: acl.operation,
            permission_type: acl.permission_type,
        });
        let outcome = Outcome::of(results.next().map(|result| result.error_code));
        changes.add(outcome, Subject::Other, format_args!("added an ACL: {entry}"));
    }
}

/// Audits each removed ACL. A filter that has not succeeded is audited as a whole.
pub(super) fn delete_acls(
    changes: &mut Changes,
    request: DeleteAclsRequest,
    response: Option<DeleteAclsResponse>,
) {
    let mut results = response.unwrap_or_default().filter_results.into_iter();
    for filter in request.filters {
        let result = results.next();
        let outcome = Outcome::of(result.as_ref().map(|result| result.error_code));
        if outcome != Outcome::Done {
            let principal = filter.principal_filter.as_deref().unwrap_or("any principal");
            let resource = filter.resource_name_filter.as_deref().unwrap_or("any resource");
            changes.add(
                outcome,
                Subject::Other,
                format_args!("removed ACLs of {principal} on {resource}"),
            );
        }

        for acl in result.unwrap_or_default().matching_acls {
            let entry = Authorizer::describe(&AccessControlEntry {
                id: Uuid::ZERO,
                resource_type: acl.resource_type,
                resource_name: acl.resource_name,
                pattern_type: acl.pattern_type,
                principal: acl.principal,
                host: acl.host,
                operation: acl.operation,
                permission_type: acl.permission_type,
            });
            let outcome = Outcome::of(Some(acl.error_code));
            changes.add(outcome, Subject::Other, format_args!("removed an ACL: {entry}"));
        }
    }
}

pub(super) fn alter_credentials(
    changes: &mut Changes,
    request: AlterUserScramCredentialsRequest,
    response: Option<AlterUserScramCredentialsResponse>,
) {
    let response = response.unwrap_or_default();
    let outcomes =
        Outcomes::new(response.results.iter().map(|result| (&result.user, result.error_code)));

    let deleted = request.deletions.iter().map(|user| ("deleted", &user.name, user.mechanism));
    let set = request.upsertions.iter().map(|user| ("set", &user.name, user.mechanism));
    for (verb, user, mechanism) in deleted.chain(set) {
        let mechanism = match mechanism {
            1 => "SCRAM-SHA-256",
            2 => "SCRAM-SHA-512",
            _ => "SCRAM",
        };
        let text = format_args!("{verb} the {mechanism} credential of user {user:?}");
        changes.add(outcomes.of(&user), Subject::Other, text);
    }
}

pub(super) fn create_token(
    changes: &mut Changes,
    request: CreateDelegationTokenRequest,
    response: Option<CreateDelegationTokenResponse>,
) {
    let token = response.as_ref().filter(|response| response.error_code == 0);
    let id = token.map_or(UNKNOWN, |token| &token.token_id).to_owned();
    let owner = token.map(|token| token.principal_name.clone()).or(request.owner_principal_name);
    let owner = owner.as_deref().unwrap_or(UNKNOWN);

    let outcome = Outcome::of(response.map(|response| response.error_code));
    changes.add(
        outcome,
        Subject::Other,
        format_args!("created delegation token {id} of user {owner:?}"),
    );
}

pub(super) fn renew_token(
    changes: &mut Changes,
    request: RenewDelegationTokenRequest,
    response: Option<RenewDelegationTokenResponse>,
) {
    let outcome = Outcome::of(response.map(|response| response.error_code));
    add_token_period(changes, outcome, "renewed", request.renew_period_ms);
}

pub(super) fn expire_token(
    changes: &mut Changes,
    request: ExpireDelegationTokenRequest,
    response: Option<ExpireDelegationTokenResponse>,
) {
    let outcome = Outcome::of(response.map(|response| response.error_code));
    add_token_period(changes, outcome, "expired", request.expiry_time_period_ms);
}

fn add_token_period(changes: &mut Changes, outcome: Outcome, verb: &str, period_ms: i64) {
    let id = changes.token_id.take().unwrap_or_else(|| UNKNOWN.to_owned());
    let period = if period_ms < 0 { String::new() } else { format!(" to end in {period_ms} ms") };
    changes.add(outcome, Subject::Other, format_args!("{verb} delegation token {id}{period}"));
}

const UNKNOWN: &str = "(unknown)";
