//! Second factors: TOTP and recovery keys.

use quorate_proto::access::v1::{
    AddTotpRequest, CreateRecoveryKeysRequest, DeleteFactorRequest, ListFactorsRequest, UnlockFactorsRequest,
};
use serde_json::{Value, json};

use super::{seconds, user_service};
use crate::{
    Context, Error, Param, Result, Route,
    reply::{flag, non_empty, object},
};

pub(super) fn routes() -> Vec<Route> {
    let password = || Param::string("password").describe("The caller's current password.");
    vec![
        Route::get("/access/tfa/{userid}", "List the second factors of a user.", list),
        Route::post("/access/tfa/{userid}", "Add a TOTP secret, or replace the recovery keys.", add).params(
            [
                Param::choice("type", &["totp", "recovery"]).required(),
                Param::string("totp").describe("The otpauth:// URI with the secret."),
                Param::string("value").describe("A current TOTP code."),
                Param::string("description"),
                password(),
            ],
        ),
        Route::delete("/access/tfa/{userid}/{id}", "Delete a second factor.", delete).params([password()]),
        Route::put("/access/users/{userid}/unlock-tfa", "Unlock the second factors of a user.", unlock),
    ]
}

async fn list(c: Context) -> Result<Value> {
    let listed =
        user_service(&c).list_factors(ListFactorsRequest { user: c.text("userid") }).await?.into_inner();
    let entries = listed.factors.iter().map(|factor| {
        object(json!({
            "id": factor.id,
            "type": factor.r#type,
            "description": non_empty(&factor.description),
            "created": seconds(factor.created),
            "enable": flag(factor.enabled),
        }))
    });
    Ok(entries.collect())
}

async fn add(c: Context) -> Result<Value> {
    let (user, current_password) = (c.text("userid"), c.text("password"));
    if c.str("type") == Some("recovery") {
        if let Some(name) = ["totp", "value", "description"].into_iter().find(|name| c.has(name)) {
            return Err(Error::param(name, "not allowed for recovery keys"));
        }
        let request = CreateRecoveryKeysRequest { user, current_password };
        let keys = user_service(&c).create_recovery_keys(request).await?.into_inner().keys;
        return Ok(json!({ "id": "recovery", "recovery": keys }));
    }
    if let Some(name) = ["totp", "value"].into_iter().find(|name| !c.has(name)) {
        return Err(Error::param(name, "required for TOTP"));
    }
    let (uri, code, description) = (c.text("totp"), c.text("value"), c.text("description"));
    let added =
        user_service(&c).add_totp(AddTotpRequest { user, uri, code, description, current_password }).await?;
    Ok(json!({ "id": added.into_inner().id }))
}

async fn delete(c: Context) -> Result<Value> {
    let request = DeleteFactorRequest {
        user: c.text("userid"),
        id: c.text("id"),
        current_password: c.text("password"),
    };
    user_service(&c).delete_factor(request).await?;
    Ok(Value::Null)
}

async fn unlock(c: Context) -> Result<Value> {
    let unlocked = user_service(&c).unlock_factors(UnlockFactorsRequest { user: c.text("userid") }).await?;
    Ok(flag(unlocked.into_inner().was_locked).into())
}
