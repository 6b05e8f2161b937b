//! Conversions between `network_core` and the API.

use clusterd_base::error::{Error, Result};
use network_core::{Action, Edit, Interface, Problem};
use quorate_proto::cluster::v1::{self as api, network_edit};

use super::kernel::{Address, Link, Snapshot};

const EDITS_MAX: usize = 64;

/// Converts the edits of a request. A deletion becomes the action `delete`.
pub(super) fn edits(edits: &[api::NetworkEdit], delete: Action) -> Result<Vec<Edit>> {
    if !(1..=EDITS_MAX).contains(&edits.len()) {
        return Err(Error::invalid_field("edits", format!("expected 1 to {EDITS_MAX} edits")));
    }
    let convert = |edit: &api::NetworkEdit| {
        let action = match edit.action() {
            network_edit::Action::Unspecified => {
                return Err(Error::invalid_field("action", "missing or unknown"));
            }
            network_edit::Action::Create => Action::Create,
            network_edit::Action::Update => Action::Update,
            network_edit::Action::Delete => delete,
            network_edit::Action::Convert => Action::Convert,
            network_edit::Action::Ensure => Action::Ensure,
        };
        let settings = edit.settings.clone().into_iter().collect();
        Ok(Edit { action, name: edit.name.clone(), kind: edit.r#type.clone(), settings })
    };
    edits.iter().map(convert).collect()
}

pub(super) fn interface(interface: Interface, kernel: &Snapshot) -> api::HostInterface {
    let link = kernel.links.get(&interface.name);
    api::HostInterface {
        name: interface.name,
        r#type: interface.kind.as_str().to_owned(),
        settings: interface.settings.into_iter().collect(),
        other_options: interface.other_options,
        file: interface.file,
        line: interface.line,
        read_only_reason: interface.read_only_reason.unwrap_or_default(),
        pending: interface.pending.map(|change| change.as_str().to_owned()).unwrap_or_default(),
        exists: link.is_some(),
        active: link.is_some_and(Link::is_up),
        mac_address: link.map(|link| link.address.clone()).unwrap_or_default(),
        active_addresses: link.into_iter().flat_map(Link::addresses).map(Address::cidr).collect(),
    }
}

pub(super) fn problems(problems: Vec<Problem>) -> Vec<api::NetworkProblem> {
    let convert = |Problem { file, line, interface, message, warning, interrupted_guests }| {
        api::NetworkProblem { file, line, interface, message, warning, interrupted_guests }
    };
    problems.into_iter().map(convert).collect()
}
