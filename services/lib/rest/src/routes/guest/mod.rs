//! One VM or container: the paths below `/nodes/{node}/qemu` and `/nodes/{node}/lxc`.
//!
//! | file | holds |
//! |---|---|
//! | `keys.rs`, `config.rs` | configuration keys as parameters and in replies; reading and changing them |
//! | `life_cycle.rs` | create, restore, clone, template and destroy |
//! | `power.rs`, `migrate.rs` | start and stop, also of all guests; migration |
//! | `disks.rs`, `snapshots.rs` | resizing, moving and unlinking disks; snapshots |
//! | `console.rs` | tickets and WebSockets of consoles |
//! | `agent.rs` | the QEMU guest agent |
//! | `inside.rs` | cloud-init, the keyboard and a container's interfaces |

mod agent;
mod config;
mod console;
mod disks;
mod inside;
mod keys;
mod life_cycle;
mod migrate;
mod power;
mod snapshots;

use quorate_proto::guest::v1::{GuestType, guest_service_client::GuestServiceClient};
use quorate_types::{GuestKind, Vmid};

use crate::{Channel, Context, Error, Param, Result, Route};

const VM: Kind = Kind(GuestKind::Vm);
const CONTAINER: Kind = Kind(GuestKind::Container);

/// The type of guest that a route is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Kind(GuestKind);

impl Kind {
    /// The path of all guests of this type on a node.
    fn directory(self) -> &'static str {
        if self == VM { "/nodes/{node}/qemu" } else { "/nodes/{node}/lxc" }
    }

    /// The path of one guest, followed by `rest`.
    fn path(self, rest: &str) -> String {
        format!("{}/{{vmid}}{rest}", self.directory())
    }

    /// The value of a request's `type`.
    fn proto(self) -> i32 {
        if self == VM { GuestType::VirtualMachine.into() } else { GuestType::Container.into() }
    }
}

pub(super) fn routes() -> Vec<Route> {
    let areas: [fn(Kind) -> Vec<Route>; 8] = [
        config::routes,
        console::routes,
        disks::routes,
        inside::routes,
        life_cycle::routes,
        migrate::routes,
        power::routes,
        snapshots::routes,
    ];
    areas
        .into_iter()
        .flat_map(|area| [area(VM), area(CONTAINER)])
        .flatten()
        .chain(agent::routes())
        .chain(power::node_routes())
        .chain([migrate::node_route()])
        .collect()
}

fn guests(c: &Context) -> GuestServiceClient<Channel> {
    GuestServiceClient::new(c.channel())
}

/// Starts `Service/Method` of guestd as a task on the path's node.
async fn task(c: &Context, method: &str, request: impl prost::Message) -> Result<serde_json::Value> {
    c.task(c.channel(), &format!("quorate.guest.v1.{method}"), &request).await
}

fn skiplock() -> Param {
    Param::boolean("skiplock").describe("Proceed although the guest is locked.")
}

fn digest() -> Param {
    Param::string("digest").describe("Fail unless the configuration has this digest.")
}

fn bwlimit() -> Param {
    Param::number("bwlimit").min(0).describe("Bandwidth limit in KiB/s; 0 is none.")
}

fn timeout() -> Param {
    Param::integer("timeout").min(0).max(u32::MAX.into()).describe("Seconds to wait for the shutdown.")
}

/// `bwlimit` in bytes per second.
fn bytes_per_second(c: &Context) -> Option<u64> {
    c.number("bwlimit").map(|kib| (kib * 1024.0).ceil() as u64)
}

/// `timeout` in milliseconds. In a request, 0 selects the default.
fn timeout_ms(c: &Context) -> u64 {
    c.int("timeout").map_or(0, |seconds| (seconds.unsigned_abs() * 1000).max(1))
}

/// The parameter `vms`. An empty list is rejected, because the request would then select all guests.
fn vmids(c: &Context) -> Result<Vec<u32>> {
    let vmids: Option<Vec<u32>> = c.list("vms").iter().map(|id| id.parse().ok().map(Vmid::get)).collect();
    vmids
        .filter(|vmids| !vmids.is_empty() || !c.has("vms"))
        .ok_or_else(|| Error::param("vms", "expected a list of VMIDs"))
}

/// A 501 if a parameter asks for a feature that does not exist. An empty value and 0 do not.
fn refuse(c: &Context, name: &str, cause: &str) -> Result<()> {
    match c.str(name) {
        None | Some("" | "0") => Ok(()),
        Some(_) => Err(crate::unimplemented::error(name, cause)),
    }
}
