//! `corosync-quorumtool`. Source: corosync-quorumtool(8).

use std::net::IpAddr;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    pvecm::{
        nodes::{self, Columns},
        status,
        view::{self, DeviceBlock},
    },
};

/// Show Quorate's quorum and members as corosync does. Exit status: 0 quorate, 2 not quorate, 1 unknown.
#[derive(Debug, clap::Parser)]
#[command(
    name = "corosync-quorumtool",
    version,
    after_help = "Quorate's corosync-quorumtool only shows the status; change votes with 'pvecm expected' or in \
        /etc/pve/corosync.conf."
)]
pub(super) struct Args {
    /// Show the quorum and the members; the default
    #[arg(short = 's', overrides_with = "list")]
    status: bool,
    /// Show only the members, with exit status 0
    #[arg(short = 'l')]
    list: bool,
    /// Always print the column Qdevice
    #[arg(short = 'p')]
    parsable: bool,
    /// Print node IDs in hex
    #[arg(short = 'H')]
    hex: bool,
    /// Print addresses instead of names
    #[arg(short = 'i')]
    addresses: bool,
    /// Sort by address, name or node ID
    #[arg(short = 'o', value_parser = ["a", "n", "i"], default_value = "a")]
    order: String,
}

pub(super) async fn show(args: Args, client: &Client) -> Result<(String, Exit), Error> {
    let votes = view::quorum_status(client).await?;
    let (mut members, device) = (view::members(&votes), votes.device.as_ref().map(DeviceBlock::new));
    match args.order.as_str() {
        "a" => members.sort_by_key(|member| member.address.parse::<IpAddr>().ok()),
        "n" => members.sort_by_key(|member| member.name.clone()),
        _ => {}
    }
    let columns = Columns { hex: args.hex, addresses: args.addresses, qdevice: args.parsable };
    let table = nodes::table(&members, device.as_ref(), columns);
    if args.list && !args.status {
        return Ok((format!("\n{table}"), Exit::Success));
    }
    let exit = if votes.quorate { Exit::Success } else { Exit::NotQuorate };
    Ok((status::votes_text(votes, columns) + &table, exit))
}
