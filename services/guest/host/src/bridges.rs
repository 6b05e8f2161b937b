//! Connects the tap and veth devices of guests to their bridges. [`guest_core::tap`] decides how.

use guest_core::tap::{Command, LIST_LINKS, Links};
use quorate_formats::syntax::property::Properties;
use quorate_program::Program;
use tokio::sync::Mutex;

/// The package of `ip`, `bridge` and `tc`.
pub const PACKAGE: &str = "iproute2";

/// Held from reading the links to changing them: two VMs may need the same new VLAN bridge.
static CHANGING: Mutex<()> = Mutex::const_new(());

/// The host's links.
pub async fn links() -> Result<Links, String> {
    let json = Program::new("ip", PACKAGE).args(LIST_LINKS).run().await?;
    Links::parse(json.as_bytes()).ok_or_else(|| "'ip -json address' printed invalid JSON".to_owned())
}

/// Runs the commands that `plan` derives from the present links.
pub async fn change(plan: impl FnOnce(&Links) -> Result<Vec<Command>, String>) -> Result<(), String> {
    let _changing = CHANGING.lock().await;
    run_all(plan(&links().await?)?).await
}

/// Checks that a container's port could join a bridge, and returns the bridge's MTU.
pub async fn check_port(port: &str, bridge: &str, options: &Properties) -> Result<u32, String> {
    let links = links().await?;
    links.connect(port, bridge, options).and_then(|_| links.mtu(bridge))
}

/// Prepares a bridge for a port that does not exist yet, and returns the commands that connect the port.
pub async fn prepare_port(port: &str, bridge: &str, options: &Properties) -> Result<Vec<Command>, String> {
    let _changing = CHANGING.lock().await;
    let commands = links().await?.connect(port, bridge, options)?;
    let (of_port, of_bridge): (Vec<Command>, Vec<Command>) =
        commands.into_iter().partition(|command| command.iter().any(|word| word == port));
    run_all(of_bridge).await.map(|()| of_port)
}

/// Runs commands in order. If one fails, the links that the others have created are deleted.
async fn run_all(commands: Vec<Command>) -> Result<(), String> {
    let mut created: Vec<String> = Vec::new();
    for command in commands {
        if let Err(reason) = Program::new(&command[0], PACKAGE).args(&command[1..]).run().await {
            for name in created.iter().rev() {
                let _ =
                    Program::new("ip", PACKAGE).args(["link", "delete", "dev", name.as_str()]).run().await;
            }
            let hint = match command[0].as_str() {
                "tc" => "; 'rate' needs the kernel modules sch_htb, cls_u32 and act_police",
                _ => "",
            };
            return Err(format!("{reason} ({}){hint}", command.join(" ")));
        }
        if command.starts_with(&["ip", "link", "add"].map(str::to_owned)) {
            created.extend(command.into_iter().skip_while(|word| word != "name").nth(1));
        }
    }
    Ok(())
}
