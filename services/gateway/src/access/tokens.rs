//! API tokens.

use quorate_formats::{
    access::AccessControl,
    credentials::tokens,
    users::{TokenChange, TokenLine, UserChange, owner},
};
use quorate_proto::access::v1::{
    self as api, CreateTokenRequest, CreateTokenResponse, DeleteTokenRequest, DeleteTokenResponse,
    ListTokensRequest, ListTokensResponse, UpdateTokenRequest, UpdateTokenResponse,
};

use super::{Actor, edit, input};
use crate::{
    auth::{codes, now},
    error::Error,
};

/// Maximum number of tokens per user. Creating one requires no privilege.
const TOKENS_MAX: usize = 100;

pub(super) fn wire(token: &TokenLine) -> api::Token {
    api::Token {
        id: token.id.clone(),
        name: token.id[owner(&token.id).len() + 1..].to_owned(),
        expires: input::time(token.expires),
        separate_privileges: token.separates_privileges,
        comment: token.comment.clone(),
    }
}

/// The ID of an existing token.
pub(super) fn existing(access: &AccessControl, user: &str, name: &str) -> Result<String, Error> {
    let id = Some(format!("{user}!{name}")).filter(|id| access.tokens.contains_key(id));
    id.ok_or_else(|| Error::ApiTokenUnknown { user: user.to_owned(), name: name.to_owned() })
}

fn change(settings: Option<api::TokenSettings>) -> Result<TokenChange, Error> {
    let api::TokenSettings { expires, separate_privileges, comment } = settings.unwrap_or_default();
    input::text("comment", comment.as_deref(), input::TEXT_MAX)?;
    Ok(TokenChange { expires: input::expiry(expires)?, separates_privileges: separate_privileges, comment })
}

pub(super) async fn list(actor: &Actor, request: ListTokensRequest) -> Result<ListTokensResponse, Error> {
    let accounts = actor.accounts().await?;
    let access = &accounts.access;
    let user = actor.visible(access, &request.user)?;
    let only = if request.name.is_empty() { String::new() } else { existing(access, &user, &request.name)? };
    let ids = access.tokens_of(&user).into_iter().map(|token| &token.id);
    let (ids, next_page_token) = input::page(ids, &only, (request.page_size, &request.page_token))?;
    Ok(ListTokensResponse {
        tokens: ids.into_iter().map(|id| wire(&access.tokens[id])).collect(),
        next_page_token,
    })
}

pub(super) async fn create(actor: &Actor, request: CreateTokenRequest) -> Result<CreateTokenResponse, Error> {
    input::name("name", &request.name)?;
    let (change, secret, mut id) = (change(request.settings)?, codes::uuid(), String::new());
    // An update may still set a past time, which revokes the token.
    if change.expires.is_some_and(|time| (1..=now()).contains(&time)) {
        let message = "the token would already have expired; choose a later time, or 0 for never";
        return Err(Error::invalid_field("expires", message));
    }
    let accounts = edit(actor, &mut |edit| {
        let user = actor.controlled(&edit.access, &request.user)?;
        id = format!("{user}!{}", request.name);
        input::unused("token", &edit.access.tokens, &id)?;
        if edit.access.tokens_of(&user).len() >= TOKENS_MAX {
            let message = format!("'{user}' already has {TOKENS_MAX} tokens; delete one");
            return Err(Error::invalid_field("user", message));
        }
        // root@pam may have no line yet, and a token of this name may have been removed by hand.
        edit.config.put_user(&user, &UserChange::default());
        edit.config.remove_token(&id);
        edit.config.put_token(&id, &change);
        edit.secrets = tokens::with_secret(&edit.secrets, &id, &secret).into();
        Ok(format!("API token {id} was added"))
    })
    .await?;
    Ok(CreateTokenResponse { token: accounts.access.tokens.get(&id).map(wire), secret })
}

pub(super) async fn update(actor: &Actor, request: UpdateTokenRequest) -> Result<UpdateTokenResponse, Error> {
    let (change, mut id) = (change(request.settings)?, String::new());
    let accounts = edit(actor, &mut |edit| {
        id = existing(&edit.access, &actor.controlled(&edit.access, &request.user)?, &request.name)?;
        edit.config.put_token(&id, &change);
        Ok(format!("API token {id} was updated"))
    })
    .await?;
    Ok(UpdateTokenResponse { token: accounts.access.tokens.get(&id).map(wire) })
}

pub(super) async fn delete(actor: &Actor, request: DeleteTokenRequest) -> Result<DeleteTokenResponse, Error> {
    edit(actor, &mut |edit| {
        let user = actor
            .managed(&edit.access, &request.user)
            .or_else(|_| actor.controlled(&edit.access, &request.user))?;
        let id = existing(&edit.access, &user, &request.name)?;
        edit.config.remove_token(&id);
        edit.secrets = tokens::without(&edit.secrets, |found| found == id).into();
        Ok(format!("API token {id} was removed"))
    })
    .await?;
    Ok(DeleteTokenResponse {})
}
