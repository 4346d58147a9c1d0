//! Creates a new cluster, with this node as its first member (the code calls this "originate").
//!
//! `identity.toml` is written last, and no other node can learn of the cluster before this file
//! exists. If the process exits before that, it is therefore safe to start over: the next attempt
//! keeps only the node's key and creates everything else anew.

use super::image::MachineImage;
use crate::{
    daemon::{
        config::Config,
        data_dir::{DataDir, DataDirError, Identity},
    },
    drivers::store::{OpenMode, Store, StoreError},
};
use disco_model::{base::ids::ClusterId, io::Keyring};
use disco_os::wall_clock::wall_ms;
use disco_pki::{Authority, FilesError, KeyFiles, PkiError};

#[derive(Debug, thiserror::Error)]
pub(in crate::daemon) enum CreateClusterError {
    #[error(transparent)]
    File(#[from] FilesError),
    #[error("cannot make the node's certificate")]
    Certificate(#[from] PkiError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

/// Creates a new cluster with this node as its first member. Writes the cluster's keys, this node's
/// certificate, an empty store and, last, the node's identity. The CA comes from the prebuilt
/// machine `image` if there is one, and is generated otherwise.
///
/// # Errors
/// The data dir already holds another node's state, or a file cannot be written.
pub(in crate::daemon) fn originate(
    data_dir: &DataDir,
    config: &Config,
    image: Option<&MachineImage>,
    name: String,
) -> Result<Identity, CreateClusterError> {
    let files = KeyFiles::new(data_dir.path());
    let now_ms = wall_ms();
    // A store that is not empty belongs to another node. Check that before anything is written.
    drop(Store::open(&data_dir.file("store.redb"), OpenMode::New)?);
    let key = files.key_or_new()?;
    let public_key = disco_pki::public_key(&key)?;
    let node = disco_pki::node_of(&public_key);
    let new_authority;
    let authority = match image {
        Some(image) => &image.authority,
        None => {
            let cluster = config
                .cluster_id
                .unwrap_or_else(|| ClusterId(u64::from_be_bytes(disco_pki::random_bytes())));
            new_authority = Authority::create(cluster, now_ms);
            &new_authority
        }
    };
    let cluster = authority.cluster();
    let keyring = Keyring {
        ca_key: authority.key(),
        join_key: disco_pki::random_bytes::<32>().into(),
        secrets_key: disco_pki::random_bytes::<32>().into(),
        epoch: 0,
        next: None,
    };
    files.save_keyring(Some(&keyring))?;
    files.save_certificates(
        &authority.sign_node(node, &public_key, now_ms)?,
        authority.certificate(),
    )?;
    let cluster_name = config.cluster_name.clone().unwrap_or_else(|| "disco".into());
    let identity =
        Identity { node, cluster, cluster_name, name, originating: true, is_device: false };
    data_dir.save_identity(&identity)?;
    Ok(identity)
}
