//! Delegation tokens: temporary, transferable secrets that authenticate as a user. Source: KIP-48.
//!
//! The caller authorizes the request. A token's secret is derived from its id elsewhere, with a key
//! that is not stored in the metadata.

use crate::Principal;
use crate::image::Image;
use crate::record::{DelegationTokenRecord, Record, RemoveDelegationTokenRecord};

/// An operation on a delegation token. All times are in ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    /// Creates a token.
    Create {
        /// The principal that the token authenticates as.
        owner: Principal,
        /// The principal that requests the token.
        requester: Principal,
        /// The principals other than the owner that may renew the token.
        renewers: Vec<Principal>,
        /// The maximum lifetime. A value of 0 or less selects the configured maximum.
        lifetime_ms_max: i64,
    },
    /// Extends a token's expiry time.
    Renew {
        /// The token's id, or `None` if the request matches no known token.
        id: Option<String>,
        /// The principal that sent the request.
        by: Principal,
        /// The time from now until expiry. A value of 0 or less selects the configured maximum.
        period_ms: i64,
    },
    /// Expires a token.
    Expire {
        /// The token's id, or `None` if the request matches no known token.
        id: Option<String>,
        /// The principal that sent the request.
        by: Principal,
        /// The time from now until expiry. A negative value expires the token immediately.
        period_ms: i64,
    },
}

/// The configured limits on token lifetimes, in ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenLifetimes {
    /// The maximum total lifetime (`delegation.token.max.lifetime.ms`).
    pub lifetime_ms_max: i64,
    /// The maximum lifetime without renewal (`delegation.token.expiry.time.ms`).
    pub renewal_ms_max: i64,
}

/// Why a token operation is rejected. The discriminants are Kafka's error codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub enum TokenError {
    /// Kafka's `DELEGATION_TOKEN_NOT_FOUND` error.
    NotFound = 62,
    /// Kafka's `DELEGATION_TOKEN_OWNER_MISMATCH` error: the principal is neither owner nor renewer.
    OwnerMismatch = 63,
    /// Kafka's `DELEGATION_TOKEN_EXPIRED` error.
    Expired = 66,
}

/// Whether a principal is the token's owner or one of its renewers.
pub fn is_token_of(token: &DelegationTokenRecord, principal: &Principal) -> bool {
    let name = principal.as_str();
    token.owner == name || token.renewers.iter().any(|renewer| renewer == name)
}

/// Whether a token has expired.
pub const fn is_token_expired(token: &DelegationTokenRecord, now_ms: i64) -> bool {
    token.max_timestamp < now_ms || token.expiration_timestamp < now_ms
}

/// The maximum number of expired tokens that are removed along with one operation.
const EXPIRED_MAX: usize = 1000;

/// Handles a token operation, and also removes expired tokens.
///
/// `new_id` is the id to use if a token is created. Returns the records and the resulting token. A
/// token that is expired immediately has `now_ms` as its expiry time.
pub fn change_token(
    image: &Image,
    change: TokenChange,
    lifetimes: TokenLifetimes,
    now_ms: i64,
    new_id: String,
) -> (Vec<Record>, Result<DelegationTokenRecord, TokenError>) {
    let changed = decide(image, change, lifetimes, now_ms, new_id);
    let changed_id = changed.as_ref().ok().map(|(token, _)| token.token_id.clone());

    let expired = image.delegation_tokens().filter(|token| {
        is_token_expired(token, now_ms) && changed_id.as_ref() != Some(&token.token_id)
    });
    let remove = |id: &str| {
        Record::RemoveDelegationToken(RemoveDelegationTokenRecord { token_id: id.to_owned() })
    };
    let mut records: Vec<Record> =
        expired.take(EXPIRED_MAX).map(|token| remove(&token.token_id)).collect();

    if let Ok((token, is_removed)) = &changed {
        records.push(if *is_removed {
            remove(&token.token_id)
        } else {
            Record::DelegationToken(token.clone())
        });
    }
    (records, changed.map(|(token, _)| token))
}

/// Returns the resulting token and whether it must be removed immediately.
fn decide(
    image: &Image,
    change: TokenChange,
    lifetimes: TokenLifetimes,
    now_ms: i64,
    new_id: String,
) -> Result<(DelegationTokenRecord, bool), TokenError> {
    let bounded = |requested: i64, max: i64| if requested > 0 { requested.min(max) } else { max };
    let find_token = |id: Option<String>| {
        let token = id.and_then(|id| image.delegation_token(&id).cloned());
        token.ok_or(TokenError::NotFound)
    };

    match change {
        TokenChange::Create { owner, requester, renewers, lifetime_ms_max } => {
            let max_timestamp =
                now_ms.saturating_add(bounded(lifetime_ms_max, lifetimes.lifetime_ms_max));
            let renewed_until = now_ms.saturating_add(lifetimes.renewal_ms_max);
            let token = DelegationTokenRecord {
                owner: owner.as_str().to_owned(),
                requester: requester.as_str().to_owned(),
                renewers: renewers.iter().map(|renewer| renewer.as_str().to_owned()).collect(),
                issue_timestamp: now_ms,
                max_timestamp,
                expiration_timestamp: max_timestamp.min(renewed_until),
                token_id: new_id,
            };
            Ok((token, false))
        }
        TokenChange::Renew { id, by, period_ms } => {
            let mut token = find_token(id)?;
            if is_token_expired(&token, now_ms) {
                return Err(TokenError::Expired);
            }
            if !is_token_of(&token, &by) {
                return Err(TokenError::OwnerMismatch);
            }

            let until = now_ms.saturating_add(bounded(period_ms, lifetimes.renewal_ms_max));
            token.expiration_timestamp = token.max_timestamp.min(until);
            Ok((token, false))
        }
        TokenChange::Expire { id, by, period_ms } => {
            let mut token = find_token(id)?;
            if !is_token_of(&token, &by) {
                return Err(TokenError::OwnerMismatch);
            }

            if period_ms < 0 {
                token.expiration_timestamp = now_ms;
                return Ok((token, true));
            }
            if is_token_expired(&token, now_ms) {
                return Err(TokenError::Expired);
            }
            token.expiration_timestamp = token.max_timestamp.min(now_ms.saturating_add(period_ms));
            Ok((token, false))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::ImageDraft;

    const LIFETIMES: TokenLifetimes = TokenLifetimes { lifetime_ms_max: 1000, renewal_ms_max: 100 };

    /// An image to which the tests apply token operations.
    struct Tokens(std::sync::Arc<Image>);

    impl Tokens {
        /// Applies an operation at `now_ms`. A token that is created at time 10 gets the id `t10`.
        fn change(
            &mut self,
            now_ms: i64,
            change: TokenChange,
        ) -> Result<DelegationTokenRecord, TokenError> {
            let id = format!("t{now_ms}");
            let (records, response) = change_token(&self.0, change, LIFETIMES, now_ms, id);
            let mut draft = ImageDraft::new(&self.0);
            for record in &records {
                draft.replay(1, record).unwrap();
            }
            self.0 = draft.finish().0;
            response
        }

        fn ids(&self) -> Vec<&str> {
            self.0.delegation_tokens().map(|token| &*token.token_id).collect()
        }
    }

    fn create(lifetime_ms_max: i64) -> TokenChange {
        let renewers = vec![Principal::user("r")];
        let owner = Principal::user("a");
        let requester = Principal::user("admin");
        TokenChange::Create { owner, requester, renewers, lifetime_ms_max }
    }

    fn renew(id: &str, by: &str, period_ms: i64) -> TokenChange {
        TokenChange::Renew { id: Some(id.to_owned()), by: Principal::user(by), period_ms }
    }

    fn expire(id: &str, by: &str, period_ms: i64) -> TokenChange {
        TokenChange::Expire { id: Some(id.to_owned()), by: Principal::user(by), period_ms }
    }

    #[test]
    fn token_expires_without_renewal_and_at_its_maximum_lifetime() {
        let mut tokens = Tokens(Image::empty().into());
        // A token lasts 100 ms per renewal and 1,000 ms in total. `a` owns it, and `r` may renew.
        let token = tokens.change(10, create(-1)).unwrap();
        assert_eq!((token.expiration_timestamp, token.max_timestamp), (110, 1010));
        assert_eq!(tokens.change(50, renew("t10", "r", -1)).unwrap().expiration_timestamp, 150);
        assert_eq!(tokens.change(60, renew("t10", "a", 20)).unwrap().expiration_timestamp, 80);
        assert_eq!(tokens.change(81, renew("t10", "a", 20)), Err(TokenError::Expired));
        assert!(tokens.ids().is_empty(), "the next change removes expired tokens");

        let short = tokens.change(100, create(30)).unwrap();
        assert_eq!((short.expiration_timestamp, short.max_timestamp), (130, 130));
        assert_eq!(tokens.change(110, renew("t100", "a", 90)).unwrap().expiration_timestamp, 130);
    }

    #[test]
    fn only_owner_and_renewers_can_change_a_token() {
        let mut tokens = Tokens(Image::empty().into());
        tokens.change(10, create(0)).unwrap();
        // `admin` has only requested the token. Its owner is `a`, and its renewer is `r`.
        for by in ["admin", "b"] {
            assert_eq!(tokens.change(20, renew("t10", by, 1)), Err(TokenError::OwnerMismatch));
            assert_eq!(tokens.change(20, expire("t10", by, -1)), Err(TokenError::OwnerMismatch));
        }

        assert_eq!(tokens.change(20, renew("t11", "a", 1)), Err(TokenError::NotFound));
        let unknown = TokenChange::Renew { id: None, by: Principal::user("a"), period_ms: 1 };
        assert_eq!(tokens.change(20, unknown), Err(TokenError::NotFound));
        assert_eq!(tokens.change(20, expire("t10", "a", 5)).unwrap().expiration_timestamp, 25);
        assert_eq!(tokens.change(21, expire("t10", "r", -1)).unwrap().expiration_timestamp, 21);
        assert!(tokens.ids().is_empty());
    }
}
