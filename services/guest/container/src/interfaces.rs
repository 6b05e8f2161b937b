//! The network interfaces of a running container. The host's `ip` lists them, so nothing of the container is executed.

use std::time::Duration;

use quorate_proto::guest::v1::ContainerInterface;
use serde_json::Value;
use tokio::process::Command;

use crate::{Container, error::Error};

const TIMEOUT: Duration = Duration::from_secs(10);

impl Container {
    /// The PID of a container's init process. It has none while it stops or reboots.
    pub(crate) async fn init_pid(&self) -> Result<Option<u32>, String> {
        let mut info = Command::new("lxc-info");
        let pid =
            output(info.args(["-p", "-H", "-n", &self.vmid.to_string(), "-P"]).arg(&self.lxc_path)).await?;
        Ok(pid.trim().parse().ok())
    }

    /// Its interfaces; none while it has no init process.
    pub async fn interfaces(&self) -> Result<Vec<ContainerInterface>, Error> {
        let listed = async {
            let Some(pid) = self.init_pid().await? else { return Ok(Vec::new()) };
            let mut list = Command::new("nsenter");
            parse(
                &output(list.arg(format!("--target={pid}")).args(["--net", "ip", "-json", "address"]))
                    .await?,
            )
        };
        let listed =
            tokio::time::timeout(TIMEOUT, listed).await.unwrap_or_else(|_| Err("timed out".to_owned()));
        listed.map_err(|why| Error::Lxc {
            vmid: self.vmid.get(),
            reason: format!("cannot list its interfaces: {why}"),
        })
    }
}

async fn output(command: &mut Command) -> Result<String, String> {
    let output = command.kill_on_drop(true).output().await.map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn parse(json: &str) -> Result<Vec<ContainerInterface>, String> {
    let links: Vec<Value> = serde_json::from_str(json).map_err(|error| error.to_string())?;
    let address = |one: &Value| Some(format!("{}/{}", one["local"].as_str()?, one["prefixlen"].as_u64()?));
    let interface = |link: &Value| ContainerInterface {
        name: link["ifname"].as_str().unwrap_or_default().to_owned(),
        mac_address: link["address"].as_str().unwrap_or_default().to_owned(),
        addresses: link["addr_info"].as_array().into_iter().flatten().filter_map(address).collect(),
    };
    Ok(links.iter().map(interface).collect())
}
