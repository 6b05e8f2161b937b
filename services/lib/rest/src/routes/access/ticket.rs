//! Logins and realms.

use quorate_proto::access::v1::{
    CreateTicketRequest, ListRealmsRequest, Realm, ticket_service_client::TicketServiceClient,
};
use serde_json::{Value, json};

use super::text;
use crate::{Context, Error, Param, Result, Route, reply::object};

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
        Route::get("/access/domains", "List the realms.", list_realms).public(),
        Route::get("/access/domains/{realm}", "Get a realm.", get_realm),
    ]
}

async fn log_in(c: Context) -> Result<Value> {
    let mut user = c.text("username");
    if let Some(suffix) = c.str("realm").and_then(text).map(|realm| format!("@{realm}"))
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
    let login = TicketServiceClient::new(c.local()).create_ticket(request).await?.into_inner();
    let area = |(name, prefixes): (&str, &[&str])| {
        let held =
            login.privileges.iter().filter(|held| prefixes.iter().any(|prefix| held.starts_with(prefix)));
        (name.to_owned(), Value::Object(held.map(|held| (held.clone(), json!(1))).collect()))
    };
    Ok(object(json!({
        "username": login.user,
        "ticket": login.ticket,
        "CSRFPreventionToken": login.csrf_token,
        "cap": Value::Object(AREAS.into_iter().map(area).collect()),
        "clustername": text(&login.cluster),
        "NeedTFA": login.needs_second_factor.then_some(1),
    })))
}

async fn realms(c: &Context) -> Result<Vec<Realm>> {
    Ok(TicketServiceClient::new(c.local()).list_realms(ListRealmsRequest {}).await?.into_inner().realms)
}

fn entry(realm: &Realm) -> Value {
    object(json!({ "realm": realm.id, "type": realm.r#type, "comment": text(&realm.comment) }))
}

async fn list_realms(c: Context) -> Result<Value> {
    Ok(realms(&c).await?.iter().map(entry).collect())
}

async fn get_realm(c: Context) -> Result<Value> {
    let id = c.text("realm");
    let found = realms(&c).await?.iter().find(|realm| realm.id == id).map(entry);
    found.ok_or_else(|| Error::failed(format!("domain '{id}' does not exist")))
}
