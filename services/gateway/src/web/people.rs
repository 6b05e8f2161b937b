//! Adding, changing and removing users.

use std::time::SystemTime;

use quorate_daemon::status;
use quorate_pki::token::unix_seconds;
use quorate_proto::gateway::v1::{SetUserRequest, User};
use tonic::{Code, Status};

use super::{
    accounts::Accounts,
    login::{Logins, role, wire},
    passwords::{self, LENGTH, SHADOW_CFG},
    users::{REALM, ROOT, USER_CFG, UserConfig, UserLine, full_name},
};
use crate::{
    batch::Batch,
    refusal::prefixed,
    tree::{File, is_stale},
};

/// How often a change is tried again when others change the files, too.
const TRIES: usize = 5;

/// Both files as they are.
struct Files {
    users: UserConfig,
    users_version: u64,
    shadow: String,
    shadow_version: u64,
}

fn version(file: Option<&File>) -> u64 {
    file.map_or(0, |file| file.version)
}

impl Logins {
    async fn files(&self) -> Result<Files, Status> {
        let (users, shadow) = (self.node.tree.read(USER_CFG).await?, self.node.tree.read(SHADOW_CFG).await?);
        Ok(Files {
            users_version: version(users.as_ref()),
            shadow_version: version(shadow.as_ref()),
            users: users.map(|file| UserConfig::parse(&file.content)).unwrap_or_default(),
            shadow: shadow.map(|file| file.text()).unwrap_or_default(),
        })
    }

    /// Changes both files together; tries again if somebody else was faster.
    async fn change(&self, change: impl Fn(&mut Files)) -> Result<Files, Status> {
        self.node.tree.make_directory("priv").await?;
        let mut tries = 0;
        loop {
            let mut files = self.files().await?;
            change(&mut files);
            let mut batch = Batch::default();
            batch.put(USER_CFG, files.users.print(), Some(files.users_version));
            batch.put(SHADOW_CFG, files.shadow.clone(), Some(files.shadow_version));
            tries += 1;
            match self.node.tree.transact(batch).await {
                Ok(()) => return Ok(files),
                Err(status) if is_stale(&status) && tries < TRIES => {}
                Err(status) => return Err(status),
            }
        }
    }

    /// Everybody in `user.cfg`.
    ///
    /// # Errors
    /// UNAVAILABLE while the tree cannot be read.
    pub async fn users(&self) -> Result<Vec<User>, Status> {
        let (files, accounts) = (self.files().await?, self.sessions.accounts().await?);
        Ok(accounts.acl.users().map(|line| user(&accounts, &files.shadow, line)).collect())
    }

    /// Adds or changes a user, for `caller`.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for a name or password that cannot be; what configd says, such as that there is no quorum.
    pub async fn set_user(&self, caller: &str, wanted: SetUserRequest) -> Result<User, Status> {
        let name =
            full_name(&wanted.name).map_err(|error| status::invalid_field("name", error.to_string()))?;
        let Some(short) = name.strip_suffix(&format!("@{REALM}")).map(str::to_owned) else {
            let message = format!("users of the realm '{REALM}' alone have a password here, not '{name}'");
            return Err(status::invalid_field("name", message));
        };
        let role = role(wanted.role());
        let hash = match wanted.password {
            password if password.is_empty() => None,
            password if !LENGTH.contains(&password.chars().count()) => {
                let message = format!("has {} to {} characters", LENGTH.start(), LENGTH.end());
                return Err(status::invalid_field("password", message));
            }
            password => {
                let hashed = self.hashes.run(move || passwords::hash(&password)).await;
                let hashed = hashed.map_err(|_| Status::internal("hashing the password ended with a bug"))?;
                Some(hashed.map_err(|error| Status::internal(error.to_string()))?)
            }
        };
        let changed = self.change(|files| {
            files.users.set(&name, role.map(super::acl::role_name));
            if let Some(hash) = &hash {
                files.shadow = passwords::with_hash(&files.shadow, &short, Some(hash));
            }
        });
        let files =
            changed.await.map_err(|status| prefixed(&format!("cannot change user '{name}'"), &status))?;
        if hash.is_some() {
            self.sessions.end_all(&name).await?;
        }
        let [_, tfa, domains] = Accounts::sources(&self.node.tree).await?;
        let accounts = Accounts::parse(&[files.users.print().into(), tfa, domains]);
        let line = accounts
            .acl
            .user(&name)
            .ok_or_else(|| Status::internal("the user that was added is not there"))?;
        let user = user(&accounts, &files.shadow, line);
        self.node.log(caller, &format!("user {name} was set: {}", said(&user))).await;
        Ok(user)
    }

    /// Removes a user and ends its sessions, for `caller`.
    ///
    /// # Errors
    /// NOT_FOUND, reason `USER_UNKNOWN`; what configd says.
    pub async fn delete_user(&self, caller: &str, name: &str) -> Result<(), Status> {
        let name = full_name(name).map_err(|error| status::invalid_field("name", error.to_string()))?;
        if name == ROOT {
            return Err(status::invalid_field(
                "name",
                format!("{ROOT} is the operator of the machines and stays"),
            ));
        }
        if !self.files().await?.users.has_user(&name) {
            let message = format!("there is no user '{name}'; 'pvecm user list' shows those that there are");
            return Err(status::error(Code::NotFound, "USER_UNKNOWN", message, [("user", name)]));
        }
        let short = name.strip_suffix(&format!("@{REALM}")).unwrap_or_default().to_owned();
        let changed = self.change(|files| {
            files.users.remove(&name);
            files.shadow = passwords::with_hash(&files.shadow, &short, None);
        });
        changed.await.map_err(|status| prefixed(&format!("cannot remove user '{name}'"), &status))?;
        self.sessions.end_all(&name).await?;
        self.node.log(caller, &format!("user {name} was removed")).await;
        Ok(())
    }
}

fn user(accounts: &Accounts, shadow: &str, line: &UserLine) -> User {
    let now = unix_seconds(SystemTime::now());
    let short = line.name.strip_suffix(&format!("@{REALM}"));
    User {
        role: wire(accounts.acl.role(&line.name).ok().flatten()).into(),
        enabled: line.enabled && (line.expires == 0 || line.expires > now),
        has_password: short.is_some_and(|short| passwords::hash_of(shadow, short).is_some()),
        comment: line.comment.clone(),
        name: line.name.clone(),
        restriction: accounts.restriction(line, now).map(|why| why.to_string()).unwrap_or_default(),
    }
}

fn said(user: &User) -> &'static str {
    match role(user.role()) {
        None => "no role",
        Some(crate::auth::Role::Auditor) => "auditor",
        Some(crate::auth::Role::Administrator) => "administrator",
    }
}
