//! One transaction on `user.cfg` and the files of passwords, token secrets, second factors and realms.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use quorate_client::{Contention, Transaction};
use quorate_formats::{
    access::{AccessControl, Permissions},
    credentials::{
        factors::{FactorFile, UserFactors},
        shadow, tokens,
    },
    users::{UserConfig, owner},
};

use super::Actor;
use crate::{
    auth::{
        accounts::{Accounts, FILES},
        login::Logins,
        sessions::content,
    },
    error::Error,
    realms::{Realms, SECRETS},
};

/// The files during an edit.
pub(crate) struct Edit {
    /// `user.cfg` before the edit.
    pub(super) access: AccessControl,
    pub(super) config: UserConfig,
    shadow: Bytes,
    pub(super) secrets: Bytes,
    tfa: Bytes,
    /// `domains.cfg` before the edit.
    pub(super) realms: Realms,
    pub(super) domains: Bytes,
    pub(super) domains_version: u64,
    /// The paths of a realm's secret, and the new content of the first; `None` removes it. The second is always removed.
    pub(super) realm_secret: Option<([String; 2], Option<String>)>,
    /// Users, tokens and `@groups` that must gain no privilege that the caller lacks.
    pub(super) affected: Vec<String>,
    /// The user whose sessions and tickets end with the edit.
    pub(super) logged_out: Option<String>,
}

impl Edit {
    /// Sets or removes a password, and logs the user out.
    pub(super) fn set_hash(&mut self, user: &str, hash: Option<&str>) {
        let before = String::from_utf8_lossy(&self.shadow).into_owned();
        let after = shadow::name_of(user).map(|name| shadow::with_hash(&before, name, hash));
        if let Some(after) = after.filter(|after| *after != before) {
            self.shadow = after.into();
        }
        self.logged_out = Some(user.to_owned());
    }

    pub(crate) fn factors(&self, user: &str) -> Result<UserFactors, Error> {
        Ok(FactorFile::parse(&self.tfa).ok_or(Error::TfaCfgInvalid)?.get(user))
    }

    pub(crate) fn set_factors(&mut self, user: &str, factors: UserFactors) -> Result<(), Error> {
        self.edit_factors(|file| file.set(user, factors))
    }

    fn edit_factors(&mut self, change: impl FnOnce(&mut FactorFile)) -> Result<(), Error> {
        let before = FactorFile::parse(&self.tfa).ok_or(Error::TfaCfgInvalid)?;
        let mut after = before.clone();
        change(&mut after);
        if after != before {
            self.tfa = after.print().into();
        }
        Ok(())
    }

    /// Removes all data of a user, and logs it out.
    pub(super) fn purge(&mut self, user: &str) {
        let subjects = [user.to_owned()].into();
        self.remove_entries(&subjects);
        self.config.remove_acl(&subjects);
        self.set_hash(user, None);
    }

    /// Removes `@groups`, and users with their tokens and second factors.
    pub(super) fn remove_entries(&mut self, subjects: &BTreeSet<String>) {
        self.config.remove_entries(subjects);
        self.secrets = tokens::without(&self.secrets, |id| subjects.contains(owner(id))).into();
        // A file that cannot be edited keeps denying the login.
        let _ =
            self.edit_factors(|file| subjects.iter().for_each(|user| file.set(user, UserFactors::default())));
    }

    /// The permissions before and after the edit of users, tokens and the members of `@groups`.
    pub(super) fn effects(&self, subjects: &[String]) -> Vec<(Permissions, Permissions)> {
        let members = |subject: &String| match subject.strip_prefix('@') {
            Some(group) => {
                self.access.groups.get(group).map(|group| group.members.clone()).unwrap_or_default()
            }
            None => vec![subject.clone()],
        };
        let ids: BTreeSet<String> = subjects.iter().flat_map(members).collect();
        let after = AccessControl::of(&self.config);
        ids.iter().map(|id| (self.access.permissions(id), after.permissions(id))).collect()
    }

    fn check_gains(&self, actor: &Actor) -> Result<(), Error> {
        if self.affected.is_empty() || actor.grants_anything() {
            return Ok(());
        }
        self.effects(&self.affected).iter().try_for_each(|(before, after)| actor.require_gains(after, before))
    }
}

/// Changes the files.
type Change<'a, T> = dyn FnMut(&mut Edit) -> Result<T, Error> + Send + 'a;

/// Applies a caller's `change`, which returns the entry for the cluster log, and returns the accounts afterwards.
pub(super) async fn edit(actor: &Actor, change: &mut Change<'_, String>) -> Result<Arc<Accounts>, Error> {
    apply(&actor.logins, Some(actor), change).await
}

/// Applies a `change` that the gateway makes for itself, such as spending a second factor. No privileges are compared.
pub(crate) async fn edit_unlogged(logins: &Logins, change: &mut Change<'_, ()>) -> Result<(), Error> {
    apply(logins, None, &mut |edit| change(edit).map(|()| String::new())).await.map(drop)
}

/// Applies `change` atomically, retrying after a concurrent write, and returns the accounts afterwards. Requires quorum even if
/// nothing changes, because the replica may be stale.
async fn apply(
    logins: &Logins,
    actor: Option<&Actor>,
    change: &mut Change<'_, String>,
) -> Result<Arc<Accounts>, Error> {
    let (store, turn) = (&logins.node.store, logins.editing.lock().await);
    let mut contention = Contention::default();
    let (message, logged_out) = loop {
        let files = logins.sessions.files().await?;
        let versions = files.each_ref().map(|file| file.as_ref().map_or(0, |file| file.version));
        let before = files.map(content);
        let [users, shadow, secrets, tfa, domains] = before.clone();
        let [.., domains_version] = versions;
        let config = UserConfig::parse(&users);
        let access = AccessControl::of(&config);
        let mut edit = Edit {
            access,
            config,
            shadow,
            secrets,
            tfa,
            realms: Realms::parse(&domains),
            domains,
            domains_version,
            realm_secret: None,
            affected: Vec::new(),
            logged_out: None,
        };
        let message = change(&mut edit)?;
        actor.map_or(Ok(()), |actor| edit.check_gains(actor))?;
        let hashed = tokens::all_hashed(&edit.secrets);
        if hashed != edit.secrets && store.status().await?.cluster_level >= tokens::HASHED_LEVEL {
            edit.secrets = hashed.into();
        }
        let mut transaction = Transaction::default();
        let after = [edit.config.print().into(), edit.shadow, edit.secrets, edit.tfa, edit.domains];
        for (index, after) in after.into_iter().enumerate() {
            if after == before[index] {
                transaction.check(FILES[index], versions[index]);
            } else {
                transaction.put(FILES[index], after, Some(versions[index]));
            }
        }
        if let Some((paths, mut secret)) = edit.realm_secret {
            for path in paths {
                match secret.take() {
                    Some(secret) => {
                        store.ensure_dir(SECRETS).await?;
                        transaction.put(path, secret, None);
                    }
                    None if store.get(&path).await?.is_some() => transaction.delete(path, None),
                    None => {}
                }
            }
        }
        store.ensure_dir("priv").await?;
        match store.transact(transaction).await {
            Ok(_) => break (message, edit.logged_out),
            Err(error) if error.is_conflict() && contention.retry().await => {}
            Err(error) => return Err(error.into()),
        }
    };
    drop(turn);
    if let Some(actor) = actor {
        logins.node.log(&actor.log_name(), &message).await;
    }
    if let Some(user) = logged_out {
        let revoked = logins.sessions.revoke_all(&user).await;
        revoked.map_err(|error| error.context(format!("{message}, but its sessions cannot be revoked")))?;
    }
    logins.sessions.accounts().await
}
