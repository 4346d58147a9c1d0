//! Lets `disco` read a stored upload of a project's folder, to keep the files that a checkout lacks.

use crate::drivers::api::{Api, authorizer::denied, tasks::logs::Replies};
use disco_model::{
    cluster::admin::PublicKey,
    query::{Answer, Principal, Request},
    services::{container::Image, image::owner},
    volumes::local_files::is_image_name,
};
use futures_lite::StreamExt as _;
use proto::{
    v1,
    wire::refusal::{invalid, refuse},
};
use std::io;
use tonic::Status;

/// Streams the listing of an upload, or the parts of its layer that `request` names. `sender` is
/// the key of the caller's certificate.
///
/// # Errors
/// The caller may not read the upload, or no reachable node has it.
pub(in crate::drivers::api) async fn read(
    api: &Api,
    principal: Principal,
    sender: Option<Vec<u8>>,
    request: v1::UploadRequest,
) -> Result<Replies<v1::FilePiece>, Status> {
    let v1::UploadRequest { name, image, ranges } = request;
    let project = if is_image_name(&name) { owner(&name) } else { None };
    let project = project.ok_or_else(|| invalid("name", &name))?;
    if let Principal::Deploy(own, _) = &principal
        && project != *own
    {
        return Err(denied(format!("this certificate may read only the uploads of `{own}`")));
    }
    let digest = super::digest(&image)?;
    if !api.authorizer.is_manager(api.node) {
        return Err(refuse("not_a_manager", "this node is a worker; managers keep uploads"));
    }

    // Knowing a digest must not give access to another project's files.
    let sender = sender.map(PublicKey);
    let answer = api.replica.ask(Principal::Admin, Request::Uploads { project, sender }).await;
    let Answer::Uploads { images, reader } = answer else {
        return Err(refuse("unavailable", "this manager cannot answer now"));
    };
    if principal != Principal::Admin && !images.contains(&digest) {
        // The leader may have told the client of an upload that this manager has yet to hear of.
        return Err(refuse("unavailable", "this manager knows no such upload of the project"));
    }

    let image = Image { name, digest: Some(digest) };
    let upload = Box::pin(api.images.open_upload(&image)).await;
    let upload = upload.map_err(|error| refuse("not_found", String::from(error)))?;
    let unreadable = |error: io::Error| refuse("internal", format!("cannot read it: {error}"));
    let pieces = if ranges.is_empty() {
        upload.listing(reader).map_err(unreadable)?.boxed()
    } else {
        let (pairs, _) = ranges.as_chunks::<2>();
        upload.contents(pairs.iter().map(|pair| (*pair).into()).collect()).boxed()
    };
    Ok(Box::pin(pieces.map(move |piece| {
        piece.map(|data| v1::FilePiece { data, is_compressed: false }).map_err(unreadable)
    })))
}
