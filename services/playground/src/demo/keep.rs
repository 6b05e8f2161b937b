//! `--keep`: prepares the cluster for interactive use, and prints how to reach and stop it.

use std::{env, path::Path};

use super::{DemoError, shell::quiet, steps::Step};
use crate::{Error, Playground, counter::install_image};

/// A boot sector that echoes the keyboard on the screen.
const ECHO: &[u8] = include_bytes!("../../../../integration/nodes/guests/data/echo.bin");
const VMID: &str = "101";

/// Starts a VM with a display if `has_qemu`, and returns the instructions.
pub(super) async fn prepare(playground: &Playground, has_qemu: bool) -> Result<String, DemoError> {
    let step = Step::begin(9, "leave the cluster running");
    let mut guests = "no guests";
    if has_qemu {
        let node = playground.node("hp2")?;
        let create =
            ["create", VMID, "--name", "echo", "--memory", "16", "--kvm", "0", "--virtio0", "local:0.01"];
        step.command(node, "qm", &create).await?;
        install_image(node, VMID, ECHO)
            .map_err(|error| step.broken(format!("cannot install the guest: {error}")))?;
        step.command(node, "qm", &["start", VMID]).await?;
        guests = "VM 100 under HA and VM 101, whose console echoes what you type";
    }
    let link = quiet(playground.node("hp1")?, &["web", "--lifetime", "1h"]).await;
    step.holds(link.code == Some(0), || format!("pvecm web failed: {}", link.err.trim()))?;
    // After `make demo`, the program is not in PATH.
    let program = env::current_exe().map_err(Error::file("find", "/proc/self/exe"))?;
    let command = format!("{} --dir {}", quoted(&program), quoted(playground.dir()));
    Ok(format!(
        "The nodes are still running, with {guests}.\n\n  \
         Web UI:    {}\n  \
         New link:  {command} exec hp1 -- pvecm web\n  \
         Password:  {command} passwd\n  \
         Shell:     {command} exec hp1 -- bash\n  \
         Status:    {command} status\n  \
         Stop:      {command} down\n\n\
         The link logs in once, within an hour, from this host. Your browser will warn about the cluster's own CA.",
        link.out.trim()
    ))
}

/// A path as one word of a shell command.
fn quoted(path: &Path) -> String {
    shlex::try_quote(&path.to_string_lossy()).expect("an existing path has no NUL").into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_path_as_one_unchanged_word() {
        for path in ["/tmp/quorate-demo-1", "/tmp/two words", "/tmp/it's $HOME *"] {
            let script = format!("printf '%s|' {}", quoted(Path::new(path)));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), format!("{path}|"));
        }
    }
}
