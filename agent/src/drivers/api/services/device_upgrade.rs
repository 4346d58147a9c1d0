//! The `DeviceUpgrade` service, through which devices learn which program to run, and download it.

#![allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]

use crate::drivers::{
    api::{
        Api,
        activity::ActivityKind,
        programs::{NO_PROGRAM, digest, refused},
    },
    programs::{PIECE_BYTES_MAX, deflate},
};
use disco_model::query::{Answer, Principal, Request as Ask};
use disco_os::helpers;
use proto::{
    v1::{self, device_upgrade_server::DeviceUpgrade},
    wire::{
        device_upgrade,
        refusal::{into_status, refuse},
    },
};
use std::{sync::Arc, time::Instant};
use tonic::{Request, Response, Status};

pub(crate) struct DeviceUpgradeService(pub Arc<Api>);

#[tonic::async_trait]
impl DeviceUpgrade for DeviceUpgradeService {
    async fn check(
        &self,
        request: Request<v1::DeviceCheck>,
    ) -> Result<Response<v1::DeviceCheckReply>, Status> {
        let device = self.0.authorizer.node_or_device(&request)?;
        let artifacts = self.0.artifacts.clone();
        let own = helpers::unblock(move || artifacts.own()).await.map_err(refused)?;
        let question = Ask::DeviceProgram {
            report: Box::new(device_upgrade::report(request.into_inner())),
            server_program: own.as_str().to_owned(),
        };
        match self.0.replica.ask(Principal::Node(device), question).await {
            Answer::DeviceProgram(answer) => Ok(Response::new(device_upgrade::reply(*answer))),
            other => Err(into_status(other)),
        }
    }

    /// Sends one piece of a program. Programs are no secret, so any node may ask for any of them.
    async fn download(
        &self,
        request: Request<v1::DownloadRequest>,
    ) -> Result<Response<v1::DownloadReply>, Status> {
        let api = &self.0;
        let caller = api.authorizer.node_or_device(&request)?;
        let v1::DownloadRequest { sha256, offset } = request.into_inner();
        let program = digest(&sha256)?;
        if api.authorizer.is_device(caller) {
            let busy = || refuse("busy", "too many devices are downloading; try again later");
            if api.stock.try_take_turn(caller, Instant::now()).ok_or_else(busy)? {
                // This deletes a damaged copy, so that another server replaces it.
                api.has_program(program.clone()).await;
            }
        }
        api.activity.note(ActivityKind::ClientRequest);

        let artifacts = api.artifacts.clone();
        let read = move || {
            let piece = artifacts.piece(&program, offset, PIECE_BYTES_MAX);
            piece.map(|piece| piece.map(|(total, bytes)| (total, deflate(&bytes))))
        };
        let Some((total, deflated)) = helpers::unblock(read).await.map_err(refused)? else {
            // Managers that lack a program must not wake each other for ever.
            if api.authorizer.is_device(caller) {
                api.stock.end_turn(caller);
                api.stock.check.wake();
            }
            return Err(refuse(NO_PROGRAM, "this server does not have that binary"));
        };
        if total.saturating_sub(offset) <= PIECE_BYTES_MAX as u64 {
            api.stock.end_turn(caller);
        }
        Ok(Response::new(v1::DownloadReply { total, deflated }))
    }
}
