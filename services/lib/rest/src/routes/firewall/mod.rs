//! The firewall of the cluster, of nodes and of guests. One table and one handler serve all its routes.

mod read;
mod write;

use quorate_formats::{
    firewall::{CLUSTER_FILE, file::Kind},
    settings::Values,
};
use quorate_proto::firewall::v1::{
    SectionKind::{self, Aliases, Group, IpSet, Options, Rules},
    edit::Operation::{self, Add, CreateSection, Delete, DeleteSection, SetOptions, Update},
    firewall_service_client::FirewallServiceClient,
};
use serde_json::Value;

use self::{
    Action::{Edit, Groups, Log, Macros, Read},
    read::View,
};
use crate::{Channel, Context, MESSAGE_MAX, Param, Result, Route};

/// The function of a route.
#[derive(Clone, Copy)]
enum Action {
    Read(View),
    Edit(SectionKind, Operation),
    Groups,
    Macros,
    Log,
}

const ROOTS: [(&str, Kind); 4] = [
    ("/cluster", Kind::Cluster),
    ("/nodes/{node}", Kind::Host),
    ("/nodes/{node}/qemu/{vmid}", Kind::Guest),
    ("/nodes/{node}/lxc/{vmid}", Kind::Guest),
];

const NEW_RULE: &str =
    "type! action! enable macro iface source dest proto sport dport icmp-type log comment pos";
const RULE: &str =
    "type action enable macro iface source dest proto sport dport icmp-type log comment moveto delete";

/// The path below `firewall`, the action, the parameters (`!` marks a required one) and the summary.
#[rustfmt::skip]
const TABLE: &[(&str, Action, &str, &str)] = &[
    ("options", Read(View::Options), "", "Get the firewall options."),
    ("options", Edit(Options, SetOptions), "delete", "Set firewall options."),
    ("rules", Read(View::Entries(Rules)), "", "List the firewall rules."),
    ("rules", Edit(Rules, Add), NEW_RULE, "Add a rule before all others."),
    ("rules/{pos}", Read(View::Entry(Rules)), "", "Get a rule."),
    ("rules/{pos}", Edit(Rules, Update), RULE, "Change or move a rule."),
    ("rules/{pos}", Edit(Rules, Delete), "", "Delete a rule."),
    ("groups", Groups, "", "List the security groups."),
    ("groups", Edit(Group, CreateSection), "group! comment rename", "Create a security group, or change the one in 'rename'."),
    ("groups/{group}", Read(View::Entries(Group)), "", "List the rules of a security group."),
    ("groups/{group}", Edit(Group, Add), NEW_RULE, "Add a rule before all others."),
    ("groups/{group}", Edit(Group, DeleteSection), "", "Delete an empty security group."),
    ("groups/{group}/{pos}", Read(View::Entry(Group)), "", "Get a rule."),
    ("groups/{group}/{pos}", Edit(Group, Update), RULE, "Change or move a rule."),
    ("groups/{group}/{pos}", Edit(Group, Delete), "", "Delete a rule."),
    ("aliases", Read(View::Entries(Aliases)), "", "List the aliases."),
    ("aliases", Edit(Aliases, Add), "name! cidr! comment", "Create an alias."),
    ("aliases/{name}", Read(View::Entry(Aliases)), "", "Get an alias."),
    ("aliases/{name}", Edit(Aliases, Update), "cidr! comment rename", "Replace or rename an alias."),
    ("aliases/{name}", Edit(Aliases, Delete), "", "Delete an alias."),
    ("ipset", Read(View::IpSets), "", "List the IP sets."),
    ("ipset", Edit(IpSet, CreateSection), "name! comment rename", "Create an IP set, or change the one in 'rename'."),
    ("ipset/{name}", Read(View::Entries(IpSet)), "", "List the members of an IP set."),
    ("ipset/{name}", Edit(IpSet, Add), "cidr! nomatch comment", "Add a member to an IP set."),
    ("ipset/{name}", Edit(IpSet, DeleteSection), "force", "Delete an IP set."),
    ("ipset/{name}/{*cidr}", Read(View::Entry(IpSet)), "", "Get a member of an IP set."),
    ("ipset/{name}/{*cidr}", Edit(IpSet, Update), "nomatch comment", "Replace a member of an IP set."),
    ("ipset/{name}/{*cidr}", Edit(IpSet, Delete), "", "Delete a member of an IP set."),
    ("refs", Read(View::References), "type", "List the aliases and IP sets that rules can use."),
    ("macros", Macros, "", "List the macros."),
    ("log", Log, "start limit since until", "Read a page of the logged packets, oldest first."),
];

pub(super) fn routes() -> Vec<Route> {
    let mut routes = Vec::new();
    for (root, file) in ROOTS {
        for &(path, action, params, summary) in TABLE.iter().filter(|row| has_path(file, row.0)) {
            let (path, handler) = (format!("{root}/firewall/{path}"), move |c| run(c, file, action));
            let mut params: Vec<Param> = params.split_whitespace().map(|name| param(name, action)).collect();
            if let Edit(kind, _) = action {
                params.push(Param::string("digest").describe("Fail unless the list has this digest."));
                params.extend(if kind == Options { options(file) } else { Vec::new() });
            }
            let route = match action {
                Edit(_, Add | CreateSection) => Route::post(path, summary, handler),
                Edit(_, Update | SetOptions) => Route::put(path, summary, handler),
                Edit(..) => Route::delete(path, summary, handler),
                _ => Route::get(path, summary, handler),
            };
            routes.push(route.params(params));
        }
    }
    routes
}

fn has_path(file: Kind, path: &str) -> bool {
    match path.split('/').next().unwrap_or_default() {
        "groups" | "macros" => file == Kind::Cluster,
        "aliases" | "ipset" | "refs" => file != Kind::Host,
        "log" => file != Kind::Cluster,
        _ => true,
    }
}

fn param(word: &str, action: Action) -> Param {
    let name = word.trim_end_matches('!');
    let param = match name {
        "type" if matches!(action, Read(_)) => Param::choice(name, &["alias", "ipset"]),
        "type" => Param::choice(name, &["in", "out", "forward", "group"]),
        "enable" => Param::boolean(name).describe("A new rule is disabled by default."),
        "force" => Param::boolean(name).describe("Delete its members too."),
        "nomatch" => Param::boolean(name).describe("Exclude the address from the set."),
        "pos" => {
            Param::integer(name).min(0).describe("Has no effect, as in Proxmox VE; use 'moveto' afterwards.")
        }
        "moveto" => Param::integer(name).min(0).describe("Move the rule before the one at this position."),
        "start" | "limit" | "since" | "until" => Param::integer(name).min(0),
        "delete" => Param::list(name).describe("The fields to remove."),
        _ => Param::string(name),
    };
    if name == word { param } else { param.required() }
}

/// The options of a file, from the table of settings. filterd validates their values.
fn options(file: Kind) -> Vec<Param> {
    let mut params = Vec::new();
    for row in file.schema().rows {
        for (name, _) in row.patterns() {
            let is_switch = matches!(row.values, Values::Boolean | Values::True | Values::False);
            params.push(if is_switch { Param::boolean(name) } else { Param::string(name) });
        }
    }
    params.dedup_by(|next, kept| next.name == kept.name);
    params
}

/// The files are in the config store, so the node that received the request serves them all. The listing of a full file
/// exceeds tonic's default limit of 4 MiB.
fn client(c: &Context) -> FirewallServiceClient<Channel> {
    FirewallServiceClient::new(c.local()).max_decoding_message_size(MESSAGE_MAX)
}

/// The name of the IP set or security group of a call.
fn section_name(c: &Context, kind: SectionKind) -> String {
    c.text(if kind == IpSet { "name" } else { "group" })
}

/// The `{pos}` of the path, which the router passes as text.
fn position(c: &Context) -> Result<Option<u32>> {
    let position = c.str("pos").map(str::parse).transpose();
    position.map_err(|_| crate::Error::param("pos", "expected the position of a rule, from 0"))
}

/// The field, and the parameter, that identifies an alias or a member of an IP set.
fn key_field(kind: SectionKind) -> &'static str {
    if kind == IpSet { "cidr" } else { "name" }
}

async fn run(c: Context, file: Kind, action: Action) -> Result<Value> {
    let path = match file {
        Kind::Cluster => CLUSTER_FILE.to_owned(),
        Kind::Host => format!("nodes/{}/host.fw", c.node()),
        Kind::Guest => format!("firewall/{}.fw", c.vmid()),
    };
    match action {
        Read(view) => read::view(&c, file, path, view).await,
        Edit(kind, operation) => write::edit(&c, path, kind, operation).await,
        Groups => read::groups(&c).await,
        Macros => Ok(read::macros()),
        Log => read::log(&c).await,
    }
}
