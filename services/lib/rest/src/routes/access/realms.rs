//! Realms, and the synchronization of directories. The parameters are the rows of the settings table.

use std::collections::HashMap;

use quorate_formats::{
    settings::{DOMAINS, REALM_SYNC, Row, Schema, Support, Values},
    syntax::property,
};
use quorate_proto::access::v1::{self as api, ticket_service_client::TicketServiceClient};
use serde_json::{Value, json};

use super::{optional, realm_service};
use crate::{
    Context, Param, Result, Route,
    reply::{non_empty, object},
};

const REALM: &str = "/access/domains/{realm}";

pub(super) fn routes() -> Vec<Route> {
    let check = || Param::boolean("check-connection").describe("Fail unless the realm's server can be used.");
    vec![
        Route::get("/access/domains", "List the realms.", list).public(),
        Route::post("/access/domains", "Add a realm.", create).params(params(&DOMAINS.keys)).params([
            Param::string("realm").required(),
            Param::choice("type", &["ad", "ldap", "openid"]).required(),
            check(),
        ]),
        Route::get(REALM, "Get a realm.", get),
        Route::put(REALM, "Change a realm.", update).params(params(&DOMAINS.keys)).params([
            Param::list("delete"),
            Param::string("digest"),
            check(),
        ]),
        Route::delete(REALM, "Delete a realm.", delete),
        Route::post("/access/domains/{realm}/sync", "Copy the users and groups of a directory.", sync)
            .params(params(&REALM_SYNC))
            .params([Param::boolean("dry-run")]),
    ]
}

fn rows(schema: &Schema) -> impl Iterator<Item = &Row> {
    schema.rows.iter().filter(|row| row.support == Support::Implemented)
}

fn params(schema: &Schema) -> impl Iterator<Item = Param> {
    rows(schema).map(|row| {
        let param = match row.values {
            Values::Boolean => Param::boolean(row.names),
            Values::Range(..) => Param::integer(row.names),
            _ => Param::string(row.names),
        };
        param.describe(row.note)
    })
}

fn given(c: &Context, schema: &Schema) -> HashMap<String, String> {
    rows(schema).filter_map(|row| Some((row.names.to_owned(), optional(c, row.names)?))).collect()
}

fn entry(realm: &api::Realm) -> Value {
    object(json!({
        "realm": realm.id,
        "type": realm.r#type,
        "comment": non_empty(&realm.comment),
        "default": realm.is_default.then_some(1),
        "tfa": non_empty(&realm.second_factor),
    }))
}

async fn list(c: Context) -> Result<Value> {
    let listed = TicketServiceClient::new(c.local()).list_realms(api::ListRealmsRequest {}).await?;
    Ok(listed.into_inner().realms.iter().map(entry).collect())
}

async fn get(c: Context) -> Result<Value> {
    let id = c.text("realm");
    let found = match realm_service(&c).get_realm(api::GetRealmRequest { id: id.clone() }).await {
        Err(status) if status.code() == tonic::Code::NotFound => {
            return Err(crate::Error::failed(format!("domain '{id}' does not exist")));
        }
        found => found?.into_inner(),
    };
    let mut reply = entry(&found.realm.unwrap_or_default());
    for (row, value) in rows(&DOMAINS.keys).filter_map(|row| Some((row, found.settings.get(row.names)?))) {
        let number = match row.values {
            Values::Boolean => property::boolean(value).map(u64::from),
            Values::Range(..) => value.parse().ok(),
            _ => None,
        };
        reply[row.names] = number.map_or_else(|| json!(value), Value::from);
    }
    reply["digest"] = json!(non_empty(&found.digest));
    Ok(object(reply))
}

async fn create(c: Context) -> Result<Value> {
    let request = api::CreateRealmRequest {
        id: c.text("realm"),
        r#type: c.text("type"),
        settings: given(&c, &DOMAINS.keys),
        check_connection: c.flag("check-connection"),
    };
    realm_service(&c).create_realm(request).await?;
    Ok(Value::Null)
}

async fn update(c: Context) -> Result<Value> {
    let request = api::UpdateRealmRequest {
        id: c.text("realm"),
        settings: given(&c, &DOMAINS.keys),
        delete: c.list("delete"),
        digest: c.text("digest"),
        check_connection: c.flag("check-connection"),
    };
    realm_service(&c).update_realm(request).await?;
    Ok(Value::Null)
}

async fn delete(c: Context) -> Result<Value> {
    realm_service(&c).delete_realm(api::DeleteRealmRequest { id: c.text("realm") }).await?;
    Ok(Value::Null)
}

async fn sync(c: Context) -> Result<Value> {
    let request = api::SyncRealmRequest {
        id: c.text("realm"),
        options: given(&c, &REALM_SYNC),
        dry_run: c.flag("dry-run"),
    };
    Ok(realm_service(&c).sync_realm(request).await?.into_inner().upid.into())
}
