//! The network interfaces of a running container. The host's `ip` lists them, so nothing of the container is executed.

use std::time::Duration;

use quorate_program::Program;
use quorate_proto::guest::v1::ContainerInterface;
use serde_json::Value;

use crate::{Container, error::Error};

const TIMEOUT: Duration = Duration::from_secs(10);

impl Container {
    /// The PID of a container's init process. It has none while it stops or reboots.
    pub(crate) async fn init_pid(&self) -> Result<Option<u32>, String> {
        let info = Program::new("lxc-info", "lxc").args(["-p", "-H", "-n", &self.vmid.to_string(), "-P"]);
        let pid = info.arg(&self.lxc_path).run().await?;
        Ok(pid.trim().parse().ok())
    }

    /// Its interfaces; none while it has no init process.
    pub async fn interfaces(&self) -> Result<Vec<ContainerInterface>, Error> {
        let listed = async {
            let Some(pid) = self.init_pid().await? else { return Ok(Vec::new()) };
            let enter = Program::new("nsenter", "util-linux").arg(format!("--target={pid}"));
            parse(&enter.args(["--net", "ip", "-json", "address"]).run().await?)
        };
        let listed =
            tokio::time::timeout(TIMEOUT, listed).await.unwrap_or_else(|_| Err("timed out".to_owned()));
        listed.map_err(|why| Error::Lxc {
            vmid: self.vmid.get(),
            reason: format!("cannot list its interfaces: {why}"),
        })
    }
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
