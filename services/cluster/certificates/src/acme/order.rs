//! Orders and revokes a certificate. Source: RFC 8555, sections 7.4 to 7.6.

use std::{collections::HashMap, time::Duration};

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
};
use instant_acme::{
    AuthorizationState, AuthorizationStatus, ChallengeType, Error as AcmeError, Identifier, NewOrder, Order,
    OrderStatus, RetryPolicy, RevocationRequest,
};
use quorate_formats::acme::{Domain, OrderConfig, Plugin};
use quorate_proto::cluster::v1::CertificateUpload;
use quorate_task::{log, warn};
use quorate_types::Reason;
use tonic::Code;

use super::{
    account::AccountFile, error::of_server, failed, hook::TxtRecord, plan::Plan, record::SlotState, responder,
};
use crate::custom::Author;

/// Polling for the validation, and then for the certificate.
const POLLING: RetryPolicy = RetryPolicy::new().backoff(1.5).timeout(Duration::from_secs(300));

/// Orders a certificate as the current task, and installs it unless the slot has changed meanwhile.
pub(super) async fn run(
    node: &NodeAccess,
    state: &SlotState,
    config: &OrderConfig,
    author: Author,
) -> Result<()> {
    let plan = Plan::new(node, config).await?;
    let mut records = Vec::new();
    let result = match cancellable(node, Box::pin(obtain(node, &plan, &mut records))).await {
        Ok(upload) => state.install(node, &upload, &config.account, author).await,
        Err(error) => Err(error),
    };
    for record in records {
        if let Err(error) = record.apply(node, "remove").await {
            warn(error.message());
        }
    }
    result.inspect(|()| log("the certificate is installed, and will be renewed automatically"))
}

/// Drops `work` when the current task is cancelled or the daemon stops.
pub(super) async fn cancellable<T>(node: &NodeAccess, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        result = work => result,
        () = quorate_task::cancellation().cancelled_owned() => Err(quorate_task::cancelled().into()),
        () = node.shutdown.cancelled() => Err(Error::new(Code::Unavailable, Reason::Stopping, "clusterd is stopping")),
    }
}

/// Obtains a certificate from the server, and lists in `records` every TXT record that may exist afterwards.
async fn obtain<'a>(
    node: &NodeAccess,
    plan: &'a Plan,
    records: &mut Vec<TxtRecord<'a>>,
) -> Result<CertificateUpload> {
    let names: Vec<String> = plan.domains.iter().map(|(domain, _)| domain.name.clone()).collect();
    log(format!("ordering a certificate for {}", names.join(", ")));
    let identifiers: Vec<_> = names.into_iter().map(Identifier::Dns).collect();
    let mut order =
        plan.account.connect(node).await?.new_order(&NewOrder::new(&identifiers)).await.map_err(of_server)?;
    let tokens = prepare(node, plan, &mut order, records).await?;
    let listener = (!tokens.is_empty()).then(|| responder::listen(node)).transpose()?;
    tokio::select! {
        result = validate(plan, &mut order) => result?,
        never = responder::serve(listener, tokens) => match never {},
    }
    let key = order.finalize().await.map_err(of_server)?;
    Ok(CertificateUpload {
        certificates: order.poll_certificate(&POLLING).await.map_err(of_server)?,
        key,
        force: true,
    })
}

/// The settings for an authorization. No name from the server reaches a hook.
fn settings<'a>(
    plan: &'a Plan,
    state: &AuthorizationState,
) -> Result<(&'a Domain, &'a Plugin, ChallengeType)> {
    let name = state.identifier().to_string();
    let found = plan.domains.iter().find(|(domain, _)| domain.name.eq_ignore_ascii_case(&name));
    let (domain, plugin) =
        found.ok_or_else(|| failed("the ACME server returned a name that was not ordered"))?;
    Ok((domain, plugin, if plugin.api.is_some() { ChallengeType::Dns01 } else { ChallengeType::Http01 }))
}

/// Publishes the TXT records, and returns the key authorizations for HTTP by token.
async fn prepare<'a>(
    node: &NodeAccess,
    plan: &'a Plan,
    order: &mut Order,
    records: &mut Vec<TxtRecord<'a>>,
) -> Result<HashMap<String, String>> {
    let (mut tokens, mut delay, mut authorizations) =
        (HashMap::new(), Duration::ZERO, order.authorizations());
    while let Some(mut authorization) = authorizations.next().await.transpose().map_err(of_server)? {
        let (Domain { name, plugin: id, alias }, plugin, kind) = settings(plan, &authorization)?;
        if authorization.status == AuthorizationStatus::Valid {
            log(format!("{name} is already validated"));
            continue;
        }
        let challenge = authorization.challenge(kind).ok_or_else(|| {
            failed(format!(
                "the ACME server does not offer the challenge of plugin '{id}' for {name}; use another plugin"
            ))
        })?;
        log(format!("validating {name} with plugin '{id}'"));
        let Some(api) = &plugin.api else {
            tokens.insert(challenge.token.clone(), challenge.key_authorization().as_str().to_owned());
            continue;
        };
        let name = format!("_acme-challenge.{}", alias.as_ref().unwrap_or(name));
        let record =
            TxtRecord { api, data: &plugin.data, name, value: challenge.key_authorization().dns_value() };
        records.push(record.clone());
        record.apply(node, "add").await?;
        delay = delay.max(plugin.delay);
    }
    if !delay.is_zero() {
        log(format!("waiting {} s for the TXT records to propagate", delay.as_secs()));
        tokio::time::sleep(delay).await;
    }
    Ok(tokens)
}

async fn validate(plan: &Plan, order: &mut Order) -> Result<()> {
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose().map_err(of_server)? {
        let (_, _, kind) = settings(plan, &authorization)?;
        if authorization.status == AuthorizationStatus::Pending
            && let Some(mut challenge) = authorization.challenge(kind)
        {
            challenge.set_ready().await.map_err(of_server)?;
        }
    }
    let general = match order.poll_ready(&POLLING).await {
        Ok(OrderStatus::Ready) => return Ok(()),
        Ok(_) => failed("the ACME server rejected the order without a cause"),
        Err(error) => of_server(error),
    };
    // The failed challenge has the specific cause.
    let mut authorizations = order.authorizations();
    while let Some(mut authorization) = authorizations.next().await.transpose().map_err(of_server)? {
        let state = authorization.refresh().await.map_err(of_server)?;
        if let Some(problem) = state.challenges.iter().find_map(|challenge| challenge.error.clone()) {
            let (domain, _, kind) = settings(plan, state)?;
            let remedy = match kind {
                ChallengeType::Http01 => {
                    "check that the name resolves to this node, and that no firewall blocks TCP port 80"
                }
                _ => "check the hook, or increase the plugin's validation-delay",
            };
            return Err(of_server(AcmeError::Api(problem))
                .context(format!("cannot validate {}", domain.name))
                .outcome(remedy));
        }
    }
    Err(general)
}

/// Revokes a certificate with the account that ordered it, and deletes it.
pub(super) async fn revoke(node: &NodeAccess, state: &SlotState) -> Result<()> {
    let chain = quorate_pki::ca::certificates(&state.require_ordered(node)?.pem)?;
    let account = AccountFile::usable(node, &state.record.account).await?.connect(node).await?;
    match account.revoke(&RevocationRequest { certificate: &chain[0], reason: None }).await {
        Err(AcmeError::Api(it))
            if it.r#type.as_ref().is_some_and(|kind| kind.ends_with(":alreadyRevoked")) => {}
        result => result.map_err(of_server)?,
    }
    log("the certificate is revoked");
    state.remove(node).await
}
