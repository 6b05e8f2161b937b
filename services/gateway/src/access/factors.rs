//! Adding, listing and removing second factors.

use quorate_formats::{
    credentials::{
        factors::{Factor, UserFactors},
        totp::Totp,
    },
    users::UserChange,
};
use quorate_proto::access::v1::{
    self as api, AddTotpRequest, AddTotpResponse, CreateRecoveryKeysRequest, CreateRecoveryKeysResponse,
    DeleteFactorRequest, DeleteFactorResponse, ListFactorsRequest, ListFactorsResponse, UnlockFactorsRequest,
    UnlockFactorsResponse,
};

use super::{
    Actor,
    edit::{Edit, edit},
    input,
};
use crate::{
    auth::{codes, now},
    error::Error,
};

/// Maximum number of factors per user. Adding one requires no privilege.
const FACTORS_MAX: usize = 16;
/// Maximum length of a TOTP URI, in bytes.
const URI_MAX: usize = 512;
const RECOVERY_KEYS: usize = 10;

/// Writes a user's factors, and their marker in `user.cfg`.
fn store(edit: &mut Edit, user: &str, factors: UserFactors) -> Result<(), Error> {
    edit.config
        .put_user(user, &UserChange { has_keys: Some(!factors.list().is_empty()), ..UserChange::default() });
    edit.set_factors(user, factors)
}

pub(super) async fn list(actor: &Actor, request: ListFactorsRequest) -> Result<ListFactorsResponse, Error> {
    let accounts = actor.accounts().await?;
    let factors = accounts.factors.of(&actor.visible(&accounts.access, &request.user)?);
    let wire = |factor: Factor| api::Factor {
        id: factor.id,
        r#type: factor.kind.to_owned(),
        description: factor.description,
        created: input::time(factor.created),
        enabled: factor.enabled,
        keys_left: factor.keys_left as u32,
    };
    Ok(ListFactorsResponse {
        factors: factors.list().into_iter().map(wire).collect(),
        totp_locked: factors.is_totp_locked(),
        locked_until: factors.locked_until(now()).and_then(input::time),
    })
}

pub(super) async fn add_totp(actor: &Actor, request: AddTotpRequest) -> Result<AddTotpResponse, Error> {
    actor.confirm(&request.user, &request.current_password).await?;
    input::text("description", Some(&request.description), input::TEXT_MAX)?;
    input::text("uri", Some(&request.uri), URI_MAX)?;
    let totp = Totp::parse(&request.uri).map_err(|expected| Error::invalid_field("uri", expected))?;
    let wrong = || Error::invalid_field("code", "is not the current code of this secret; check the clocks");
    codes::step_of(&totp, &request.code, now()).ok_or_else(wrong)?;
    let id = codes::uuid();
    edit(actor, &mut |edit| {
        let user = actor.controlled(&edit.access, &request.user)?;
        let mut factors = edit.factors(&user)?;
        if factors.list().len() >= FACTORS_MAX {
            let message = format!("'{user}' already has {FACTORS_MAX} second factors; delete one");
            return Err(Error::invalid_field("user", message));
        }
        // As in Proxmox VE, the confirming code also works for one login.
        factors.add_totp(&id, &request.description, now(), request.uri.trim(), 0);
        store(edit, &user, factors)?;
        Ok(format!("a TOTP secret was added for {user}"))
    })
    .await?;
    Ok(AddTotpResponse { id })
}

pub(super) async fn create_recovery_keys(
    actor: &Actor,
    request: CreateRecoveryKeysRequest,
) -> Result<CreateRecoveryKeysResponse, Error> {
    actor.confirm(&request.user, &request.current_password).await?;
    let keys: Vec<String> = (0..RECOVERY_KEYS).map(|_| codes::recovery_key()).collect();
    let secret = format!("{:016x}", rand::random::<u64>());
    let hashes: Vec<String> = keys.iter().map(|key| codes::recovery_hash(&secret, key)).collect();
    edit(actor, &mut |edit| {
        let user = actor.controlled(&edit.access, &request.user)?;
        let mut factors = edit.factors(&user)?;
        factors.set_recovery(&secret, &hashes, now());
        store(edit, &user, factors)?;
        Ok(format!("recovery keys were created for {user}"))
    })
    .await?;
    Ok(CreateRecoveryKeysResponse { keys })
}

pub(super) async fn delete(
    actor: &Actor,
    request: DeleteFactorRequest,
) -> Result<DeleteFactorResponse, Error> {
    actor.confirm(&request.user, &request.current_password).await?;
    edit(actor, &mut |edit| {
        let user = actor.controlled(&edit.access, &request.user)?;
        let mut factors = edit.factors(&user)?;
        if request.id.is_empty() {
            store(edit, &user, UserFactors::default())?;
            return Ok(format!("all second factors of {user} were removed"));
        }
        if !factors.remove(&request.id) {
            return Err(Error::EntryUnknown { kind: "second factor", id: request.id.clone() });
        }
        store(edit, &user, factors)?;
        Ok(format!("a second factor of {user} was removed"))
    })
    .await?;
    Ok(DeleteFactorResponse {})
}

pub(super) async fn unlock(
    actor: &Actor,
    request: UnlockFactorsRequest,
) -> Result<UnlockFactorsResponse, Error> {
    let (mut user, mut was_locked) = (String::new(), false);
    edit(actor, &mut |edit| {
        user = actor.managed(&edit.access, &request.user)?;
        actor.controlled(&edit.access, &user)?;
        let mut factors = edit.factors(&user)?;
        was_locked = factors.is_totp_locked() || factors.locked_until(now()).is_some();
        factors.unlock();
        edit.set_factors(&user, factors)?;
        Ok(format!("the second factors of {user} were unlocked"))
    })
    .await?;
    actor.logins.failures.lock().await.remove(&user);
    Ok(UnlockFactorsResponse { was_locked })
}
