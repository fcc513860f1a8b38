//! CreateDelegationToken, RenewDelegationToken, ExpireDelegationToken and DescribeDelegationToken.
//! Source: KIP-48.
//!
//! A token is a secret that represents an authenticated principal. Token requests are therefore
//! rejected over PLAINTEXT, over SSL without a client certificate, and from clients that
//! authenticated with a token. The broker checks this before forwarding, because the controller
//! cannot see how the client authenticated; the controller checks everything else.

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
use millrace_replication::controller::{TokenChange, is_token_of};
use millrace_replication::image::DelegationToken;
use millrace_replication::{Principal, SecurityProtocol};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::context::{AdminRequest, AdminResponse, SecurityRequest};
use crate::shard::network::{ReplyTo, Request};

/// Splits a principal into type and name. Kafka always writes the type; the fallback is `User`.
fn parts(text: &str) -> (String, String) {
    let (kind, name) = text.split_once(':').unwrap_or((Principal::USER, text));
    (kind.to_owned(), name.to_owned())
}

fn principal(kind: &str, name: &str) -> Option<Principal> {
    Principal::parse(&format!("{kind}:{name}"))
}

/// Extracts the updated token, or the error code, from the controller's response.
fn changed(response: AdminResponse) -> Result<DelegationToken, i16> {
    let AdminResponse::ChangedToken(changed) = response else {
        return Err(ErrorCode::KafkaStorageError.code());
    };
    changed.map_err(|refused| refused as i16)
}

impl Handler<'_> {
    /// Checks that the client's authentication method permits token requests.
    fn may_use_tokens(&self, key: Key) -> Result<(), ErrorCode> {
        let Some(client) = self.network.client(key) else { return Ok(()) };
        let protocol = self.cx.setup.listeners[usize::from(client.listener)].security.protocol;
        let is_known = match protocol {
            SecurityProtocol::Plaintext => false,
            SecurityProtocol::Ssl => client.principal != Principal::anonymous(),
            SecurityProtocol::SaslPlaintext | SecurityProtocol::SaslSsl => true,
        };
        let is_by_token = client.login.as_ref().is_some_and(|login| login.is_by_token);
        if is_known && !is_by_token {
            Ok(())
        } else {
            Err(ErrorCode::DelegationTokenRequestNotAllowed)
        }
    }

    /// Checks that delegation tokens are enabled on this node.
    fn has_tokens(&self) -> Result<(), ErrorCode> {
        match self.cx.setup.delegation {
            Some(_) => Ok(()),
            None => Err(ErrorCode::DelegationTokenAuthDisabled),
        }
    }

    /// Returns the id of the token whose HMAC is `secret`.
    fn token_with(&self, secret: &[u8]) -> Option<String> {
        let key = &self.cx.setup.delegation.as_ref()?.key;
        let mut tokens = self.cx.image.delegation_tokens();
        tokens.find(|it| key.is_secret_of(&it.token_id, secret)).map(|it| it.token_id.clone())
    }

    pub(crate) fn change_token(&mut self, request: &Request, change: TokenChange, then: Then) {
        let query = AdminRequest::Security(SecurityRequest::ChangeToken(change));
        self.request_and_wait(&request.to, query, then);
    }

    /// Creates a token for the client or, if the client is authorized, for another owner.
    pub(crate) fn handle_create_delegation_token(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: CreateDelegationTokenRequest = request.decode()?;
        let client = request.to.client;
        let requester = self.network.user_of(client);
        let wanted = body.owner_principal_name.filter(|name| !name.is_empty());
        let kind = body.owner_principal_type.unwrap_or_default();
        let owner = match &wanted {
            Some(name) => principal(&kind, name),
            None => Some(requester.clone()),
        };
        let renewers: Option<Vec<Principal>> = body
            .renewers
            .iter()
            .map(|it| principal(&it.principal_type, &it.principal_name))
            .map(|it| it.filter(|renewer| renewer.kind() == Principal::USER))
            .collect();
        let may_have = |owner: &Principal| {
            let user = (ResourceKind::User, owner.as_str());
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
        let renewers = match checked {
            Ok(_) if self.is_to_forward(request) => {
                self.forward(request);
                return Ok(());
            }
            Ok(renewers) => self.has_tokens().map(|()| renewers),
            Err(error) => Err(error),
        };
        match renewers {
            Ok(renewers) => {
                let requested = (owner.clone(), requester.clone());
                let change = TokenChange::Create {
                    owner,
                    requester,
                    renewers,
                    lifetime_ms_max: body.max_lifetime_ms,
                };
                self.change_token(request, change, Then::CreateDelegationToken(requested));
            }
            Err(error) => {
                self.respond_with_token(&request.to, (&owner, &requester), Err(error.code()));
            }
        }
        Ok(())
    }

    pub(super) fn finish_create_delegation_token(
        &mut self,
        to: &ReplyTo,
        (owner, requester): (Principal, Principal),
        response: AdminResponse,
    ) {
        let token = changed(response);
        if let Ok(token) = &token {
            let id = &token.token_id;
            let did = format!("created the delegation token {id} of {owner}");
            self.network.audit_change(self.cx.now.mono, to.client, &did);
        }
        self.respond_with_token(to, (&owner, &requester), token);
    }

    fn respond_with_token(
        &mut self,
        to: &ReplyTo,
        (owner, requester): (&Principal, &Principal),
        token: Result<DelegationToken, i16>,
    ) {
        let mut response = CreateDelegationTokenResponse {
            principal_type: owner.kind().to_owned(),
            principal_name: owner.name().to_owned(),
            token_requester_principal_type: requester.kind().to_owned(),
            token_requester_principal_name: requester.name().to_owned(),
            issue_timestamp_ms: -1,
            expiry_timestamp_ms: -1,
            max_timestamp_ms: -1,
            ..CreateDelegationTokenResponse::default()
        };
        match token {
            Ok(token) => {
                let key = self.cx.setup.delegation.as_ref().map(|config| &config.key);
                response.issue_timestamp_ms = token.issue_timestamp;
                response.expiry_timestamp_ms = token.expiration_timestamp;
                response.max_timestamp_ms = token.max_timestamp;
                response.hmac =
                    key.map(|it| it.secret_of(&token.token_id)).unwrap_or_default().into();
                response.token_id = token.token_id;
            }
            Err(code) => response.error_code = code,
        }
        self.network.reply(self.cx, to, &response);
    }

    /// Extends a token's expiry time.
    pub(crate) fn handle_renew_delegation_token(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: RenewDelegationTokenRequest = request.decode()?;
        let checked = self.may_use_tokens(request.to.client);
        if checked.is_ok() && self.is_to_forward(request) {
            self.forward(request);
            return Ok(());
        }
        if let Err(error) = checked.and_then(|()| self.has_tokens()) {
            self.respond_renewed(&request.to, Err(error.code()));
            return Ok(());
        }
        let (id, by) = (self.token_with(&body.hmac), self.network.user_of(request.to.client));
        let change = TokenChange::Renew { id, by, period_ms: body.renew_period_ms };
        self.change_token(request, change, Then::RenewDelegationToken);
        Ok(())
    }

    pub(super) fn finish_renew_delegation_token(&mut self, to: &ReplyTo, response: AdminResponse) {
        self.respond_renewed(to, changed(response).map(|token| token.expiration_timestamp));
    }

    fn respond_renewed(&mut self, to: &ReplyTo, until: Result<i64, i16>) {
        let response = RenewDelegationTokenResponse {
            error_code: until.err().unwrap_or(0),
            expiry_timestamp_ms: until.unwrap_or(-1),
            ..RenewDelegationTokenResponse::default()
        };
        self.network.reply(self.cx, to, &response);
    }

    /// Expires a token immediately or brings its expiry time forward.
    pub(crate) fn handle_expire_delegation_token(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: ExpireDelegationTokenRequest = request.decode()?;
        let checked = self.may_use_tokens(request.to.client);
        if checked.is_ok() && self.is_to_forward(request) {
            self.forward(request);
            return Ok(());
        }
        if let Err(error) = checked.and_then(|()| self.has_tokens()) {
            self.respond_expired(&request.to, Err(error.code()));
            return Ok(());
        }
        let (id, by) = (self.token_with(&body.hmac), self.network.user_of(request.to.client));
        let change = TokenChange::Expire { id, by, period_ms: body.expiry_time_period_ms };
        self.change_token(request, change, Then::ExpireDelegationToken);
        Ok(())
    }

    pub(super) fn finish_expire_delegation_token(&mut self, to: &ReplyTo, response: AdminResponse) {
        self.respond_expired(to, changed(response).map(|token| token.expiration_timestamp));
    }

    fn respond_expired(&mut self, to: &ReplyTo, until: Result<i64, i16>) {
        let response = ExpireDelegationTokenResponse {
            error_code: until.err().unwrap_or(0),
            expiry_timestamp_ms: until.unwrap_or(-1),
            ..ExpireDelegationTokenResponse::default()
        };
        self.network.reply(self.cx, to, &response);
    }

    /// Lists the tokens that the client owns, may renew or is authorized to describe. The response
    /// includes their HMACs.
    pub(crate) fn handle_describe_delegation_token(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: DescribeDelegationTokenRequest = request.decode()?;
        let client = request.to.client;
        let mut response = DescribeDelegationTokenResponse::default();
        match self.may_use_tokens(client).and_then(|()| self.has_tokens()) {
            Err(error) => response.error_code = error.code(),
            Ok(()) => {
                let owners: Option<Vec<Principal>> = body.owners.map(|owners| {
                    let owners = owners.iter();
                    owners
                        .filter_map(|it| principal(&it.principal_type, &it.principal_name))
                        .collect()
                });
                let requester = self.network.user_of(client);
                let is_wanted = |token: &DelegationToken| {
                    owners.as_ref().is_none_or(|all| all.iter().any(|it| is_token_of(token, it)))
                };
                let is_seen = |token: &DelegationToken| {
                    let sees = |operation, resource| self.network.sees(client, operation, resource);
                    is_token_of(token, &requester)
                        || sees(
                            Operation::Describe,
                            (ResourceKind::DelegationToken, &token.token_id),
                        )
                        || sees(Operation::DescribeTokens, (ResourceKind::User, &token.owner))
                };
                let tokens = self.cx.image.delegation_tokens();
                let tokens = tokens.filter(|token| is_wanted(token) && is_seen(token));
                response.tokens = tokens.map(|token| self.described(token)).collect();
            }
        }
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    fn described(&self, token: &DelegationToken) -> DescribedDelegationToken {
        let (principal_type, principal_name) = parts(&token.owner);
        let (requester_type, requester_name) = parts(&token.requester);
        let key = self.cx.setup.delegation.as_ref().map(|config| &config.key);
        let renewers = token.renewers.iter().map(|renewer| {
            let (principal_type, principal_name) = parts(renewer);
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
            hmac: key.map(|key| key.secret_of(&token.token_id)).unwrap_or_default().into(),
            renewers: renewers.collect(),
        }
    }
}
