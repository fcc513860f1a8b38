//! JSON Web Tokens: who somebody is, signed by whoever gave the token out.
//!
//! ```text
//!  header . claims . signature        each in base64url; what is signed is `header.claims`
//! ```
//!
//! [`Keys`] are those of a provider (a JWK set), [`Rules`] what a token has to say. A token is judged where it
//! arrives: a signature by RSA costs some ten microseconds, one by P-384 half a millisecond. Nothing of a token is
//! in any message. Sources: RFC 7515, 7517, 7518, 7519, KIP-768.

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

/// Some providers put padding where the standard has none.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
/// A set with more keys is none of a provider.
const KEYS_MAX: usize = 256;
/// So many keys are tried on a token that does not name its own: each costs a signature's check.
const TRIED_MAX: usize = 4;

type Object = Map<String, Value>;

/// Why a token is refused: for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// It is not three parts of which the first two are JSON.
    Malformed,
    /// It is signed in a way that is not served, or not at all.
    Algorithm,
    /// No key fits what it says it is signed with. The provider may have a new one.
    NoKey,
    /// The key did not sign it.
    Signature,
    /// It was good until some time ago.
    Expired,
    /// It will be good later.
    NotYet,
    /// This claim is missing, or not what it has to be.
    Claim(&'static str),
    /// It is for others: `sasl.oauthbearer.expected.audience`.
    Audience,
    /// Somebody else gave it out: `sasl.oauthbearer.expected.issuer`.
    Issuer,
    /// It lacks a scope that is required.
    Scope,
}

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Malformed => "its token is none",
            Self::Algorithm => {
                "its token is not signed, or by an algorithm that is not served: RS, PS, ES256, ES384 \
                 and EdDSA are"
            }
            Self::NoKey => "no key of the provider fits its token",
            Self::Signature => "the signature of its token is wrong",
            Self::Expired => "its token has expired",
            Self::NotYet => "its token is not valid yet",
            Self::Claim(claim) => return write!(f, "the claim {claim} of its token is missing or wrong"),
            Self::Audience => "its token is for another audience",
            Self::Issuer => "its token is of another issuer",
            Self::Scope => "its token lacks a scope",
        })
    }
}

/// Who a token is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proven {
    /// The name.
    pub user: String,
    /// When the token ends, ms since 1970.
    pub until_ms: i64,
}

/// What a token has to say.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    /// Of these it must be for one; none for any.
    pub audiences: Vec<String>,
    /// Who must have given it out; none for anybody.
    pub issuer: Option<String>,
    /// The claim with the user's name.
    pub subject_claim: String,
    /// The claim with its scope.
    pub scope_claim: String,
    /// What its scope must have. Only unsigned tokens are held to that, as in Kafka.
    pub scopes: Vec<String>,
    /// By how much clocks may differ, ms.
    pub skew_ms: i64,
}

/// The keys of a provider.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys(Vec<Key>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Key {
    id: Option<String>,
    algorithm: Option<String>,
    numbers: Numbers,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Numbers {
    Rsa { modulus: Vec<u8>, exponent: Vec<u8> },
    Point(Curve, Vec<u8>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Curve {
    P256,
    P384,
    Ed25519,
}

impl Keys {
    /// Reads a set as providers publish it. Keys that sign nothing, or by what is not served, are left out; a
    /// set without any other is an error, in words for people.
    pub fn parse(text: &[u8]) -> Result<Self, &'static str> {
        let set: Value = serde_json::from_slice(text).map_err(|_| "it is not JSON")?;
        let keys = set.get("keys").and_then(Value::as_array).ok_or("it has no list called keys")?;
        if keys.len() > KEYS_MAX {
            return Err("it has more than 256 keys");
        }
        let keys: Vec<Key> = keys.iter().filter_map(Key::read).collect();
        if keys.is_empty() { Err("it has no key that signs tokens") } else { Ok(Self(keys)) }
    }

    /// How many there are.
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    /// True before the first were read.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Key {
    fn read(key: &Value) -> Option<Self> {
        let text = |name: &str| key.get(name).and_then(Value::as_str);
        let number = |name: &str| BASE64.decode(text(name)?).ok().map(without_zeros);
        if text("use").is_some_and(|it| it != "sig") {
            return None;
        }
        let numbers = match (text("kty")?, text("crv")) {
            ("RSA", _) => Numbers::Rsa { modulus: number("n")?, exponent: number("e")? },
            ("EC", Some(name)) => {
                let (curve, length): (_, usize) = match name {
                    "P-256" => (Curve::P256, 32),
                    "P-384" => (Curve::P384, 48),
                    _ => return None,
                };
                let mut point = vec![4];
                for number in [number("x")?, number("y")?] {
                    let zeros = length.checked_sub(number.len())?;
                    point.resize(point.len() + zeros, 0);
                    point.extend(number);
                }
                Numbers::Point(curve, point)
            }
            ("OKP", Some("Ed25519")) => {
                Numbers::Point(Curve::Ed25519, BASE64.decode(text("x")?).ok()?)
            }
            _ => return None,
        };
        let (id, algorithm) = (text("kid").map(str::to_owned), text("alg").map(str::to_owned));
        Some(Self { id, algorithm, numbers })
    }

    /// Whether a token that says so may be signed with it.
    fn fits(&self, id: Option<&str>, algorithm: &str) -> bool {
        id.is_none_or(|id| self.id.as_deref() == Some(id))
            && self.algorithm.as_deref().is_none_or(|own| own == algorithm)
            && match &self.numbers {
                Numbers::Rsa { .. } => rsa(algorithm).is_some(),
                Numbers::Point(curve, _) => curve.algorithm() == algorithm,
            }
    }

    fn has_signed(&self, algorithm: &str, signed: &[u8], signature: &[u8]) -> bool {
        match &self.numbers {
            Numbers::Rsa { modulus, exponent } => {
                let key = RsaPublicKeyComponents { n: modulus, e: exponent };
                rsa(algorithm).is_some_and(|rsa| key.verify(rsa, signed, signature).is_ok())
            }
            Numbers::Point(curve, point) => {
                UnparsedPublicKey::new(curve.rules(), point).verify(signed, signature).is_ok()
            }
        }
    }
}

/// Java's numbers often begin with a zero, for their sign.
fn without_zeros(mut number: Vec<u8>) -> Vec<u8> {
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

    fn rules(self) -> &'static dyn VerificationAlgorithm {
        match self {
            Self::P256 => &ECDSA_P256_SHA256_FIXED,
            Self::P384 => &ECDSA_P384_SHA384_FIXED,
            Self::Ed25519 => &ED25519,
        }
    }
}

/// A token that was taken apart.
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

/// Judges a token that a provider has signed.
///
/// - `now_ms`: since 1970.
pub fn check(token: &str, keys: &Keys, rules: &Rules, now_ms: i64) -> Result<Proven, Refused> {
    let Parts { header, claims, signed, signature } =
        Parts::read(token).ok_or(Refused::Malformed)?;
    let algorithm = header.get("alg").and_then(Value::as_str).unwrap_or_default();
    let is_served = rsa(algorithm).is_some()
        || Curve::ALL.into_iter().any(|curve| curve.algorithm() == algorithm);
    // What `crit` names changes the meaning of the rest, and none of it is known here.
    if !is_served || header.contains_key("crit") {
        return Err(Refused::Algorithm);
    }
    let id = header.get("kid").and_then(Value::as_str);
    let mut fitting =
        keys.0.iter().filter(|key| key.fits(id, algorithm)).take(TRIED_MAX).peekable();
    if fitting.peek().is_none() {
        return Err(Refused::NoKey);
    }
    if !fitting.any(|key| key.has_signed(algorithm, signed.as_bytes(), &signature)) {
        return Err(Refused::Signature);
    }
    if seconds(&claims, "iat")?.is_none() {
        return Err(Refused::Claim("iat"));
    }
    rules.judge(&claims, now_ms)
}

/// Judges a token that nobody has signed: whoever can write JSON is let in. For tests, as Kafka's
/// `OAuthBearerUnsecuredValidatorCallbackHandler` is.
pub fn check_unsecured(token: &str, rules: &Rules, now_ms: i64) -> Result<Proven, Refused> {
    let Parts { header, claims, signature, .. } = Parts::read(token).ok_or(Refused::Malformed)?;
    let algorithm = header.get("alg").and_then(Value::as_str);
    if algorithm != Some("none") || !signature.is_empty() {
        return Err(Refused::Algorithm);
    }
    let proven = rules.judge(&claims, now_ms)?;
    if let Some(issued) = seconds(&claims, "iat")? {
        if issued.saturating_mul(1000) > now_ms.saturating_add(rules.skew_ms) {
            return Err(Refused::NotYet);
        }
        if issued.saturating_mul(1000) >= proven.until_ms {
            return Err(Refused::Claim("exp"));
        }
    }
    Ok(proven)
}

/// A time of a token, in whole seconds; none if it is not there.
fn seconds(claims: &Object, claim: &'static str) -> Result<Option<i64>, Refused> {
    let Some(value) = claims.get(claim) else { return Ok(None) };
    let text = value.as_number().map(ToString::to_string).unwrap_or_default();
    let whole = text.split('.').next().and_then(|whole| whole.parse().ok());
    whole.filter(|seconds| *seconds >= 0).map(Some).ok_or(Refused::Claim(claim))
}

/// The texts of a claim that is one or a list of them.
fn texts(value: &Value) -> Option<Vec<&str>> {
    match value {
        Value::String(text) => Some(vec![text]),
        Value::Array(values) => values.iter().map(Value::as_str).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Object(_) => None,
    }
}

impl Rules {
    fn judge(&self, claims: &Object, now_ms: i64) -> Result<Proven, Refused> {
        let until_ms = seconds(claims, "exp")?.ok_or(Refused::Claim("exp"))?.saturating_mul(1000);
        if now_ms.saturating_sub(self.skew_ms) >= until_ms {
            return Err(Refused::Expired);
        }
        let from_ms = seconds(claims, "nbf")?.map_or(0, |from| from.saturating_mul(1000));
        if now_ms.saturating_add(self.skew_ms) < from_ms {
            return Err(Refused::NotYet);
        }
        let listed = |claim: &str| claims.get(claim).map_or(Some(Vec::new()), texts);
        if !self.audiences.is_empty() {
            let reported = listed("aud").ok_or(Refused::Claim("aud"))?;
            if !self.audiences.iter().any(|audience| reported.contains(&audience.as_str())) {
                return Err(Refused::Audience);
            }
        }
        let issuer = claims.get("iss").and_then(Value::as_str);
        if self.issuer.as_deref().is_some_and(|expected| issuer != Some(expected)) {
            return Err(Refused::Issuer);
        }
        self.judge_scope(claims)?;
        let user = claims.get(&self.subject_claim).and_then(Value::as_str).map(str::trim);
        let user = user.filter(|user| !user.is_empty()).ok_or(Refused::Claim("of the user"))?;
        Ok(Proven { user: user.to_owned(), until_ms })
    }

    fn judge_scope(&self, claims: &Object) -> Result<(), Refused> {
        let wrong = Refused::Claim("of the scope");
        let scopes = match claims.get(&self.scope_claim) {
            Some(value @ (Value::String(_) | Value::Array(_))) => texts(value).ok_or(wrong)?,
            // Kafka takes anything else for none.
            Some(_) | None => Vec::new(),
        };
        let is_twice =
            |at: usize| scopes[..at].iter().any(|other| other.trim() == scopes[at].trim());
        if (0..scopes.len()).any(|at| scopes[at].trim().is_empty() || is_twice(at)) {
            return Err(wrong);
        }
        let words: Vec<&str> = scopes.iter().flat_map(|it| it.split_ascii_whitespace()).collect();
        let has_all = self.scopes.iter().all(|scope| words.contains(&scope.as_str()));
        if has_all { Ok(()) } else { Err(Refused::Scope) }
    }
}

#[cfg(test)]
mod tests;
