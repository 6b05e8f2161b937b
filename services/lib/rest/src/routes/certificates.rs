//! A node's certificates.

use quorate_proto::cluster::v1::{self as api, certificate_service_client::CertificateServiceClient};
use serde_json::{Value, json};

use crate::{Context, Param, Result, Route, reply::object};

pub(super) fn routes() -> Vec<Route> {
    let common = || {
        [
            Param::boolean("restart").describe("Has no effect: a change needs no restart."),
            Param::boolean("floating")
                .describe("Use the certificate that all nodes serve for the floating address."),
        ]
    };
    let upload = [
        Param::string("certificates").required().describe("The server's certificate and its chain, in PEM."),
        Param::string("key")
            .describe("The private key in PEM. Default: the one in 'certificates', or the stored one."),
        Param::boolean("force").describe("Replace an existing custom certificate."),
    ];
    vec![
        Route::get("/nodes/{node}/certificates/info", "List the node's certificates.", info),
        Route::post("/nodes/{node}/certificates/custom", "Install a custom certificate.", set)
            .params(upload.into_iter().chain(common())),
        Route::delete("/nodes/{node}/certificates/custom", "Delete the custom certificate.", delete)
            .params(common()),
    ]
}

fn entry(it: &api::Certificate) -> Value {
    object(json!({
        "filename": it.filename, "fingerprint": it.fingerprint, "subject": it.subject, "issuer": it.issuer,
        "notbefore": it.not_before.map(|time| time.seconds), "notafter": it.not_after.map(|time| time.seconds),
        "public-key-type": it.public_key_type, "public-key-bits": it.public_key_bits, "san": it.names, "pem": it.pem,
        "problem": (!it.problem.is_empty()).then_some(&it.problem),
    }))
}

async fn info(c: Context) -> Result<Value> {
    let response =
        CertificateServiceClient::new(c.channel()).list_certificates(api::ListCertificatesRequest {}).await?;
    Ok(response.into_inner().certificates.iter().map(entry).collect())
}

async fn set(c: Context) -> Result<Value> {
    let mut service = CertificateServiceClient::new(c.channel());
    let upload = Some(api::CertificateUpload {
        certificates: c.text("certificates"),
        key: c.text("key"),
        force: c.flag("force"),
    });
    let stored = if c.flag("floating") {
        let request = api::SetFloatingCertificateRequest { upload };
        service.set_floating_certificate(request).await?.into_inner().certificate
    } else {
        let request = api::SetCustomCertificateRequest { upload };
        service.set_custom_certificate(request).await?.into_inner().certificate
    };
    Ok(entry(&stored.unwrap_or_default()))
}

async fn delete(c: Context) -> Result<Value> {
    let mut service = CertificateServiceClient::new(c.channel());
    if c.flag("floating") {
        service.delete_floating_certificate(api::DeleteFloatingCertificateRequest {}).await?;
    } else {
        service.delete_custom_certificate(api::DeleteCustomCertificateRequest {}).await?;
    }
    Ok(Value::Null)
}
