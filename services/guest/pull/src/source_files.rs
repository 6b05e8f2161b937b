//! Reads the files of `/etc/pve` on both sides of a pull.

use data_encoding::BASE64;
use guest_core::readiness;
use quorate_client::ConfigStore;
pub(crate) use quorate_config_merge::Files;
use quorate_formats::{
    paths::{HA_RESOURCES, REPLICATION_CFG, STORAGE_CFG, USER_CFG},
    settings::{CPU_MODELS, excerpt},
};

use crate::{
    Result,
    ssh::{PVE, Ssh},
};

/// The largest file that is accepted: twice the limit of Proxmox VE.
const FILE_MAX: usize = 2 << 20;
/// The link to the directory of the node. It is read like a file that holds the link's target.
const LOCAL: &str = "local";
const END: &str = "end";
const GUEST_PATTERNS: &str =
    "nodes/*/qemu-server/[0-9]*.conf nodes/*/lxc/[0-9]*.conf firewall/*.fw storage.cfg user.cfg";

/// The files that decide whether a guest can be pulled.
pub(crate) async fn read(ssh: &Ssh) -> Result<Files> {
    let is_wanted = |path: &str| {
        readiness::is_input(path) || [LOCAL, USER_CFG, HA_RESOURCES, REPLICATION_CFG].contains(&path)
    };
    fetch(ssh, &format!("{HA_RESOURCES} {REPLICATION_CFG} {}", CPU_MODELS.path), is_wanted).await
}

/// The files that `pvecm pull --config` merges. They include secrets.
pub(crate) async fn read_for_merge(ssh: &Ssh) -> Result<Files> {
    let patterns = "domains.cfg jobs.cfg nodes/*/host.fw priv/shadow.cfg priv/tfa.cfg priv/token.cfg \
                    priv/storage/*.pw priv/ceph/*.keyring";
    fetch(ssh, patterns, quorate_config_merge::is_input).await
}

/// The name of the node from which [`read`] has read the files.
pub(crate) fn login_node(files: &Files) -> Option<&str> {
    str::from_utf8(files.get(LOCAL)?).ok()?.trim_end().rsplit('/').next()
}

/// The same files of this cluster, without the configurations of its guests.
pub(crate) async fn here(store: &ConfigStore) -> Result<Files> {
    let mut paths = store.list("firewall").await?.into_iter().map(|entry| entry.path).collect::<Vec<_>>();
    paths.retain(|path| quorate_formats::firewall::file::Kind::of(path).is_some());
    paths.extend(
        [STORAGE_CFG, USER_CFG, CPU_MODELS.path, guest_core::shared_directory::MAPPINGS].map(str::to_owned),
    );
    let mut files = Files::new();
    for path in paths {
        if let Some(file) = store.get(&path).await? {
            files.insert(path, file.content.to_vec());
        }
    }
    Ok(files)
}

async fn fetch(ssh: &Ssh, patterns: &str, is_wanted: impl Fn(&str) -> bool) -> Result<Files> {
    let script = format!(
        r#"cd {PVE}
        [ -d nodes ] || {{ echo "/etc/pve is not mounted; start pve-cluster" >&2; exit 1; }}
        printf '{LOCAL} '; readlink {LOCAL} | base64 -w0; echo
        for file in {GUEST_PATTERNS} {patterns}; do
            if [ -f "$file" ]; then printf '%s ' "$file"; base64 -w0 -- "$file"; echo; fi
        done
        echo {END}"#
    );
    parse(&ssh.script(&script, &[]).await?, is_wanted).map_err(|cause| ssh.failed(cause))
}

/// Parses lines of `PATH BASE64`. An error quotes no content, which may be a secret.
fn parse(output: &str, is_wanted: impl Fn(&str) -> bool) -> Result<Files, String> {
    let body = output.trim_end().strip_suffix(END).ok_or("the listing of /etc/pve is incomplete")?;
    let mut files = Files::new();
    // Other lines are files with unusual names, or the output of the login shell's profile.
    for (path, encoded) in
        body.lines().filter_map(|line| line.split_once(' ')).filter(|(path, _)| is_wanted(path))
    {
        let invalid = |fault: &str| format!("/etc/pve/{} {fault}", excerpt(path));
        if path.contains(char::is_control) || path.len() > 255 {
            return Err(invalid("has an invalid name"));
        }
        let content = BASE64.decode(encoded.as_bytes()).map_err(|_| invalid("was not transferred intact"))?;
        if content.len() > FILE_MAX {
            return Err(invalid("is larger than 2 MiB"));
        }
        files.insert(path.to_owned(), content);
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_wanted_files_of_a_complete_listing_are_taken() {
        let files = parse("Welcome to pve1\nlocal bm9kZXMvcHZlMQo=\na \n../b YQ==\nend\n", |path| {
            path == "a" || path == LOCAL
        });
        let files = files.unwrap();
        assert_eq!((files.len(), login_node(&files)), (2, Some("pve1")));
        assert_eq!(parse("a YQ==\n", |_| true).unwrap_err(), "the listing of /etc/pve is incomplete");
        assert_eq!(parse("a secret!\nend", |_| true).unwrap_err(), "/etc/pve/a was not transferred intact");
        let large = format!("a {}\nend", BASE64.encode(&vec![0; FILE_MAX + 1]));
        assert_eq!(parse(&large, |_| true).unwrap_err(), "/etc/pve/a is larger than 2 MiB");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(80), ..ProptestConfig::default() })]

        #[test]
        fn any_content_arrives_unchanged(content in any::<Vec<u8>>(), noise in "[ -~\n]{0,40}") {
            let files = parse(&format!("a {}\nend\n", BASE64.encode(&content)), |_| true).unwrap();
            prop_assert_eq!(&files["a"], &content);
            drop(parse(&format!("{noise}end"), |_| true));
        }
    }
}
