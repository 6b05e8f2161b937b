//! `QdeviceService`: gives a QNetd server a vote, or removes it. Source: pvecm(1).
//!
//! The nodes receive the certificates and the new `corosync.conf` through the config store, in one transaction.

mod credentials;
mod edit;

use bytes::Bytes;
use corosync_conf::DEVICE_CREDENTIALS_PATH;
use prost_types::Any;
use quorate_client::Transaction;
use quorate_daemon::caller;
use quorate_proto::{
    cluster::v1::{
        CreateQdeviceCsrRequest, CreateQdeviceCsrResponse, RemoveQdeviceRequest, RemoveQdeviceResponse,
        SetUpQdeviceRequest, SetUpQdeviceResponse, qdevice_service_server::QdeviceService,
        set_up_qdevice_request::Certificates,
    },
    quorum::v1::quorum_node::State,
};
use serde::{Deserialize, Serialize};
use tonic::{Request, Response, Status};

use self::credentials::{Credentials, Key};
use crate::{
    daemons::Daemons,
    error::{Error, Result},
    procedure::{CONF_LOCK, ConfWrite, Context, Procedure, Runner, Store, pack},
    quorum_guard,
};

/// The cluster's private key. It is in the config store, so any node can complete the setup.
const KEY_PATH: &str = "priv/qdevice.key";
const CERTIFICATE_BYTES_MAX: usize = 64 << 10;

/// The gRPC service for the QDevice.
#[derive(Clone)]
pub struct Qdevice {
    runner: Runner,
    store: Store,
    daemons: Daemons,
}

impl Qdevice {
    /// The service of the node that has these daemons.
    #[must_use]
    pub fn new(daemons: Daemons, runner: Runner) -> Self {
        Self { runner, store: Store::new(daemons.root()), daemons }
    }

    /// Resumes an interrupted setup or removal.
    pub fn resume(&self) {
        self.runner.resume::<Setup>(&self.store);
        self.runner.resume::<Removal>(&self.store);
    }

    async fn read_key(&self) -> Result<Option<Key>> {
        let file = self.store.read(KEY_PATH).await?;
        file.map(|file| Key::from_pem(&file.text()).map_err(Error::invalid_parameters)).transpose()
    }

    /// An offline node would keep counting votes without the device.
    async fn require_all_online(&self) -> Result<()> {
        let nodes = self.daemons.quorum_status().await?.nodes;
        let offline: Vec<String> =
            nodes.into_iter().filter(|node| node.state() != State::Member).map(|node| node.name).collect();
        if offline.is_empty() {
            return Ok(());
        }
        Err(Error::invalid_parameter(format!(
            "{}: not online; start all nodes first, or use --force",
            offline.join(", ")
        )))
    }

    /// Validates the certificates and returns the PEM bundle for the config store.
    async fn bundle(&self, certificates: &Certificates, cluster: &str) -> Result<String> {
        let Certificates { ca, certificate } = certificates;
        if ca.len().max(certificate.len()) > CERTIFICATE_BYTES_MAX {
            return Err(Error::invalid_parameter(format!(
                "ca, certificate: each can have at most {CERTIFICATE_BYTES_MAX} bytes"
            )));
        }
        let key = self.read_key().await?.ok_or_else(|| {
            Error::invalid_parameter("certificate: this cluster has no signing request; create one with 'pvecm qdevice request FILE'")
        })?;
        Ok(Credentials::new(ca, certificate, &key, cluster).map_err(Error::invalid_parameters)?.to_pem())
    }
}

fn plan(request: &SetUpQdeviceRequest) -> Result<edit::Plan> {
    let port = match u16::try_from(request.port) {
        Ok(0) => edit::DEFAULT_PORT,
        Ok(port) => port,
        Err(_) => {
            return Err(Error::invalid_parameter(format!(
                "port: {} is out of range; expected 1 to 65535",
                request.port
            )));
        }
    };
    let algorithm = match request.algorithm.as_str() {
        "" => None,
        name @ ("ffsplit" | "lms") => Some(name.to_owned()),
        _ => return Err(Error::invalid_parameter("algorithm: expected ffsplit or lms")),
    };
    if request.host.is_empty() {
        return Err(Error::invalid_parameter("host: the name or address of the QNetd server is required"));
    }
    match (&request.certificates, request.insecure) {
        (Some(_), true) => {
            return Err(Error::invalid_parameter("certificates: not allowed together with insecure"));
        }
        (None, false) if !request.dry_run => {
            return Err(Error::invalid_parameter("certificates: required unless insecure is set"));
        }
        _ => {}
    }
    let host = request.host.clone();
    Ok(edit::Plan { host, port, algorithm, is_encrypted: !request.insecure, force: request.force })
}

#[quorate_service_macro::service]
impl QdeviceService for Qdevice {
    async fn create_qdevice_csr(
        &self,
        request: Request<CreateQdeviceCsrRequest>,
    ) -> Result<Response<CreateQdeviceCsrResponse>, Status> {
        let store = self.store.as_user(&caller::of(&request));
        let cluster_name = store.conf().await?.conf.totem.cluster_name.to_string();
        let key = match self.read_key().await? {
            Some(key) => key,
            None => {
                let key = Key::generate().map_err(Error::invalid_parameters)?;
                store.put(KEY_PATH, key.to_pem(), 0).await?;
                key
            }
        };
        let csr = key.request(&cluster_name).map_err(Error::invalid_parameters)?.into();
        Ok(Response::new(CreateQdeviceCsrResponse { csr, cluster_name }))
    }

    async fn set_up_qdevice(
        &self,
        request: Request<SetUpQdeviceRequest>,
    ) -> Result<Response<SetUpQdeviceResponse>, Status> {
        let (user, request) = (caller::of(&request), request.into_inner());
        let plan = plan(&request)?;
        self.store.require_same_conf("cannot set up the QDevice").await?;
        let current = self.store.conf().await?;
        if !request.force {
            self.require_all_online().await?;
        }
        let edit::Edited { text, config_version, algorithm, votes } =
            edit::add(current.tree, &current.conf, &plan).map_err(Error::invalid_parameters)?;
        let bundle = match &request.certificates {
            Some(certificates) => self.bundle(certificates, current.conf.totem.cluster_name.as_str()).await?,
            None => String::new(),
        };
        let write = ConfWrite { replaces: current.file_version, text, config_version };
        let setup = Setup { host: plan.host, algorithm, votes, write };
        if request.dry_run {
            return Ok(Response::new(setup.result()));
        }
        let id = self.runner.start_with_input(setup, self.store.clone(), user, Bytes::from(bundle)).await?;
        Ok(Response::new(self.runner.wait(&id).await?))
    }

    async fn remove_qdevice(
        &self,
        request: Request<RemoveQdeviceRequest>,
    ) -> Result<Response<RemoveQdeviceResponse>, Status> {
        self.store.require_same_conf("cannot remove the QDevice").await?;
        let current = self.store.conf().await?;
        let edit::Edited { text, config_version, .. } =
            edit::remove(current.tree, &current.conf).map_err(Error::invalid_parameters)?;
        let mut next = current.conf.clone();
        next.quorum.device = None;
        quorum_guard::check(
            "cannot remove the QDevice",
            &self.daemons.quorum_status().await?,
            &current.conf,
            &next,
        )?;
        if request.get_ref().dry_run {
            return Ok(Response::new(RemoveQdeviceResponse { config_version }));
        }
        let removal = Removal { write: ConfWrite { replaces: current.file_version, text, config_version } };
        let id = self.runner.start(removal, self.store.clone(), caller::of(&request)).await?;
        Ok(Response::new(self.runner.wait(&id).await?))
    }
}

/// The `qdevice-setup` procedure. Its input is the PEM bundle, or empty without TLS.
#[derive(Debug, Serialize, Deserialize)]
struct Setup {
    host: String,
    algorithm: String,
    votes: u32,
    write: ConfWrite,
}

impl Setup {
    fn result(&self) -> SetUpQdeviceResponse {
        let algorithm = self.algorithm.clone();
        SetUpQdeviceResponse { config_version: self.write.config_version, algorithm, votes: self.votes }
    }
}

impl Procedure for Setup {
    const KIND: &'static str = "qdevice-setup";
    type Env = Store;

    fn description(&self) -> String {
        format!("set up the QDevice {}", self.host)
    }

    fn locks(&self) -> Vec<String> {
        vec![CONF_LOCK.to_owned()]
    }

    async fn run(self, store: Store, context: Context) -> Result<Any> {
        let store = store.for_procedure(&context).await?;
        let mut transaction = Transaction::default();
        let bundle = context.input().await?;
        if !bundle.is_empty() {
            transaction.put(DEVICE_CREDENTIALS_PATH, bundle, None);
        }
        store.write_conf(&self.write, transaction).await?;
        Ok(pack("SetUpQdeviceResponse", &self.result()))
    }
}

/// The `qdevice-remove` procedure.
#[derive(Debug, Serialize, Deserialize)]
struct Removal {
    write: ConfWrite,
}

impl Procedure for Removal {
    const KIND: &'static str = "qdevice-remove";
    type Env = Store;

    fn description(&self) -> String {
        "remove the QDevice".to_owned()
    }

    fn locks(&self) -> Vec<String> {
        vec![CONF_LOCK.to_owned()]
    }

    async fn run(self, store: Store, context: Context) -> Result<Any> {
        let store = store.for_procedure(&context).await?;
        let mut transaction = Transaction::default();
        for path in [DEVICE_CREDENTIALS_PATH, KEY_PATH] {
            if store.read(path).await?.is_some() {
                transaction.delete(path, None);
            }
        }
        store.write_conf(&self.write, transaction).await?;
        Ok(pack(
            "RemoveQdeviceResponse",
            &RemoveQdeviceResponse { config_version: self.write.config_version },
        ))
    }
}
