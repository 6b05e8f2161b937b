//! Logins.

use quorate_proto::access::v1::{
    BeginOpenIdLoginRequest, CreateTicketRequest, CreateTicketResponse, FinishOpenIdLoginRequest,
    ticket_service_client::TicketServiceClient,
};
use serde_json::{Value, json};

use super::realm_service;
use crate::{
    Context, Param, Result, Route,
    reply::{non_empty, object},
};

/// The areas of `cap` in the reply to a login, with the prefixes of their privileges.
const AREAS: [(&str, &[&str]); 7] = [
    ("vms", &["VM."]),
    ("storage", &["Datastore."]),
    ("access", &["User.", "Group.", "Realm.", "Permissions."]),
    ("nodes", &["Sys."]),
    ("dc", &["Sys.Audit", "Sys.Modify", "SDN."]),
    ("sdn", &["SDN."]),
    ("mapping", &["Mapping."]),
];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/access/ticket", "Log in, or renew a ticket.", log_in).public().params([
            Param::string("username").required(),
            Param::string("password")
                .required()
                .describe("The password, a valid ticket, or the second factor."),
            Param::string("realm").describe("The realm, if the user name lacks it."),
            Param::string("otp").describe("A TOTP code or a recovery key."),
            Param::string("tfa-challenge").describe("The ticket of a reply with NeedTFA."),
            Param::boolean("new-format").describe("Has no effect; there is only one format."),
        ]),
        Route::post("/access/openid/auth-url", "Get the URL of an OpenID provider's login.", begin_openid)
            .public()
            .params(["realm", "redirect-url"].map(|name| Param::string(name).required())),
        Route::post("/access/openid/login", "Log in with an OpenID provider's code.", finish_openid)
            .public()
            .params(["code", "state", "redirect-url"].map(|name| Param::string(name).required())),
    ]
}

async fn log_in(c: Context) -> Result<Value> {
    let mut user = c.text("username");
    if let Some(suffix) = c.str("realm").and_then(non_empty).map(|realm| format!("@{realm}"))
        && !user.ends_with(&suffix)
    {
        user += &suffix;
    }
    let request = CreateTicketRequest {
        user,
        password: c.text("password"),
        second_factor: c.text("otp"),
        challenge: c.text("tfa-challenge"),
    };
    Ok(reply(&TicketServiceClient::new(c.local()).create_ticket(request).await?.into_inner()))
}

fn reply(login: &CreateTicketResponse) -> Value {
    let area = |(name, prefixes): (&str, &[&str])| {
        let held =
            login.privileges.iter().filter(|held| prefixes.iter().any(|prefix| held.starts_with(prefix)));
        (name.to_owned(), Value::Object(held.map(|held| (held.clone(), json!(1))).collect()))
    };
    object(json!({
        "username": login.user,
        "ticket": login.ticket,
        "CSRFPreventionToken": login.csrf_token,
        "cap": Value::Object(AREAS.into_iter().map(area).collect()),
        "clustername": non_empty(&login.cluster),
        "NeedTFA": login.needs_second_factor.then_some(1),
    }))
}

async fn begin_openid(c: Context) -> Result<Value> {
    let request = BeginOpenIdLoginRequest {
        realm: c.text("realm"),
        redirect_url: c.text("redirect-url"),
        ..Default::default()
    };
    Ok(realm_service(&c).begin_open_id_login(request).await?.into_inner().url.into())
}

async fn finish_openid(c: Context) -> Result<Value> {
    let [state, code, redirect_url] = ["state", "code", "redirect-url"].map(|name| c.text(name));
    let request = FinishOpenIdLoginRequest { state, code, redirect_url, ..Default::default() };
    Ok(reply(&realm_service(&c).finish_open_id_login(request).await?.into_inner().login.unwrap_or_default()))
}
