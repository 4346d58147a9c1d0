//! Sends the images that come from files or folders in the project folder. cluster.js declares such an image with `image: "./app.tar"` or
//! `build: "."`.
//!
//! `disco apply` sends these images before it sends the modules. For a folder, the image is built on this machine with Docker, Podman or
//! Buildah. The file `.disco/images` records the source of each image that was sent, so that an unchanged image is not sent again.

use super::{archive::Archive, client::Client};
use crate::{
    folder::context::Context,
    terminal::{message::Failure, out::Out},
};
use disco_model::project::Project;
use disco_os::digest::Digest;
use disco_pki::random_bytes;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    env::temp_dir,
    fs::{self, File},
    io::{ErrorKind, stderr},
    os::fd::{AsFd as _, OwnedFd},
    path::PathBuf,
    process::{Command, Stdio},
};

const SENT: &str = "images";

/// The programs that can build an image, each with the arguments that make it write an archive. `disco` tries them in this order.
const BUILDERS: [(&str, &[&str], &str); 3] =
    [("docker", &["save"], ""), ("podman", &["save"], ""), ("buildah", &["push", "-q"], "docker-archive:/dev/stdout")];

/// The record of a sent image: its source and its digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Sent {
    /// The SHA-256 of the file, or the id that the builder gave to the image.
    source: String,
    /// The digest in the cluster.
    digest: String,
}

/// Sends the images that the cluster lacks or that have changed. `names` are the image names as written in cluster.js. Returns whether it
/// sent any.
///
/// # Errors
/// A file is missing, an image cannot be built from its folder, or the cluster rejects an image.
pub async fn send_changed(client: &mut Client, context: &Context, out: Out, project: &Project, names: &[String]) -> Result<bool, Failure> {
    if names.is_empty() {
        return Ok(false);
    }
    let mut sent: BTreeMap<String, Sent> = context.json(SENT)?.unwrap_or_default();
    let pushed = client.status(false).await.map_err(|e| e.failure("cannot see which images the cluster has"))?.images;
    let mut is_any_new = false;
    for name in names {
        let (path, full) = (context.folder.join(name.trim_start_matches("./")), project.image_name(name));
        let source = if path.is_dir() { Source::build(path).await? } else { Source::file(path)? };
        let is_known =
            |known: &Sent| known.source == source.id && pushed.iter().any(|image| image.name == full && image.digest == known.digest);
        if sent.get(&full).is_some_and(is_known) {
            continue;
        }
        let pushed = source.send(client, out, &full).await?;
        out.say(format!("sent image {name}"));
        sent.insert(full, Sent { source: source.id, digest: pushed });
        is_any_new = true;
    }
    if is_any_new && context.socket.is_none() {
        context.write_json(SENT, &sent)?;
    }
    Ok(is_any_new)
}

struct Source {
    path: PathBuf,
    id: String,
    /// The index in [`BUILDERS`] of the program that built the image. `None`: the path is an archive.
    builder: Option<usize>,
}

impl Source {
    fn file(path: PathBuf) -> Result<Source, Failure> {
        let digest = Digest::of_file(&path);
        let digest = digest.map_err(|e| Failure::negative(format!("cannot read the image {}", path.display())).caused_by(&e))?;
        Ok(Source { path, id: digest.as_str().to_owned(), builder: None })
    }

    /// Builds the image with the first builder program that is installed. The builder's output goes to standard error.
    async fn build(path: PathBuf) -> Result<Source, Failure> {
        let cannot = || Failure::negative(format!("cannot build the image of {}", path.display()));
        // The program writes the image's id into this new file.
        let note = temp_dir().join(format!("disco-image-{}", hex::encode(random_bytes::<8>())));
        for (builder, (program, _, _)) in BUILDERS.iter().enumerate() {
            let mut command = Command::new(program);
            command.arg("build").arg("--iidfile").arg(&note).arg(&path).stdin(Stdio::null());
            command.stdout(stderr().as_fd().try_clone_to_owned().map_err(|e| cannot().caused_by(&e))?);
            match smol::unblock(move || command.status()).await {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(cannot().because(format!("{program}: {error}"))),
                Ok(status) if !status.success() => return Err(cannot().because(format!("`{program} build` ended with {status}"))),
                Ok(_) => {
                    let id = fs::read_to_string(&note).map_err(|e| cannot().caused_by(&e))?;
                    let _ = fs::remove_file(&note);
                    return Ok(Source { path, id: id.trim().to_owned(), builder: Some(builder) });
                }
            }
        }
        let failure = cannot().because("none of docker, podman and buildah is on this machine");
        Err(failure.hint("install one of them, or name an archive: `image: \"./app.tar\"`"))
    }

    /// Sends the image. Returns its digest in the cluster.
    async fn send(&self, client: &mut Client, out: Out, name: &str) -> Result<String, Failure> {
        let cannot = || Failure::negative(format!("cannot read the image {}", self.path.display()));
        let Some(builder) = self.builder else {
            let file = File::open(&self.path).map_err(|e| cannot().caused_by(&e))?;
            let archive = Archive::of(file).await.map_err(|e| cannot().caused_by(&e))?;
            return Ok(archive.ok_or_else(|| cannot().because("it is empty"))?.send(client, out, name).await?.digest);
        };
        let (program, save, to) = BUILDERS[builder];
        let mut command = Command::new(program);
        command.args(save).arg(&self.id).args(Some(to).filter(|to| !to.is_empty())).stdin(Stdio::null()).stdout(Stdio::piped());
        let mut saving = command.spawn().map_err(|e| cannot().caused_by(&e))?;
        let output = File::from(OwnedFd::from(saving.stdout.take().expect("the stream is a pipe")));
        let sent = match Archive::of(output).await.map_err(|e| cannot().caused_by(&e))? {
            Some(archive) => archive.send(client, out, name).await.map(Some),
            None => Ok(None),
        };
        // If the archive was not read to its end, the program gets SIGPIPE and ends, too.
        let status = smol::unblock(move || saving.wait()).await.map_err(|e| cannot().caused_by(&e))?;
        sent?.map(|pushed| pushed.digest).ok_or_else(|| cannot().because(format!("`{program} {}` ended with {status}", save[0])))
    }
}
