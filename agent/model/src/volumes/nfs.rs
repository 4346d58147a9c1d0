//! A folder on an NFS server that containers mount. Such a share is not a volume: the cluster does
//! not record, back up or delete its files.

use alloc::string::String;
use minicbor::{Decode, Encode};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct NfsShare {
    /// `HOST:/PATH`.
    #[n(0)]
    pub source: String,
    /// The mount options of nfs(5), separated by commas.
    #[n(1)]
    pub options: String,
}

impl NfsShare {
    /// The server's name or address. `None`: the source is malformed.
    pub fn host(&self) -> Option<&str> {
        let (host, _) = self.source.split_once(":/")?;
        let is_name = !host.is_empty()
            && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
        let ipv6 = host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .filter(|ip| ip.parse::<core::net::Ipv6Addr>().is_ok());
        ipv6.or(is_name.then_some(host))
    }

    /// The name of each option, and its value.
    pub fn each_option(&self) -> impl Iterator<Item = (&str, Option<&str>)> {
        let options = self.options.split(',').map(str::trim).filter(|option| !option.is_empty());
        options.map(|option| {
            option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value)))
        })
    }

    /// Whether the options select a version of NFS.
    pub fn names_version(&self) -> bool {
        self.each_option()
            .any(|(name, _)| matches!(name, "vers" | "nfsvers" | "v3") || name.starts_with("v4"))
    }
}
