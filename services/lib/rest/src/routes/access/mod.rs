//! `/access` and `/pools`: logins, accounts and permissions.

mod factors;
mod groups;
mod permissions;
mod pools;
mod realms;
mod ticket;
mod tokens;
mod users;

use prost_types::Timestamp;
use quorate_proto::access::v1::{
    permission_service_client::PermissionServiceClient, realm_service_client::RealmServiceClient,
    user_service_client::UserServiceClient,
};

use crate::{Channel, Context, Error, MESSAGE_MAX, Param, Result, Route};

pub(super) fn routes() -> Vec<Route> {
    let tables = [
        ticket::routes(),
        realms::routes(),
        users::routes(),
        tokens::routes(),
        factors::routes(),
        groups::routes(),
        permissions::routes(),
        pools::routes(),
    ];
    tables.into_iter().flatten().collect()
}

fn user_service(c: &Context) -> UserServiceClient<Channel> {
    UserServiceClient::new(c.local()).max_decoding_message_size(MESSAGE_MAX)
}

fn permission_service(c: &Context) -> PermissionServiceClient<Channel> {
    PermissionServiceClient::new(c.local()).max_decoding_message_size(MESSAGE_MAX)
}

fn realm_service(c: &Context) -> RealmServiceClient<Channel> {
    RealmServiceClient::new(c.local()).max_decoding_message_size(MESSAGE_MAX)
}

fn optional(c: &Context, name: &str) -> Option<String> {
    c.str(name).map(str::to_owned)
}

fn expire_param() -> Param {
    Param::integer("expire").min(0).describe("Expiry in Unix time; 0 means never.")
}

fn expiry(c: &Context) -> Option<Timestamp> {
    c.int("expire").map(|seconds| Timestamp { seconds, nanos: 0 })
}

/// Unix time; 0 for none.
fn seconds(time: Option<Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds)
}

/// The entry of a list that was requested by its ID.
fn only<T>(entries: Vec<T>) -> Result<T> {
    entries.into_iter().next().ok_or_else(|| Error::failed("the entry does not exist"))
}
