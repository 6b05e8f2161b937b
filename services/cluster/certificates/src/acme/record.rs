//! The record of the last order. It is written in one transaction with the certificate and holds its fingerprint, so any other
//! certificate is known to be an upload.

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
    read_cache,
};
use quorate_client::Transaction;
use quorate_pki::{ca, custom::Slot, fingerprint::Fingerprint};
use quorate_proto::cluster::v1::{Certificate, CertificateUpload};
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};

use super::{command, now, schedule::Lifetime, to_json, unusable};
use crate::custom::{self, Author};

/// The content of the file at [`path`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) fingerprint: String,
    /// Unix time of the order.
    ordered: u64,
    pub(super) account: String,
    /// The plugin of the floating address's order. It is empty for the built-in plugin, and for a node's own certificate.
    pub(super) plugin: String,
}

pub(super) fn path(node: &NodeAccess, slot: Slot) -> String {
    match slot {
        Slot::Node => format!("nodes/{}/acme-order.json", node.name),
        Slot::Floating => "floating-acme-order.json".to_owned(),
    }
}

/// A slot's certificate and record. Changes through it fail if the certificate has changed since it was read.
pub(super) struct SlotState {
    slot: Slot,
    /// Version of the certificate's file.
    version: u64,
    pub(super) certificate: Option<Certificate>,
    pub(super) record: Record,
}

impl SlotState {
    pub(super) async fn read(node: &NodeAccess, slot: Slot) -> Result<Self> {
        let ([chain, _], path) = (slot.paths(node.name.as_str()), path(node, slot));
        let Some(version) = read_cache::get(&node.store, &chain).await?.map(|file| file.version) else {
            return Ok(Self { slot, version: 0, certificate: None, record: Record::default() });
        };
        let record = match node.store.get(&path).await?.map(|file| Format::V1.parse(&path, &file.content)) {
            None => Record::default(),
            Some(Ok(record)) => record,
            Some(Err(quorate_state::Error::Newer(newer))) => return Err(newer.into()),
            Some(Err(_)) => return Err(unusable(format!("{path} is damaged; delete it, and order again"))),
        };
        Ok(Self { slot, version, certificate: custom::installed(node, slot).await?, record })
    }

    /// The certificate, if it is from the recorded order.
    pub(super) fn ordered(&self) -> Option<&Certificate> {
        self.certificate
            .as_ref()
            .filter(|it| !it.fingerprint.is_empty() && it.fingerprint == self.record.fingerprint)
    }

    pub(super) fn require_ordered(&self, node: &NodeAccess) -> Result<&Certificate> {
        self.ordered().ok_or_else(|| {
            let order = command(node, self.slot, "order");
            let message =
                format!("no certificate from an ACME order of this cluster is installed; {order} orders one");
            Error::precondition(Reason::AcmeNotOrdered, message)
        })
    }

    /// `None` unless the certificate is [`Self::ordered`].
    pub(super) fn lifetime(&self) -> Option<Lifetime> {
        Some(Lifetime {
            ordered: self.record.ordered,
            expires: self.ordered()?.not_after?.seconds.try_into().ok()?,
        })
    }

    pub(super) async fn install(
        &self,
        node: &NodeAccess,
        upload: &CertificateUpload,
        account: &str,
        author: Author,
    ) -> Result<()> {
        let record = Record {
            fingerprint: Fingerprint::of(&ca::certificates(&upload.certificates)?[0]).to_string(),
            ordered: now(),
            account: account.to_owned(),
            plugin: self.record.plugin.clone(),
        };
        let mut transaction = self.unchanged(node);
        transaction.put(path(node, self.slot), to_json(&record), None);
        match custom::install(node, self.slot, upload, author, transaction).await {
            Err(error) if error.is_conflict() => Err(super::failed(
                "the certificate was replaced or deleted during the order, so the new one was discarded",
            )),
            result => result.map(drop),
        }
    }

    pub(super) async fn remove(&self, node: &NodeAccess) -> Result<()> {
        let mut transaction = self.unchanged(node);
        transaction.delete(path(node, self.slot), None);
        custom::remove(node, self.slot, &quorate_task::user(), transaction).await.map(drop)
    }

    fn unchanged(&self, node: &NodeAccess) -> Transaction {
        let ([chain, _], mut transaction) = (self.slot.paths(node.name.as_str()), Transaction::default());
        transaction.check(chain, self.version);
        transaction
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_version_1_covers_only_its_own_certificate() {
        let is_ordered = |fingerprint: &str| {
            let record = Format::V1.parse("", include_bytes!("../../tests/data/acme-order-v1.json")).unwrap();
            let certificate =
                Some(Certificate { fingerprint: fingerprint.to_owned(), ..Certificate::default() });
            SlotState { slot: Slot::Node, version: 1, certificate, record }.ordered().is_some()
        };
        assert_eq!(["AA:BB", "AA:CC", ""].map(is_ordered), [true, false, false]);
    }
}
