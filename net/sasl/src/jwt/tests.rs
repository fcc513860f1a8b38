//! Tests with locally signed tokens, covering each way in which a token can be invalid.

use ring::rand::SystemRandom;
use ring::rsa::PublicKeyComponents;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair, RSA_PKCS1_SHA256, RsaKeyPair,
};
use serde_json::json;

use super::*;

const NOW_MS: i64 = 1_700_000_000_000;
const NOW: i64 = NOW_MS / 1000;
/// A PKCS#8 key that is used only in tests.
const RSA: &[u8] = include_bytes!("../../testdata/rsa.der");

fn encode(bytes: &[u8]) -> String {
    base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(bytes)
}

fn rsa_key() -> RsaKeyPair {
    RsaKeyPair::from_pkcs8(RSA).unwrap()
}

fn rsa_jwk(id: &str) -> Value {
    let PublicKeyComponents::<Vec<u8>> { n, e } = rsa_key().public().into();
    json!({"kty": "RSA", "kid": id, "use": "sig", "n": encode(&n), "e": encode(&e)})
}

fn keys(keys: &[Value]) -> Keys {
    Keys::parse(json!({ "keys": keys }).to_string().as_bytes()).unwrap()
}

fn rules() -> Rules {
    Rules {
        audiences: vec!["kafka".to_owned(), "other".to_owned()],
        issuer: Some("https://issuer".to_owned()),
        subject_claim: "sub".to_owned(),
        scope_claim: "scope".to_owned(),
        scopes: Vec::new(),
        skew_ms: 30_000,
    }
}

fn claims() -> Value {
    json!({"sub": "alice", "iss": "https://issuer", "aud": ["kafka"], "iat": NOW - 10, "exp": NOW + 60})
}

/// Returns the default claims with `changes` applied. A null value removes a claim.
fn claims_with(changes: &Value) -> Value {
    let mut claims = claims();
    for (name, value) in changes.as_object().unwrap() {
        if value.is_null() {
            claims.as_object_mut().unwrap().remove(name);
        } else {
            claims[name] = value.clone();
        }
    }
    claims
}

/// Returns the part of a token that its signature covers.
fn signing_input(header: &Value, claims: &Value) -> String {
    format!("{}.{}", encode(header.to_string().as_bytes()), encode(claims.to_string().as_bytes()))
}

fn signed(header: &Value, claims: &Value) -> String {
    let token = signing_input(header, claims);

    let key = rsa_key();
    let mut signature = vec![0; key.public().modulus_len()];
    key.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), token.as_bytes(), &mut signature).unwrap();
    format!("{token}.{}", encode(&signature))
}

fn validate(claims: &Value) -> Result<TokenIdentity, TokenError> {
    let token = signed(&json!({"alg": "RS256", "kid": "a"}), claims);
    check(&token, &keys(&[rsa_jwk("a")]), &rules(), NOW_MS)
}

#[test]
fn valid_token_yields_user_and_expiry() {
    let proven = TokenIdentity { user: "alice".to_owned(), expires_at_ms: (NOW + 60) * 1000 };
    assert_eq!(validate(&claims()), Ok(proven.clone()));
    assert_eq!(
        validate(&claims_with(&json!({"aud": "other", "sub": " alice "}))),
        Ok(proven.clone())
    );
    // The rules allow 30 s of clock skew.
    assert_eq!(validate(&claims_with(&json!({"scope": ["a", "b"], "nbf": NOW + 29}))), Ok(proven));
    assert!(validate(&claims_with(&json!({"exp": NOW - 29}))).is_ok(), "clocks differ");
}

#[test]
fn each_invalid_claim_is_rejected() {
    // The rules allow 30 s of clock skew, and require the issuer `https://issuer` exactly.
    for (changes, error) in [
        (json!({"exp": NOW - 30}), TokenError::Expired),
        (json!({"exp": null}), TokenError::Claim("exp")),
        (json!({"exp": "soon"}), TokenError::Claim("exp")),
        (json!({"exp": -1}), TokenError::Claim("exp")),
        (json!({"nbf": NOW + 31}), TokenError::NotYetValid),
        (json!({"nbf": 1.5e20}), TokenError::Claim("nbf")),
        (json!({"iat": null}), TokenError::Claim("iat")),
        (json!({"aud": "elsewhere"}), TokenError::Audience),
        (json!({"aud": null}), TokenError::Audience),
        (json!({"iss": "https://issuer/"}), TokenError::Issuer),
        (json!({"iss": null}), TokenError::Issuer),
        (json!({"sub": null}), TokenError::Claim("subject")),
        (json!({"sub": "  "}), TokenError::Claim("subject")),
        (json!({"sub": 7}), TokenError::Claim("subject")),
        (json!({"scope": ["a", "a "]}), TokenError::Claim("scope")),
    ] {
        assert_eq!(validate(&claims_with(&changes)), Err(error), "{changes}");
    }
}

#[test]
fn signature_must_match_a_provider_key_and_its_algorithm() {
    let header = |algorithm: &str, id: &str| json!({"alg": algorithm, "kid": id});
    // Every token is signed with RS256, regardless of what its header declares.
    let token = |header: &Value| signed(header, &claims());
    let provider_keys = keys(&[rsa_jwk("a")]);
    let validate = |token: &str, keys: &Keys| check(token, keys, &rules(), NOW_MS).map(drop);

    assert_eq!(
        validate(&token(&json!({"alg": "RS256"})), &provider_keys),
        Ok(()),
        "one key needs no name"
    );
    assert_eq!(validate(&token(&header("RS256", "b")), &provider_keys), Err(TokenError::NoKey));
    assert_eq!(validate(&token(&header("RS512", "a")), &provider_keys), Err(TokenError::Signature));
    assert_eq!(validate(&token(&header("ES256", "a")), &provider_keys), Err(TokenError::NoKey));
    let critical = json!({"alg": "RS256", "kid": "a", "crit": ["b64"]});
    assert_eq!(validate(&token(&critical), &provider_keys), Err(TokenError::Algorithm));

    let mut pss_only = rsa_jwk("a");
    pss_only["alg"] = json!("PS256");
    assert_eq!(validate(&token(&header("RS256", "a")), &keys(&[pss_only])), Err(TokenError::NoKey));

    let good = token(&header("RS256", "a"));
    let (start, signature) = good.rsplit_once('.').unwrap();
    let (head, _) = start.split_once('.').unwrap();
    let forged = claims_with(&json!({"sub": "admin"})).to_string();
    let forged = format!("{head}.{}.{signature}", encode(forged.as_bytes()));
    assert_eq!(validate(&forged, &provider_keys), Err(TokenError::Signature));
    assert_eq!(validate(&good, &Keys::default()), Err(TokenError::NoKey));
}

/// Covers algorithm confusion: a token "signed" by HMAC, with the public key as the secret.
#[test]
fn unsigned_and_hmac_tokens_are_rejected() {
    let provider_keys = keys(&[rsa_jwk("a")]);
    for algorithm in ["none", "None", "", "HS256", "HS512"] {
        let token = signing_input(&json!({"alg": algorithm, "kid": "a"}), &claims());
        let PublicKeyComponents::<Vec<u8>> { n, .. } = rsa_key().public().into();
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &n);
        let tag = ring::hmac::sign(&key, token.as_bytes());
        for token in [format!("{token}."), format!("{token}.{}", encode(tag.as_ref()))] {
            let error = check(&token, &provider_keys, &rules(), NOW_MS);
            assert_eq!(error, Err(TokenError::Algorithm), "{algorithm}");
        }
    }
}

/// Some providers add a leading zero to integers, as Java does, or omit it from curve points.
#[test]
fn key_integers_may_have_extra_or_missing_leading_zeros() {
    let random = SystemRandom::new();
    let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
    let document = EcdsaKeyPair::generate_pkcs8(algorithm, &random).unwrap();
    let pair = EcdsaKeyPair::from_pkcs8(algorithm, document.as_ref(), &random).unwrap();
    let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
    let provider_keys = keys(&[json!({
        "kty": "EC", "crv": "P-256", "kid": "c", "x": encode(&strip_leading_zeros(x.to_vec())),
        "y": encode(&[&[0], y].concat()),
    })]);

    let token = signing_input(&json!({"alg": "ES256", "kid": "c"}), &claims());
    let signature = pair.sign(&random, token.as_bytes()).unwrap();
    let token = format!("{token}.{}", encode(signature.as_ref()));
    assert!(check(&token, &provider_keys, &rules(), NOW_MS).is_ok());

    let mut padded = rsa_jwk("a");
    let modulus = BASE64.decode(padded["n"].as_str().unwrap()).unwrap();
    let modulus = [&[0], &modulus[..]].concat();
    padded["n"] = json!(base64::engine::general_purpose::URL_SAFE.encode(modulus));
    let token = signed(&json!({"alg": "RS256", "kid": "a"}), &claims());
    assert!(check(&token, &keys(&[padded]), &rules(), NOW_MS).is_ok());
}

#[test]
fn a_set_without_a_key_that_signs_is_an_error() {
    let mut encrypts = rsa_jwk("a");
    encrypts["use"] = json!("enc");
    let secret = json!({"kty": "oct", "k": "c2VjcmV0"});
    for (text, part) in [
        ("<html>".to_owned(), "not JSON"),
        ("[]".to_owned(), "no array"),
        (json!({"keys": [encrypts, secret, 5]}).to_string(), "no usable signing key"),
        (json!({"keys": vec![rsa_jwk("a"); 257]}).to_string(), "more than 256"),
    ] {
        let error = Keys::parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn unsecured_token_must_declare_algorithm_none() {
    let token = |algorithm: &str, claims: &Value| {
        format!("{}.", signing_input(&json!({"alg": algorithm}), claims))
    };
    let rules =
        Rules { audiences: Vec::new(), issuer: None, scopes: vec!["a".to_owned()], ..rules() };
    let validate = |token: &str| check_unsecured(token, &rules, NOW_MS).map(|proven| proven.user);

    let good = claims_with(&json!({"scope": "b a", "iat": null}));
    assert_eq!(validate(&token("none", &good)), Ok("alice".to_owned()));
    assert_eq!(validate(&token("RS256", &good)), Err(TokenError::Algorithm));
    assert_eq!(validate(&format!("{}YQ", token("none", &good))), Err(TokenError::Algorithm));
    assert_eq!(validate(&token("none", &claims())), Err(TokenError::Scope));
    let later = claims_with(&json!({"scope": "a", "iat": NOW + 31}));
    assert_eq!(validate(&token("none", &later)), Err(TokenError::NotYetValid));
}

#[test]
fn malformed_tokens_are_rejected() {
    let provider_keys = keys(&[rsa_jwk("a")]);
    // In base64url, `e30` is `{}` and `W10` is `[]`.
    for text in ["", ".", "..", "a.b", "a.b.c", "e30.e30", "e30.W10.", "!.e30.", "e30.e30.!"] {
        assert_eq!(
            check(text, &provider_keys, &rules(), NOW_MS),
            Err(TokenError::Malformed),
            "{text}"
        );
    }
}
