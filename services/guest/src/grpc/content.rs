//! ContentService.

use guestd_volumes::content::{
    appliance::import_metadata, download::download, query::query, sort_key, upload::upload,
};
use quorate_daemon::page::page;
use quorate_proto::guest::v1::{self as api, content_service_server::ContentService};
use tonic::{Request, Response, Status, Streaming};

use super::{ResponseStream, Service, optional_vmid, run_to_completion, stream_download};
use crate::{
    checks::access::Access,
    ops::{backup::earlier_guests, disk::free},
};

#[quorate_service_macro::service]
impl ContentService for Service {
    async fn list_content(
        &self,
        request: Request<api::ListContentRequest>,
    ) -> Result<Response<api::ListContentResponse>, Status> {
        let access = Access::of(&request);
        let api::ListContentRequest { storage, content, vmid, page_size, page_token } = request.into_inner();
        let vmid = optional_vmid(vmid)?;
        let contents = earlier_guests::list_content(&self.guests, access, &storage, &content, vmid).await?;
        let (contents, next_page_token) = page(contents, page_size, &page_token, sort_key)?;
        Ok(Response::new(api::ListContentResponse { contents, next_page_token }))
    }

    async fn get_content(
        &self,
        request: Request<api::GetContentRequest>,
    ) -> Result<Response<api::GetContentResponse>, Status> {
        earlier_guests::check_archive(&self.guests, Access::of(&request), &request.get_ref().volume_id)
            .await?;
        let content = self.guests.contents.content(&request.into_inner().volume_id).await?;
        Ok(Response::new(api::GetContentResponse { content: Some(content) }))
    }

    async fn get_import_metadata(
        &self,
        request: Request<api::GetImportMetadataRequest>,
    ) -> Result<Response<api::GetImportMetadataResponse>, Status> {
        if request.get_ref().source.starts_with('/') {
            let reason = "a login cannot import from a host path, only from a storage";
            Access::of(&request).require_root("source", reason)?;
        }
        Ok(Response::new(import_metadata(&self.guests.storages, request.get_ref()).await?))
    }

    async fn upload_content(
        &self,
        request: Request<Streaming<api::UploadContentRequest>>,
    ) -> Result<Response<api::UploadContentResponse>, Status> {
        let (guests, access, messages) = (self.guests.clone(), Access::of(&request), request.into_inner());
        run_to_completion(async move {
            Ok(upload(&guests.contents, messages, &|id| access.check_file(id)).await?)
        })
        .await
    }

    type DownloadContentStream = ResponseStream<api::DownloadContentResponse>;

    async fn download_content(
        &self,
        request: Request<api::DownloadContentRequest>,
    ) -> Result<Response<Self::DownloadContentStream>, Status> {
        // The node reaches networks that the caller may not, so the gateway requires Sys.AccessNetwork.
        let (guests, access, request) = (self.guests.clone(), Access::of(&request), request.into_inner());
        Ok(stream_download(std::convert::identity, |report| async move {
            let cancelled = quorate_task::cancellation().cancelled_owned();
            download(&guests.contents, request, &|id| access.check_file(id), &*report, cancelled).await
        }))
    }

    async fn query_url(
        &self,
        request: Request<api::QueryUrlRequest>,
    ) -> Result<Response<api::QueryUrlResponse>, Status> {
        Ok(Response::new(query(&self.guests.contents, request.get_ref()).await?))
    }

    async fn update_content(
        &self,
        request: Request<api::UpdateContentRequest>,
    ) -> Result<Response<api::UpdateContentResponse>, Status> {
        earlier_guests::check_archive(&self.guests, Access::of(&request), &request.get_ref().volume_id)
            .await?;
        self.guests.contents.update_backup(request.into_inner()).await?;
        Ok(Response::new(api::UpdateContentResponse {}))
    }

    async fn delete_content(
        &self,
        request: Request<api::DeleteContentRequest>,
    ) -> Result<Response<api::DeleteContentResponse>, Status> {
        let access = Access::of(&request);
        if request.get_ref().force {
            access.require_root("force", "a web login cannot delete what a guest refers to")?;
        }
        let (guests, request) = (self.guests.clone(), request.into_inner());
        run_to_completion(async move {
            free::delete_content(&guests, &request.volume_id, request.force, access).await?;
            Ok(api::DeleteContentResponse {})
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use quorate_proto::guest::v1::{NewFile, UploadContentRequest};
    use quorate_types::Reason;

    use super::*;
    use crate::{
        error::{Error, RegistryError, VolumeError},
        testing::{self, FakeStore},
    };

    #[tokio::test]
    async fn a_rejected_upload_has_its_reason_and_leaves_no_file() {
        let configd = FakeStore::default();
        configd.put("storage.cfg", "dir: local\n\tpath /vz\n\tcontent iso,snippets,vztmpl\n");
        let (root, guests) = testing::guests("hp1", &configd);
        let file = NewFile {
            storage: "local".into(),
            content: "iso".into(),
            filename: "a.iso".into(),
            ..NewFile::default()
        };
        let whole = UploadContentRequest {
            file: Some(file.clone()),
            data: Bytes::from("abc"),
            complete: true,
            ..Default::default()
        };
        let with = |file| UploadContentRequest { file: Some(file), ..whole.clone() };
        let named = |content: &str, filename: &str| {
            with(NewFile { content: content.into(), filename: filename.into(), ..file.clone() })
        };
        let send = async |message, access: Access| {
            upload(&guests.contents, futures_util::stream::iter([Ok(message)]), &|id| access.check_file(id))
                .await
        };

        for (message, reason) in [
            (UploadContentRequest { complete: false, ..whole.clone() }, Reason::TransferFailed),
            (UploadContentRequest { file_bytes: Some(2), ..whole.clone() }, Reason::TransferFailed),
            (UploadContentRequest { file_bytes: Some(4), ..whole.clone() }, Reason::TransferFailed),
            (UploadContentRequest { file_bytes: Some(u64::MAX), ..whole.clone() }, Reason::StorageFull),
            (UploadContentRequest { checksum: "0".repeat(64), ..whole.clone() }, Reason::ChecksumMismatch),
            (with(NewFile { checksum: "0".into(), ..file.clone() }), Reason::FieldInvalid),
            (with(NewFile { filename: "../a".into(), ..file.clone() }), Reason::VolumeInvalid),
            (with(NewFile { executable: true, ..file.clone() }), Reason::FieldInvalid),
            (named("import", "a.raw"), Reason::StorageUnusable),
            (named("snippets", "a.py"), Reason::OperatorOnly),
            (named("vztmpl", "a.tar"), Reason::OperatorOnly),
        ] {
            let status = Status::from(send(message, Access::Session).await.unwrap_err());
            assert_eq!(quorate_daemon::status::reason_of(&status), Some(reason), "{status}");
        }
        let count = |directory: &str| fs::read_dir(root.path().join(directory)).unwrap().count();
        assert_eq!([count("vz/template/iso"), count("var/lib/quorate/guestd/operations")], [0, 0]);

        let stored = send(whole.clone(), Access::Session).await.unwrap();
        assert!(stored.checksum.starts_with("ba7816bf"), "the SHA-256 of 'abc'");
        assert_eq!(fs::read(stored.content.unwrap().path).unwrap(), b"abc");
        assert!(matches!(send(whole.clone(), Access::Full).await, Err(VolumeError::VolumeExists(_))));
        free::delete_content(&guests, "local:iso/a.iso", false, Access::Session).await.unwrap();

        for (content, filename, access) in
            [("snippets", "a.yml", Access::Session), ("vztmpl", "a.tar", Access::Full)]
        {
            let stored = send(named(content, filename), access).await.unwrap().content.unwrap();
            free::delete_content(&guests, &stored.volume_id, false, Access::Session).await.unwrap();
        }
        let script = send(named("snippets", "a.py"), Access::Full).await.unwrap().content.unwrap();
        let denied = free::delete_content(&guests, &script.volume_id, false, Access::Session).await;
        assert!(matches!(denied, Err(Error::Registry(RegistryError::OperatorOnly(_)))));
        free::delete_content(&guests, &script.volume_id, false, Access::Full).await.unwrap();
        let executable = NewFile { executable: true, ..named("snippets", "a.yml").file.unwrap() };
        assert!(matches!(
            send(with(executable), Access::Session).await,
            Err(VolumeError::InvalidField { .. })
        ));
    }
}
