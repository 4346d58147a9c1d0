//! What limits a container's processes: capabilities, seccomp and AppArmor.

pub(super) mod apparmor;
pub(super) mod capabilities;
pub(super) mod seccomp;
