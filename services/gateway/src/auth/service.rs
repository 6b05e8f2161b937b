//! The gRPC handlers of AccessService: logins, sessions and users.

use std::{net::IpAddr, sync::Arc};

use quorate_formats::access::{Permissions, Privilege};
use quorate_proto::gateway::v1::{
    CreateLoginLinkRequest, CreateLoginLinkResponse, DeleteUserRequest, DeleteUserResponse,
    EndSessionsRequest, EndSessionsResponse, GetSessionRequest, GetSessionResponse, ListUsersRequest,
    ListUsersResponse, LogInRequest, LogInResponse, LogOutRequest, LogOutResponse, RequestJoinTokenRequest,
    RequestJoinTokenResponse, SetUserRequest, SetUserResponse, access_service_server::AccessService,
};
use tonic::{
    Request, Response, Status,
    transport::server::{TcpConnectInfo, TlsConnectInfo},
};

use super::{Caller, elevation::SECOND_FACTOR_HEADER, login::Logins, ticket::Ticket};
use crate::{
    access::{Actor, simple},
    error::Error,
    web::origin,
};

/// The implementation of AccessService.
#[derive(Clone)]
pub struct Access(pub Arc<Logins>);

/// The address of a TLS client.
pub(crate) fn peer<T>(request: &Request<T>) -> Option<IpAddr> {
    address_in(request.extensions())
}

/// [`peer`], from the extensions of a call.
pub(crate) fn address_in(extensions: &http::Extensions) -> Option<IpAddr> {
    let tls = extensions.get::<TlsConnectInfo<TcpConnectInfo>>()?;
    tls.get_ref().remote_addr().map(|address| address.ip())
}

fn session_of<T>(request: &Request<T>) -> Result<(Ticket, Permissions), Error> {
    match request.extensions().get::<Caller>() {
        Some(Caller::User { permissions, session: Some(ticket), .. }) => {
            Ok((ticket.clone(), permissions.clone()))
        }
        _ => Err(Error::SessionRequired),
    }
}

/// The user whose web session requests a join token; `None` for a joining node. Any other browser or login is rejected before its
/// password is checked.
fn inviting_user<T>(request: &Request<T>) -> Result<Option<String>, Error> {
    let has = |header: &str| request.metadata().contains_key(header);
    let caller = match request.extensions().get::<Caller>() {
        // Without that header, a session comes from the cookie of a same-origin call.
        Some(Caller::User { name, permissions, session: Some(_), .. })
            if !has("authorization") && permissions.has("/", Privilege::SysModify) =>
        {
            return Ok(Some(name.clone()));
        }
        Some(user @ Caller::User { .. }) => user.describe(),
        _ if has("origin") || has("sec-fetch-site") => "a browser without a session".to_owned(),
        _ => return Ok(None),
    };
    let needed = "a joining node, or a web session with Sys.Modify on /";
    Err(Error::PermissionDenied { method: "RequestJoinToken".to_owned(), needed, caller })
}

fn with_cookie<T>(response: T, ticket: &str, seconds: u64) -> Result<Response<T>, Status> {
    let mut response = Response::new(response);
    let cookie = origin::set_cookie(ticket, seconds).parse();
    let cookie =
        cookie.map_err(|_| Error::Internal("the session ticket is not a valid header value".into()))?;
    response.metadata_mut().insert("set-cookie", cookie);
    Ok(response)
}

#[tonic::async_trait]
impl AccessService for Access {
    async fn log_in(&self, request: Request<LogInRequest>) -> Result<Response<LogInResponse>, Status> {
        let from = peer(&request);
        let (headers, _, message) = request.into_parts();
        let second_factor = headers.get(SECOND_FACTOR_HEADER).and_then(|value| value.to_str().ok());
        let issued = self.0.log_in(message.proof, second_factor.unwrap_or_default(), from).await?;
        with_cookie(LogInResponse { session: Some(issued.session) }, &issued.cookie, issued.max_age)
    }

    async fn request_join_token(
        &self,
        request: Request<RequestJoinTokenRequest>,
    ) -> Result<Response<RequestJoinTokenResponse>, Status> {
        let (from, user) = (peer(&request), inviting_user(&request)?);
        Ok(Response::new(self.0.join_token(request.into_inner(), from, user.as_deref()).await?))
    }

    async fn get_session(
        &self,
        request: Request<GetSessionRequest>,
    ) -> Result<Response<GetSessionResponse>, Status> {
        let (ticket, permissions) = session_of(&request)?;
        let issued = self.0.renew(&ticket, &permissions).await?;
        with_cookie(GetSessionResponse { session: Some(issued.session) }, &issued.cookie, issued.max_age)
    }

    async fn log_out(&self, request: Request<LogOutRequest>) -> Result<Response<LogOutResponse>, Status> {
        let (ticket, _) = session_of(&request)?;
        let everywhere = self.0.log_out(&ticket).await;
        with_cookie(LogOutResponse { only_here: !everywhere }, "", 0)
    }

    async fn create_login_link(
        &self,
        request: Request<CreateLoginLinkRequest>,
    ) -> Result<Response<CreateLoginLinkResponse>, Status> {
        Ok(Response::new(self.0.create_link(request.get_ref()).await?))
    }

    async fn end_sessions(
        &self,
        request: Request<EndSessionsRequest>,
    ) -> Result<Response<EndSessionsResponse>, Status> {
        simple::end_sessions(&Actor::of(&self.0, &request, "EndSessions")?, &request.get_ref().user).await?;
        Ok(Response::new(EndSessionsResponse {}))
    }

    async fn list_users(
        &self,
        request: Request<ListUsersRequest>,
    ) -> Result<Response<ListUsersResponse>, Status> {
        let users = simple::list(&Actor::of(&self.0, &request, "ListUsers")?).await?;
        Ok(Response::new(ListUsersResponse { users }))
    }

    async fn set_user(&self, request: Request<SetUserRequest>) -> Result<Response<SetUserResponse>, Status> {
        let actor = Actor::of(&self.0, &request, "SetUser")?;
        let user = simple::set(&actor, request.into_inner()).await?;
        Ok(Response::new(SetUserResponse { user: Some(user) }))
    }

    async fn delete_user(
        &self,
        request: Request<DeleteUserRequest>,
    ) -> Result<Response<DeleteUserResponse>, Status> {
        simple::delete(&Actor::of(&self.0, &request, "DeleteUser")?, &request.get_ref().name).await?;
        Ok(Response::new(DeleteUserResponse {}))
    }
}
