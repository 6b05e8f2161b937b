//! TicketService: logins of API clients, which hold their ticket themselves.

use std::{net::IpAddr, sync::Arc};

use quorate_formats::access::Permissions;
use quorate_proto::access::v1::{
    CreateTicketRequest, CreateTicketResponse, ListRealmsRequest, ListRealmsResponse, Realm,
    ticket_service_server::TicketService,
};
use tonic::{Request, Response, Status};

use super::{
    Role,
    accounts::Accounts,
    login::{Logins, timestamp},
    now,
    service::peer,
    standing,
    ticket::{CHALLENGE, Purpose, Ticket},
};
use crate::{error::Error, realms::Standing};

/// A ticket that is not signed yet, with its user's permissions.
type Grant = (Ticket, Permissions, Purpose);

impl Logins {
    /// The ticket with which a user can only send its second factor.
    pub(super) async fn challenge(&self, user: &str) -> Result<Grant, Error> {
        let ticket = self.sessions.create(user, Role::Administrator).await?;
        let ticket = Ticket { expires: now() + CHALLENGE.as_secs(), ..ticket };
        Ok((ticket, Permissions::none(), Purpose::Challenge))
    }

    pub(super) async fn sign(
        &self,
        (ticket, permissions, purpose): Grant,
    ) -> Result<CreateTicketResponse, Error> {
        let key = self.sessions.key().await?;
        Ok(CreateTicketResponse {
            ticket: ticket.sign(&key, purpose),
            csrf_token: key.csrf_token(&ticket.user, now()),
            expires: Some(timestamp(ticket.expires)),
            needs_second_factor: purpose == Purpose::Challenge,
            cluster: self.members.conf().await.map(|conf| conf.totem.cluster_name).unwrap_or_default(),
            privileges: permissions.anywhere().names(),
            user: ticket.user,
        })
    }
}

/// The implementation of TicketService.
#[derive(Clone)]
pub struct Tickets(pub Arc<Logins>);

impl Tickets {
    /// A valid ticket of the named user.
    async fn verify(
        &self,
        name: &str,
        text: &str,
        purpose: Purpose,
    ) -> Result<Option<(Ticket, Permissions)>, Error> {
        let user = self.0.sessions.accounts().await?.login_name(name).unwrap_or_default();
        Ok(self.0.sessions.verify(text, purpose).await?.filter(|(ticket, _)| ticket.user == user))
    }

    async fn log_in(&self, request: CreateTicketRequest, from: Option<IpAddr>) -> Result<Grant, Error> {
        let logins = &self.0;
        let (user, permissions) = if !request.challenge.is_empty() {
            let challenge = self.verify(&request.user, &request.challenge, Purpose::Challenge).await?;
            let (Ticket { user, .. }, permissions) = challenge.ok_or(Error::LoginFailed)?;
            let response =
                if request.second_factor.is_empty() { &request.password } else { &request.second_factor };
            logins.by_second_factor(&user, response, from).await?;
            (user, permissions)
        } else if let Some((ticket, permissions)) =
            self.verify(&request.user, &request.password, Purpose::Api).await?
        {
            logins.verdicts.forget(&ticket.user);
            let standing = logins.standing(&ticket.user, from).await?;
            standing::check(standing, &ticket.user)?;
            // Clients renew a ticket for as long as they run, so its maximum lifetime counts from the account's last verification.
            let began = if standing == Standing::Active { now() } else { ticket.began };
            return Ok((Ticket { began, ..ticket }.renewed(now()), permissions, Purpose::Api));
        } else {
            let (user, permissions) =
                logins.by_password(&request.user, request.password, from, Accounts::admit).await?;
            if logins.needs_second_factor(&user).await? {
                if request.second_factor.is_empty() {
                    return logins.challenge(&user).await;
                }
                logins.by_second_factor(&user, &request.second_factor, from).await?;
            }
            (user, permissions)
        };
        Ok((logins.begin(&user, Role::Administrator, from).await?, permissions, Purpose::Api))
    }
}

#[tonic::async_trait]
impl TicketService for Tickets {
    async fn create_ticket(
        &self,
        request: Request<CreateTicketRequest>,
    ) -> Result<Response<CreateTicketResponse>, Status> {
        let from = peer(&request);
        Ok(Response::new(self.0.sign(self.log_in(request.into_inner(), from).await?).await?))
    }

    async fn list_realms(
        &self,
        _: Request<ListRealmsRequest>,
    ) -> Result<Response<ListRealmsResponse>, Status> {
        let all = &self.0.sessions.accounts().await?.realms;
        let mut realms: Vec<Realm> = all.iter().map(|realm| all.wire(realm)).collect();
        realms.sort_by(|one, other| one.id.cmp(&other.id));
        Ok(Response::new(ListRealmsResponse { realms }))
    }
}
