//! Creates the SSH host key of a machine before the machine is launched. The machine gets the key
//! in its cloud-init user data.
//!
//! In this way, `disco` knows which key to expect even on the first connection. But every process
//! on a machine can read the machine's user data. So during the first connection, the machine
//! creates a new key that never leaves the machine. The machine uses the new key from then on.

use super::{
    error::SshError,
    machine::{Machine, QUICK},
};
use crate::terminal::message::Failure;
use disco_pki::random_bytes;
use russh::keys::{
    PrivateKey,
    ssh_key::{
        LineEnding,
        private::{Ed25519Keypair, KeypairData},
    },
};

/// An ed25519 key pair in OpenSSH's format.
pub struct HostKey {
    pub private: String,
    pub public: String,
}

impl HostKey {
    /// # Panics
    /// The system cannot supply random numbers.
    pub fn new() -> HostKey {
        let pair = KeypairData::Ed25519(Ed25519Keypair::from_seed(&random_bytes()));
        let key = PrivateKey::new(pair, "").expect("any 32 bytes are a valid ed25519 key");
        let private = key.to_openssh(LineEnding::LF).expect("a new key can be written").to_string();
        let public = key.public_key().to_openssh().expect("a new key can be written");
        HostKey { private, public }
    }

    /// User data for cloud-init. With it, the machine has this host key and no other: with
    /// `ssh_keys`, cloud-init generates none.
    pub fn user_data(&self) -> String {
        let indented: String =
            self.private.trim_end().lines().map(|line| format!("    {line}\n")).collect();
        format!(
            "#cloud-config\nssh_deletekeys: true\nssh_keys:\n  ed25519_private: |\n{indented}  \
             ed25519_public: {}\n",
            self.public
        )
    }
}

/// A shell script that creates the new key beside the current key, unless the new key exists
/// already. The script prints the new public key.
const CREATE_KEY_SCRIPT: &str = "key=/etc/ssh/.disco_host_key; [ -f $key ] || \
                                 ssh-keygen -q -t ed25519 -N '' -C '' -f $key; cat $key.pub";

/// A shell script that replaces the current key with the new one, and makes sshd reload its keys.
const SWITCH_KEY_SCRIPT: &str = "key=/etc/ssh/.disco_host_key; [ ! -f $key ] || { mv -f $key.pub \
                                 /etc/ssh/ssh_host_ed25519_key.pub && mv -f $key \
                                 /etc/ssh/ssh_host_ed25519_key; }; \
                                 systemctl reload ssh.service 2>/dev/null || \
                                 systemctl reload sshd.service 2>/dev/null || kill -HUP \"$(cat \
                                 /run/sshd.pid)\"";

impl Machine {
    /// Creates a new host key on the machine, makes the machine use it, and returns the public key.
    /// `record_key` is called before the switch, so that the caller can store the key and will not
    /// be locked out. If a call is interrupted before the switch, the next one reuses the same key.
    ///
    /// # Errors
    /// After an error, the machine may present either key.
    pub async fn exchange_host_key(
        &self,
        record_key: impl FnOnce(&String) -> Result<(), Failure>,
    ) -> Result<String, Failure> {
        let to_failure = |e: SshError| e.failure("cannot replace the SSH host key");
        let public_key = self
            .as_root("create an SSH host key", CREATE_KEY_SCRIPT, Vec::new(), QUICK)
            .await
            .map_err(to_failure)?
            .trim()
            .to_owned();
        record_key(&public_key)?;
        self.as_root("replace the SSH host key", SWITCH_KEY_SCRIPT, Vec::new(), QUICK)
            .await
            .map_err(to_failure)?;
        Ok(public_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_in_user_data_is_the_one_that_is_expected() {
        let key = HostKey::new();
        let text = key.user_data();
        let block = text
            .split("ed25519_private: |\n")
            .nth(1)
            .expect("the text has a key")
            .split("  ed25519_public: ")
            .next()
            .expect("the text has a public key");
        let private: String = block
            .lines()
            .map(|line| format!("{}\n", line.strip_prefix("    ").expect("the lines are indented")))
            .collect();
        let read = PrivateKey::from_openssh(&private).expect("OpenSSH's format");
        assert_eq!(read.public_key().to_openssh().expect("the key is complete"), key.public);
        assert!(text.starts_with("#cloud-config\n"));
    }
}
