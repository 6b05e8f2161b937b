//! The admin's own scripts that a reload runs. Like hooks, they can change any link or route.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use network_core::{Interface, Kind};
use quorate_daemon::Root;
use quorate_program::Program;

use super::devices::entries;

const DIRECTORIES: [&str; 6] =
    ["if-pre-up.d", "if-up.d", "if-post-up.d", "if-pre-down.d", "if-down.d", "if-post-down.d"];
/// Quorate's script, which `make install` leaves to the admin to copy.
const OURS: &str = "/etc/network/if-pre-up.d/quorate";

/// A stand-in for the first script that belongs to no package, named after its directory. Blocks.
pub(super) fn find_local(root: &Root) -> Option<Interface> {
    let mut packages = None;
    // A script counts as local unless it is known not to be.
    let mut is_packaged = |file: &str| {
        let text = packages.get_or_insert_with(|| packaged_files(root));
        let line = format!(" {file} ");
        text.lines().any(|it| it.starts_with(&line))
    };
    DIRECTORIES.into_iter().find_map(|name| {
        let directory = format!("/etc/network/{name}");
        let file = match entries(root, &directory) {
            Ok(entries) => entries
                .iter()
                .filter(|(_, path)| is_executable(path) && !links_to_a_package(path))
                .map(|(script, _)| format!("{directory}/{script}"))
                .filter(|file| file != OURS && !is_packaged(file))
                .min()?,
            Err(_) => directory,
        };
        Some(Interface {
            name: name.to_owned(),
            kind: Kind::Eth,
            settings: [].into(),
            other_options: Vec::new(),
            has_hooks: true,
            file,
            line: 1,
            read_only_reason: None,
            pending: None,
        })
    })
}

/// The configuration files of all packages, one per line with its checksum; empty if dpkg cannot list them.
fn packaged_files(root: &Root) -> String {
    let query = Program::new("dpkg-query", "dpkg").arg("--root").arg(root.as_path());
    let output = query.args(["--show", "--showformat", "${Conffiles}\n"]).output_blocking();
    output.map(|output| output.stdout).unwrap_or_default()
}

fn is_executable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// dpkg does not list links as configuration files. These are the targets that bridge-utils, wpasupplicant and the like use.
fn links_to_a_package(path: &Path) -> bool {
    let is_packaged = |target: &Path| {
        ["/lib", "/usr/lib", "/usr/share", "../../wpa_supplicant", "../../hostapd"]
            .iter()
            .any(|directory| target.starts_with(directory))
    };
    fs::read_link(path).is_ok_and(|target| is_packaged(&target))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::below;

    #[test]
    fn only_an_executable_script_without_a_package_counts() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let write = |file: &str, text: &str, mode: u32| {
            let path = below(&root, file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, text).unwrap();
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        let found = || find_local(&root).map(|it| it.file);
        assert_eq!(found(), None);
        write(OURS, "", 0o755);
        write("/etc/network/if-up.d/notes", "", 0o644);
        write("/etc/network/if-up.d/chrony", "", 0o755);
        symlink("/usr/lib/../bin/env", below(&root, "/etc/network/if-up.d/bridge")).unwrap();
        assert_eq!(found().as_deref(), Some("/etc/network/if-up.d/chrony"), "no list of packages");
        let package = "Package: chrony\nStatus: install ok installed\nVersion: 1\nArchitecture: all\n\
                       Conffiles:\n /etc/network/if-up.d/chrony 0123\n";
        write("/var/lib/dpkg/status", package, 0o644);
        assert_eq!(found(), None);
        write("/etc/network/if-up.d/chron", "", 0o700);
        assert_eq!(found().as_deref(), Some("/etc/network/if-up.d/chron"));
    }
}
