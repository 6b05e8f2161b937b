//! ConsoleTicketService. A ticket is `PASSWORD:PVEVNC:HEXTIME::MAC`, and its MAC also covers the user, the guest and the console.

use std::sync::Arc;

use quorate_formats::users::ROOT;
use quorate_proto::{
    access::v1::{self as api, console_ticket_service_server::ConsoleTicketService},
    guest::v1::Console,
};
use rand::distr::{Alphanumeric, SampleString as _};
use tonic::{Request, Response, Status};

use super::{
    Caller,
    login::Logins,
    now,
    ticket::{Key, Purpose},
};
use crate::error::Error;

/// Seconds for which a ticket is valid. The same span before its time allows for the clocks of other nodes.
const LIFETIME: u64 = 40;
/// VNC authentication uses eight characters.
const PASSWORD_LENGTH: usize = 8;

/// The implementation of ConsoleTicketService.
pub struct ConsoleTickets(pub Arc<Logins>);

/// The scope of a ticket.
#[derive(Debug)]
struct Scope {
    user: String,
    vmid: u32,
    console: Console,
}

impl Scope {
    fn of<T>(request: &Request<T>, vmid: u32, console: Console) -> Result<Self, Error> {
        if console == Console::Unspecified {
            return Err(Error::invalid_field("console", "a console is required"));
        }
        let user = match request.extensions().get::<Caller>().ok_or(Error::SessionRequired)? {
            Caller::Local { .. } => ROOT.to_owned(),
            caller => caller.name(None),
        };
        Ok(Self { user, vmid, console })
    }

    fn signed_text(&self, head: &str) -> String {
        format!("{}\n{}\n{}\n{head}", self.vmid, self.console as i32, self.user)
    }

    fn sign(&self, key: &Key, password: &str, now: u64) -> String {
        let head = format!("{password}:PVEVNC:{now:08X}");
        format!("{head}::{}", key.sign(Purpose::Console, &self.signed_text(&head)))
    }

    /// The password of a valid ticket.
    fn verify<'a>(&self, key: &Key, ticket: &'a str, now: u64) -> Option<&'a str> {
        let (head, mac) = ticket.split_once("::")?;
        let (password, time) = head.split_once(":PVEVNC:")?;
        let is_recent = u64::from_str_radix(time, 16).ok()?.abs_diff(now) <= LIFETIME;
        (is_recent && key.is_signature(Purpose::Console, &self.signed_text(head), mac)).then_some(password)
    }
}

#[tonic::async_trait]
impl ConsoleTicketService for ConsoleTickets {
    async fn create_console_ticket(
        &self,
        request: Request<api::CreateConsoleTicketRequest>,
    ) -> Result<Response<api::CreateConsoleTicketResponse>, Status> {
        let scope = Scope::of(&request, request.get_ref().vmid, request.get_ref().console())?;
        let password = Alphanumeric.sample_string(&mut rand::rng(), PASSWORD_LENGTH);
        let ticket = scope.sign(&self.0.sessions.key().await?, &password, now());
        Ok(Response::new(api::CreateConsoleTicketResponse { ticket, password, user: scope.user }))
    }

    async fn verify_console_ticket(
        &self,
        request: Request<api::VerifyConsoleTicketRequest>,
    ) -> Result<Response<api::VerifyConsoleTicketResponse>, Status> {
        let scope = Scope::of(&request, request.get_ref().vmid, request.get_ref().console())?;
        let key = self.0.sessions.key().await?;
        let password = scope.verify(&key, &request.get_ref().ticket, now());
        let password = password.ok_or(Error::ConsoleTicketInvalid)?.to_owned();
        Ok(Response::new(api::VerifyConsoleTicketResponse { password, user: scope.user }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ticket_is_bound_to_its_user_guest_console_time_and_key() {
        let scope = |user: &str, vmid, console| Scope { user: user.to_owned(), vmid, console };
        let (key, own) = (Key::random(), scope("alice@pve", 100, Console::Display));
        let ticket = own.sign(&key, "password", 1000);

        assert_eq!(own.verify(&key, &ticket, 1040), Some("password"));
        assert_eq!(own.verify(&key, &ticket, 1041), None);
        assert_eq!(own.verify(&Key::random(), &ticket, 1000), None);
        for other in [
            scope("alice@pve!ci", 100, Console::Display),
            scope("alice@pve", 101, Console::Display),
            scope("alice@pve", 100, Console::Serial0),
        ] {
            assert_eq!(other.verify(&key, &ticket, 1000), None, "{other:?}");
        }
        for index in 0..ticket.len() {
            let mut changed = ticket.clone();
            changed.remove(index);
            assert_eq!(own.verify(&key, &changed, 1000), None, "{changed}");
        }
    }
}
