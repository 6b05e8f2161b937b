//! The evaluation of ACL entries.
//!
//! From `/` down to a path, the entries of each level replace those above: the subject's own, or else those of all its groups.
//! Above the path only propagating entries count. The roles on a pool are added for its members, and `NoAccess` cancels all.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{NO_ACCESS, Privilege, Privileges};
use crate::users::{AclLine, PoolLine};

/// The sum of some roles.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Roles {
    /// There is at least one role, even if it grants nothing.
    exist: bool,
    no_access: bool,
    privileges: Privileges,
}

impl Roles {
    pub(super) fn of(names: &[String], defined: &BTreeMap<String, Privileges>) -> Self {
        let role = |name: &String| {
            let privileges = defined.get(name).copied().unwrap_or_default();
            Self { exist: true, no_access: name == NO_ACCESS, privileges }
        };
        names.iter().map(role).fold(Self::default(), Self::plus)
    }

    fn plus(self, other: Self) -> Self {
        Self {
            exist: self.exist || other.exist,
            no_access: self.no_access || other.no_access,
            privileges: self.privileges | other.privileges,
        }
    }

    fn or(self, fallback: Self) -> Self {
        if self.exist { self } else { fallback }
    }

    fn effective(self) -> Privileges {
        if self.no_access { Privileges::NONE } else { self.privileges }
    }
}

/// The roles that the entries on one path give there, and below it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Level {
    here: Roles,
    below: Roles,
}

/// The entries of one user or token, by path.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Levels(BTreeMap<String, Level>);

impl Levels {
    pub(super) fn of<'a>(
        mut own: impl Iterator<Item = &'a (AclLine, Roles)>,
        mut of_groups: impl Iterator<Item = &'a (AclLine, Roles)>,
    ) -> Self {
        let sum = |lines: &mut dyn Iterator<Item = &'a (AclLine, Roles)>| {
            let mut levels = BTreeMap::<String, Level>::new();
            for (line, roles) in lines {
                for path in &line.paths {
                    let level = levels.entry(path.clone()).or_default();
                    level.here = level.here.plus(*roles);
                    if line.propagates {
                        level.below = level.below.plus(*roles);
                    }
                }
            }
            levels
        };
        let mut levels = sum(&mut of_groups);
        for (path, own) in sum(&mut own) {
            let level = levels.entry(path).or_default();
            *level = Level { here: own.here.or(level.here), below: own.below.or(level.below) };
        }
        Self(levels)
    }

    /// The roles on a path, or with `is_below` those that a child without entries has.
    fn roles(&self, mut path: &str, mut is_below: bool) -> Roles {
        loop {
            let roles = self.0.get(path).map(|level| if is_below { level.below } else { level.here });
            match (roles.unwrap_or_default(), path.rfind('/')) {
                (Roles { exist: false, .. }, Some(slash)) if path != "/" => path = &path[..slash.max(1)],
                (roles, _) => return roles,
            }
            is_below = true;
        }
    }

    /// All sets of privileges that occur on some path, without what pools add.
    fn sets(&self) -> impl Iterator<Item = Privileges> {
        let levels = self.0.values().flat_map(|level| [level.here, level.below]).filter(|roles| roles.exist);
        levels.chain([self.roles("/", false), self.roles("/", true)]).map(Roles::effective)
    }
}

/// The members of all pools.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Pools {
    /// The paths of the pools of each member's path.
    of_member: BTreeMap<String, Vec<String>>,
    guests: BTreeMap<String, Vec<u32>>,
}

impl Pools {
    pub(super) fn of(pools: &BTreeMap<String, PoolLine>) -> Self {
        let mut index = Self::default();
        for (name, pool) in pools {
            let guests = pool.vmids().map(|vmid| format!("/vms/{vmid}"));
            for member in guests.chain(pool.storages.iter().map(|storage| format!("/storage/{storage}"))) {
                index.of_member.entry(member).or_default().push(format!("/pool/{name}"));
            }
            index.guests.insert(name.clone(), pool.vmids().collect());
        }
        index
    }
}

/// The effective privileges of one user or API token, as of one version of `user.cfg`. Cheap to clone. Paths must be normalized.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permissions {
    /// Each must allow a privilege: the user's entries, and those of a token with separate privileges.
    subjects: Arc<[Levels]>,
    pools: Arc<Pools>,
    cap: Privileges,
}

impl Permissions {
    pub(super) fn new(subjects: Arc<[Levels]>, pools: Arc<Pools>) -> Self {
        Self { subjects, pools, cap: Privileges::ALL }
    }

    /// Every privilege on every path.
    #[must_use]
    pub fn unrestricted() -> Self {
        Self::new(Arc::new([]), Arc::default())
    }

    /// No privilege.
    #[must_use]
    pub fn none() -> Self {
        Self::new(Arc::new([Levels::default()]), Arc::default())
    }

    /// The same permissions without those that change anything.
    #[must_use]
    pub fn capped(self) -> Self {
        Self { cap: Privileges::AUDIT, ..self }
    }

    /// Whether these permissions are [capped](Self::capped).
    #[must_use]
    pub fn is_capped(&self) -> bool {
        self.cap != Privileges::ALL
    }

    /// Whether a privilege is held on a path.
    #[must_use]
    pub fn has(&self, path: &str, privilege: Privilege) -> bool {
        self.on(path).contains(privilege)
    }

    /// The privileges on a path.
    #[must_use]
    pub fn on(&self, path: &str) -> Privileges {
        self.evaluate(path, false)
    }

    /// The privileges on a path that propagate.
    #[must_use]
    pub fn below(&self, path: &str) -> Privileges {
        self.evaluate(path, true)
    }

    fn evaluate(&self, path: &str, is_below: bool) -> Privileges {
        self.subjects.iter().fold(self.cap, |allowed, levels| {
            let pools = self.pools.of_member.get(path).into_iter().flatten();
            let roles =
                pools.map(|pool| levels.roles(pool, false)).fold(levels.roles(path, is_below), Roles::plus);
            allowed & roles.effective()
        })
    }

    /// Privileges that are held on every path.
    #[must_use]
    pub fn everywhere(&self) -> Privileges {
        self.subjects.iter().flat_map(Levels::sets).fold(self.cap, |all, set| all & set)
    }

    /// The privileges that may be held on some path; no other is held anywhere.
    #[must_use]
    pub fn anywhere(&self) -> Privileges {
        let any = |levels: &Levels| levels.sets().fold(Privileges::NONE, |any, set| any | set);
        self.subjects.iter().fold(self.cap, |allowed, levels| allowed & any(levels))
    }

    /// The guests of a pool.
    #[must_use]
    pub fn pool_members(&self, pool: &str) -> Vec<u32> {
        self.pools.guests.get(pool).cloned().unwrap_or_default()
    }

    /// The paths whose privileges can differ from those of their parent: `/`, those with entries, and the members of pools.
    #[must_use]
    pub fn paths(&self) -> BTreeSet<&str> {
        let with_entries = self.subjects.iter().flat_map(|levels| levels.0.keys());
        with_entries.chain(self.pools.of_member.keys()).map(String::as_str).chain(["/"]).collect()
    }

    /// A privilege that these permissions have, but neither `before` nor `grantor`, with its path.
    #[must_use]
    pub fn excess(&self, before: &Self, grantor: &Self) -> Option<(String, Privilege)> {
        let paths: BTreeSet<&str> = [self, before, grantor].into_iter().flat_map(Self::paths).collect();
        paths.into_iter().find_map(|path| {
            let gained = |is_below| {
                self.evaluate(path, is_below)
                    - before.evaluate(path, is_below)
                    - grantor.evaluate(path, is_below)
            };
            Some((path.to_owned(), (gained(false) | gained(true)).iter().next()?))
        })
    }
}
