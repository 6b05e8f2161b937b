//! `GetConfig`: a guest's configuration as callers see it.

use bytes::Bytes;
use guestd_registry::LoadedConfig;
use quorate_formats::{credentials::secrets, guest::VmConfig};
use quorate_proto::guest::v1::{ConfigEntry, GetConfigRequest, GetConfigResponse};

use super::change::apply_pending;
use crate::{
    checks::access::Access,
    error::Error,
    ops::{cloud_init::mask_password, snapshot::sections::find_snapshot},
};

/// The current configuration, that of the next start, or that of a snapshot.
pub(crate) fn view(
    loaded: LoadedConfig,
    request: &GetConfigRequest,
    access: Access,
) -> Result<GetConfigResponse, Error> {
    let digest = loaded.digest();
    let mut config = match request.snapshot.as_str() {
        "" => loaded.config,
        name => find_snapshot(loaded.vmid, &loaded.config, name)?,
    };
    let (pending, mut pending_deletions) = (config.pending(), config.pending_keys());
    pending_deletions.retain(|key| pending.get(key).is_none());
    if !request.current {
        apply_pending(&mut config);
    }
    let lxc =
        config.lxc_lines().map(|(key, value)| ConfigEntry { key: key.to_owned(), value: value.to_owned() });
    Ok(GetConfigResponse {
        lxc: lxc.collect(),
        entries: entries(config),
        pending: entries(pending),
        pending_deletions,
        digest,
        text: if access == Access::Full { loaded.text } else { masked(loaded.text) },
        node: loaded.node,
    })
}

fn entries(mut config: VmConfig) -> Vec<ConfigEntry> {
    mask_password(&mut config);
    config.entries().into_iter().map(|(key, value)| ConfigEntry { key, value }).collect()
}

/// A file with the password masked in every section.
pub(crate) fn masked(file: Bytes) -> Bytes {
    secrets::masked("", &file).into_owned().into()
}

#[cfg(test)]
mod tests {
    use quorate_types::Vmid;

    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn a_user_sees_pending_changes_and_snapshots_but_no_password() {
        let configd = FakeStore::default();
        let file = "cipassword: secret1\ncores: 2\nmemory: 16\n[PENDING]\ndelete: cores\nmemory: 32\n\
                    [old]\ncipassword: secret2\r\nmemory: 64\n";
        configd.put("nodes/hp1/qemu-server/100.conf", file);
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let memory =
            |entries: &[ConfigEntry]| entries.iter().find(|one| one.key == "memory").unwrap().value.clone();

        let request = GetConfigRequest { current: true, ..Default::default() };
        let now = view(guests.load_config(vmid).await.unwrap(), &request, Access::Session).unwrap();
        assert_eq!([memory(&now.entries), memory(&now.pending)], ["16", "32"]);
        assert_eq!(now.pending_deletions, ["cores"]);
        let request = GetConfigRequest { snapshot: "old".to_owned(), ..Default::default() };
        let old = view(guests.load_config(vmid).await.unwrap(), &request, Access::Session).unwrap();
        assert_eq!(memory(&old.entries), "64");
        assert!(!format!("{now:?}{old:?}").contains("secret"));
        assert_eq!(view(guests.load_config(vmid).await.unwrap(), &request, Access::Full).unwrap().text, file);
    }
}
