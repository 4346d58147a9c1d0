//! Notices that a cluster has finished its upgrade from the old release 69c97c8, whose certificates
//! do not say which nodes are managers. From then on, the folder accepts no manager of that release
//! (`cluster/client/compat.rs`).

use crate::{cluster::client::Client, folder::context::Context, terminal::message::Failure};
use proto::v1::{self, read_reply, read_request};

/// Records in the folder that its cluster has finished the upgrade from release 69c97c8, if that is
/// so, and makes the client refuse managers of that release. The sign of a finished upgrade is that
/// the cluster keeps a list of administrators.
///
/// # Errors
/// The folder's files cannot be read or written.
pub async fn notice_upgrade(context: &Context, client: &mut Client) -> Result<(), Failure> {
    if context.is_upgraded() {
        return Ok(());
    }
    // A stale answer is enough, because a cluster that has a list of administrators always keeps
    // it. Release 69c97c8 refuses the query, and a cluster whose upgrade is not finished reports
    // `u64::MAX`.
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
    use crate::{args::GlobalFlags, cluster::client::tests::with_node};

    #[test]
    fn a_folder_notices_a_finished_upgrade_and_never_forgets_it() {
        let dir = tempfile::tempdir().unwrap();
        let context = Context::new(&GlobalFlags {
            dir: Some(dir.path().to_owned()),
            ..GlobalFlags::default()
        })
        .unwrap();
        context.create_state_folder().unwrap();
        // The node does not understand the query; keeps no list yet; keeps a list; and then claims
        // that it keeps none.
        for (unlisted_until_ms, is_upgraded) in
            [(None, false), (Some(u64::MAX), false), (Some(0), true), (Some(u64::MAX), true)]
        {
            with_node(vec![], async |client, node| {
                *node.admins.lock().unwrap() = unlisted_until_ms
                    .map(|unlisted_until_ms| v1::Admins { listed: vec![], unlisted_until_ms });
                notice_upgrade(&context, client).await.unwrap();
            });
            assert_eq!(context.is_upgraded(), is_upgraded, "{unlisted_until_ms:?}");
        }
    }
}
