//! Adding, changing and removing users.

use std::time::SystemTime;

use quorate_client::{File, Transaction};
use quorate_formats::{
    credentials::shadow,
    paths::SHADOW_CFG,
    users::{REALM, ROOT, USER_CFG, UserConfig, UserLine, full_name},
};
use quorate_pki::token::unix_seconds;
use quorate_proto::gateway::v1::{SetUserRequest, User};

use super::{
    Role,
    accounts::Accounts,
    login::{Logins, role, wire},
    passwords::{self, LENGTH},
};
use crate::error::Error;

/// Attempts of an update that conflicts with concurrent writes.
const ATTEMPTS: usize = 5;

/// `user.cfg` and `priv/shadow.cfg`, with the versions that were read.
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
    async fn files(&self) -> Result<Files, Error> {
        let (users, shadow) = (self.node.store.get(USER_CFG).await?, self.node.store.get(SHADOW_CFG).await?);
        Ok(Files {
            users_version: version(users.as_ref()),
            shadow_version: version(shadow.as_ref()),
            users: users.map(|file| UserConfig::parse(&file.content)).unwrap_or_default(),
            shadow: shadow.map(|file| file.text()).unwrap_or_default(),
        })
    }

    /// Updates both files in one transaction, retrying after a concurrent write.
    async fn update(&self, update: impl Fn(&mut Files)) -> Result<Files, Error> {
        self.node.store.create_dir_all("priv").await?;
        let mut attempts = 0;
        loop {
            let mut files = self.files().await?;
            update(&mut files);
            let mut transaction = Transaction::default();
            transaction.put(USER_CFG, files.users.print(), Some(files.users_version));
            transaction.put(SHADOW_CFG, files.shadow.clone(), Some(files.shadow_version));
            attempts += 1;
            match self.node.store.transact(transaction).await {
                Ok(_) => return Ok(files),
                Err(error) if error.is_conflict() && attempts < ATTEMPTS => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// All users in `user.cfg`.
    ///
    /// # Errors
    /// UNAVAILABLE while the config store cannot be read.
    pub async fn users(&self) -> Result<Vec<User>, Error> {
        let (files, accounts) = (self.files().await?, self.sessions.accounts().await?);
        Ok(accounts.acl.users().map(|line| user(&accounts, &files.shadow, line)).collect())
    }

    /// Adds or updates a user. A new password revokes the user's sessions. `caller` is logged.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for an invalid name or password; the config store's error, for example without quorum.
    pub async fn set_user(&self, caller: &str, request: SetUserRequest) -> Result<User, Error> {
        let name =
            full_name(&request.name).map_err(|error| Error::invalid_field("name", error.to_string()))?;
        let Some(short) = name.strip_suffix(&format!("@{REALM}")).map(str::to_owned) else {
            let message = format!("cannot manage '{name}': only users of the realm '{REALM}' are supported");
            return Err(Error::invalid_field("name", message));
        };
        let role = role(request.role());
        let hash = match request.password {
            password if password.is_empty() => None,
            password if !LENGTH.contains(&password.chars().count()) => {
                let message = format!("must have {} to {} characters", LENGTH.start(), LENGTH.end());
                return Err(Error::invalid_field("password", message));
            }
            password => {
                let hashed = self.hashes.run(move || passwords::hash(&password)).await;
                let hashed =
                    hashed.map_err(|_| Error::Internal("the password hashing task panicked".into()))?;
                Some(hashed.map_err(|error| Error::Internal(error.to_string()))?)
            }
        };
        let changed = self.update(|files| {
            files.users.set(&name, role.map(super::acl::role_name));
            if let Some(hash) = &hash {
                files.shadow = shadow::with_hash(&files.shadow, &short, Some(hash));
            }
        });
        let files = changed.await.map_err(|error| error.context(format!("cannot update user '{name}'")))?;
        if hash.is_some() {
            self.sessions.revoke_all(&name).await?;
        }
        let [_, tfa, domains] = Accounts::sources(&self.node.store).await?;
        let accounts = Accounts::parse(&[files.users.print().into(), tfa, domains]);
        let line = accounts.acl.user(&name).ok_or_else(|| {
            Error::Internal(format!("user '{name}' is missing from {USER_CFG} after the update"))
        })?;
        let user = user(&accounts, &files.shadow, line);
        self.node.log(caller, &format!("user {name} was updated: {}", role_label(&user))).await;
        Ok(user)
    }

    /// Removes a user and revokes its sessions. `caller` is logged.
    ///
    /// # Errors
    /// [`Error::UserUnknown`], or the config store's error.
    pub async fn delete_user(&self, caller: &str, name: &str) -> Result<(), Error> {
        let name = full_name(name).map_err(|error| Error::invalid_field("name", error.to_string()))?;
        if name == ROOT {
            return Err(Error::invalid_field(
                "name",
                format!("{ROOT} is the built-in superuser and cannot be removed"),
            ));
        }
        if !self.files().await?.users.has_user(&name) {
            return Err(Error::UserUnknown(name));
        }
        let short = name.strip_suffix(&format!("@{REALM}")).unwrap_or_default().to_owned();
        let changed = self.update(|files| {
            files.users.remove(&name);
            files.shadow = shadow::with_hash(&files.shadow, &short, None);
        });
        changed.await.map_err(|error| error.context(format!("cannot remove user '{name}'")))?;
        self.sessions.revoke_all(&name).await?;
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
        has_password: short.is_some_and(|short| shadow::hash_of(shadow, short).is_some()),
        comment: line.comment.clone(),
        name: line.name.clone(),
        restriction: accounts.restriction(line, now).map(|why| why.to_string()).unwrap_or_default(),
    }
}

fn role_label(user: &User) -> &'static str {
    match role(user.role()) {
        None => "no role",
        Some(Role::Auditor) => "auditor",
        Some(Role::Administrator) => "administrator",
    }
}
