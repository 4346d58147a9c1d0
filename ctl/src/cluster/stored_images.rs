//! Reads the images that lie beside a backup in its bucket
//! ([`disco_model::services::image_backup`]), and pushes them to the restored cluster.

use super::{archive::Archive, client::Client};
use crate::{
    folder::tar::{END, Header, Kind, padding},
    terminal::{message::Failure, out::Out, text::plain},
};
use disco_core::logic::state::ClusterBackup;
use disco_model::{
    base::{codec, digest::Digest},
    projects::secret::SecretValue,
    services::image_backup::{FOLDER, PIECE_BYTES, list_name, pieces},
    volumes::backup_options::Bucket,
};
use disco_pki::age::Key;
use sigv4_ec2::{Credentials, S3};
use std::{
    io::{self, ErrorKind, Write},
    sync::Arc,
};

pub struct StoredImages {
    s3: S3,
    prefix: String,
    passphrase: SecretValue,
}

impl StoredImages {
    /// `aws`: the user's credentials, for a bucket that has no key.
    ///
    /// # Errors
    /// There is no key, or the storage refuses or does not answer.
    pub fn open(
        folder: &Bucket,
        backup: &ClusterBackup,
        aws: Option<sigv4_ec2::Client>,
    ) -> io::Result<StoredImages> {
        let (bucket, prefix) = folder.path.split_once('/').ok_or(ErrorKind::InvalidInput)?;
        let s3 = match (
            aws.filter(|_| folder.uses_role()),
            backup.folder_key().as_ref().and_then(SecretValue::as_login),
        ) {
            // The old cluster does not get to say where the user's credentials go.
            (Some(aws), _) => aws.objects(&folder.region, bucket).map_err(io::Error::other)?,
            (None, Some((id, secret))) => S3::new(
                &folder.endpoint,
                &folder.region,
                bucket,
                Credentials::new(id.trim(), secret.trim(), None),
            ),
            (None, None) => return Err(io::Error::other("the backup has no key for it")),
        };
        let prefix = format!("{prefix}/{FOLDER}");
        // Find out once whether the storage answers, and not for each image.
        s3.list(&prefix, None)?;
        Ok(StoredImages { s3, prefix, passphrase: backup.images_passphrase() })
    }

    /// Reads the whole image.
    pub fn is_whole(&self, image: Digest) -> bool {
        self.write(image, io::sink()).is_ok()
    }

    /// Pushes the image under this name. The node checks the digest of each file.
    ///
    /// # Errors
    /// A part is missing or damaged, or the cluster refuses the image.
    pub async fn push(
        self: Arc<Self>,
        client: &mut Client,
        out: Out,
        name: &str,
        image: Digest,
    ) -> Result<(), Failure> {
        let what = format!("cannot take {} from the bucket", plain(name));
        Archive::send_written(client, out, name, &what, move |to| self.write(image, to)).await
    }

    /// Writes the image as an archive with an OCI index.
    fn write(&self, image: Digest, mut to: impl Write) -> io::Result<()> {
        let files: Vec<(Digest, u64)> =
            codec::decode(&self.read(&list_name(image))?).map_err(|_| ErrorKind::InvalidData)?;
        let (_, size) =
            files.iter().find(|(digest, _)| *digest == image).ok_or(ErrorKind::InvalidData)?;
        let begin = |name: &str, bytes: u64, to: &mut _| {
            Header {
                name: name.as_bytes(),
                kind: Kind::File { bytes },
                mode: 0o644,
                owner: (0, 0),
                modified: 0,
            }
            .write(to)
        };
        for (digest, bytes) in &files {
            begin(&digest.hex(), *bytes, &mut to)?;
            pieces(*digest, *bytes).try_for_each(|(name, ..)| to.write_all(&self.read(&name)?))?;
            to.write_all(padding(*bytes))?;
        }
        let index = serde_json::json!({ "schemaVersion": 2, "manifests": [{ "digest": image.to_string(), "size": size }] }).to_string();
        begin("index.json", index.len() as u64, &mut to)?;
        to.write_all(&[index.as_bytes(), padding(index.len() as u64), &END].concat())
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        let key = format!("{}{name}", self.prefix);
        let file = self.s3.get(&key, 0, 2 * PIECE_BYTES)?;
        Key::of(&file, self.passphrase.as_bytes())
            .and_then(|key| key.open(&file))
            .map_err(|_| io::Error::other(format!("{key} is damaged")))
    }
}
