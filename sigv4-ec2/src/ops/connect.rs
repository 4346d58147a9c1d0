//! EC2 Instance Connect: gives a running machine a public key for SSH.

use crate::{Client, Error};

impl Client {
    /// Lets `user` log in to the instance with this key (one line in OpenSSH's format) for the next
    /// 60 seconds. During that time, the instance's metadata service lists the key at
    /// `managed-ssh-keys/active-keys/USER/`. The SSH server reads the key from there if the image
    /// has the package `ec2-instance-connect`.
    ///
    /// # Errors
    /// The instance is not running, or the caller lacks the permission
    /// `ec2-instance-connect:SendSSHPublicKey`.
    pub fn send_ssh_public_key(&self, instance: &str, user: &str, key: &str) -> Result<(), Error> {
        let body = serde_json::json!({ "InstanceId": instance, "InstanceOSUser": user, "SSHPublicKey": key });
        self.tell_instance_connect("SendSSHPublicKey", &body.to_string())
    }
}
