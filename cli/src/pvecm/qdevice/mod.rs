//! `pvecm qdevice`: gives a QNetd server outside the cluster a vote. Source: pvecm(1).
//!
//! clusterd holds the key and changes the configuration. This command only reads and writes the user's files and, with
//! `--use_ssh`, has the request signed through the user's ssh.

mod ssh;

use std::{
    fs,
    path::{Path, PathBuf},
};

use clap::Subcommand;
use quorate_daemon::client::DaemonChannel;
use quorate_proto::cluster::v1::{
    CreateQdeviceCsrRequest, CreateQdeviceCsrResponse, RemoveQdeviceRequest, SetUpQdeviceRequest,
    SetUpQdeviceResponse, qdevice_service_client::QdeviceServiceClient, set_up_qdevice_request::Certificates,
};
use serde::Serialize;

use super::view::DeviceBlock;
use crate::{
    ask::blocking,
    client::Client,
    error::Error,
    output::{Output, note},
};

/// Set up, show or remove the QDevice, an external vote from a QNetd server.
///
/// With a QDevice, a cluster of two nodes survives the loss of either. SSH access to the server, a host that runs
/// corosync-qnetd, is optional: sign one file there and copy two files back. See docs/guide/qdevice.md.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  pvecm qdevice request request.csr       write a signing request and print the next steps
  pvecm qdevice setup 10.0.0.9 --ca qnetd-cacert.crt --certificate cluster-lab.crt
  pvecm qdevice setup 10.0.0.9            all steps at once; logs in to the server as root
  pvecm qdevice status
  pvecm qdevice remove")]
pub(crate) enum Action {
    /// Write a certificate signing request, and print how to sign it on the QNetd server
    Request {
        /// Output file
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Add the QDevice to the cluster
    Setup(SetupArgs),
    /// Show the state of the QDevice
    Status,
    /// Remove the QDevice from the cluster
    Remove {
        /// Validate the removal without applying it
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct SetupArgs {
    /// Name or address of the QNetd server
    #[arg(value_name = "ADDRESS")]
    address: String,
    /// CA certificate of the server: its /etc/corosync/qnetd/nssdb/qnetd-cacert.crt
    #[arg(long, value_name = "FILE", requires = "certificate")]
    ca: Option<PathBuf>,
    /// Certificate that the server signed: its /etc/corosync/qnetd/nssdb/cluster-NAME.crt
    #[arg(long, value_name = "FILE", requires = "ca")]
    certificate: Option<PathBuf>,
    /// Sign the certificate on the server over SSH, as root; the default without --ca and --insecure
    #[arg(long = "use_ssh", conflicts_with_all = ["ca", "insecure"])]
    use_ssh: bool,
    /// Disable TLS; only for a trusted network
    #[arg(long, conflicts_with = "ca")]
    insecure: bool,
    /// Voting algorithm [default: ffsplit for an even number of nodes, lms for an odd one]
    #[arg(long, value_name = "ALGORITHM", value_parser = ["ffsplit", "lms"])]
    algorithm: Option<String>,
    /// TCP port of the server
    #[arg(long, value_name = "PORT", default_value_t = 5403, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Ignored; accepted for compatibility with Proxmox VE
    #[arg(long, value_name = "CIDR")]
    network: Option<String>,
    /// Proceed with an odd number of nodes or offline nodes, and replace an existing QDevice
    #[arg(long)]
    force: bool,
    /// Validate everything that needs neither SSH nor the server, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The output of `setup` and `remove` in JSON.
#[derive(Debug, Serialize)]
struct Changed {
    /// `totem.config_version` after the change.
    config_version: u64,
    /// Empty after `remove`.
    algorithm: String,
    votes: u32,
    /// Nothing was changed; the other fields show the result that the change would have.
    dry_run: bool,
}

impl Action {
    /// Whether it may change something.
    pub(super) const fn may_change(&self) -> bool {
        !matches!(
            self,
            Self::Status | Self::Remove { dry_run: true } | Self::Setup(SetupArgs { dry_run: true, .. })
        )
    }
}

pub(super) async fn run(action: Action, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match &action {
        Action::Request { file } => request(file, client, out).await,
        Action::Setup(args) => setup(args, client, out).await,
        Action::Status => status(client, out).await,
        Action::Remove { dry_run } => remove(*dry_run, client, out).await,
    }
}

fn service(client: &Client) -> QdeviceServiceClient<DaemonChannel> {
    QdeviceServiceClient::new(client.channel())
}

async fn create_csr(client: &Client) -> Result<CreateQdeviceCsrResponse, Error> {
    Ok(service(client).create_qdevice_csr(client.request(CreateQdeviceCsrRequest {})).await?.into_inner())
}

async fn request(file: &Path, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let CreateQdeviceCsrResponse { csr, cluster_name: cluster } = create_csr(client).await?;
    fs::write(file, csr).map_err(Error::WriteOutput)?;
    let name = file.file_name().unwrap_or(file.as_os_str()).to_string_lossy().into_owned();
    let text = format!(
        "wrote {}. Copy it to the QNetd server and run there as root:\n\n  \
         corosync-qnetd-certutil -i            first use only\n  \
         corosync-qnetd-certutil -s -c {name} -n {cluster}\n\n\
         Copy /etc/corosync/qnetd/nssdb/qnetd-cacert.crt and /etc/corosync/qnetd/nssdb/cluster-{cluster}.crt back, then run:\n\n  \
         pvecm qdevice setup ADDRESS --ca qnetd-cacert.crt --certificate cluster-{cluster}.crt\n",
        file.display()
    );
    out.answer(&serde_json::json!({ "file": file, "cluster": cluster }), || text)
}

async fn setup(args: &SetupArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let call = async |certificates, dry_run| {
        let request = client.with_new_deadline().request(SetUpQdeviceRequest {
            host: args.address.clone(),
            port: args.port.into(),
            algorithm: args.algorithm.clone().unwrap_or_default(),
            certificates,
            insecure: args.insecure,
            force: args.force,
            dry_run,
        });
        service(client).set_up_qdevice(request).await.map(tonic::Response::into_inner).map_err(Error::from)
    };
    // Validate first, so that a request that would be rejected changes nothing on the QNetd server.
    call(None, true).await?;
    let SetUpQdeviceResponse { config_version, algorithm, votes } =
        call(certificates(args, client).await?, args.dry_run).await?;
    let host = &args.address;
    let text = if args.dry_run {
        format!(
            "nothing was changed. The QNetd server {host} would have {votes} vote(s), algorithm {algorithm}\n"
        )
    } else {
        note("'pvecm qdevice status' shows whether the QNetd server is reachable");
        format!("the QNetd server {host} has {votes} vote(s), algorithm {algorithm}\n")
    };
    out.answer(&Changed { config_version, algorithm, votes, dry_run: args.dry_run }, || text)
}

/// The certificates from the user's files or over ssh; `None` if this setup needs none.
async fn certificates(args: &SetupArgs, client: &Client) -> Result<Option<Certificates>, Error> {
    let read = |path: &PathBuf| fs::read(path).map_err(Error::unreadable(path));
    let (ca, certificate) = match (&args.ca, &args.certificate) {
        _ if args.insecure => return Ok(None),
        (None, None) if args.dry_run => return Ok(None),
        (Some(ca), Some(certificate)) => (read(ca)?, read(certificate)?),
        // clap accepts the two files only together.
        _ => {
            if !args.use_ssh {
                note(format!(
                    "no certificate was given: having one signed over ssh as root@{}",
                    args.address
                ));
            }
            let (request, address) = (create_csr(client).await?, args.address.clone());
            blocking(move || ssh::sign(&address, &request.cluster_name, &request.csr)).await?
        }
    };
    Ok(Some(Certificates { ca: ca.into(), certificate: certificate.into() }))
}

async fn status(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let votes = super::view::quorum_status(client).await?;
    let device = votes.device.as_ref().map(DeviceBlock::new);
    out.answer(&device, || match &device {
        None => "no quorum device is configured\n".to_owned(),
        Some(device) => device.text(),
    })
}

async fn remove(dry_run: bool, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let response = service(client).remove_qdevice(client.request(RemoveQdeviceRequest { dry_run })).await;
    let config_version = response?.into_inner().config_version;
    let text = if dry_run {
        "nothing was changed. The quorum device would be removed\n"
    } else {
        "the quorum device was removed\n"
    };
    out.answer(&Changed { config_version, algorithm: String::new(), votes: 0, dry_run }, || text.to_owned())
}
