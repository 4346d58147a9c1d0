//! This node's key and certificates, for the TLS connections between the `discod links` processes
//! of two nodes.

use super::dialer::Dialer;
use disco_pki::{KeyFiles, TlsTrust};
use smol::lock::Semaphore;
use std::{
    cell::{Cell, RefCell},
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

/// How many incoming TLS handshakes may run at the same time. Each handshake needs several
/// kilobytes.
const HANDSHAKES_MAX: usize = 16;
/// How many outgoing TLS handshakes may run at the same time. The limit is low because handshake
/// buffers fragment the heap: they end up between the allocations of long-lived connections.
const OUTGOING_HANDSHAKES_MAX: usize = 8;
/// Limits on connections that have not presented a certificate yet: in total, and from one address.
const UNVERIFIED_MAX: usize = 128;
const UNVERIFIED_PER_ADDRESS_MAX: usize = 8;
pub(in crate::links) struct Keys {
    pub incoming_handshakes: Semaphore,
    pub outgoing_handshakes: Semaphore,
    pub dialer: Dialer,
    /// Whether this node is a device, which it says in its handshakes.
    pub is_device: Cell<bool>,
    unverified_peers: RefCell<Vec<IpAddr>>,
    files: KeyFiles,
    certificate: PathBuf,
    trust: Arc<TlsTrust>,
    /// The modification time of the certificate file that was loaded into `trust`.
    loaded_mtime: Cell<Option<SystemTime>>,
}

impl Keys {
    /// Creates the state for TLS handshakes. The key and the certificates are read later, on first
    /// use, from `folder`, the daemon's data directory.
    pub(in crate::links) fn new(folder: &Path) -> Keys {
        Keys {
            incoming_handshakes: Semaphore::new(HANDSHAKES_MAX),
            outgoing_handshakes: Semaphore::new(OUTGOING_HANDSHAKES_MAX),
            dialer: Dialer::default(),
            is_device: Cell::new(false),
            unverified_peers: RefCell::default(),
            files: KeyFiles::new(folder),
            certificate: folder.join("node.crt"),
            trust: TlsTrust::new(),
            loaded_mtime: Cell::new(None),
        }
    }

    /// Counts a connection that has not presented a certificate yet, until the returned guard is
    /// dropped. Returns `None` if there are too many such connections.
    pub(in crate::links) fn admit_unverified(
        &self,
        from: IpAddr,
    ) -> Option<UnverifiedConnection<'_>> {
        let mut strangers = self.unverified_peers.borrow_mut();
        let same = strangers.iter().filter(|address| **address == from).count();
        (strangers.len() < UNVERIFIED_MAX && same < UNVERIFIED_PER_ADDRESS_MAX).then(|| {
            strangers.push(from);
            UnverifiedConnection { keys: self, from }
        })
    }

    /// Returns this node's certificates. Reloads them if the daemon has written a new certificate
    /// file.
    ///
    /// # Errors
    /// The files cannot be read.
    pub(super) fn trust(&self) -> io::Result<&Arc<TlsTrust>> {
        let modified = fs::metadata(&self.certificate)?.modified()?;
        if self.loaded_mtime.get() != Some(modified) {
            let (certificates, known) = self.files.all_certificates().map_err(io::Error::other)?;
            let key = self.files.key().map_err(io::Error::other)?;
            self.trust.install_all(&certificates, &key, known).map_err(io::Error::other)?;
            self.loaded_mtime.set(Some(modified));
        }
        Ok(&self.trust)
    }
}

/// A connection that has not shown a certificate yet.
pub(in crate::links) struct UnverifiedConnection<'a> {
    keys: &'a Keys,
    from: IpAddr,
}

impl Drop for UnverifiedConnection<'_> {
    fn drop(&mut self) {
        let mut strangers = self.keys.unverified_peers.borrow_mut();
        if let Some(at) = strangers.iter().position(|address| *address == self.from) {
            strangers.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use disco_model::base::ids::{ClusterId, NodeId};
    use disco_os::wall_clock::wall_ms;
    use disco_pki::{Authority, public_key};
    use std::time::Duration;

    #[test]
    fn a_replaced_certificate_is_loaded_even_if_the_clock_went_back() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let files = KeyFiles::new(folder.path());
        let key = public_key(&files.key_or_new().expect("the disk works")).expect("a valid key");
        let keys = Keys::new(folder.path());
        for seconds in [2, 1] {
            let authority = Authority::create(ClusterId(1), wall_ms());
            let certificate = authority.sign_node(NodeId(1), &key, wall_ms()).expect("a valid key");
            files.save_certificates(&certificate, authority.certificate()).expect("the disk works");
            let written = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            let file = fs::File::open(&keys.certificate).expect("it was just written");
            file.set_modified(written).expect("the disk works");

            let loaded = keys.trust().expect("the files are valid").certificates();
            assert_eq!(loaded.map(|(_, own)| own), Some(vec![certificate]));
        }
    }
}
