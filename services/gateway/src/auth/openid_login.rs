//! Logins by OpenID Connect.
//!
//! No node stores a pending login. Its `state` is `REALM~EXPIRY~RANDOM~MAC`, where the MAC also covers the issuer, the redirect URL
//! and the client's binding. The nonce and the PKCE verifier are MACs of the state.

use std::net::IpAddr;

use quorate_formats::settings::excerpt;
use quorate_proto::access::v1::{
    BeginOpenIdLoginRequest, BeginOpenIdLoginResponse, FinishOpenIdLoginRequest, FinishOpenIdLoginResponse,
};
use serde_json::Value;

use super::{
    Role,
    accounts::Accounts,
    login::Logins,
    now,
    ticket::{CHALLENGE, Key, Purpose, Ticket},
};
use crate::{
    access::{Actor, provision},
    error::Error,
    realms::{
        Failure, Kind, LOGIN_TIMEOUT, Realm,
        openid::{Flow, Provider, is_issuer, is_url},
    },
};

/// Seconds that a user has at the provider.
const STATE_LIFETIME: u64 = 600;

fn openid_realm<'a>(accounts: &'a Accounts, name: &str) -> Option<&'a Realm> {
    accounts.realms.get(name).filter(|realm| realm.kind == Kind::OpenId)
}

/// The input of a state's MAC.
fn signed_text(head: &str, realm: &Realm, redirect_url: &str, binding: &str) -> String {
    Value::from(vec![head, realm.text("issuer-url"), redirect_url, binding]).to_string()
}

fn flow<'a>(key: &Key, state: String, redirect_url: &'a str) -> Flow<'a> {
    let [nonce, verifier] =
        ["nonce", "verifier"].map(|label| key.sign(Purpose::OpenId, &format!("{label}:{state}")));
    Flow { redirect_url, state, nonce, verifier }
}

pub(crate) async fn begin(
    actor: &Actor,
    request: BeginOpenIdLoginRequest,
) -> Result<BeginOpenIdLoginResponse, Error> {
    let logins = &actor.logins;
    let accounts = logins.sessions.accounts().await?;
    let unknown = || Error::invalid_field("realm", "expected the name of a realm of type openid");
    let realm = openid_realm(&accounts, &request.realm).ok_or_else(unknown)?;
    if !is_url(&request.redirect_url) {
        return Err(Error::invalid_field("redirect_url", "expected https://HOST[:PORT][/PATH]"));
    }
    let (key, client) = (logins.sessions.key().await?, logins.providers.http(realm).await?);
    let head = format!("{}~{}~{:032x}", realm.name, now() + STATE_LIFETIME, rand::random::<u128>());
    let mac = key.sign(Purpose::OpenId, &signed_text(&head, realm, &request.redirect_url, &request.binding));
    let flow = flow(&key, format!("{head}~{mac}"), &request.redirect_url);
    logins.attempt(&realm.name, "", actor.from)?;
    let url = async { Provider::discover(client, realm).await?.authorization_url(&flow) };
    let url = logins.providers.limit(&realm.name, LOGIN_TIMEOUT, url).await;
    let url = url.map_err(|failure| failure.redacted(realm))?;
    logins.succeeded(&realm.name, "", actor.from);
    Ok(BeginOpenIdLoginResponse { url })
}

/// The full name of the user that the claims describe.
fn user_of(realm: &Realm, claims: &Value) -> Result<String, String> {
    let claim = match realm.get("username-claim") {
        None | Some("subject") => "sub",
        Some("username") => "preferred_username",
        Some(other) => other,
    };
    if claim == "email" && (claims["email_verified"] == false || claims["email_verified"] == "false") {
        return Err("the provider has not verified the e-mail address; verify it there, or, in authentik, which by default \
                    verifies none, add a scope mapping for 'email' that sets 'email_verified'"
            .to_owned());
    }
    let name = claims[claim]
        .as_str()
        .ok_or_else(|| format!("the provider sent no claim '{claim}'; check 'scopes'"))?;
    realm.user(name).ok_or_else(|| {
        format!("{:?} is too long or invalid for a user name; use another 'username-claim'", excerpt(name))
    })
}

/// Rejects claims that only refer to the user's groups, as those of Entra ID do above 200 groups. Taking that for no groups would
/// remove the user from all, or skip one that restricts it. Source: OpenID Connect Core, 5.6.2.
fn check_groups(realm: &Realm, claims: &Value) -> Result<(), String> {
    match realm.get("groups-claim") {
        Some(claim) if claims[claim].is_null() && !claims["_claim_names"][claim].is_null() => Err(format!(
            "the provider sent a reference in place of the claim '{claim}', as Entra ID does above 200 groups; \
             have it send only the groups that are assigned to the application"
        )),
        _ => Ok(()),
    }
}

/// Redeems the code, and returns the user after adding it and its groups as the realm allows.
async fn by_code(
    logins: &Logins,
    request: &FinishOpenIdLoginRequest,
    from: Option<IpAddr>,
) -> Result<String, Error> {
    let [name, expiry, random, mac] = request.state.split('~').collect::<Vec<_>>()[..] else {
        let message = "expected the parameter 'state' of the provider's redirect";
        return Err(Error::invalid_field("state", message));
    };
    let (accounts, key) = (logins.sessions.accounts().await?, logins.sessions.key().await?);
    let realm = openid_realm(&accounts, name).filter(|realm| {
        let text =
            signed_text(&format!("{name}~{expiry}~{random}"), realm, &request.redirect_url, &request.binding);
        key.is_signature(Purpose::OpenId, &text, mac)
            && expiry.parse().is_ok_and(|expiry: u64| now() < expiry)
            && (request.issuer.is_empty() || is_issuer(realm, &request.issuer))
    });
    let realm = realm.ok_or_else(|| {
        Error::OpenIdRejected("it has expired or was begun elsewhere; log in again".to_owned())
    })?;
    let (client, with_secret) =
        (logins.providers.http(realm).await?, logins.providers.with_secret(realm).await?);
    let flow = flow(&key, request.state.clone(), &request.redirect_url);
    logins.attempt(name, "", from)?;
    let identity = async {
        let claims = Provider::discover(client, &with_secret).await?.claims(&flow, &request.code).await?;
        check_groups(realm, &claims).map_err(Failure::Rejected)?;
        Ok((user_of(realm, &claims).map_err(Failure::Rejected)?, claims))
    };
    match logins.providers.limit(name, LOGIN_TIMEOUT, identity).await {
        Ok((user, claims)) => {
            provision::at_login(logins, realm, &user, &claims).await?;
            logins.succeeded(name, "", from);
            Ok(user)
        }
        Err(Failure::Rejected(cause)) => {
            tracing::warn!(realm = name, ?from, cause, "login rejected");
            logins.log_failure(&format!("unknown@{name}"), from).await;
            Err(Error::OpenIdRejected(cause))
        }
        Err(failure) => Err(failure.redacted(realm)),
    }
}

pub(crate) async fn finish(
    actor: &Actor,
    request: FinishOpenIdLoginRequest,
) -> Result<FinishOpenIdLoginResponse, Error> {
    let logins = &actor.logins;
    let user = if request.challenge.is_empty() {
        by_code(logins, &request, actor.from).await?
    } else {
        let expired =
            || Error::OpenIdRejected("the time for the second factor has passed; log in again".to_owned());
        let (ticket, _) =
            logins.sessions.verify(&request.challenge, Purpose::Challenge).await?.ok_or_else(expired)?;
        logins.by_second_factor(&ticket.user, &request.second_factor, actor.from).await?;
        ticket.user
    };
    let accounts = logins.sessions.accounts().await?;
    let admitted =
        if request.handover { accounts.admit_to_web(&user, now()) } else { accounts.admit(&user, now()) };
    if admitted.is_err() {
        logins.log_failure(&user, actor.from).await;
    }
    let permissions = admitted.map_err(|denial| Error::LoginDenied { user: user.clone(), denial })?;
    let grant = if request.challenge.is_empty() && logins.needs_second_factor(&user).await? {
        logins.challenge(&user).await?
    } else {
        let ticket = logins.begin(&user, Role::Administrator, actor.from).await?;
        if request.handover {
            (Ticket { expires: now() + CHALLENGE.as_secs(), ..ticket }, permissions, Purpose::Handover)
        } else {
            (ticket, permissions, Purpose::Api)
        }
    };
    Ok(FinishOpenIdLoginResponse { login: Some(logins.sign(grant).await?) })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unverified_email_address_is_rejected_as_a_user_name() {
        let mut realm = Realm::new("sso", Kind::OpenId);
        let claims = |verified: Value| json!({ "sub": "root@pam", "email": "a@example.org", "email_verified": verified });
        assert_eq!(user_of(&realm, &claims(false.into())).unwrap(), "root@pam@sso");
        realm.settings.insert("username-claim".into(), "email".into());
        assert_eq!(user_of(&realm, &claims(true.into())).unwrap(), "a@example.org@sso");
        assert!(
            [false.into(), "false".into()]
                .into_iter()
                .all(|verified| user_of(&realm, &claims(verified)).unwrap_err().contains("scope mapping"))
        );
    }

    #[test]
    fn a_reference_in_place_of_the_groups_is_rejected_if_the_realm_reads_them() {
        let (mut realm, overage) =
            (Realm::new("sso", Kind::OpenId), json!({ "_claim_names": { "groups": "src1" } }));
        assert_eq!(check_groups(&realm, &overage), Ok(()));
        realm.settings.insert("groups-claim".into(), "groups".into());
        assert!(check_groups(&realm, &overage).unwrap_err().contains("above 200 groups"));
        for claims in [json!({}), json!({ "groups": [], "_claim_names": { "groups": "src1" } })] {
            assert_eq!(check_groups(&realm, &claims), Ok(()), "{claims}");
        }
    }
}
