//! What a container mounts, on the node's side: the folders of volumes, bind mounts and NFS shares.

pub(super) mod copy;
pub mod folders;
pub(super) mod host_folders;
pub(super) mod nfs;
pub(super) mod refill;
pub(super) mod shared_tmpfs;
pub(super) mod uploads;
