//! Delegation tokens: secrets that stand for a user for a while, and can be given on. Source: KIP-48.
//!
//! Who may ask for one is decided before. What makes a token's secret of its id is not here, nor in the metadata.

use crate::Principal;
use crate::image::Image;
use crate::record::{DelegationTokenRecord, Record, RemoveDelegationTokenRecord};

/// A change of tokens. Times are ms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenChange {
    /// A new one.
    Create {
        /// For whom it will stand.
        owner: Principal,
        /// Who asks for it.
        requester: Principal,
        /// Who may renew it besides its owner.
        renewers: Vec<Principal>,
        /// It never lives longer; 0 or less for as long as the rules let it.
        lifetime_ms_max: i64,
    },
    /// It lives on.
    Renew {
        /// Which; none if nobody knows it.
        id: Option<String>,
        /// Who asks.
        by: Principal,
        /// From now on; 0 or less for as long as the rules let it.
        period_ms: i64,
    },
    /// It ends.
    Expire {
        /// Which; none if nobody knows it.
        id: Option<String>,
        /// Who asks.
        by: Principal,
        /// From now on; less than 0 for at once.
        period_ms: i64,
    },
}

/// How long tokens live, ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenLifetimes {
    /// In all: `delegation.token.max.lifetime.ms`.
    pub lifetime_ms_max: i64,
    /// Without being renewed: `delegation.token.expiry.time.ms`.
    pub renewal_ms_max: i64,
}

/// Why a change is refused. The numbers are Kafka's error codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i16)]
pub enum TokenRefused {
    /// DELEGATION_TOKEN_NOT_FOUND.
    NotFound = 62,
    /// DELEGATION_TOKEN_OWNER_MISMATCH: neither its owner nor somebody who may renew it.
    Stranger = 63,
    /// DELEGATION_TOKEN_EXPIRED.
    Expired = 66,
}

/// Whether somebody is a token's owner, or may renew it.
pub fn is_token_of(token: &DelegationTokenRecord, principal: &Principal) -> bool {
    let name = principal.as_str();
    token.owner == name || token.renewers.iter().any(|renewer| renewer == name)
}

/// Whether a token is over.
pub const fn is_token_over(token: &DelegationTokenRecord, now_ms: i64) -> bool {
    token.max_timestamp < now_ms || token.expiration_timestamp < now_ms
}

/// So many tokens that are over go with one change.
const OVER_MAX: usize = 1000;

/// Decides on a change. Tokens that are over go with it.
///
/// - `new_id`: of a token that is made.
/// - Returns the records, and the token as it is then; one that ends at once has this moment as its end.
pub fn change_token(
    image: &Image,
    change: TokenChange,
    lifetimes: TokenLifetimes,
    now_ms: i64,
    new_id: String,
) -> (Vec<Record>, Result<DelegationTokenRecord, TokenRefused>) {
    let changed = decide(image, change, lifetimes, now_ms, new_id);
    let own = changed.as_ref().ok().map(|(token, _)| token.token_id.clone());
    let over = image
        .delegation_tokens()
        .filter(|token| is_token_over(token, now_ms) && own.as_ref() != Some(&token.token_id));
    let remove = |id: &str| {
        Record::RemoveDelegationToken(RemoveDelegationTokenRecord { token_id: id.to_owned() })
    };
    let mut records: Vec<Record> =
        over.take(OVER_MAX).map(|token| remove(&token.token_id)).collect();
    if let Ok((token, is_gone)) = &changed {
        records.push(if *is_gone {
            remove(&token.token_id)
        } else {
            Record::DelegationToken(token.clone())
        });
    }
    (records, changed.map(|(token, _)| token))
}

/// The token as it will be, and whether it ends at once.
fn decide(
    image: &Image,
    change: TokenChange,
    lifetimes: TokenLifetimes,
    now_ms: i64,
    new_id: String,
) -> Result<(DelegationTokenRecord, bool), TokenRefused> {
    let bounded = |requested: i64, max: i64| if requested > 0 { requested.min(max) } else { max };
    let known = |id: Option<String>| {
        let token = id.and_then(|id| image.delegation_token(&id).cloned());
        token.ok_or(TokenRefused::NotFound)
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
            let mut token = known(id)?;
            if is_token_over(&token, now_ms) {
                return Err(TokenRefused::Expired);
            }
            if !is_token_of(&token, &by) {
                return Err(TokenRefused::Stranger);
            }
            let until = now_ms.saturating_add(bounded(period_ms, lifetimes.renewal_ms_max));
            token.expiration_timestamp = token.max_timestamp.min(until);
            Ok((token, false))
        }
        TokenChange::Expire { id, by, period_ms } => {
            let mut token = known(id)?;
            if !is_token_of(&token, &by) {
                return Err(TokenRefused::Stranger);
            }
            if period_ms < 0 {
                token.expiration_timestamp = now_ms;
                return Ok((token, true));
            }
            if is_token_over(&token, now_ms) {
                return Err(TokenRefused::Expired);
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

    const LIVES: TokenLifetimes = TokenLifetimes { lifetime_ms_max: 1000, renewal_ms_max: 100 };

    /// An image and what becomes of it.
    struct Tokens(std::sync::Arc<Image>);

    impl Tokens {
        fn change(
            &mut self,
            now_ms: i64,
            change: TokenChange,
        ) -> Result<DelegationTokenRecord, TokenRefused> {
            let id = format!("t{now_ms}");
            let (records, response) = change_token(&self.0, change, LIVES, now_ms, id);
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
        let (owner, requester) = (Principal::user("a"), Principal::user("admin"));
        TokenChange::Create { owner, requester, renewers, lifetime_ms_max }
    }

    fn renew(id: &str, by: &str, period_ms: i64) -> TokenChange {
        TokenChange::Renew { id: Some(id.to_owned()), by: Principal::user(by), period_ms }
    }

    fn expire(id: &str, by: &str, period_ms: i64) -> TokenChange {
        TokenChange::Expire { id: Some(id.to_owned()), by: Principal::user(by), period_ms }
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_renewed_and_no_longer_than_it_may() {
        let mut tokens = Tokens(Image::empty().into());
        let token = tokens.change(10, create(-1)).unwrap();
        assert_eq!((token.expiration_timestamp, token.max_timestamp), (110, 1010));
        assert_eq!(tokens.change(50, renew("t10", "r", -1)).unwrap().expiration_timestamp, 150);
        assert_eq!(tokens.change(60, renew("t10", "a", 20)).unwrap().expiration_timestamp, 80);
        assert_eq!(tokens.change(81, renew("t10", "a", 20)), Err(TokenRefused::Expired));
        assert!(tokens.ids().is_empty(), "what is over goes with the next change");
        let short = tokens.change(100, create(30)).unwrap();
        assert_eq!((short.expiration_timestamp, short.max_timestamp), (130, 130));
        assert_eq!(tokens.change(110, renew("t100", "a", 90)).unwrap().expiration_timestamp, 130);
    }

    #[test]
    fn only_its_owner_and_who_may_renew_it_can_change_it() {
        let mut tokens = Tokens(Image::empty().into());
        tokens.change(10, create(0)).unwrap();
        for by in ["admin", "b"] {
            assert_eq!(tokens.change(20, renew("t10", by, 1)), Err(TokenRefused::Stranger));
            assert_eq!(tokens.change(20, expire("t10", by, -1)), Err(TokenRefused::Stranger));
        }
        assert_eq!(tokens.change(20, renew("t11", "a", 1)), Err(TokenRefused::NotFound));
        let unknown = TokenChange::Renew { id: None, by: Principal::user("a"), period_ms: 1 };
        assert_eq!(tokens.change(20, unknown), Err(TokenRefused::NotFound));
        assert_eq!(tokens.change(20, expire("t10", "a", 5)).unwrap().expiration_timestamp, 25);
        assert_eq!(tokens.change(21, expire("t10", "r", -1)).unwrap().expiration_timestamp, 21);
        assert!(tokens.ids().is_empty());
    }
}
