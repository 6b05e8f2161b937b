//! API tokens.

use quorate_proto::access::v1::{
    CreateTokenRequest, DeleteTokenRequest, ListTokensRequest, Token, TokenSettings, UpdateTokenRequest,
};
use serde_json::{Value, json};

use super::{expire_param, expiry, only, optional, seconds, user_service};
use crate::{
    Context, Param, Result, Route,
    reply::{flag, non_empty, object},
};

const TOKEN: &str = "/access/users/{userid}/token/{tokenid}";

pub(super) fn routes() -> Vec<Route> {
    let settings = || {
        let privsep =
            Param::boolean("privsep").describe("Limit the token to its own ACL entries; default: 1.");
        [Param::string("comment"), expire_param(), privsep]
    };
    vec![
        Route::get("/access/users/{userid}/token", "List the API tokens of a user.", list),
        Route::get(TOKEN, "Get an API token.", get),
        Route::post(TOKEN, "Create an API token; only this reply has its secret.", create).params(settings()),
        Route::put(TOKEN, "Change an API token.", update).params(settings()),
        Route::delete(TOKEN, "Revoke an API token.", delete),
    ]
}

pub(super) fn entry(token: &Token) -> Value {
    object(json!({
        "privsep": flag(token.separate_privileges),
        "expire": seconds(token.expires),
        "comment": non_empty(&token.comment),
    }))
}

pub(super) fn list_entry(token: &Token) -> Value {
    let mut entry = entry(token);
    entry["tokenid"] = token.name.as_str().into();
    entry
}

async fn fetch(c: &Context) -> Result<Vec<Token>> {
    let request = ListTokensRequest { user: c.text("userid"), name: c.text("tokenid"), ..Default::default() };
    Ok(user_service(c).list_tokens(request).await?.into_inner().tokens)
}

async fn list(c: Context) -> Result<Value> {
    Ok(fetch(&c).await?.iter().map(list_entry).collect())
}

async fn get(c: Context) -> Result<Value> {
    Ok(entry(&only(fetch(&c).await?)?))
}

fn settings(c: &Context) -> Option<TokenSettings> {
    Some(TokenSettings {
        expires: expiry(c),
        separate_privileges: c.bool("privsep"),
        comment: optional(c, "comment"),
    })
}

async fn create(c: Context) -> Result<Value> {
    let request =
        CreateTokenRequest { user: c.text("userid"), name: c.text("tokenid"), settings: settings(&c) };
    let created = user_service(&c).create_token(request).await?.into_inner();
    let token = created.token.unwrap_or_default();
    Ok(json!({ "full-tokenid": token.id, "value": created.secret, "info": entry(&token) }))
}

async fn update(c: Context) -> Result<Value> {
    let request =
        UpdateTokenRequest { user: c.text("userid"), name: c.text("tokenid"), settings: settings(&c) };
    Ok(entry(&user_service(&c).update_token(request).await?.into_inner().token.unwrap_or_default()))
}

async fn delete(c: Context) -> Result<Value> {
    user_service(&c)
        .delete_token(DeleteTokenRequest { user: c.text("userid"), name: c.text("tokenid") })
        .await?;
    Ok(Value::Null)
}
