//! The firewall's replies.

use quorate_formats::{
    firewall::{address::Addresses, file::Kind, macros},
    settings::excerpt,
    syntax::property,
};
use quorate_proto::{
    firewall::v1::{
        GetRulesRequest, ListSecurityGroupsRequest, Problem, Reference, Section,
        SectionKind::{self, Aliases, Group, IpSet, Options, Rules},
    },
    system::v1::ReadFirewallLogRequest,
};
use serde_json::{Value, json};

use super::{client, key_field, position, section_name};
use crate::{
    Context, Error, Result,
    reply::{non_empty, object},
    routes::{journal, system},
};

/// A part of a file.
#[derive(Clone, Copy)]
pub(super) enum View {
    Options,
    Entries(SectionKind),
    Entry(SectionKind),
    IpSets,
    References,
}

pub(super) async fn view(c: &Context, kind: Kind, path: String, view: View) -> Result<Value> {
    let file = client(c).get_rules(GetRulesRequest { path }).await?.into_inner();
    let find = |kind: SectionKind| {
        let (name, noun) = (section_name(c, kind), if kind == IpSet { "IPSet" } else { "security group" });
        let found = file.sections.iter().find(|it| it.kind() == kind && it.name.eq_ignore_ascii_case(&name));
        found.ok_or_else(|| Error::failed(format!("no such {noun} '{}'", excerpt(&name))))
    };
    Ok(match view {
        View::Options => options(kind, find(Options)?),
        View::Entries(kind) => {
            let section = find(kind)?;
            (0..section.entries.len()).map(|at| entry(section, at, &file.problems)).collect()
        }
        View::Entry(kind) => {
            let section = find(kind)?;
            let mut entry = entry(section, select(c, section)?, &file.problems);
            // Clients decode the position of a single rule as a string.
            if let Some(position) = entry.get_mut("pos") {
                *position = position.to_string().into();
            }
            entry
        }
        View::IpSets => {
            file.sections.iter().filter(|it| it.kind() == IpSet).map(|it| header("name", it)).collect()
        }
        View::References => file.references.iter().filter_map(|it| reference(it, c.str("type"))).collect(),
    })
}

fn header(key: &str, section: &Section) -> Value {
    object(
        json!({ key: section.name, "comment": non_empty(&section.comment), "digest": section.list_digest }),
    )
}

fn options(file: Kind, section: &Section) -> Value {
    let mut reply = json!({ "digest": section.digest });
    for param in super::options(file) {
        let entry = section.entries.iter().find(|entry| entry.fields.get("name") == Some(&param.name));
        let Some(value) = entry.and_then(|entry| entry.fields.get("value")) else { continue };
        let number = match param.name.as_str() {
            "log_ratelimit" => None,
            _ if param.is_boolean() => property::boolean(value).map(u64::from),
            _ => value.parse().ok(),
        };
        reply[&param.name] = number.map_or_else(|| value.as_str().into(), Value::from);
    }
    reply
}

/// The position of the entry that the path names.
fn select(c: &Context, section: &Section) -> Result<usize> {
    if let Some(position) = position(c)? {
        let found = Some(position as usize).filter(|at| *at < section.entries.len());
        return found.ok_or_else(|| Error::failed(format!("no rule at position {position}")));
    }
    let field = key_field(section.kind());
    let wanted = c.text(field);
    let addresses = Addresses::parse(&wanted);
    let is_same = |key: &String| {
        key.eq_ignore_ascii_case(&wanted) || addresses.is_ok() && Addresses::parse(key) == addresses
    };
    let found = section.entries.iter().position(|entry| entry.fields.get(field).is_some_and(is_same));
    let noun = if section.kind() == IpSet { "IP/Network" } else { "alias" };
    found.ok_or_else(|| Error::failed(format!("no such {noun} '{}'", excerpt(&wanted))))
}

fn entry(section: &Section, at: usize, problems: &[Problem]) -> Value {
    let entry = &section.entries[at];
    // An invalid line keeps its position, and has the members that clients require.
    let mut reply = match section.kind() {
        Rules | Group => json!({ "pos": at, "type": "", "action": "", "enable": 0 }),
        Aliases => json!({ "name": "", "cidr": "" }),
        _ => json!({ "cidr": "" }),
    };
    reply["digest"] = section.digest.as_str().into();
    for (name, value) in &entry.fields {
        let is_flag = name == "enable" || name == "nomatch";
        reply[name] = if is_flag { u8::from(value == "1").into() } else { value.as_str().into() };
    }
    let mut addresses =
        ["source", "dest", "cidr"].into_iter().filter_map(|name| entry.fields.get(name)?.split(',').next());
    if let Some(address) = addresses.find(|it| section.kind() != IpSet && Addresses::parse(it).is_ok()) {
        reply["ipversion"] = Value::from(if address.contains(':') { 6 } else { 4 });
    }
    if let Some(error) = problems.iter().find(|it| it.line == entry.line && !it.warning) {
        reply["errors"] = json!({ "line": error.text });
    }
    reply
}

fn reference(reference: &Reference, wanted: Option<&str>) -> Option<Value> {
    let (kind, mark) = match reference.kind() {
        Aliases => ("alias", ""),
        IpSet => ("ipset", "+"),
        _ => return None,
    };
    let (name, scope) = (&reference.name, if reference.cluster { "dc" } else { "guest" });
    let (word, comment) = (format!("{mark}{name}"), non_empty(&reference.comment));
    let reply = json!({ "type": kind, "name": name, "ref": word, "scope": scope, "comment": comment });
    wanted.is_none_or(|wanted| wanted == kind).then(|| object(reply))
}

pub(super) async fn groups(c: &Context) -> Result<Value> {
    let groups = client(c).list_security_groups(ListSecurityGroupsRequest {}).await?.into_inner().groups;
    Ok(groups.iter().map(|group| header("group", group)).collect())
}

pub(super) fn macros() -> Value {
    let describe = |name: &str| {
        let services = macros::find(name).unwrap_or_default().iter();
        let services = services.map(|it| format!("{} {}", it.protocol, it.destination).trim_end().to_owned());
        json!({ "macro": name, "descr": services.collect::<Vec<_>>().join("; ") })
    };
    macros::names().map(describe).collect()
}

pub(super) async fn log(c: &Context) -> Result<Value> {
    let [since, until] = ["since", "until"].map(|name| c.int(name).map(journal::timestamp));
    let request = ReadFirewallLogRequest { vmid: c.vmid(), since, until };
    let log = system::client(c).read_firewall_log(request).await?.into_inner();
    journal::page(c, &log.entries, log.truncated)
}
