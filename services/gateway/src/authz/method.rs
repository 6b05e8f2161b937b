//! The requirement of one method, and the constructors that the table uses.

use std::sync::Arc;

use bytes::Bytes;
use prost::{DecodeError, Message};
use quorate_formats::access::Privilege;

use super::{
    Requirements, Rule, files,
    filters::Viewer,
    requirements::{guest_path, node_path, storage_path},
};
use crate::{auth::Caller, error::Error};

type Check = Arc<dyn Fn(Bytes, &mut Requirements) -> Result<(), DecodeError> + Send + Sync>;
type Filter = Arc<dyn Fn(Bytes, &Viewer) -> Result<Option<Vec<u8>>, DecodeError> + Send + Sync>;

/// The authorization policy of a method.
#[derive(Clone)]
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

fn names(privileges: &[Privilege]) -> Vec<String> {
    privileges.iter().map(|privilege| format!("`{privilege}`")).collect()
}

fn text(privileges: &[Privilege], object: &str) -> String {
    format!("{} on {object}", names(privileges).join(" or "))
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
    let check: Check = Arc::new(move |_, required| {
        required.on("/", privileges);
        Ok(())
    });
    Method { check: Some(check), ..open(rule, &text(privileges, "`/`")) }
}

/// A method that needs all of `privileges` on `/`. A rejection names the first one that is missing.
pub(super) fn cluster_all(rule: Rule, privileges: &'static [Privilege]) -> Method {
    by_request(rule, &format!("{} on `/`", names(privileges).join(" and ")), move |(): (), required| {
        privileges.iter().for_each(|privilege| required.on("/", std::slice::from_ref(privilege)));
    })
}

/// A method that needs one of `privileges` on a fixed ACL path.
pub(super) fn on_path(rule: Rule, path: &'static str, privileges: &'static [Privilege]) -> Method {
    let requirement = text(privileges, &format!("`{path}`"));
    by_request(rule, &requirement, move |(): (), required| required.on(path, privileges))
}

/// A method that needs one of `privileges` on the node that serves it.
pub(super) fn node(rule: Rule, privileges: &'static [Privilege]) -> Method {
    let check: Check = Arc::new(move |_, required| {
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

/// A method that reads the path of the config store that its request names.
pub(super) fn read_file<M: Message + Default + 'static>(path: fn(M) -> String) -> Method {
    let requirement = "[read access](security.md#files) to the path";
    by_request(Rule::Read, requirement, move |request, required| files::read(&path(request), required))
}

/// A method that changes the path of the config store that its request names, without adding content.
pub(super) fn write_file<M: Message + Default + 'static>(requirement: &str, path: fn(M) -> String) -> Method {
    by_request(Rule::Manage, requirement, move |request, required| files::write(&path(request), required))
}

/// A method whose requirements depend on its request, or on the first message of its request stream.
pub(super) fn by_request<M: Message + Default + 'static>(
    rule: Rule,
    requirement: &str,
    add: impl Fn(M, &mut Requirements) + Send + Sync + 'static,
) -> Method {
    let check: Check =
        Arc::new(move |bytes, required| M::decode(bytes).map(|request| add(request, required)));
    Method { reads_request: true, check: Some(check), ..open(rule, requirement) }
}

/// A list or watch that is open to every user, and filtered; see [`Method::with_filter`].
pub(super) fn list<M: Message + Default + 'static>(shown: &str, hide: fn(&mut M, &Viewer)) -> Method {
    only(Rule::Read).with_filter(shown, hide)
}

/// Like [`list`], for a watch that must not send a message with nothing left in it: `keep` returns false to drop it.
pub(super) fn watch<M: Message + Default + 'static>(
    shown: &str,
    keep: fn(&mut M, &Viewer) -> bool,
) -> Method {
    only(Rule::Read).with_dropping_filter(shown, keep)
}

impl Method {
    /// Also admits a web session that supplies the root password, whatever the rule. It still needs the method's privileges.
    pub(super) fn or_root_password(self) -> Self {
        Self { takes_root_password: true, ..self }
    }

    /// Filters each response message: `hide` removes what the caller may not see.
    pub(super) fn with_filter<M: Message + Default + 'static>(
        self,
        shown: &str,
        hide: fn(&mut M, &Viewer),
    ) -> Self {
        self.with_dropping_filter(shown, move |message: &mut M, viewer: &Viewer| {
            hide(message, viewer);
            true
        })
    }

    fn with_dropping_filter<M: Message + Default + 'static>(
        mut self,
        shown: &str,
        keep: impl Fn(&mut M, &Viewer) -> bool + Send + Sync + 'static,
    ) -> Self {
        let separator = if self.requirement.is_empty() { "" } else { "; " };
        self.requirement = format!("{}{separator}shows {shown}", self.requirement);
        self.filter = Some(Arc::new(move |bytes, viewer| {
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
