//! What a container mounts, on the node's side: the folders of volumes, bind mounts and NFS shares.

pub(super) mod copy;
pub mod folders;
pub(super) mod nfs;
pub(super) mod refill;
pub(crate) mod shared_files;
pub(super) mod shared_tmpfs;
pub(super) mod uploads;

pub(crate) use uploads::replaced;
