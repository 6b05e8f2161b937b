//! Users and their passwords.

use quorate_proto::access::v1::{
    CreateUserRequest, DeleteUserRequest, ListUsersRequest, Names, SetPasswordRequest, UpdateUserRequest,
    User, UserSettings,
};
use serde_json::{Value, json};

use super::{expire_param, expiry, only, optional, seconds, tokens, user_service};
use crate::{
    Context, Error, Param, Result, Route,
    reply::{flag, non_empty, object},
};

pub(super) fn routes() -> Vec<Route> {
    let settings = || {
        let keys = Param::string("keys").describe("Must be empty; add second factors with /access/tfa.");
        let texts = ["firstname", "lastname", "email", "comment"].map(Param::string);
        texts.into_iter().chain([Param::boolean("enable"), expire_param(), Param::list("groups"), keys])
    };
    vec![
        Route::get("/access/users", "List users.", list).params([
            Param::boolean("full").describe("Include API tokens."),
            Param::boolean("enabled").describe("List only enabled, or only disabled users."),
        ]),
        Route::post("/access/users", "Create a user.", create)
            .params([Param::string("userid").required(), Param::string("password")])
            .params(settings()),
        Route::get("/access/users/{userid}", "Get a user.", get),
        Route::put("/access/users/{userid}", "Change a user.", update)
            .params([Param::boolean("append").describe("Add to the groups instead of replacing them.")])
            .params(settings()),
        Route::delete("/access/users/{userid}", "Delete a user.", delete),
        Route::put("/access/password", "Set the password of a user.", set_password).params([
            Param::string("userid").required(),
            Param::string("password").required(),
            Param::string("confirmation-password").describe("The caller's current password."),
        ]),
    ]
}

fn entry(user: &User) -> Value {
    object(json!({
        "enable": flag(user.enabled),
        "expire": seconds(user.expires),
        "firstname": non_empty(&user.first_name),
        "lastname": non_empty(&user.last_name),
        "email": non_empty(&user.email),
        "comment": non_empty(&user.comment),
    }))
}

async fn list(c: Context) -> Result<Value> {
    let users = user_service(&c).list_users(ListUsersRequest::default()).await?.into_inner().users;
    let listed = users.iter().filter(|user| c.bool("enabled").is_none_or(|enabled| enabled == user.enabled));
    let entries = listed.map(|user| {
        let mut entry = entry(user);
        entry["userid"] = user.id.as_str().into();
        entry["realm-type"] =
            non_empty(&user.realm_type).or(user.id.rsplit('@').next()).unwrap_or_default().into();
        entry["groups"] = user.groups.join(",").into();
        if c.flag("full") {
            entry["tokens"] = user.tokens.iter().map(tokens::list_entry).collect();
        }
        entry
    });
    Ok(entries.collect())
}

async fn get(c: Context) -> Result<Value> {
    let request = ListUsersRequest { id: c.text("userid"), ..Default::default() };
    let user = only(user_service(&c).list_users(request).await?.into_inner().users)?;
    let mut entry = entry(&user);
    entry["groups"] = json!(user.groups);
    entry["tokens"] =
        Value::Object(user.tokens.iter().map(|token| (token.name.clone(), tokens::entry(token))).collect());
    Ok(entry)
}

fn settings(c: &Context) -> Result<Option<UserSettings>> {
    if c.str("keys").is_some_and(|keys| !keys.is_empty()) {
        return Err(Error::param("keys", "not supported; add second factors with /access/tfa"));
    }
    Ok(Some(UserSettings {
        enabled: c.bool("enable"),
        expires: expiry(c),
        first_name: optional(c, "firstname"),
        last_name: optional(c, "lastname"),
        email: optional(c, "email"),
        comment: optional(c, "comment"),
        groups: c.has("groups").then(|| Names { names: c.list("groups") }),
    }))
}

async fn create(c: Context) -> Result<Value> {
    let request =
        CreateUserRequest { user: c.text("userid"), settings: settings(&c)?, password: c.text("password") };
    user_service(&c).create_user(request).await?;
    Ok(Value::Null)
}

async fn update(c: Context) -> Result<Value> {
    let request = UpdateUserRequest {
        user: c.text("userid"),
        settings: settings(&c)?,
        append_groups: c.flag("append"),
    };
    user_service(&c).update_user(request).await?;
    Ok(Value::Null)
}

async fn delete(c: Context) -> Result<Value> {
    user_service(&c).delete_user(DeleteUserRequest { user: c.text("userid") }).await?;
    Ok(Value::Null)
}

async fn set_password(c: Context) -> Result<Value> {
    let request = SetPasswordRequest {
        user: c.text("userid"),
        password: c.text("password"),
        current_password: c.text("confirmation-password"),
        remove: false,
    };
    user_service(&c).set_password(request).await?;
    Ok(Value::Null)
}
