//! The package file of `pvecm rolling-update start --package`.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    time::Duration,
};

use data_encoding::HEXLOWER;
use quorate_proto::cluster::v1::{
    UpdatePackage, WritePackageRequest, update_service_client::UpdateServiceClient,
};
use sha2::{Digest as _, Sha256};

use crate::{client::Client, error::Error};

/// The bytes of one request.
const CHUNK: u64 = 512 << 10;
/// The deadline of one request. The last one includes the verification of the whole file.
const TIMEOUT: Duration = Duration::from_secs(120);

/// An open file with its checksum.
pub(super) struct Package {
    path: PathBuf,
    file: File,
    pub(super) message: UpdatePackage,
}

impl Package {
    pub(super) fn open(path: &Path) -> Result<Self, Error> {
        let read = || {
            let (file, mut hash, mut size) = (File::open(path)?, Sha256::new(), 0);
            if !file.metadata()?.is_file() {
                return Err(io::Error::other("expected a regular file"));
            }
            while let data @ [_, ..] = &chunk(&file, size)?[..] {
                hash.update(data);
                size += data.len() as u64;
            }
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let message = UpdatePackage { name, sha256: HEXLOWER.encode(&hash.finalize()), size };
            Ok(Self { path: path.to_owned(), file, message })
        };
        read().map_err(|source| Error::ReadInput { path: path.to_owned(), source })
    }

    /// Sends the bytes that the node lacks.
    pub(super) async fn upload(&self, client: &Client) -> Result<(), Error> {
        let mut service = UpdateServiceClient::new(client.channel());
        let (mut offset, mut data) = (0, Vec::new());
        loop {
            let request =
                WritePackageRequest { package: Some(self.message.clone()), offset, data: data.into() };
            offset =
                service.write_package(client.slow_request(request, TIMEOUT)).await?.into_inner().received;
            if offset == self.message.size {
                return Ok(());
            }
            let next = chunk(&self.file, offset).and_then(|data| match data.is_empty() {
                true => Err(io::Error::other("it has shrunk during the upload")),
                false => Ok(data),
            });
            data = next.map_err(|source| Error::ReadInput { path: self.path.clone(), source })?;
        }
    }
}

fn chunk(mut file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut data = Vec::new();
    file.seek(SeekFrom::Start(offset))?;
    file.take(CHUNK).read_to_end(&mut data)?;
    Ok(data)
}
