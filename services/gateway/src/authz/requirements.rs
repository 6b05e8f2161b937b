//! The privileges that one call requires.
//!
//! They are derived once from the request. An open stream is checked against them again whenever permissions may have changed.

use quorate_client::ConfigStore;
use quorate_formats::{
    access::{Permissions, Privilege, Privileges},
    guest::VmConfig,
    paths,
};
use quorate_proto::config::v1::Guest;
use quorate_types::{GuestKind, Vmid};

use super::{replicas::Replica, tags};
use crate::{auth::Caller, error::Error};

/// The ACL path of a guest.
pub(super) fn guest_path(vmid: u32) -> String {
    format!("/vms/{vmid}")
}

/// The ACL path of a storage.
pub(super) fn storage_path(storage: &str) -> String {
    format!("/storage/{storage}")
}

/// The ACL path of a node.
pub(super) fn node_path(node: &str) -> String {
    format!("/nodes/{node}")
}

/// The ACL path of a pool.
pub(super) fn pool_path(pool: &str) -> String {
    format!("/pool/{pool}")
}

/// One condition.
#[derive(Debug, Clone)]
pub(super) enum Condition {
    /// One of the privileges on its path. A rejection names the first.
    Any(Vec<(String, &'static [Privilege])>),
    /// Every privilege on every path.
    Administrator,
    /// One privilege on every path.
    Everywhere(Privilege),
    /// `Sys.Modify` on `/`, to override the restriction that the string describes.
    Override(String),
    /// A condition that the caller may not expect, with a clause that explains it.
    Explained(Box<Self>, String),
}

impl Condition {
    /// One of `privileges` on `path`.
    pub(super) fn on(path: impl Into<String>, privileges: &'static [Privilege]) -> Self {
        Self::Any(vec![(path.into(), privileges)])
    }

    /// The same condition, which one of `privileges` on `path` also satisfies.
    pub(super) fn or(mut self, path: impl Into<String>, privileges: &'static [Privilege]) -> Self {
        if let Self::Any(choices) = &mut self {
            choices.push((path.into(), privileges));
        }
        self
    }

    /// Whether a caller with these permissions satisfies it.
    pub(super) fn is_met(&self, permissions: &Permissions) -> bool {
        match self {
            Self::Administrator => permissions.everywhere() == Privileges::ALL,
            Self::Everywhere(privilege) => permissions.everywhere().contains(*privilege),
            Self::Override(_) => permissions.has("/", Privilege::SysModify),
            Self::Explained(condition, _) => condition.is_met(permissions),
            Self::Any(choices) => choices.iter().any(|(path, privileges)| {
                let held = permissions.on(path);
                privileges.iter().any(|privilege| held.contains(*privilege))
            }),
        }
    }

    /// The path and the privileges, for the error message.
    fn describe(&self) -> (String, String) {
        match self {
            Self::Administrator => ("/".to_owned(), "Administrator".to_owned()),
            Self::Everywhere(privilege) => ("/".to_owned(), privilege.to_string()),
            Self::Override(_) => ("/".to_owned(), Privilege::SysModify.to_string()),
            Self::Explained(condition, _) => condition.describe(),
            Self::Any(choices) => {
                let (path, privileges) = &choices[0];
                let names: Vec<&str> = privileges.iter().map(|privilege| privilege.name()).collect();
                (path.clone(), names.join("|"))
            }
        }
    }
}

type ConfigLookup = Box<dyn FnOnce(GuestKind, &VmConfig, &mut Requirements) + Send + Sync>;

/// Requirements that depend on the config store.
enum Lookup {
    /// On the configuration of a guest.
    Config(u32, ConfigLookup),
    /// One of the privileges on each guest of a node, except the listed ones.
    Guests { node: String, except: Vec<u32>, privileges: &'static [Privilege] },
}

/// All conditions of one call.
pub(crate) struct Requirements {
    /// The node that serves the call, unless it is routed by its guest.
    pub(super) node: String,
    permissions: Permissions,
    all: Vec<Condition>,
    lookups: Vec<Lookup>,
    replica: Option<Replica>,
    grows_store: bool,
    tags: Option<(Option<u32>, String)>,
}

impl Requirements {
    /// No conditions yet, for a call of `caller` to `node`.
    pub(super) fn new(node: &str, caller: &Caller) -> Self {
        Self {
            node: node.to_owned(),
            permissions: caller.permissions(),
            all: Vec::new(),
            lookups: Vec::new(),
            replica: None,
            grows_store: false,
            tags: None,
        }
    }

    /// The requirements of a call whose request was not inspected because its caller is an administrator.
    pub(crate) fn administrator(caller: &Caller) -> Self {
        Self { all: vec![Condition::Administrator], ..Self::new("", caller) }
    }

    pub(super) fn add(&mut self, condition: Condition) {
        self.all.push(condition);
    }

    /// Requires one of `privileges` on `path`.
    pub(super) fn on(&mut self, path: impl Into<String>, privileges: &'static [Privilege]) {
        self.add(Condition::on(path, privileges));
    }

    /// Requires one of `privileges` on a guest.
    pub(super) fn guest(&mut self, vmid: u32, privileges: &'static [Privilege]) {
        self.on(guest_path(vmid), privileges);
    }

    /// Requires the right to create volumes on a storage.
    pub(super) fn allocate_space(&mut self, storage: &str) {
        self.on(storage_path(storage), &[Privilege::DatastoreAllocateSpace]);
    }

    /// Requires `Sys.Modify` on `/` if the request overrides a lock or a cluster-wide setting.
    pub(super) fn if_overriding(&mut self, is_overriding: bool) {
        if is_overriding {
            self.on("/", &[Privilege::SysModify]);
        }
    }

    /// Requires one of `privileges` on each member of a pool.
    pub(super) fn members(&mut self, pool: &str, privileges: &'static [Privilege]) {
        for vmid in self.permissions.pool_members(pool) {
            self.guest(vmid, privileges);
        }
    }

    /// Requires one of `privileges` on `/vms`, and on each guest of a node that is not in `except`.
    pub(super) fn node_guests(&mut self, node: String, except: &[u32], privileges: &'static [Privilege]) {
        self.on("/vms", privileges);
        let mut except = except.to_vec();
        except.sort_unstable();
        self.lookups.push(Lookup::Guests { node, except, privileges });
    }

    /// Marks a call that adds to the config store, whose last tenth is reserved for administrators.
    pub(super) fn mark_store_growth(&mut self) {
        self.grows_store = true;
    }

    /// Applies the tag policy to the tags that a guest gets; `vmid` is `None` for a new one. The last call wins, as in guestd.
    pub(super) fn tags(&mut self, vmid: Option<u32>, list: &str) {
        self.tags = Some((vmid, list.to_owned()));
    }

    /// Requires the privilege for a replica, if the call turns out to create or move one.
    pub(super) fn replica(&mut self, replica: Replica) {
        self.replica = Some(replica);
    }

    /// Whether a guest is in a pool.
    pub(super) fn is_member(&self, vmid: u32, pool: &str) -> bool {
        self.permissions.pool_members(pool).contains(&vmid)
    }

    /// Adds the requirements that depend on a guest's configuration. An unknown guest is treated as an empty VM; its daemon rejects the call.
    pub(super) fn by_config(
        &mut self,
        vmid: u32,
        add: impl FnOnce(GuestKind, &VmConfig, &mut Self) + Send + Sync + 'static,
    ) {
        self.lookups.push(Lookup::Config(vmid, Box::new(add)));
    }

    /// Adds the requirements that depend on the config store.
    ///
    /// # Errors
    /// If the config store cannot be read.
    pub(crate) async fn look_up(&mut self, store: &ConfigStore) -> Result<(), Error> {
        for lookup in std::mem::take(&mut self.lookups) {
            match lookup {
                Lookup::Config(vmid, add) => {
                    let (kind, config) = config_of(store, vmid).await?;
                    add(kind, &config, self);
                }
                Lookup::Guests { node, except, privileges } => {
                    for guest in store.guests().await? {
                        if guest.node == node && except.binary_search(&guest.vmid).is_err() {
                            self.guest(guest.vmid, privileges);
                        }
                    }
                }
            }
        }
        if let Some(replica) = self.replica.take() {
            self.all.extend(replica.condition(store).await?);
        }
        if self.permissions.has("/", Privilege::SysModify) {
            return Ok(());
        }
        if let Some((vmid, new)) = self.tags.take() {
            let config = match vmid {
                Some(vmid) => config_of(store, vmid).await?.1,
                None => VmConfig::default(),
            };
            let old = config.get(tags::KEY).unwrap_or_default();
            let condition = tags::change(store, &self.permissions, old, &new).await?;
            self.all.extend(condition);
        }
        if self.grows_store && !store.status().await?.capacity_note.is_empty() {
            self.add(Condition::Override(
                "the config store is nearly full, and the rest is reserved".to_owned(),
            ));
        }
        Ok(())
    }

    /// Checks the conditions that are known so far.
    ///
    /// # Errors
    /// [`Error::PrivilegeMissing`] for the first one that `caller` does not meet.
    pub(crate) fn check(&self, caller: &Caller, method: &str) -> Result<(), Error> {
        let permissions = caller.permissions();
        let Some(condition) = self.all.iter().find(|condition| !condition.is_met(&permissions)) else {
            return Ok(());
        };
        let (path, privilege) = condition.describe();
        let error = caller.lacks(method, &path, privilege);
        Err(match condition {
            Condition::Override(cause) | Condition::Explained(_, cause) => error.context(cause),
            Condition::Any(_) | Condition::Administrator | Condition::Everywhere(_) => error,
        })
    }
}

/// The type and configuration of a guest; an empty VM if there is no such guest.
pub(crate) async fn config_of(store: &ConfigStore, vmid: u32) -> Result<(GuestKind, VmConfig), Error> {
    let found = store.guest(vmid).await?;
    let (Some(Guest { node, r#type, .. }), Ok(vmid)) = (found, Vmid::try_from(vmid)) else {
        return Ok((GuestKind::Vm, VmConfig::default()));
    };
    let kind = if r#type == "lxc" { GuestKind::Container } else { GuestKind::Vm };
    let Some(file) = store.get(&paths::guest_config(&node, kind, vmid)).await? else {
        let message = format!("guest {vmid} has just been moved or destroyed; retry the call");
        return Err(Error::Upstream(tonic::Status::aborted(message)));
    };
    Ok((kind, VmConfig::parse(&file.content).unwrap_or_default()))
}
