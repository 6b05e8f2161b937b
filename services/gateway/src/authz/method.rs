//! The requirement of one method, and the constructors that the table uses.

use bytes::Bytes;
use prost::{DecodeError, Message};
use quorate_formats::access::Privilege;

use super::{
    Needs, Rule,
    filters::Viewer,
    needs::{guest_path, node_path, storage_path},
};
use crate::{auth::Caller, error::Error};

type Check = Box<dyn Fn(Bytes, &mut Needs) -> Result<(), DecodeError> + Send + Sync>;
type Filter = Box<dyn Fn(Bytes, &Viewer) -> Result<Option<Vec<u8>>, DecodeError> + Send + Sync>;

/// What a method requires of its caller.
pub struct Method {
    /// The kind of credentials.
    pub rule: Rule,
    /// What a user or API token needs, in Markdown; empty if the rule admits none.
    pub requirement: String,
    /// Whether a web session may call it with the rights of root, for the host's root password (`auth/elevation.rs`).
    pub takes_root_password: bool,
    reads_request: bool,
    check: Option<Check>,
    filter: Option<Filter>,
}

/// Any request whose first field is a VMID.
#[derive(Clone, PartialEq, Message)]
struct ForGuest {
    #[prost(uint32, tag = "1")]
    vmid: u32,
}

/// Any request whose first field is a storage ID.
#[derive(Clone, PartialEq, Message)]
struct ForStorage {
    #[prost(string, tag = "1")]
    storage: String,
}

fn text(privileges: &[Privilege], object: &str) -> String {
    let names: Vec<String> = privileges.iter().map(|privilege| format!("`{privilege}`")).collect();
    format!("{} on {object}", names.join(" or "))
}

/// A method that is not for users and API tokens, or needs no credentials.
pub(super) fn only(rule: Rule) -> Method {
    open(rule, "")
}

/// A method for which the router requires no privilege.
pub(super) fn open(rule: Rule, requirement: &str) -> Method {
    Method {
        rule,
        requirement: requirement.to_owned(),
        takes_root_password: false,
        reads_request: false,
        check: None,
        filter: None,
    }
}

/// A method that needs one of `privileges` on `/`.
pub(super) fn cluster(rule: Rule, privileges: &'static [Privilege]) -> Method {
    let check: Check = Box::new(move |_, needs| {
        needs.on("/", privileges);
        Ok(())
    });
    Method { check: Some(check), ..open(rule, &text(privileges, "`/`")) }
}

/// A method that needs one of `privileges` on the node that serves it.
pub(super) fn node(rule: Rule, privileges: &'static [Privilege]) -> Method {
    let check: Check = Box::new(move |_, needs| {
        needs.on(node_path(&needs.node), privileges);
        Ok(())
    });
    Method { check: Some(check), ..open(rule, &text(privileges, "the node")) }
}

/// A method that needs one of `privileges` on the guest in the first field of its request.
pub(super) fn guest(rule: Rule, privileges: &'static [Privilege]) -> Method {
    by(rule, &text(privileges, "the guest"), move |request: ForGuest, needs| {
        needs.on(guest_path(request.vmid), privileges);
    })
}

/// A method that needs one of `privileges` on the storage in the first field of its request.
pub(super) fn storage(rule: Rule, privileges: &'static [Privilege]) -> Method {
    by(rule, &text(privileges, "the storage"), move |request: ForStorage, needs| {
        needs.on(storage_path(&request.storage), privileges);
    })
}

/// A method whose needs follow from its request, or from the first message of its request stream.
pub(super) fn by<M: Message + Default + 'static>(
    rule: Rule,
    requirement: &str,
    add: impl Fn(M, &mut Needs) + Send + Sync + 'static,
) -> Method {
    let check: Check = Box::new(move |bytes, needs| M::decode(bytes).map(|request| add(request, needs)));
    Method { reads_request: true, check: Some(check), ..open(rule, requirement) }
}

/// A list or watch that is open to every user, and filtered; see [`Method::showing`].
pub(super) fn list<M: Message + Default + 'static>(shown: &str, keep: fn(&mut M, &Viewer) -> bool) -> Method {
    only(Rule::Read).showing(shown, keep)
}

impl Method {
    /// Also admits a web session that gives the root password, whatever the rule. It still needs the method's privileges.
    pub(super) fn or_root_password(self) -> Self {
        Self { takes_root_password: true, ..self }
    }

    /// Filters each response message: `keep` removes what the caller may not see, and returns false to drop the message.
    pub(super) fn showing<M: Message + Default + 'static>(
        mut self,
        shown: &str,
        keep: fn(&mut M, &Viewer) -> bool,
    ) -> Self {
        let separator = if self.requirement.is_empty() { "" } else { "; " };
        self.requirement = format!("{}{separator}shows {shown}", self.requirement);
        self.filter = Some(Box::new(move |bytes, viewer| {
            let mut message = M::decode(bytes)?;
            Ok(keep(&mut message, viewer).then(|| message.encode_to_vec()))
        }));
        self
    }

    /// Whether [`Self::needs`] looks at the request.
    pub(crate) fn reads_request(&self) -> bool {
        self.reads_request
    }

    /// The needs of a call to `node` with this first message.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the message cannot be decoded.
    pub(crate) fn needs(&self, request: Bytes, node: &str, caller: &Caller) -> Result<Needs, Error> {
        let mut needs = Needs::new(node, caller);
        if let Some(check) = &self.check {
            check(request, &mut needs).map_err(|error| Error::UnreadableRequest(error.to_string()))?;
        }
        Ok(needs)
    }

    /// Whether responses have to pass [`Self::filter`].
    pub(crate) fn is_filtered(&self) -> bool {
        self.filter.is_some()
    }

    /// A response message as `caller` sees it; `None` if it sees nothing of it.
    ///
    /// # Errors
    /// INTERNAL if the message cannot be decoded.
    pub(crate) fn filter(&self, message: Bytes, caller: &Caller) -> Result<Option<Bytes>, Error> {
        let viewer = Viewer::of(caller);
        let Some(filter) = self.filter.as_ref().filter(|_| !viewer.sees_everything()) else {
            return Ok(Some(message));
        };
        let kept = filter(message, &viewer);
        let kept = kept.map_err(|error| Error::Internal(format!("cannot filter the response: {error}")))?;
        Ok(kept.map(Bytes::from))
    }
}
