//! Typed edits. Each validates one interface; conflicts between interfaces are left to the checks, since resolving one can take
//! several edits.

use std::collections::BTreeMap;

use quorate_types::Reason;
use serde::{Deserialize, Serialize};

use crate::{
    config::{Config, PATH},
    definition::{Definition, Kind, split_vlan},
    host::Host,
    rewrite::Rewriter,
    settings::{self, BRIDGE_PORTS, Family, NAME_RULE, SETTINGS, Syntax, V4, V6, Values},
    syntax::{Entry, Line},
};

const EDITS_MAX: usize = 64;
const BRIDGE_DEFAULTS: &[(&str, &str)] = &[
    ("bridge-stp", "off"),
    ("bridge-fd", "0"),
    // Otherwise `ifreload` detaches the ports of running guests.
    ("bridge-ports-condone-regex", "^(tap|veth|fwpr)[0-9]"),
    // Otherwise the host routes the guests' packets into its other networks.
    ("ip-forward", "off"),
    ("ip6-forward", "off"),
];
/// The options that move to a bridge with the addresses, besides `dns-*`.
const IP_OPTIONS: &str = "accept-ra address address-purge autoconf broadcast client dad-attempts dad-interval dhcp dhcp-wait \
    gateway hostname ip-forward ip6-forward ipv6-addrgen metric netmask network pointopoint preferred-lifetime privext \
    request-prefix scope vrf";

/// The kind of an edit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Adds an interface.
    Create,
    /// Changes an interface, or configures a NIC for the first time.
    Update,
    /// Removes an interface.
    Delete,
    /// Adds a bridge that takes over the addresses and the MAC address of its port, unless that has been done.
    Convert,
    /// Adds an interface, unless it exists with these settings.
    Ensure,
    /// Removes an interface, if it exists.
    EnsureAbsent,
}

/// A change of one interface. No field is trusted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edit {
    /// The kind of change.
    pub action: Action,
    /// The interface.
    pub name: String,
    /// Its type; may be empty unless the interface is new.
    pub kind: String,
    /// Values by Proxmox VE's parameter names. An empty value removes the setting.
    pub settings: BTreeMap<String, String>,
}

/// A rejected edit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// The error reason.
    pub reason: Reason,
    /// The interface, the cause and the remedy.
    pub message: String,
}

type Result<T = ()> = std::result::Result<T, Error>;

fn error(reason: Reason, message: impl Into<String>) -> Error {
    Error { reason, message: message.into() }
}

fn invalid(message: impl Into<String>) -> Error {
    error(Reason::NetworkEditInvalid, message)
}

fn require(condition: bool, message: &str) -> Result {
    if condition { Ok(()) } else { Err(invalid(message)) }
}

/// A caller's text, for a message.
fn quoted(text: &str) -> String {
    format!("'{}'", text.chars().take(60).collect::<String>().escape_debug())
}

impl Config {
    /// The configuration after all edits.
    ///
    /// # Errors
    /// The first edit that is invalid; or the configuration is read-only.
    pub fn edit(&self, edits: &[Edit], host: &Host) -> Result<Self> {
        if let Some(reason) = self.read_only_reason() {
            return Err(error(Reason::NetworkReadOnly, reason));
        }
        require(edits.len() <= EDITS_MAX, &format!("a request can have at most {EDITS_MAX} edits"))?;
        let mut config = self.clone();
        for edit in edits {
            let name =
                if edit.action == Action::Convert && edit.name.is_empty() { "vmbr0" } else { &edit.name };
            let mut file = config.main.clone();
            apply(&config, &mut Rewriter { file: &mut file, name }, edit, host)
                .map_err(|it| error(it.reason, format!("interface {}: {it}", quoted(name))))?;
            config.set_text(file.text());
        }
        // A second line of defense, on the text as it is read back.
        require(
            config.commands() == self.commands(),
            "the change would affect a command; edit the file by hand",
        )?;
        config.read_only_reason().map_or(Ok(config), |reason| Err(invalid(reason)))
    }

    /// The main file's hooks with their interfaces, and its `source` lines. A hook for a route or an address may move to another
    /// interface, so those come last, sorted and without the name of theirs.
    fn commands(&self) -> Vec<(&str, String)> {
        let hooks =
            self.main.stanzas().flat_map(|stanza| stanza.options()).filter(|entry| entry.line.is_hook());
        let (movable, fixed): (Vec<_>, Vec<_>) = hooks.partition(|entry| entry.line.is_ip_hook());
        let sources = self.main.lines.iter().filter(|line| line.is_source()).map(|line| ("", line));
        let fixed = fixed.iter().map(|entry| (entry.stanza.name(), entry.line)).chain(sources);
        let mut movable: Vec<_> =
            movable.iter().map(|it| (&*it.line.key, it.line.renamed(it.stanza.name(), "$IFACE"))).collect();
        movable.sort();
        fixed.map(|(name, line)| (name, line.raw.trim().to_owned())).chain(movable).collect()
    }
}

fn apply(config: &Config, out: &mut Rewriter<'_>, edit: &Edit, host: &Host) -> Result {
    let all = config.definitions();
    let is_deletion = matches!(edit.action, Action::Delete | Action::EnsureAbsent);
    require(!is_deletion || edit.settings.is_empty(), "a deletion takes no settings")?;
    let Some(old) = all.get(out.name) else { return add(config, out, edit, host) };
    let exists = |detail: &str| {
        let message = format!("it already exists{detail}; change it, or choose another name");
        Err(error(Reason::NetworkInterfaceExists, message))
    };
    if edit.action == Action::Create || (edit.action == Action::Convert && old.kind() != Kind::Bridge) {
        return exists("");
    }
    let mut changes = changes(edit, old.kind(), &settings::read(old))?;
    if matches!(edit.action, Action::Ensure | Action::Convert) {
        let has_port = edit.settings.contains_key("bridge_ports")
            || host.default_route.as_deref().is_some_and(|it| it == old.name || old.ports().contains(&it));
        return match changes.keys().next() {
            Some(key) => exists(&format!(" with another value of '{key}'")),
            None if edit.action == Action::Convert && !has_port => exists(" without the default route"),
            None => Ok(()),
        };
    }
    old.read_only_reason().map_or(Ok(()), |reason| Err(invalid(reason)))?;
    if is_deletion || changes.get("autostart").is_some_and(String::is_empty) {
        let lists = |line: &Line| line.is_class() && line.words().any(|word| word == old.name);
        if let Some(file) = config.files().skip(1).find(|file| file.lines.iter().any(lists)) {
            return Err(invalid(format!("{} starts it; remove it from that file first", file.path)));
        }
    }
    if is_deletion {
        reject_hook(old.options().find(|entry| entry.line.is_hook()))?;
        out.delete();
        return Ok(());
    }
    if !changes.is_empty() && old.is_hotplug && !old.is_auto {
        changes.entry("autostart").or_insert_with(|| "1".to_owned());
    }
    write(out, old.kind(), changes)
}

fn reject_hook(hook: Option<Entry<'_>>) -> Result {
    let Some(Entry { line, stanza, .. }) = hook else { return Ok(()) };
    Err(invalid(format!(
        "line {} has a '{}' command for {}, which the change would affect; root must edit {PATH} by hand",
        line.number,
        line.key,
        stanza.name()
    )))
}

/// The valid values that differ from the current ones. A current value may be sent back even if it could not be set.
fn changes(edit: &Edit, kind: Kind, current: &Values) -> Result<Values> {
    let kind_name = kind.as_str();
    require(
        edit.kind.is_empty() || edit.kind == kind_name,
        &format!("its type is {kind_name}, not {}", quoted(&edit.kind)),
    )?;
    let mut values = Values::new();
    for (key, text) in &edit.settings {
        let Some(setting) = SETTINGS.iter().find(|setting| setting.key == key) else {
            let known: Vec<_> = SETTINGS.iter().map(|setting| setting.key).collect();
            return Err(invalid(format!(
                "unknown setting {}: expected one of {}",
                quoted(key),
                known.join(", ")
            )));
        };
        let old = current.get(setting.key);
        if old.is_some_and(|old| old.trim() == text.trim()) {
            continue;
        }
        let value = setting
            .parse(text)
            .map_err(|expected| invalid(format!("invalid {key} {}: expected {expected}", quoted(text))))?;
        if setting.kind.is_some_and(|only| only != kind) {
            require(value.is_empty(), &format!("'{key}' does not apply to the type {kind_name}"))?;
        } else if old != Some(&value) {
            values.insert(setting.key, value);
        }
    }
    Ok(values)
}

/// Handles an edit of an interface that has no stanza.
fn add(config: &Config, out: &mut Rewriter<'_>, edit: &Edit, host: &Host) -> Result {
    let is_nic = host.has_nic(out.name);
    let unknown =
        |cause: &str| error(Reason::NetworkInterfaceUnknown, format!("{cause}; see 'pvenode network list'"));
    let kind = match edit.action {
        Action::EnsureAbsent => return Ok(()),
        Action::Update if is_nic => Kind::Eth,
        Action::Update | Action::Delete => return Err(unknown("the configuration does not define it")),
        Action::Convert => Kind::Bridge,
        Action::Create | Action::Ensure => [Kind::Bridge, Kind::Bond, Kind::Vlan, Kind::Eth]
            .into_iter()
            .find(|kind| kind.as_str() == edit.kind)
            .ok_or_else(|| {
                invalid(format!("invalid type {}: expected bridge, bond, vlan or eth", quoted(&edit.kind)))
            })?,
    };
    require(settings::is_name(out.name), &format!("invalid name: expected {NAME_RULE}"))?;
    let is_vlan_name = kind == Kind::Vlan && split_vlan(out.name).is_some();
    require(
        is_vlan_name || !out.name.contains('.'),
        "only a VLAN can have a dot in its name, as in eth0.20",
    )?;
    match (kind == Kind::Eth, is_nic) {
        (true, false) => return Err(unknown("the host has no such NIC")),
        (false, true) => {
            return Err(error(Reason::NetworkInterfaceExists, "a NIC has this name; choose another"));
        }
        _ => {}
    }
    let mut values = changes(edit, kind, &Values::new())?;
    if edit.action == Action::Convert {
        values.retain(|key, value| !value.is_empty() || *key == "autostart");
        take_over(config, out, &mut values, host)?;
    } else {
        out.add_stanza("inet manual");
    }
    values.entry("autostart").or_insert_with(|| "1".to_owned());
    if kind == Kind::Bond {
        // The kernel's default needs a matching switch configuration.
        values.entry("bond_mode").or_insert_with(|| "active-backup".to_owned());
    }
    write(out, kind, values)?;
    let defaults = match kind {
        Kind::Bridge => BRIDGE_DEFAULTS,
        Kind::Bond => &[("bond-miimon", "100")],
        _ => &[],
    };
    for (key, value) in defaults {
        if out.definition().value(key).is_none() {
            out.set_option(&[key], value);
        }
    }
    Ok(())
}

/// Creates a bridge's stanzas from the IP configuration of its port.
fn take_over(config: &Config, out: &mut Rewriter<'_>, values: &mut Values, host: &Host) -> Result {
    let all = config.definitions();
    let name = values.get("bridge_ports").or(host.default_route.as_ref()).cloned();
    let name = name.ok_or_else(|| invalid("the host has no default route; name the NIC to convert"))?;
    let unfit = |cause: &str| invalid(format!("cannot convert {}: {cause}", quoted(&name)));
    let link = host.links.get(&name).ok_or_else(|| unfit("the host has no such interface"))?;
    if link.is_nic && link.addresses.is_empty() && !all.contains_key(&*name) {
        values.insert("bridge_ports", name);
        out.add_stanza("inet manual");
        return Ok(());
    }
    let port = all
        .get(&*name)
        .ok_or_else(|| unfit("the configuration does not define it; set its addresses there first"))?;
    port.read_only_reason().map_or(Ok(()), |reason| Err(unfit(&reason)))?;
    if port.kind() == Kind::Bridge {
        return Err(unfit("it is a bridge, which guests can already use"));
    }
    if let Some(master) = all.values().find(|it| it.ports().contains(&port.name)) {
        return Err(unfit(&format!("it is already a port of {}", master.name)));
    }
    if let Some(alias) = all.values().find(|it| it.device() == name && it.name != name) {
        return Err(unfit(&format!(
            "it has the alias {}; move that address into its stanza first",
            alias.name
        )));
    }
    // Routes and addresses belong on the bridge, and hardware settings on the port. For any other command that is unknown.
    reject_hook(
        port.options().find(|it| it.line.is_hook() && !is_ethtool(it.line) && !it.line.is_ip_hook()),
    )?;
    let mac = settings::mac(&link.mac).ok_or_else(|| unfit("it has no Ethernet address"))?;
    values.entry("hwaddress").or_insert(mac);
    values.entry("mtu").or_insert_with(|| port.value("mtu").unwrap_or_default().to_owned());
    values.insert("bridge_ports", name.clone());
    if port.method(V6) == Some("auto") {
        // Debian's installer writes this method, which ifupdown2 rejects. The kernel follows router advertisements without it.
        values.entry(V6.method).or_default();
    }

    let moves = |entry: &Entry<'_>| {
        entry.line.key.starts_with("dns-")
            || entry.line.is_ip_hook()
            || IP_OPTIONS.split(' ').any(|key| key == entry.line.key)
    };
    // Appending keeps the indexes of the port's lines valid.
    for stanza in &port.stanzas {
        let start = out.add_stanza(stanza.header().line.value.split_once(' ').unwrap_or_default().1);
        for Entry { line, .. } in stanza.options().filter(moves) {
            let value = if line.is_hook() { line.renamed(&name, out.name) } else { line.value.clone() };
            out.add_option(start, &line.key, &value);
        }
    }
    let mut nic = Rewriter { file: out.file, name: &name };
    nic.remove(port.options().filter(moves).map(|entry| entry.index).collect());
    nic.clear_methods();
    nic.set_method(V6, "manual");
    nic.set_option(&["mtu"], &values["mtu"]);
    if !port.is_auto {
        nic.set_autostart(true);
    }
    Ok(())
}

/// Whether a hook only tunes the hardware.
pub(crate) fn is_ethtool(hook: &Line) -> bool {
    hook.words().next().is_some_and(|program| program.ends_with("ethtool"))
        && !hook.value.contains([';', '&', '|'])
}

fn write(out: &mut Rewriter<'_>, kind: Kind, mut values: Values) -> Result {
    if values.is_empty() {
        return Ok(());
    }
    if let Some(is_aware) = values.get("bridge_vlan_aware").map(|value| !value.is_empty()) {
        let had_vids = !out.definition().entries(settings::BRIDGE_VIDS).is_empty();
        if is_aware != had_vids && values.get("bridge_vids").is_none_or(String::is_empty) {
            values.insert("bridge_vids", if is_aware { "2-4094" } else { "" }.to_owned());
        }
    }
    for family in [V4, V6] {
        write_addresses(out, family, &values)?;
    }
    for (setting, value) in SETTINGS.iter().filter_map(|setting| Some((setting, values.get(setting.key)?))) {
        match (setting.syntax, setting.options) {
            (Syntax::Text, _) => out.set_comments(value),
            (Syntax::Boolean, []) => out.set_autostart(!value.is_empty()),
            (Syntax::Boolean, options) if !value.is_empty() => out.set_option(options, "yes"),
            (_, []) => {}
            (_, options) => out.set_option(options, value),
        }
    }
    if kind == Kind::Bridge && out.definition().entries(BRIDGE_PORTS).is_empty() {
        out.set_option(BRIDGE_PORTS, "none");
    }
    validate(&out.definition(), kind, &values)
}

fn write_addresses(out: &mut Rewriter<'_>, family: Family, values: &Values) -> Result {
    let Family { method: method_key, cidr: cidr_key, gateway: gateway_key, .. } = family;
    let [method, cidr, gateway] = [method_key, cidr_key, gateway_key].map(|key| values.get(key));
    if let Some(cidr) = cidr {
        out.set_address(family, cidr);
    }
    if let Some(gateway) = gateway {
        out.set_first("gateway", family, gateway);
    }
    let [has_address, has_gateway] =
        ["address", "gateway"].map(|key| !out.definition().of_family(key, family).is_empty());
    if method.or(cidr).is_some() {
        let implied = if has_address { "static" } else { "manual" };
        let method = method.map(String::as_str).filter(|it| !it.is_empty()).unwrap_or(implied);
        let remedy = if has_address { "excludes" } else { "needs" };
        require(
            (method == "static") == has_address,
            &format!("{method_key} '{method}' {remedy} '{cidr_key}'"),
        )?;
        out.set_method(family, method);
    }
    let is_valid = has_address || !has_gateway || cidr.or(gateway).is_none();
    require(is_valid, &format!("'{gateway_key}' needs '{cidr_key}'; set or delete both"))
}

/// Checks the settings that depend on each other.
fn validate(new: &Definition<'_>, kind: Kind, changes: &Values) -> Result {
    let values = settings::read(new);
    let is_set = |key: &str| changes.get(key).is_some_and(|value| !value.is_empty());
    match kind {
        Kind::Bridge => {
            require(new.is_vlan_aware() || !is_set("bridge_vids"), "'bridge_vids' needs 'bridge_vlan_aware'")
        }
        Kind::Bond => {
            require(!values["slaves"].is_empty(), "a bond needs 'slaves'")?;
            let primary = &*values["bond-primary"];
            let can_have = ["active-backup", "balance-tlb", "balance-alb"].contains(&&*values["bond_mode"]);
            require(
                primary.is_empty() || (can_have && new.ports().contains(&primary)),
                "'bond-primary' must be one of 'slaves', in the mode active-backup, balance-tlb or balance-alb; change or delete it",
            )
        }
        Kind::Vlan => {
            require(
                new.vlan().is_some_and(|(parent, id)| settings::is_name(parent) && (1..=4094).contains(&id)),
                "a VLAN needs a name such as eth0.20, or 'vlan-raw-device' and a 'vlan-id' from 1 to 4094",
            )?;
            let agrees = split_vlan(new.name).is_none_or(|named| Some(named) == new.vlan());
            require(
                agrees,
                "'vlan-id' or 'vlan-raw-device' contradicts the name; create another VLAN instead",
            )
        }
        _ => Ok(()),
    }
}
