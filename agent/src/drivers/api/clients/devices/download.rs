//! Downloads a program from a server, piece by piece. A download continues where it was interrupted,
//! also after a restart.

#![allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]

use crate::drivers::programs::{ProgramStore, inflate};
use disco_model::base::limits::PROGRAM_BYTES_MAX;
use disco_os::{digest::Digest, helpers};
use proto::{Channel, v1};
use std::{io, time::Duration};
use tonic::Status;

/// The time limit for one piece. It is enough for 10 kbit/s.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub(super) enum DownloadError {
    #[error("{}", .0.message())]
    Server(Status),
    #[error(transparent)]
    Store(#[from] io::Error),
}

/// Makes sure that `programs` has the program `digest`. Returns whether it had to be downloaded.
pub(super) async fn download(
    server: &Channel,
    programs: &ProgramStore,
    digest: &Digest,
) -> Result<bool, DownloadError> {
    let (store, wanted) = (programs.clone(), digest.clone());
    let resume = move || (!store.has(&wanted)).then(|| store.resume_download(&wanted));
    let Some(mut offset) = helpers::unblock(resume).await.transpose()? else { return Ok(false) };
    log::info!("downloading discod binary {} from byte {offset} on", digest.as_str());

    loop {
        let sha256 = digest.as_str().to_owned();
        let mut request = tonic::Request::new(v1::DownloadRequest { sha256, offset });
        request.set_timeout(PIECE_TIMEOUT);
        let reply = server.device_upgrade_client().download(request).await;
        let v1::DownloadReply { total, deflated } =
            reply.map_err(DownloadError::Server)?.into_inner();
        if total > PROGRAM_BYTES_MAX {
            return Err(io::Error::other("the binary is too large").into());
        }

        let (store, wanted) = (programs.clone(), digest.clone());
        let append = move || store.continue_download(&wanted, total, &inflate(&deflated)?);
        match helpers::unblock(append).await? {
            Some(length) => offset = length,
            None => return Ok(true),
        }
    }
}
