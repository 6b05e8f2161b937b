//! Decides at a start whether the container's guard may suspend it. The guard kills any other when the HA lease ends.

use std::{fs, path::Path};

use guestd_volumes::Storages;
use quorate_formats::guest::{VmConfig, container::Interface, network::veth_name};
use quorate_lxc::{Processes, Suspendable};
use quorate_types::Vmid;

use crate::{Container, error::Error, image_lock::Lockings, stage::Located};

/// Raw keys that can give a container other network devices or cgroups than the guard knows.
const RAW_KEYS: [&str; 5] =
    ["lxc.net", "lxc.namespace", "lxc.cgroup.dir", "lxc.cgroup.relative", "lxc.include"];

/// The record for the guard, or why the container must be killed. `risks` are those of [late writes](crate::late_writes).
pub(crate) async fn plan(
    storages: &Storages,
    (vmid, config): (Vmid, &VmConfig),
    located: &[Located],
    lockings: &Lockings,
    risks: &[String],
) -> Result<Result<Suspendable, String>, Error> {
    if let Some(risk) = risks.first() {
        return Ok(Err(risk.clone()));
    }
    if let Some((key, _)) =
        config.lxc_lines().find(|(key, _)| RAW_KEYS.iter().any(|raw| key.starts_with(raw)))
    {
        return Ok(Err(format!("a container with a raw {key} cannot be suspended")));
    }
    let nics = Interface::all(config).map_err(Error::setting(vmid))?;
    let links = nics.iter().map(|nic| veth_name(vmid, nic.number)).collect();
    let mut record = Suspendable { images: Vec::new(), links };
    for Located { mount, path } in located.iter().filter(|one| !one.mount.is_read_only) {
        if !lockings.contains_key(&mount.key) {
            return Ok(Err(format!("a container cannot be suspended with {} on a block device", mount.key)));
        }
        let unresolved = path.clone();
        let resolve = move || fs::canonicalize(&unresolved).map_err(Error::file(unresolved));
        let image = storages.place_of(path).await.io_as(resolve).await?;
        if !takes_notes(&image) {
            return Ok(Err(format!(
                "no takeover could revoke the lock of {}, which links to another directory",
                mount.key
            )));
        }
        record.images.push(image);
    }
    Ok(Ok(record))
}

/// Whether the guard keeps a suspension note beside this image: it is in a guest's directory, and the record can hold its path.
fn takes_notes(image: &Path) -> bool {
    let owner = image.parent().and_then(Path::file_name).unwrap_or_default();
    owner.to_string_lossy().parse::<u32>().is_ok() && image.to_str().is_some_and(|path| !path.contains('\n'))
}

impl Container {
    /// Why its guard would kill it instead of suspending it, if it would.
    pub fn unsuspendable_cause(&self) -> Option<String> {
        self.late_write_risk().or_else(|| self.run_state.lock().unsuspendable_cause.clone())
    }

    /// Whether its guard has frozen it and set its links down.
    pub fn is_silenced(&self) -> bool {
        match Processes::open(&self.directory) {
            Ok(found) => found.is_some_and(|processes| processes.is_silenced()),
            // The guard checks the freezer as well, and kills a container that has thawed.
            Err(_) => quorate_lxc::ContainerFiles(&self.directory).silenced().exists(),
        }
    }
}
