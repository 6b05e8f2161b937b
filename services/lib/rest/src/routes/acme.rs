//! ACME accounts, plugins and orders.

use quorate_formats::{acme::DIRECTORIES, syntax::property};
use quorate_proto::cluster::v1::{
    self as api, acme_service_client::AcmeServiceClient, acme_service_server::SERVICE_NAME,
};
use serde_json::{Value, json};

use crate::{
    Channel, Context, Param, Result, Route,
    reply::{flag, non_empty, object},
    routes::section,
};

const TYPES: &[&str] = &["dns", "standalone"];

pub(super) fn routes() -> Vec<Route> {
    const ACCOUNT: &str = "/cluster/acme/account/{name}";
    const PLUGIN: &str = "/cluster/acme/plugins/{id}";
    const CERTIFICATE: &str = "/nodes/{node}/certificates/acme/certificate";
    let directory = || Param::string("directory").describe("URL of the directory. Default: Let's Encrypt.");
    let floating = || Param::boolean("floating").describe("For the floating address instead of the node.");
    let settings = || {
        [
            Param::string("api").describe("Name of a hook that root has installed."),
            Param::string("data").describe("Input of the hook, in base64. It is never returned."),
            Param::integer("validation-delay").describe("Seconds between the hook and the validation."),
            Param::list("nodes"),
            Param::boolean("disable"),
        ]
    };
    vec![
        Route::get("/cluster/acme/directories", "List well-known ACME directories.", directories),
        Route::get("/cluster/acme/meta", "Get the metadata of an ACME directory.", meta)
            .params([directory()]),
        Route::get("/cluster/acme/tos", "Get the URL of the terms of service.", terms).params([directory()]),
        Route::get("/cluster/acme/challenge-schema", "List the installed DNS hooks.", hooks),
        Route::get("/cluster/acme/account", "List the ACME accounts.", accounts),
        Route::post("/cluster/acme/account", "Register an ACME account.", register).params([
            Param::string("name"),
            Param::list("contact").required(),
            directory(),
            Param::string("tos_url").describe("URL of the terms of service, as consent."),
            Param::string("eab-kid"),
            Param::string("eab-hmac-key"),
        ]),
        Route::get(ACCOUNT, "Get an ACME account.", |c| async move { Ok(accounts(c).await?[0].take()) }),
        Route::put(ACCOUNT, "Change the contacts of an ACME account.", update)
            .params([Param::list("contact")]),
        Route::delete(ACCOUNT, "Deactivate an ACME account.", deactivate)
            .params([Param::boolean("force").describe("Delete it even if it cannot be deactivated.")]),
        Route::get("/cluster/acme/plugins", "List the ACME plugins.", plugins)
            .params([Param::choice("type", TYPES)]),
        Route::post("/cluster/acme/plugins", "Add an ACME plugin.", set_plugin)
            .params([Param::string("id").required(), Param::choice("type", TYPES).required()])
            .params(settings()),
        Route::get(PLUGIN, "Get an ACME plugin.", |c| async move { Ok(plugins(c).await?[0].take()) }),
        Route::put(PLUGIN, "Change an ACME plugin.", set_plugin)
            .params(settings())
            .params([Param::list("delete"), Param::string("digest")]),
        Route::delete(PLUGIN, "Delete an ACME plugin.", delete_plugin),
        Route::post(CERTIFICATE, "Order a certificate.", |c| order(c, false)).params([
            Param::boolean("force").describe("Replace an existing custom certificate."),
            floating(),
            Param::string("account").describe("The account for the floating address."),
            Param::string("plugin").describe("The plugin for the floating address."),
        ]),
        Route::put(CERTIFICATE, "Renew the certificate.", |c| order(c, true))
            .params([Param::boolean("force").describe("Renew it even if it is not due."), floating()]),
        Route::delete(CERTIFICATE, "Revoke and delete the certificate.", revoke).params([floating()]),
    ]
}

fn client(c: &Context) -> AcmeServiceClient<Channel> {
    AcmeServiceClient::new(c.channel())
}

async fn task(c: &Context, method: &str, request: impl prost::Message) -> Result<Value> {
    c.task(c.channel(), &format!("{SERVICE_NAME}/{method}"), &request).await
}

async fn directories(_: Context) -> Result<Value> {
    Ok(DIRECTORIES.iter().map(|(name, url)| json!({ "name": name, "url": url })).collect())
}

async fn meta(c: Context) -> Result<Value> {
    let request = api::GetAcmeDirectoryRequest { directory: c.text("directory") };
    let meta = client(&c).get_acme_directory(request).await?.into_inner();
    Ok(object(json!({
        "termsOfService": non_empty(&meta.terms_of_service),
        "website": non_empty(&meta.website),
        "caaIdentities": meta.caa_identities,
        "externalAccountRequired": flag(meta.external_account_required),
    })))
}

async fn terms(c: Context) -> Result<Value> {
    Ok(meta(c).await?["termsOfService"].take())
}

async fn accounts(c: Context) -> Result<Value> {
    let request = api::ListAcmeAccountsRequest { name: c.text("name") };
    let response = client(&c).list_acme_accounts(request).await?.into_inner();
    let entry = |account: api::AcmeAccount| {
        object(json!({
            "name": account.name,
            "directory": account.directory,
            "location": account.location,
            "tos": non_empty(&account.terms_of_service),
            "account": { "status": account.status, "contact": account.contacts },
            "problem": non_empty(&account.problem),
        }))
    };
    Ok(response.accounts.into_iter().map(entry).collect())
}

async fn register(c: Context) -> Result<Value> {
    let request = api::RegisterAcmeAccountRequest {
        name: c.text("name"),
        contacts: c.list("contact"),
        directory: c.text("directory"),
        accepted_terms: c.text("tos_url"),
        eab_key_id: c.text("eab-kid"),
        eab_hmac_key: c.text("eab-hmac-key"),
    };
    task(&c, "RegisterAcmeAccount", request).await
}

async fn update(c: Context) -> Result<Value> {
    let request = api::UpdateAcmeAccountRequest { name: c.text("name"), contacts: c.list("contact") };
    task(&c, "UpdateAcmeAccount", request).await
}

async fn deactivate(c: Context) -> Result<Value> {
    let request = api::DeactivateAcmeAccountRequest { name: c.text("name"), force: c.flag("force") };
    task(&c, "DeactivateAcmeAccount", request).await
}

async fn list_plugins(c: &Context) -> Result<api::ListAcmePluginsResponse> {
    let request = api::ListAcmePluginsRequest { id: c.text("id") };
    Ok(client(c).list_acme_plugins(request).await?.into_inner())
}

async fn hooks(c: Context) -> Result<Value> {
    let entry = |name: &String| json!({ "id": name, "name": name, "type": "dns", "schema": {} });
    Ok(list_plugins(&c).await?.hooks.iter().map(entry).collect())
}

async fn plugins(c: Context) -> Result<Value> {
    let api::ListAcmePluginsResponse { plugins, digest, .. } = list_plugins(&c).await?;
    let entry = |api::AcmePlugin { id, r#type, settings, problem, .. }| {
        object(json!({
            "plugin": id,
            "type": r#type,
            "digest": digest,
            "api": settings.get("api"),
            "nodes": settings.get("nodes"),
            "disable": settings.get("disable").and_then(|text| property::boolean(text)).map(flag),
            "validation-delay": settings.get("validation-delay").and_then(|text| text.parse::<u64>().ok()),
            "problem": non_empty(&problem),
        }))
    };
    Ok(plugins
        .into_iter()
        .filter(|it| c.str("type").is_none_or(|only| only == it.r#type))
        .map(entry)
        .collect())
}

async fn set_plugin(c: Context) -> Result<Value> {
    let settings = section::settings(&c, &["id", "type"])?.into_iter().collect();
    let request = api::SetAcmePluginRequest {
        id: c.text("id"),
        r#type: c.text("type"),
        settings,
        digest: c.text("digest"),
    };
    client(&c).set_acme_plugin(request).await?;
    Ok(Value::Null)
}

async fn delete_plugin(c: Context) -> Result<Value> {
    client(&c).delete_acme_plugin(api::DeleteAcmePluginRequest { id: c.text("id") }).await?;
    Ok(Value::Null)
}

async fn order(c: Context, renew: bool) -> Result<Value> {
    let request = api::OrderAcmeCertificateRequest {
        floating: c.flag("floating"),
        renew,
        force: c.flag("force"),
        account: c.text("account"),
        plugin: c.text("plugin"),
        forwarded: false,
    };
    task(&c, "OrderAcmeCertificate", request).await
}

async fn revoke(c: Context) -> Result<Value> {
    task(&c, "RevokeAcmeCertificate", api::RevokeAcmeCertificateRequest { floating: c.flag("floating") })
        .await
}
