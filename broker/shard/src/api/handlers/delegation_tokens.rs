//! CreateDelegationToken, RenewDelegationToken, ExpireDelegationToken and DescribeDelegationToken.
//! Source: KIP-48.
//!
//! A token is a secret that represents an authenticated principal. Token requests are therefore
//! rejected over PLAINTEXT, over SSL without a client certificate, and from clients that
//! authenticated with a token. The broker checks this before forwarding, because the controller
//! cannot see how the client authenticated; the controller checks everything else. It also rejects
//! a request that was forwarded without authentication, which could name any principal.

use bytes::Bytes;
use millrace_authorizer::{Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::create_delegation_token::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse,
};
use millrace_net::messages::describe_delegation_token::{
    DescribeDelegationTokenRequest, DescribeDelegationTokenResponse, DescribedDelegationToken,
    DescribedDelegationTokenRenewer,
};
use millrace_net::messages::expire_delegation_token::{
    ExpireDelegationTokenRequest, ExpireDelegationTokenResponse,
};
use millrace_net::messages::renew_delegation_token::{
    RenewDelegationTokenRequest, RenewDelegationTokenResponse,
};
use millrace_replication::Principal;
use millrace_replication::controller::{TokenChange, is_token_of};
use millrace_replication::image::DelegationToken;
use millrace_wire::SecurityProtocol;

use crate::api::Handler;
use crate::api::requests::Then;
use crate::api::table::Handled;
use crate::context::{AdminRequest, AdminResponse};
use crate::network::{ReplyTo, Request};

/// Splits a principal into type and name. Kafka always writes the type; the fallback is `User`.
fn split_principal(text: &str) -> (String, String) {
    let (kind, name) = text.split_once(':').unwrap_or((Principal::USER, text));
    (kind.to_owned(), name.to_owned())
}

fn principal(kind: &str, name: &str) -> Option<Principal> {
    Principal::parse(&format!("{kind}:{name}"))
}

/// Returns the error code and the expiry time that a response reports for a changed token.
fn error_and_expiry(result: Result<DelegationToken, i16>) -> (i16, i64) {
    match result {
        Ok(token) => (0, token.expiration_timestamp),
        Err(code) => (code, -1),
    }
}

impl Handler<'_> {
    /// Checks that the client's authentication method permits token requests.
    fn may_use_tokens(&self, key: Key) -> Result<(), ErrorCode> {
        // The connection may have closed while the request waited for startup.
        let Some(client) = self.network.client(key) else { return Ok(()) };
        let protocol = self.cx.setup.listeners[usize::from(client.listener)].security.protocol;
        let is_authenticated = match protocol {
            SecurityProtocol::Plaintext => false,
            SecurityProtocol::Ssl => client.principal != Principal::anonymous(),
            SecurityProtocol::SaslPlaintext | SecurityProtocol::SaslSsl => true,
        };
        let uses_delegation_token =
            client.login.as_ref().is_some_and(|login| login.token_id.is_some());
        if is_authenticated && !uses_delegation_token {
            Ok(())
        } else {
            Err(ErrorCode::DelegationTokenRequestNotAllowed)
        }
    }

    /// Checks that delegation tokens are enabled on this node.
    fn check_tokens_enabled(&self) -> Result<(), ErrorCode> {
        match self.cx.setup.security.delegation {
            Some(_) => Ok(()),
            None => Err(ErrorCode::DelegationTokenAuthDisabled),
        }
    }

    /// Returns the id of the token whose HMAC is `secret`.
    pub(crate) fn find_token_id(&self, secret: &[u8]) -> Option<String> {
        let key = &self.cx.setup.security.delegation.as_ref()?.key;
        let mut tokens = self.cx.image.delegation_tokens();
        tokens
            .find(|token| key.is_secret_of(&token.token_id, secret))
            .map(|token| token.token_id.clone())
    }

    /// Forwards a permitted request, or sends its change to this node's controller. `then` gets the
    /// token after the change, or the error code.
    fn change_token(
        &mut self,
        request: &Request,
        change: Result<TokenChange, ErrorCode>,
        then: impl Then<Result<DelegationToken, i16>>,
    ) {
        if change.is_ok() && self.must_forward(request) {
            return self.forward(request);
        }

        let query = match change.and_then(|change| self.check_tokens_enabled().map(|()| change)) {
            Ok(change) => AdminRequest::ChangeToken(change),
            Err(error) => return then(self, &request.to, Err(error.code())),
        };

        self.change_metadata(&request.to, query, |handler, to, result| {
            let AdminResponse::ChangedToken(token) = result else {
                let (error_code, _) = result.outcome();
                return then(handler, to, Err(error_code));
            };
            then(handler, to, token.map_err(|refused| refused as i16));
        });
    }

    fn hmac_of(&self, token: &DelegationToken) -> Bytes {
        let config = self.cx.setup.security.delegation.as_ref();
        config.map_or_default(|config| config.key.secret_of(&token.token_id)).into()
    }

    /// Creates a token for the client or, if the client is authorized, for another owner.
    pub(crate) fn handle_create_delegation_token(&mut self, request: &Request) -> Handled {
        let body: CreateDelegationTokenRequest = request.decode()?;
        let client = request.to.client;
        let requester = self.network.user_of(client);

        let owner_name = body.owner_principal_name.filter(|name| !name.is_empty());
        let kind = body.owner_principal_type.unwrap_or_default();
        let owner = match &owner_name {
            Some(name) => principal(&kind, name),
            None => Some(requester.clone()),
        };
        // The list is `None` if any renewer is not a user.
        let renewers: Option<Vec<Principal>> = body
            .renewers
            .iter()
            .map(|renewer| principal(&renewer.principal_type, &renewer.principal_name))
            .map(|renewer| renewer.filter(|renewer| renewer.kind() == Principal::USER))
            .collect();

        let may_have = |owner: &Principal| {
            let user = ResourceKind::User.named(owner.as_str());
            *owner == requester || self.network.may(client, Operation::CreateTokens, user)
        };
        let checked = self.may_use_tokens(client).and_then(|()| match (&owner, renewers) {
            (Some(owner), _) if !may_have(owner) => {
                Err(ErrorCode::DelegationTokenAuthorizationFailed)
            }
            (Some(_), Some(renewers)) => Ok(renewers),
            _ => Err(ErrorCode::InvalidPrincipalType),
        });

        let owner = owner.unwrap_or_else(|| requester.clone());
        let mut response = CreateDelegationTokenResponse {
            principal_type: owner.kind().to_owned(),
            principal_name: owner.name().to_owned(),
            token_requester_principal_type: requester.kind().to_owned(),
            token_requester_principal_name: requester.name().to_owned(),
            issue_timestamp_ms: -1,
            expiry_timestamp_ms: -1,
            max_timestamp_ms: -1,
            ..Default::default()
        };

        let lifetime_ms_max = body.max_lifetime_ms;
        let create = |renewers| TokenChange::Create { owner, requester, renewers, lifetime_ms_max };
        self.change_token(request, checked.map(create), move |handler, to, token| {
            match token {
                Ok(token) => {
                    let id = &token.token_id;
                    let owner = &token.owner;
                    let action = format!("created the delegation token {id} of {owner}");
                    handler.network.audit_change(handler.cx.now.mono, to.client, &action);

                    response.issue_timestamp_ms = token.issue_timestamp;
                    response.expiry_timestamp_ms = token.expiration_timestamp;
                    response.max_timestamp_ms = token.max_timestamp;
                    response.hmac = handler.hmac_of(&token);
                    response.token_id = token.token_id;
                }
                Err(code) => response.error_code = code,
            }
            handler.reply(to, &response);
        });
        Ok(())
    }

    /// Extends a token's expiry time.
    pub(crate) fn handle_renew_delegation_token(&mut self, request: &Request) -> Handled {
        let body: RenewDelegationTokenRequest = request.decode()?;
        let change = self.may_use_tokens(request.to.client).map(|()| {
            let id = self.find_token_id(&body.hmac);
            let by = self.network.user_of(request.to.client);
            TokenChange::Renew { id, by, period_ms: body.renew_period_ms }
        });

        self.change_token(request, change, |handler, to, token| {
            let (error_code, expiry_timestamp_ms) = error_and_expiry(token);
            handler.reply(
                to,
                &RenewDelegationTokenResponse {
                    error_code,
                    expiry_timestamp_ms,
                    ..Default::default()
                },
            );
        });
        Ok(())
    }

    /// Expires a token immediately or brings its expiry time forward.
    pub(crate) fn handle_expire_delegation_token(&mut self, request: &Request) -> Handled {
        let body: ExpireDelegationTokenRequest = request.decode()?;
        let change = self.may_use_tokens(request.to.client).map(|()| {
            let id = self.find_token_id(&body.hmac);
            let by = self.network.user_of(request.to.client);
            TokenChange::Expire { id, by, period_ms: body.expiry_time_period_ms }
        });

        self.change_token(request, change, |handler, to, token| {
            let (error_code, expiry_timestamp_ms) = error_and_expiry(token);
            handler.reply(
                to,
                &ExpireDelegationTokenResponse {
                    error_code,
                    expiry_timestamp_ms,
                    ..Default::default()
                },
            );
        });
        Ok(())
    }

    /// Lists the tokens that the client owns, may renew or is authorized to describe. The response
    /// includes their HMACs.
    pub(crate) fn describe_delegation_token(
        &mut self,
        to: &ReplyTo,
        body: DescribeDelegationTokenRequest,
    ) {
        let mut response = DescribeDelegationTokenResponse::default();
        if let Err(error) =
            self.may_use_tokens(to.client).and_then(|()| self.check_tokens_enabled())
        {
            response.error_code = error.code();
            return self.reply(to, &response);
        }

        let owners: Option<Vec<Principal>> = body.owners.map(|owners| {
            owners
                .iter()
                .filter_map(|owner| principal(&owner.principal_type, &owner.principal_name))
                .collect()
        });
        let requester = self.network.user_of(to.client);
        let is_allowed =
            |operation, resource| self.network.may_quietly(to.client, operation, resource);
        let tokens = self.cx.image.delegation_tokens().filter(|token| {
            let is_requested = owners
                .as_ref()
                .is_none_or(|owners| owners.iter().any(|owner| is_token_of(token, owner)));
            is_requested
                && (is_token_of(token, &requester)
                    || is_allowed(
                        Operation::Describe,
                        ResourceKind::DelegationToken.named(&token.token_id),
                    )
                    || is_allowed(
                        Operation::DescribeTokens,
                        ResourceKind::User.named(&token.owner),
                    ))
        });

        response.tokens = tokens.map(|token| self.describe_token(token)).collect();
        self.reply(to, &response);
    }

    fn describe_token(&self, token: &DelegationToken) -> DescribedDelegationToken {
        let (principal_type, principal_name) = split_principal(&token.owner);
        let (requester_type, requester_name) = split_principal(&token.requester);
        let renewers = token.renewers.iter().map(|renewer| {
            let (principal_type, principal_name) = split_principal(renewer);
            DescribedDelegationTokenRenewer { principal_type, principal_name }
        });
        DescribedDelegationToken {
            principal_type,
            principal_name,
            token_requester_principal_type: requester_type,
            token_requester_principal_name: requester_name,
            issue_timestamp: token.issue_timestamp,
            expiry_timestamp: token.expiration_timestamp,
            max_timestamp: token.max_timestamp,
            token_id: token.token_id.clone(),
            hmac: self.hmac_of(token),
            renewers: renewers.collect(),
        }
    }
}
