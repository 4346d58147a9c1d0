//! Connects to managers of release 69c97c8. The certificate of such a manager does not state its role. The manager can still prove its
//! role, because only managers have the key of the cluster's CA.
//!
//! The client makes a new key and asks the node to sign an administrator's certificate for it. A worker that pretends to be a manager
//! cannot sign this certificate. The worker cannot get the signature from a manager either, because managers refuse that request from
//! workers. After this proof, the client discards the key and sends its requests over the same connection.
//!
//! This is weaker than a manager's certificate, because the client talks to the server before it knows its role. So a folder stops doing it
//! for good once it has seen that its cluster has finished the upgrade.

use crate::{cluster::client::Client, folder::context::Context, terminal::message::Failure};
use disco_pki::{Expected, Managers, Subject, Trust};
use proto::{
    Channel, ChannelLimits, Spawner,
    v1::{self, disco_client::DiscoClient, read_reply, read_request},
};
use std::sync::Arc;

/// Returns the connection only if the node at `address` proves that it is one of these managers.
pub async fn proven(spawner: &Spawner, address: &str, trust: &Arc<Trust>, managers: &Managers) -> Option<DiscoClient<Channel>> {
    if trust.refuses_unproven() {
        return None;
    }
    let tls = trust.client_tls(Expected::Unproven(managers.clone(), Arc::default()));
    let channel = Channel::tcp(spawner.clone(), address.to_owned(), tls, ChannelLimits::default());
    let key = disco_pki::new_key();
    let csr = disco_pki::new_csr(&key).ok()?;
    let reply = channel.admin_client().issue_admin(v1::IssueAdminRequest { csr, ..Default::default() }).await.ok()?.into_inner();
    let (known, _) = trust.certificates()?;
    let signed = Trust::new();
    signed.install_all(&[reply.certificate], &key, known).ok()?;
    matches!(signed.identity()?.subject, Subject::Admin(_)).then(|| channel.admin_client())
}

/// Records in the folder that its cluster has finished the upgrade from 69c97c8, if that is so. Such a cluster keeps a list of
/// administrators.
///
/// # Errors
/// The folder's files cannot be read or written.
pub async fn notice_upgrade(context: &Context, client: &mut Client) -> Result<(), Failure> {
    if context.is_upgraded() {
        return Ok(());
    }
    // A stale answer is enough, because a cluster never gives up its list. 69c97c8 refuses the query.
    match client.read(true, read_request::Query::Admins(v1::AdminList {})).await {
        Ok(read_reply::Result::Admins(admins)) if admins.unlisted_until_ms != u64::MAX => {
            client.refuse_older();
            context.write_upgraded()
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{args::Global, cluster::client::tests::with_node};

    #[test]
    fn a_folder_notices_a_finished_upgrade_and_never_forgets_it() {
        let dir = tempfile::tempdir().unwrap();
        let context = Context::new(&Global { dir: Some(dir.path().to_owned()), ..Global::default() }).unwrap();
        context.make_disco().unwrap();
        // The node does not understand the query; keeps no list yet; keeps a list; and then claims that it keeps none.
        for (unlisted_until_ms, is_upgraded) in [(None, false), (Some(u64::MAX), false), (Some(0), true), (Some(u64::MAX), true)] {
            with_node(vec![], async |client, node| {
                *node.admins.lock().unwrap() = unlisted_until_ms.map(|unlisted_until_ms| v1::Admins { listed: vec![], unlisted_until_ms });
                notice_upgrade(&context, client).await.unwrap();
            });
            assert_eq!(context.is_upgraded(), is_upgraded, "{unlisted_until_ms:?}");
        }
    }
}
