//! The kernel's settings for the network that this thread is in.

use std::{fs, io};

pub(super) fn set(name: &str, value: &str) -> io::Result<()> {
    fs::write(format!("/proc/sys/net/{name}"), value)
        .map_err(|error| io::Error::new(error.kind(), format!("{name}: {error}")))
}
