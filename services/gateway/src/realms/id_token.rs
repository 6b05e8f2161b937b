//! Verifies an ID token: `jsonwebtoken` checks it as a JWT, and this file adds the rules of OpenID Connect Core 1.0, 3.1.3.7.

use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation, errors::ErrorKind};
use quorate_formats::syntax::text;
use serde_json::Value;

use super::{Realm, openid::is_issuer, signatures::RING};

/// Allowed clock skew of the provider, in seconds.
const SKEW: u64 = 60;
/// Maximum number of keys that are tried for one token.
const KEYS_MAX: usize = 8;
const UNSIGNED: &str = "has no valid signature of a supported algorithm";

/// The keys that may have signed a token. A published key is never accepted as a shared secret.
fn candidates(header: &Header, keys: &Value, realm: &Realm) -> Vec<DecodingKey> {
    if header.alg.family() == AlgorithmFamily::Hmac {
        return DecodingKey::from_secret(realm.text("client-key").as_bytes()).into_iter().collect();
    }
    let is_meant =
        |key: &&Value| key["use"] != "enc" && header.kid.as_deref().is_none_or(|id| key["kid"] == id);
    let decode = |key: &Value| {
        // Some providers add padding, which `DecodingKey::from_jwk` rejects.
        let part = |name: &str| key[name].as_str().map(|text| text.trim_end_matches('='));
        match key["kty"].as_str()? {
            "RSA" => DecodingKey::from_rsa_components(part("n")?, part("e")?).ok(),
            "EC" => DecodingKey::from_ec_components(part("x")?, part("y")?).ok(),
            "OKP" => DecodingKey::from_ed_components(part("x")?).ok(),
            _ => None,
        }
    };
    keys["keys"].as_array().into_iter().flatten().filter(is_meant).take(KEYS_MAX).filter_map(decode).collect()
}

/// The claims of a token that is signed, current and addressed to this client.
fn decode(token: &str, keys: &Value, realm: &Realm) -> Result<Value, &'static str> {
    // Fails only if it is already installed.
    let _ = RING.install_default();
    let header = jsonwebtoken::decode_header(token).map_err(|_| UNSIGNED)?;
    let mut validation = Validation { leeway: SKEW, validate_nbf: true, ..Validation::new(header.alg) };
    validation.set_audience(&[realm.text("client-id")]);
    validation.set_required_spec_claims(&["aud", "exp", "sub"]);
    for key in candidates(&header, keys, realm) {
        return match jsonwebtoken::decode::<Value>(token, &key, &validation)
            .map_err(|error| error.into_kind())
        {
            Ok(token) => Ok(token.claims),
            Err(ErrorKind::InvalidSignature | ErrorKind::InvalidKeyFormat) => continue,
            Err(ErrorKind::InvalidAudience) => Err("is for another client"),
            Err(ErrorKind::ExpiredSignature) => Err("has expired; check the clocks"),
            Err(ErrorKind::ImmatureSignature) => Err("is not valid yet; check the clocks"),
            Err(ErrorKind::MissingRequiredClaim(_)) => Err("lacks an audience, an expiry or a subject"),
            Err(_) => Err("is malformed"),
        };
    }
    Err(UNSIGNED)
}

/// The claims of a valid token. The error completes "the ID token ...".
pub(super) fn verify(token: &str, keys: &Value, realm: &Realm, nonce: &str) -> Result<Value, &'static str> {
    let (claims, client) = (decode(token, keys, realm)?, realm.text("client-id"));
    let audiences = claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    let is_listed = |key: &str, value: &Value| text::list(realm.text(key)).any(|item| value == item);
    let checks = [
        (claims["iss"].as_str().is_some_and(|issuer| is_issuer(realm, issuer)), "is from another issuer"),
        (claims["azp"].is_null() || claims["azp"] == client, "was issued to another client"),
        (
            audiences.iter().all(|one| one == client || is_listed("audiences", one)),
            "has an audience that is not in 'audiences'",
        ),
        (claims["nonce"] == nonce, "belongs to another login"),
        (
            realm.get("acr-values").is_none() || is_listed("acr-values", &claims["acr"]),
            "has none of the 'acr-values'",
        ),
    ];
    checks.into_iter().find(|(holds, _)| !holds).map_or(Ok(claims), |(_, cause)| Err(cause))
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
    use proptest::prelude::*;
    use ring::{
        hmac,
        signature::{Ed25519KeyPair, KeyPair as _},
    };
    use serde_json::json;

    use super::*;
    use crate::{auth::now, realms::Realms};

    fn encode(bytes: impl AsRef<[u8]>) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    fn pair(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
    }

    fn message(algorithm: &str, claim: &str, value: Value) -> String {
        let mut claims = json!({ "iss": "https://a.invalid/", "aud": ["c", "d"], "exp": now() + 100, "nonce": "n", "sub": "s", "acr": "mfa" });
        claims[claim] = value;
        [json!({ "alg": algorithm }), claims].map(|part| encode(part.to_string())).join(".")
    }

    fn signed(seed: u8, claim: &str, value: Value) -> String {
        let message = message("EdDSA", claim, value);
        format!("{message}.{}", encode(pair(seed).sign(message.as_bytes())))
    }

    fn is_valid(token: &str) -> bool {
        let realms = Realms::parse(b"openid: sso\n issuer-url https://a.invalid\n client-id c\n client-key k\n audiences d\n acr-values mfa\n");
        let keys = [3, 1].map(|seed| json!({ "kty": "OKP", "x": encode(pair(seed).public_key()) + "=" }));
        let keys = json!({ "keys": [{ "kty": "RSA", "n": "AQAB", "e": "AQAB" }, keys[0], keys[1]] });
        verify(token, &keys, realms.get("sso").unwrap(), "n").is_ok()
    }

    #[test]
    fn every_claim_is_checked() {
        assert!(is_valid(&signed(1, "aud", "c".into())) && is_valid(&signed(1, "azp", "c".into())));
        assert!(is_valid(&signed(1, "exp", (now() as f64 + 9.5).into())));
        let wrong = json!([
            ["iss", "https://b.invalid"],
            ["aud", "d"],
            ["aud", ["c", "e"]],
            ["azp", "d"],
            ["aud", null],
            ["exp", now() - 100],
            ["exp", null],
            ["nbf", now() + 90],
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
        let public = Realms::parse(b"openid: sso\n issuer-url https://a.invalid\n client-id c\n");
        let published = json!({ "keys": [{ "kty": "oct", "k": encode("k") }] });
        for token in [with_secret(b""), with_secret(b"k")] {
            assert_eq!(decode(&token, &published, public.get("sso").unwrap()), Err(UNSIGNED));
        }
        assert!(is_valid(&with_secret(b"k")) && !is_valid(&with_secret(pair(1).public_key().as_ref())));
        assert!(
            !is_valid(&signed(2, "sub", "s".into()))
                && !is_valid(&(message("none", "sub", "s".into()) + "."))
        );
    }

    #[test]
    fn an_unknown_critical_header_is_rejected() {
        let plain = message("EdDSA", "sub", "s".into());
        let header = encode(r#"{"alg":"EdDSA","crit":["new"],"new":1}"#);
        let message = format!("{header}.{}", plain.split_once('.').unwrap().1);
        assert!(!is_valid(&format!("{message}.{}", encode(pair(1).sign(message.as_bytes())))));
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
