//! Changes the limits of a running container. [`guest_core::container::limits`] has their values.
//!
//! When a container reboots itself, LXC creates its cgroups again from the configuration that it was started with. A hook
//! therefore records the cgroups at every boot, and writes the limits that have changed since the start.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use guest_core::container::{choose_cpus, limits, shell_word};
use guestd_host::scope::{CGROUP_ROOT, CpuShare, Scope};
use quorate_daemon::{atomic_file::AtomicWrite, telemetry::chain};
use quorate_formats::guest::VmConfig;

use crate::{
    Container, Containers,
    error::Error,
    launch::{available_cpus, has_cgroup1},
};

const HOOK: &str = "limits.sh";
/// The copy of `/proc/PID/cgroup` from before the container's init has run, which may move into a cgroup below.
const CGROUPS: &str = "cgroups";
/// A line `FILE VALUE` for each limit that was changed.
const CHANGED: &str = "limits";
/// A failure must not keep the container from booting.
const HOOK_SCRIPT: &str = r#"cd "$(dirname "$0")" && cat "/proc/$LXC_PID/cgroup" >cgroups && [ -e limits ] || exit 0
while read -r file value; do
    controller=${file%%.*}
    [ ! -e /sys/fs/cgroup/cgroup.controllers ] || controller=
    echo "$value" >"/sys/fs/cgroup/$controller$(grep -E "^[0-9]+:([^:]*,)?$controller(,[^:]*)?:" cgroups | cut -d: -f3-)/$file"
done <limits
exit 0
"#;

/// Writes the hook, and returns its line for LXC's configuration.
pub(crate) fn install_hook(directory: &Path) -> Result<String, Error> {
    let path = directory.join(HOOK);
    fs::write(&path, HOOK_SCRIPT).map_err(Error::file(&path))?;
    Ok(format!("lxc.hook.start-host = sh {}\n", shell_word(&path.to_string_lossy())))
}

/// Gives a container the limit that `key` has in `next`. The error is the reason for a warning.
pub async fn set(
    containers: &Containers,
    container: &Container,
    next: &VmConfig,
    key: &str,
) -> Result<(), String> {
    let directory = container.directory.clone();
    let cgroups = fs::read_to_string(directory.join(CGROUPS))
        .map_err(|_| "an earlier release started it; run 'pct reboot'".to_owned())?;
    let (has_cgroup1, own) = (has_cgroup1(), container.run_state.lock().cpus.clone());
    let available = available_cpus(has_cgroup1);
    let chosen =
        containers.reserve_cpus(container.vmid, |taken| choose_cpus(next, &available, taken)).cpus.clone();
    let cpus = if key == "cores" && chosen.len() != own.len() { chosen } else { own };
    let mut contents = Vec::new();
    for limit in limits::of(next, has_cgroup1, &cpus).iter().filter(|limit| limit.keys.contains(&key)) {
        // A raw line overrides a limit, as it does at a start.
        let raw = format!("lxc.{}", limit.lxc_key(has_cgroup1));
        let content = limit.content(&available);
        if !content.is_empty() && next.lxc_lines().all(|(name, _)| name != raw) {
            contents.push((limit.file, content));
        }
    }
    if let Some(scope) = Scope::around(&cgroups).filter(|_| key == "cpuunits") {
        scope.set(CpuShare::of_container(next)).await?;
    }
    let files = Cgroups { root: CGROUP_ROOT.into(), list: cgroups, has_cgroup1 };
    // A lower memory limit returns only after the kernel has written the cache back.
    guestd_volumes::blocking(move || {
        files.write_all(&contents)?;
        record(&directory.join(CHANGED), &contents)
    })
    .await?;
    container.set_cpus(cpus).map_err(|error| chain(&error))
}

fn record(path: &Path, contents: &[(&str, String)]) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", path.display());
    let text = quorate_daemon::if_found(fs::read_to_string(path)).map_err(failed)?.unwrap_or_default();
    let mut all: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once(' ')).collect();
    all.extend(contents.iter().map(|(file, content)| (*file, content.as_str())));
    let lines: Vec<String> = all.iter().map(|(file, content)| format!("{file} {content}\n")).collect();
    AtomicWrite::new().no_sync().write(path, lines.concat()).map_err(failed)
}

/// The cgroups of a container.
struct Cgroups {
    root: PathBuf,
    /// The content of [`CGROUPS`].
    list: String,
    has_cgroup1: bool,
}

impl Cgroups {
    fn path(&self, file: &str) -> Result<PathBuf, String> {
        let controller = file.split('.').next().filter(|_| self.has_cgroup1).unwrap_or_default();
        let cgroup = self.list.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
            controllers.split(',').any(|one| one == controller).then_some(path)
        });
        // The root is the host's own cgroup.
        let cgroup =
            cgroup.filter(|path| !path.is_empty()).ok_or_else(|| format!("it has no cgroup with {file}"))?;
        Ok(self.root.join(controller).join(cgroup).join(file))
    }

    fn read(&self, file: &str) -> Result<String, String> {
        let path = self.path(file)?;
        fs::read_to_string(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))
    }

    /// A number of bytes, which is `max` for no limit.
    fn bytes(&self, file: &str) -> Result<u64, String> {
        Ok(self.read(file)?.trim().parse().unwrap_or(u64::MAX))
    }

    fn write(&self, file: &str, content: &str) -> Result<(), String> {
        let path = self.path(file)?;
        fs::write(&path, content).map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    fn write_all(&self, contents: &[(&str, String)]) -> Result<(), String> {
        for (file, content) in contents {
            if let Ok(limit) = content.parse::<u64>()
                && file.starts_with("memory.")
                && limit < self.bytes(file)?
            {
                self.make_room(file, limit)?;
            }
            self.write(file, content)?;
        }
        Ok(())
    }

    /// Fails unless the container can live with a lower limit of its memory or its swap.
    fn make_room(&self, file: &str, limit: u64) -> Result<(), String> {
        let check = |usage| limits::check_memory(limit, self.bytes(usage)?, &self.read("memory.stat")?);
        match file {
            // The kernel rejects this write itself if it cannot reclaim enough.
            "memory.limit_in_bytes" => check("memory.usage_in_bytes"),
            // This write would kill instead. So the cache is first reclaimed through `memory.high`, which never kills.
            "memory.max" => {
                check("memory.current")?;
                let high = self.read("memory.high")?;
                self.write("memory.high", &limit.to_string())?;
                let used = self.bytes("memory.current");
                self.write("memory.high", &high)?;
                match used? {
                    used if used <= limit => Ok(()),
                    used => Err(format!("it still uses {} MiB; free memory and set it again", used >> 20)),
                }
            }
            "memory.swap.max" => match self.bytes("memory.swap.current")? {
                used if used <= limit => Ok(()),
                used => Err(format!(
                    "it uses {} MiB of swap; free memory and set it again",
                    used.div_ceil(1 << 20)
                )),
            },
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_2_gets_no_limit_below_what_the_kernel_could_reclaim() {
        let root = tempfile::tempdir().unwrap();
        let list = "0::/lxc.payload.100\n".to_owned();
        let cgroups = Cgroups { root: root.path().to_owned(), list, has_cgroup1: false };
        fs::create_dir(root.path().join("lxc.payload.100")).unwrap();
        let files = [("max", "1000"), ("high", "990"), ("current", "500"), ("stat", "inactive_file 400")];
        for (file, content) in files.into_iter().chain([("swap.max", "max"), ("swap.current", "7")]) {
            cgroups.write(&format!("memory.{file}"), content).unwrap();
        }
        let set = |file, content: &str| cgroups.write_all(&[(file, content.to_owned())]);

        assert!(set("memory.max", "100").unwrap_err().contains("would be killed"));
        assert!(set("memory.max", "200").unwrap_err().contains("still uses"));
        assert!(set("memory.swap.max", "0").unwrap_err().contains("of swap"));
        assert_eq!([cgroups.bytes("memory.max"), cgroups.bytes("memory.high")], [Ok(1000), Ok(990)]);
        set("memory.max", "600").unwrap();
        assert_eq!(cgroups.bytes("memory.max"), Ok(600));
    }
}
