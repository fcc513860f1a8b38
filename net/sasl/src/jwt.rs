//! Validates JSON Web Tokens, which state a user's identity and are signed by an identity provider.
//!
//! ```text
//! header.claims.signature
//! ```
//!
//! Each part is base64url, and the signature covers `header.claims`. [`Keys`] holds a provider's
//! JWK set, and [`Rules`] holds the requirements for the claims. A token is verified on the shard
//! that receives it, which takes tens of microseconds with RSA and half a millisecond with P-384.
//! Error messages never include any part of a token. Sources: RFC 7515, 7517, 7518, 7519, KIP-768.

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256,
    RSA_PKCS1_2048_8192_SHA384, RSA_PKCS1_2048_8192_SHA512, RSA_PSS_2048_8192_SHA256,
    RSA_PSS_2048_8192_SHA384, RSA_PSS_2048_8192_SHA512, RsaParameters, RsaPublicKeyComponents,
    UnparsedPublicKey, VerificationAlgorithm,
};
use serde_json::{Map, Value};

/// A base64url decoder that accepts padding, which some providers add despite the standard.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
/// The maximum number of keys in a JWK set. No real provider has more.
const KEYS_MAX: usize = 256;
/// The maximum number of keys tried for a token without a key ID. Each costs a signature check.
const CANDIDATE_KEYS_MAX: usize = 4;

type Object = Map<String, Value>;

/// The reason that a token is rejected, for the broker's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenError {
    /// The token does not have three parts, or its header or claims are not JSON.
    Malformed,
    /// The token is unsigned or uses an unsupported algorithm.
    Algorithm,
    /// No known key matches the token's key ID and algorithm. The provider may have rotated its
    /// keys.
    NoKey,
    /// The signature is invalid.
    Signature,
    /// The token has expired.
    Expired,
    /// The token is not valid yet.
    NotYetValid,
    /// The named claim is missing or invalid.
    Claim(&'static str),
    /// The audience does not match `sasl.oauthbearer.expected.audience`.
    Audience,
    /// The issuer does not match `sasl.oauthbearer.expected.issuer`.
    Issuer,
    /// The token lacks a required scope.
    Scope,
}

impl std::fmt::Display for TokenError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Malformed => "the token is malformed",
            Self::Algorithm => {
                "the token is unsigned or uses an unsupported algorithm; the supported ones are \
                 RS, PS, ES256, ES384 and EdDSA"
            }
            Self::NoKey => "no key of the provider matches the token",
            Self::Signature => "the token's signature is invalid",
            Self::Expired => "the token has expired",
            Self::NotYetValid => "the token is not valid yet",
            Self::Claim(claim) => {
                return write!(f, "the token's {claim} claim is missing or invalid");
            }
            Self::Audience => {
                "the token's audience does not match sasl.oauthbearer.expected.audience"
            }
            Self::Issuer => "the token's issuer does not match sasl.oauthbearer.expected.issuer",
            Self::Scope => "the token lacks a required scope",
        })
    }
}

/// The identity that a valid token proves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenIdentity {
    /// The user name from the subject claim.
    pub user: String,
    /// The token's expiry time in Unix milliseconds.
    pub expires_at_ms: i64,
}

/// The requirements that a token's claims must meet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// The accepted audiences, one of which the token must name. An empty list accepts any.
    pub audiences: Vec<String>,
    /// The required issuer, or `None` to accept any.
    pub issuer: Option<String>,
    /// The claim with the user's name.
    pub subject_claim: String,
    /// The claim that holds the token's scopes.
    pub scope_claim: String,
    /// The required scopes. As in Kafka, they are checked only for unsigned tokens.
    pub scopes: Vec<String>,
    /// The allowed clock skew in milliseconds.
    pub skew_ms: i64,
}

/// The public signing keys of an identity provider.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys(Vec<Key>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Key {
    id: Option<String>,
    algorithm: Option<String>,
    material: KeyMaterial,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum KeyMaterial {
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    Point(Curve, Vec<u8>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Curve {
    P256,
    P384,
    Ed25519,
}

/// The reason why a JWK set cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    /// The text is not JSON.
    #[error("it is not JSON")]
    NotJson,
    /// The document is not a key set.
    #[error("it has no array named keys")]
    NoKeys,
    /// The set exceeds the limit on keys.
    #[error("it has more than 256 keys")]
    TooManyKeys,
    /// Every key was skipped.
    #[error("it has no usable signing key")]
    NoUsableKey,
}

impl Keys {
    /// Parses a JWK set, skipping keys that are not for signing or use unsupported algorithms.
    pub fn parse(text: &[u8]) -> Result<Self, KeySetError> {
        let set: Value = serde_json::from_slice(text).map_err(|_| KeySetError::NotJson)?;
        let keys = set.get("keys").and_then(Value::as_array).ok_or(KeySetError::NoKeys)?;
        if keys.len() > KEYS_MAX {
            return Err(KeySetError::TooManyKeys);
        }

        let keys: Vec<Key> = keys.iter().filter_map(Key::read).collect();
        if keys.is_empty() { Err(KeySetError::NoUsableKey) } else { Ok(Self(keys)) }
    }

    /// Returns the number of usable keys.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no keys, which is the case until a set has been loaded.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Key {
    /// Parses a JWK. Returns `None` if it is malformed, unsupported or not for signing.
    fn read(key: &Value) -> Option<Self> {
        let text = |name: &str| key.get(name).and_then(Value::as_str);
        let number = |name: &str| BASE64.decode(text(name)?).ok().map(strip_leading_zeros);
        if text("use").is_some_and(|usage| usage != "sig") {
            return None;
        }

        let material = match (text("kty")?, text("crv")) {
            ("RSA", _) => KeyMaterial::Rsa { modulus: number("n")?, exponent: number("e")? },
            ("EC", Some(name)) => {
                let (curve, length): (_, usize) = match name {
                    "P-256" => (Curve::P256, 32),
                    "P-384" => (Curve::P384, 48),
                    _ => return None,
                };
                // An uncompressed point (SEC 1) is the byte 4 and both coordinates at full width.
                let mut point = vec![4];
                for number in [number("x")?, number("y")?] {
                    let zeros = length.checked_sub(number.len())?;
                    point.resize(point.len() + zeros, 0);
                    point.extend(number);
                }
                KeyMaterial::Point(curve, point)
            }
            ("OKP", Some("Ed25519")) => {
                KeyMaterial::Point(Curve::Ed25519, BASE64.decode(text("x")?).ok()?)
            }
            _ => return None,
        };

        let id = text("kid").map(str::to_owned);
        let algorithm = text("alg").map(str::to_owned);
        Some(Self { id, algorithm, material })
    }

    /// Returns whether this key matches a token's key ID and algorithm.
    fn matches(&self, id: Option<&str>, algorithm: &str) -> bool {
        let type_matches = match &self.material {
            KeyMaterial::Rsa { .. } => rsa(algorithm).is_some(),
            KeyMaterial::Point(curve, _) => curve.algorithm() == algorithm,
        };
        type_matches
            && id.is_none_or(|id| self.id.as_deref() == Some(id))
            && self.algorithm.as_deref().is_none_or(|own| own == algorithm)
    }

    fn has_signed(&self, algorithm: &str, signed: &[u8], signature: &[u8]) -> bool {
        match &self.material {
            KeyMaterial::Rsa { modulus, exponent } => {
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                rsa(algorithm).is_some_and(|rsa| key.verify(rsa, signed, signature).is_ok())
            }
            KeyMaterial::Point(curve, point) => {
                UnparsedPublicKey::new(curve.verifier(), point).verify(signed, signature).is_ok()
            }
        }
    }
}

/// Strips leading zeros, which Java often adds to an integer as its sign byte.
fn strip_leading_zeros(mut number: Vec<u8>) -> Vec<u8> {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    number.drain(..zeros);
    number
}

fn rsa(algorithm: &str) -> Option<&'static RsaParameters> {
    Some(match algorithm {
        "RS256" => &RSA_PKCS1_2048_8192_SHA256,
        "RS384" => &RSA_PKCS1_2048_8192_SHA384,
        "RS512" => &RSA_PKCS1_2048_8192_SHA512,
        "PS256" => &RSA_PSS_2048_8192_SHA256,
        "PS384" => &RSA_PSS_2048_8192_SHA384,
        "PS512" => &RSA_PSS_2048_8192_SHA512,
        _ => return None,
    })
}

impl Curve {
    const ALL: [Self; 3] = [Self::P256, Self::P384, Self::Ed25519];

    const fn algorithm(self) -> &'static str {
        match self {
            Self::P256 => "ES256",
            Self::P384 => "ES384",
            Self::Ed25519 => "EdDSA",
        }
    }

    fn verifier(self) -> &'static dyn VerificationAlgorithm {
        match self {
            Self::P256 => &ECDSA_P256_SHA256_FIXED,
            Self::P384 => &ECDSA_P384_SHA384_FIXED,
            Self::Ed25519 => &ED25519,
        }
    }
}

/// The decoded parts of a token.
struct Parts<'a> {
    header: Object,
    claims: Object,
    signed: &'a str,
    signature: Vec<u8>,
}

impl<'a> Parts<'a> {
    fn read(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.trim().rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        let object = |part: &str| serde_json::from_slice(&BASE64.decode(part).ok()?).ok();
        Some(Self {
            header: object(header)?,
            claims: object(claims)?,
            signed,
            signature: BASE64.decode(signature).ok()?,
        })
    }
}

/// Verifies a signed token and its claims. `now_ms` is the time in Unix milliseconds.
pub fn check(
    token: &str,
    keys: &Keys,
    rules: &Rules,
    now_ms: i64,
) -> Result<TokenIdentity, TokenError> {
    let Parts { header, claims, signed, signature } =
        Parts::read(token).ok_or(TokenError::Malformed)?;

    let algorithm = header.get("alg").and_then(Value::as_str).unwrap_or_default();
    let is_supported = rsa(algorithm).is_some()
        || Curve::ALL.into_iter().any(|curve| curve.algorithm() == algorithm);
    // `crit` lists extensions that must be understood, and none are supported.
    if !is_supported || header.contains_key("crit") {
        return Err(TokenError::Algorithm);
    }

    let id = header.get("kid").and_then(Value::as_str);
    let mut candidates =
        keys.0.iter().filter(|key| key.matches(id, algorithm)).take(CANDIDATE_KEYS_MAX).peekable();
    if candidates.peek().is_none() {
        return Err(TokenError::NoKey);
    }
    if !candidates.any(|key| key.has_signed(algorithm, signed.as_bytes(), &signature)) {
        return Err(TokenError::Signature);
    }

    if seconds(&claims, "iat")?.is_none() {
        return Err(TokenError::Claim("iat"));
    }
    rules.check_claims(&claims, now_ms)
}

/// Checks the claims of an unsigned token, which any client can forge. Like Kafka's
/// `OAuthBearerUnsecuredValidatorCallbackHandler`, it is meant only for testing.
pub fn check_unsecured(
    token: &str,
    rules: &Rules,
    now_ms: i64,
) -> Result<TokenIdentity, TokenError> {
    let Parts { header, claims, signature, .. } =
        Parts::read(token).ok_or(TokenError::Malformed)?;
    let algorithm = header.get("alg").and_then(Value::as_str);
    if algorithm != Some("none") || !signature.is_empty() {
        return Err(TokenError::Algorithm);
    }

    let proven = rules.check_claims(&claims, now_ms)?;
    if let Some(issued) = seconds(&claims, "iat")? {
        if issued.saturating_mul(1000) > now_ms.saturating_add(rules.skew_ms) {
            return Err(TokenError::NotYetValid);
        }
        if issued.saturating_mul(1000) >= proven.expires_at_ms {
            return Err(TokenError::Claim("exp"));
        }
    }
    Ok(proven)
}

/// Returns a time claim in whole seconds, or `None` if it is absent.
fn seconds(claims: &Object, claim: &'static str) -> Result<Option<i64>, TokenError> {
    let Some(value) = claims.get(claim) else { return Ok(None) };
    let text = value.as_number().map_or_default(ToString::to_string);
    // Only an absurd time is printed with an exponent, and `1.5e20` must not be read as 1.
    if text.contains('e') {
        return Err(TokenError::Claim(claim));
    }

    let integer = text.split('.').next().and_then(|integer| integer.parse().ok());
    integer.filter(|seconds| *seconds >= 0).map(Some).ok_or(TokenError::Claim(claim))
}

/// Returns the strings of a claim that is a string or an array of strings.
fn strings(value: &Value) -> Option<Vec<&str>> {
    match value {
        Value::String(text) => Some(vec![text]),
        Value::Array(values) => values.iter().map(Value::as_str).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => None,
    }
}

impl Rules {
    fn check_claims(&self, claims: &Object, now_ms: i64) -> Result<TokenIdentity, TokenError> {
        let expires_at_ms =
            seconds(claims, "exp")?.ok_or(TokenError::Claim("exp"))?.saturating_mul(1000);
        if now_ms.saturating_sub(self.skew_ms) >= expires_at_ms {
            return Err(TokenError::Expired);
        }
        let from_ms = seconds(claims, "nbf")?.map_or(0, |from| from.saturating_mul(1000));
        if now_ms.saturating_add(self.skew_ms) < from_ms {
            return Err(TokenError::NotYetValid);
        }

        if !self.audiences.is_empty() {
            let audiences = claims
                .get("aud")
                .map_or(Some(Vec::new()), strings)
                .ok_or(TokenError::Claim("aud"))?;
            if !self.audiences.iter().any(|audience| audiences.contains(&audience.as_str())) {
                return Err(TokenError::Audience);
            }
        }

        let issuer = claims.get("iss").and_then(Value::as_str);
        if self.issuer.as_deref().is_some_and(|expected| issuer != Some(expected)) {
            return Err(TokenError::Issuer);
        }
        self.check_scope(claims)?;

        let user = claims.get(&self.subject_claim).and_then(Value::as_str).map(str::trim);
        let user = user.filter(|user| !user.is_empty()).ok_or(TokenError::Claim("subject"))?;
        Ok(TokenIdentity { user: user.to_owned(), expires_at_ms })
    }

    /// Fails if the scope claim has an empty or repeated item, or lacks a required scope. One item
    /// may list several scopes, separated by whitespace.
    fn check_scope(&self, claims: &Object) -> Result<(), TokenError> {
        let invalid = TokenError::Claim("scope");
        let scopes = match claims.get(&self.scope_claim) {
            Some(value @ (Value::String(_) | Value::Array(_))) => strings(value).ok_or(invalid)?,
            // Kafka treats any other type as an empty scope.
            Some(_) | None => Vec::new(),
        };
        for (index, scope) in scopes.iter().enumerate() {
            let scope = scope.trim();
            let is_duplicate = scopes[..index].iter().any(|earlier| earlier.trim() == scope);
            if scope.is_empty() || is_duplicate {
                return Err(invalid);
            }
        }

        let words: Vec<&str> =
            scopes.iter().flat_map(|scope| scope.split_ascii_whitespace()).collect();
        let has_all = self.scopes.iter().all(|scope| words.contains(&scope.as_str()));
        if has_all { Ok(()) } else { Err(TokenError::Scope) }
    }
}

#[cfg(test)]
mod tests;
