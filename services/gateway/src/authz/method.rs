//! The requirement of one method, and the constructors that the table uses.

use bytes::Bytes;
use prost::{DecodeError, Message};
use quorate_formats::access::Privilege;

use super::{
    Requirements, Rule,
    filters::Viewer,
    requirements::{guest_path, node_path, storage_path},
};
use crate::{auth::Caller, error::Error};

type Check = Box<dyn Fn(Bytes, &mut Requirements) -> Result<(), DecodeError> + Send + Sync>;
type Filter = Box<dyn Fn(Bytes, &Viewer) -> Result<Option<Vec<u8>>, DecodeError> + Send + Sync>;

/// The authorization policy of a method.
pub struct Method {
    /// The kind of credentials.
    pub rule: Rule,
    /// The privileges that a user or API token requires, in Markdown; empty if the rule admits none.
    pub requirement: String,
    /// Whether a web session may call it as root by supplying the host's root password (`auth/elevation.rs`).
    pub takes_root_password: bool,
    reads_request: bool,
    check: Option<Check>,
    filter: Option<Filter>,
}

/// Any request whose first field is a VMID.
#[derive(Clone, PartialEq, Message)]
struct GuestRequest {
    #[prost(uint32, tag = "1")]
    vmid: u32,
}

/// Any request whose first field is a storage ID.
#[derive(Clone, PartialEq, Message)]
struct StorageRequest {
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
    let check: Check = Box::new(move |_, required| {
        required.on("/", privileges);
        Ok(())
    });
    Method { check: Some(check), ..open(rule, &text(privileges, "`/`")) }
}

/// A method that needs one of `privileges` on the node that serves it.
pub(super) fn node(rule: Rule, privileges: &'static [Privilege]) -> Method {
    let check: Check = Box::new(move |_, required| {
        required.on(node_path(&required.node), privileges);
        Ok(())
    });
    Method { check: Some(check), ..open(rule, &text(privileges, "the node")) }
}

/// A method that needs one of `privileges` on the guest in the first field of its request.
pub(super) fn guest(rule: Rule, privileges: &'static [Privilege]) -> Method {
    by_request(rule, &text(privileges, "the guest"), move |request: GuestRequest, required| {
        required.on(guest_path(request.vmid), privileges);
    })
}

/// A method that needs one of `privileges` on the storage in the first field of its request.
pub(super) fn storage(rule: Rule, privileges: &'static [Privilege]) -> Method {
    by_request(rule, &text(privileges, "the storage"), move |request: StorageRequest, required| {
        required.on(storage_path(&request.storage), privileges);
    })
}

/// A method whose requirements depend on its request, or on the first message of its request stream.
pub(super) fn by_request<M: Message + Default + 'static>(
    rule: Rule,
    requirement: &str,
    add: impl Fn(M, &mut Requirements) + Send + Sync + 'static,
) -> Method {
    let check: Check =
        Box::new(move |bytes, required| M::decode(bytes).map(|request| add(request, required)));
    Method { reads_request: true, check: Some(check), ..open(rule, requirement) }
}

/// A list or watch that is open to every user, and filtered; see [`Method::with_filter`].
pub(super) fn list<M: Message + Default + 'static>(shown: &str, keep: fn(&mut M, &Viewer) -> bool) -> Method {
    only(Rule::Read).with_filter(shown, keep)
}

impl Method {
    /// Also admits a web session that supplies the root password, whatever the rule. It still needs the method's privileges.
    pub(super) fn or_root_password(self) -> Self {
        Self { takes_root_password: true, ..self }
    }

    /// Filters each response message: `keep` removes what the caller may not see, and returns false to drop the message.
    pub(super) fn with_filter<M: Message + Default + 'static>(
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

    /// Whether [`Self::requirements`] inspects the request.
    pub(crate) fn reads_request(&self) -> bool {
        self.reads_request
    }

    /// The requirements of a call to `node` with this first message.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the message cannot be decoded.
    pub(crate) fn requirements(
        &self,
        request: Bytes,
        node: &str,
        caller: &Caller,
    ) -> Result<Requirements, Error> {
        let mut required = Requirements::new(node, caller);
        if let Some(check) = &self.check {
            check(request, &mut required).map_err(|error| Error::UnreadableRequest(error.to_string()))?;
        }
        Ok(required)
    }

    /// Whether responses have to pass [`Self::filter`].
    pub(crate) fn is_filtered(&self) -> bool {
        self.filter.is_some()
    }

    /// Filters a response message for `caller`; `None` if the whole message is hidden.
    ///
    /// # Errors
    /// INTERNAL if the message cannot be decoded.
    pub(crate) fn filter(&self, message: Bytes, caller: &Caller) -> Result<Option<Bytes>, Error> {
        let viewer = Viewer::of(caller);
        let Some(filter) = self.filter.as_ref().filter(|_| !viewer.is_unrestricted()) else {
            return Ok(Some(message));
        };
        let kept = filter(message, &viewer);
        let kept = kept.map_err(|error| Error::Internal(format!("cannot filter the response: {error}")))?;
        Ok(kept.map(Bytes::from))
    }
}
