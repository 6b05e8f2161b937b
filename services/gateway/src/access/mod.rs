//! UserService, PermissionService and RealmService: the management of `user.cfg`, credentials and realms.
//!
//! The router only requires a login for these calls. The handlers check privileges themselves, because those depend on the
//! version of the file that they edit.
//!
//! | file | holds |
//! |---|---|
//! | `actor.rs` | the caller, and the users that it may view and manage |
//! | `edit.rs` | one transaction on the files, with the check against privilege escalation |
//! | `input.rs` | validation of names, text and times |
//! | `users.rs`, `tokens.rs`, `factors.rs`, `groups.rs` | UserService |
//! | `roles.rs`, `acl.rs`, `pools.rs` | PermissionService |
//! | `realms.rs`, `sync.rs`, `sync_jobs.rs` | RealmService |
//! | `provision.rs` | the users and groups that a realm's provider may change |
//! | `simple.rs` | the users of AccessService, who have one of two roles |

mod acl;
mod actor;
mod edit;
mod factors;
mod groups;
mod input;
mod pools;
pub(crate) mod provision;
mod realms;
mod roles;
pub(crate) mod simple;
mod sync;
pub(crate) mod sync_jobs;
mod tokens;
mod users;

use std::sync::Arc;

pub(crate) use actor::Actor;
use edit::edit;
pub(crate) use edit::edit_unlogged;
use quorate_proto::access::v1::{
    self as api,
    console_ticket_service_server::ConsoleTicketServiceServer,
    permission_service_server::{PermissionService, PermissionServiceServer},
    realm_service_server::{RealmService, RealmServiceServer},
    ticket_service_server::TicketServiceServer,
    user_service_server::{UserService, UserServiceServer},
};
use tonic::{Request, Response, Status, service::Routes};

use crate::auth::{api_login::Tickets, console_tickets::ConsoleTickets, login::Logins, openid_login};

/// Adds the services of `quorate.access.v1`.
#[must_use]
pub fn add_services(routes: Routes, logins: &Arc<Logins>) -> Routes {
    routes
        .add_service(TicketServiceServer::new(Tickets(logins.clone())))
        .add_service(ConsoleTicketServiceServer::new(ConsoleTickets(logins.clone())))
        .add_service(RealmServiceServer::new(Handlers(logins.clone())))
        .add_service(UserServiceServer::new(Handlers(logins.clone())))
        .add_service(PermissionServiceServer::new(Handlers(logins.clone())))
}

struct Handlers(Arc<Logins>);

macro_rules! serve {
    ($service:ident: $($method:ident($request:ident) -> $response:ident = $handler:path;)*) => {
        #[tonic::async_trait]
        impl $service for Handlers {
            $(async fn $method(&self, request: Request<api::$request>) -> Result<Response<api::$response>, Status> {
                let actor = Actor::of(&self.0, &request, stringify!($request).trim_end_matches("Request"))?;
                Ok(Response::new($handler(&actor, request.into_inner()).await?))
            })*
        }
    };
}

serve! {
    UserService:
    list_users(ListUsersRequest) -> ListUsersResponse = users::list;
    create_user(CreateUserRequest) -> CreateUserResponse = users::create;
    update_user(UpdateUserRequest) -> UpdateUserResponse = users::update;
    delete_user(DeleteUserRequest) -> DeleteUserResponse = users::delete;
    set_password(SetPasswordRequest) -> SetPasswordResponse = users::set_password;
    list_tokens(ListTokensRequest) -> ListTokensResponse = tokens::list;
    create_token(CreateTokenRequest) -> CreateTokenResponse = tokens::create;
    update_token(UpdateTokenRequest) -> UpdateTokenResponse = tokens::update;
    delete_token(DeleteTokenRequest) -> DeleteTokenResponse = tokens::delete;
    list_factors(ListFactorsRequest) -> ListFactorsResponse = factors::list;
    add_totp(AddTotpRequest) -> AddTotpResponse = factors::add_totp;
    create_recovery_keys(CreateRecoveryKeysRequest) -> CreateRecoveryKeysResponse = factors::create_recovery_keys;
    delete_factor(DeleteFactorRequest) -> DeleteFactorResponse = factors::delete;
    unlock_factors(UnlockFactorsRequest) -> UnlockFactorsResponse = factors::unlock;
    list_groups(ListGroupsRequest) -> ListGroupsResponse = groups::list;
    create_group(CreateGroupRequest) -> CreateGroupResponse = groups::create;
    update_group(UpdateGroupRequest) -> UpdateGroupResponse = groups::update;
    delete_group(DeleteGroupRequest) -> DeleteGroupResponse = groups::delete;
}

serve! {
    PermissionService:
    list_roles(ListRolesRequest) -> ListRolesResponse = roles::list;
    create_role(CreateRoleRequest) -> CreateRoleResponse = roles::create;
    update_role(UpdateRoleRequest) -> UpdateRoleResponse = roles::update;
    delete_role(DeleteRoleRequest) -> DeleteRoleResponse = roles::delete;
    list_acl(ListAclRequest) -> ListAclResponse = acl::list;
    update_acl(UpdateAclRequest) -> UpdateAclResponse = acl::update;
    get_permissions(GetPermissionsRequest) -> GetPermissionsResponse = acl::permissions;
    list_pools(ListPoolsRequest) -> ListPoolsResponse = pools::list;
    create_pool(CreatePoolRequest) -> CreatePoolResponse = pools::create;
    update_pool(UpdatePoolRequest) -> UpdatePoolResponse = pools::update;
    delete_pool(DeletePoolRequest) -> DeletePoolResponse = pools::delete;
}

serve! {
    RealmService:
    get_realm(GetRealmRequest) -> GetRealmResponse = realms::get;
    create_realm(CreateRealmRequest) -> CreateRealmResponse = realms::create;
    update_realm(UpdateRealmRequest) -> UpdateRealmResponse = realms::update;
    delete_realm(DeleteRealmRequest) -> DeleteRealmResponse = realms::delete;
    sync_realm(SyncRealmRequest) -> SyncRealmResponse = sync::run;
    list_realm_sync_jobs(ListRealmSyncJobsRequest) -> ListRealmSyncJobsResponse = sync_jobs::list;
    set_realm_sync_job(SetRealmSyncJobRequest) -> SetRealmSyncJobResponse = sync_jobs::set;
    delete_realm_sync_job(DeleteRealmSyncJobRequest) -> DeleteRealmSyncJobResponse = sync_jobs::delete;
    begin_open_id_login(BeginOpenIdLoginRequest) -> BeginOpenIdLoginResponse = openid_login::begin;
    finish_open_id_login(FinishOpenIdLoginRequest) -> FinishOpenIdLoginResponse = openid_login::finish;
}
