//! Verifies an ID token, with the signature algorithms of `ring`.
//!
//! Sources: OpenID Connect Core 1.0, 3.1.3.7; RFC 7515 (JWS), RFC 7518 (algorithms), RFC 8037 (EdDSA).

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use quorate_formats::syntax::text;
use ring::{
    hmac,
    signature::{
        self as algorithms, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm,
    },
};
use serde_json::Value;

use super::{Realm, openid::is_issuer};

/// Seconds by which the provider's clock may differ.
const SKEW: f64 = 60.0;
/// Keys that are tried for one token.
const KEYS_MAX: usize = 8;

fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

fn verify_with(key: &Value, algorithm: &str, message: &[u8], signature: &[u8]) -> Option<()> {
    let part = |name: &str| decode(key[name].as_str()?);
    // Some providers add a sign byte.
    let number =
        |name: &str| Some(part(name)?.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<u8>>());
    let rsa = |parameters: &RsaParameters| {
        RsaPublicKeyComponents { n: number("n")?, e: number("e")? }
            .verify(parameters, message, signature)
            .ok()
    };
    let curve = |algorithm: &'static dyn VerificationAlgorithm, point: Vec<u8>| {
        UnparsedPublicKey::new(algorithm, point).verify(message, signature).ok()
    };
    let point = || Some([vec![4], part("x")?, part("y")?].concat());
    match (key["kty"].as_str()?, algorithm) {
        ("RSA", "RS256") => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA256),
        ("RSA", "RS384") => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA384),
        ("RSA", "RS512") => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA512),
        ("RSA", "PS256") => rsa(&algorithms::RSA_PSS_2048_8192_SHA256),
        ("EC", "ES256") => curve(&algorithms::ECDSA_P256_SHA256_FIXED, point()?),
        ("EC", "ES384") => curve(&algorithms::ECDSA_P384_SHA384_FIXED, point()?),
        ("OKP", "EdDSA") => curve(&algorithms::ED25519, part("x")?),
        _ => None,
    }
}

/// The payload of a token that one of the provider's keys, or the client secret, has signed.
fn payload(token: &str, keys: &Value, secret: Option<&str>) -> Option<Value> {
    let object = |text: &str| serde_json::from_slice::<Value>(&decode(text)?).ok().filter(Value::is_object);
    let (message, signature) = token.rsplit_once('.')?;
    let (header, payload) = message.split_once('.')?;
    let (header, signature) = (object(header).filter(|header| header["crit"].is_null())?, decode(signature)?);
    match header["alg"].as_str()? {
        "HS256" => hmac::verify(
            &hmac::Key::new(hmac::HMAC_SHA256, secret?.as_bytes()),
            message.as_bytes(),
            &signature,
        )
        .ok()?,
        algorithm => {
            let is_meant = |key: &&Value| {
                key["use"] != "enc" && (header["kid"].is_null() || key["kid"] == header["kid"])
            };
            let mut keys = keys["keys"].as_array()?.iter().filter(is_meant).take(KEYS_MAX);
            keys.find_map(|key| verify_with(key, algorithm, message.as_bytes(), &signature))?;
        }
    }
    object(payload)
}

/// The claims of a valid token. The error completes "the ID token ...".
pub(super) fn verify(
    token: &str,
    keys: &Value,
    realm: &Realm,
    nonce: &str,
    now: u64,
) -> Result<Value, &'static str> {
    let claims = payload(token, keys, realm.get("client-key"))
        .ok_or("has no valid signature of a supported algorithm")?;
    let (client, now) = (realm.text("client-id"), now as f64);
    let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    let is_listed = |key: &str, value: &Value| text::list(realm.text(key)).any(|item| value == item);
    let checks = [
        (claims["iss"].as_str().is_some_and(|issuer| is_issuer(realm, issuer)), "is from another issuer"),
        (audiences.iter().any(|audience| audience == client), "is for another client"),
        (claims["azp"].is_null() || claims["azp"] == client, "was issued to another client"),
        (
            audiences.iter().all(|one| one == client || is_listed("audiences", one)),
            "has an audience that is not in 'audiences'",
        ),
        (claims["exp"].as_f64().is_some_and(|end| now < end + SKEW), "has expired; check the clocks"),
        (claims["nbf"].as_f64().is_none_or(|start| start < now + SKEW), "is not valid yet; check the clocks"),
        (claims["nonce"] == nonce, "belongs to another login"),
        (claims["sub"].is_string(), "has no subject"),
        (
            realm.get("acr-values").is_none() || is_listed("acr-values", &claims["acr"]),
            "has none of the 'acr-values'",
        ),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(claims), |(_, cause)| Err(cause))
}

#[cfg(test)]
mod tests {
    use algorithms::{Ed25519KeyPair, KeyPair as _};
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::realms::Realms;

    fn encode(bytes: impl AsRef<[u8]>) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    fn pair(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
    }

    fn message(algorithm: &str, claim: &str, value: Value) -> String {
        let mut claims = json!({ "iss": "https://a.invalid/", "aud": ["c", "d"], "exp": 1000, "nonce": "n", "sub": "s", "acr": "mfa" });
        claims[claim] = value;
        [json!({ "alg": algorithm }), claims].map(|part| encode(part.to_string())).join(".")
    }

    fn signed(seed: u8, claim: &str, value: Value) -> String {
        let message = message("EdDSA", claim, value);
        format!("{message}.{}", encode(pair(seed).sign(message.as_bytes())))
    }

    fn is_valid(token: &str) -> bool {
        let realms = Realms::parse(b"openid: sso\n issuer-url https://a.invalid\n client-id c\n client-key k\n audiences d\n acr-values mfa\n");
        let keys = json!({ "keys": [{ "kty": "OKP", "x": encode(pair(1).public_key()) }] });
        verify(token, &keys, realms.get("sso").unwrap(), "n", 900).is_ok()
    }

    #[test]
    fn every_claim_is_checked() {
        assert!(is_valid(&signed(1, "aud", "c".into())) && is_valid(&signed(1, "azp", "c".into())));
        let wrong = json!([
            ["iss", "https://b.invalid"],
            ["aud", "d"],
            ["aud", ["c", "e"]],
            ["azp", "d"],
            ["exp", 800],
            ["exp", null],
            ["nbf", 990],
            ["nonce", "m"],
            ["nonce", null],
            ["sub", null],
            ["acr", "password"]
        ]);
        for case in wrong.as_array().unwrap() {
            assert!(!is_valid(&signed(1, case[0].as_str().unwrap(), case[1].clone())), "{case}");
        }
    }

    #[test]
    fn only_the_providers_key_or_the_client_secret_can_sign() {
        let with_secret = |secret: &[u8]| {
            let message = message("HS256", "sub", "s".into());
            format!(
                "{message}.{}",
                encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message.as_bytes()))
            )
        };
        assert!(is_valid(&with_secret(b"k")) && !is_valid(&with_secret(pair(1).public_key().as_ref())));
        assert!(
            !is_valid(&signed(2, "sub", "s".into()))
                && !is_valid(&(message("none", "sub", "s".into()) + "."))
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(48), ..ProptestConfig::default() })]
        #[test]
        fn a_changed_token_is_invalid(at in 0_usize..200, text in "[A-Za-z.ä]{0,2}") {
            let token = signed(1, "sub", "s".into());
            let changed = format!("{}{text}{}", &token[..at], &token[at + 1..]);
            prop_assert_eq!(is_valid(&changed), changed == token);
        }
    }
}
