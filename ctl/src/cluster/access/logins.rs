//! The logins that the cluster has issued. A login lists only the managers that existed when it was
//! issued. A login stored as a CI secret never learns of new managers.

use crate::{
    cluster::{
        client::{Client, mismatched},
        identity,
    },
    folder::context::Context,
    terminal::{
        message::{Failure, FailureContext as _},
        out::now_ms,
        text::plain,
    },
};
use proto::{
    states::NodeState,
    v1::{self, read_reply, read_request},
};

/// Reads the cluster's list of logins. With `stale`, a manager may answer from its own copy of the
/// state. `what` is the first line of the error if the read fails.
pub async fn listed(client: &mut Client, stale: bool, what: &str) -> Result<v1::Admins, Failure> {
    match client.read(stale, read_request::Query::Admins(v1::AdminList {})).await.context(what)? {
        read_reply::Result::Admins(admins) => Ok(admins),
        _ => Err(mismatched().failure(what)),
    }
}

/// Returns a warning that names the logins (client certificates from `disco ca issue`) that know no
/// other manager than the node `removed`. A login lists only the managers that existed when it was
/// issued, so it may be locked out once they are all gone.
///
/// Call this before or after the removal. Expired logins and this folder's own are ignored. Returns
/// `None` if no login is affected, or if the cluster does not answer.
pub async fn removal_warning(
    client: &mut Client,
    context: &Context,
    removed: &v1::Node,
) -> Option<String> {
    // Both reads may be stale (`true`), so any manager can answer from its own copy of the state.
    let status = client.status(true).await.ok()?;
    let mut logins = listed(client, true, "cannot list the logins").await.ok()?.listed;
    let folder_key = identity::own_key(context).ok().flatten();
    logins.retain(|login| folder_key.as_ref() != Some(&login.key) && login.expires_ms > now_ms());
    logins.retain(|login| is_stranded(login, &status, removed));
    if logins.is_empty() {
        return None;
    }
    let names = Vec::from_iter(logins.iter().map(|login| format!("`{}`", plain(&login.name))));
    // With the provider `hosts`, a client also looks for managers among the servers in hosts.js.
    let has_hosts = context.remote_cluster().is_some_and(|cluster| cluster.provider == "hosts");
    let exception = if has_hosts { ", unless their folders have the current hosts.js" } else { "" };
    Some(format!(
        "warning: without {}, these logins may not be able to reach any manager: {}; issue them \
         again with `disco ca issue`{exception}",
        removed.name,
        names.join(", ")
    ))
}

/// Whether `login` lists the node `removed`, but none of the remaining managers. A login is assumed
/// to list the managers that had joined when it was issued. With the cluster's option `seeds`,
/// logins have further addresses to try, so none counts as stranded.
fn is_stranded(login: &v1::Admin, status: &v1::Status, removed: &v1::Node) -> bool {
    let was_listed = |node: &v1::Node| node.joined_ms <= login.issued_ms;
    let is_remaining_manager =
        |node: &&v1::Node| node.id != removed.id && node.member != 0 && !node.is(NodeState::Left);
    status.seeds.is_none()
        && was_listed(removed)
        && !status.nodes.iter().filter(is_remaining_manager).any(was_listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_stranded_when_the_last_manager_of_its_time_goes() {
        let node = |id: &str, joined_ms| v1::Node {
            id: id.into(),
            joined_ms,
            member: 1,
            ..Default::default()
        };
        let login = |issued_ms| v1::Admin { issued_ms, ..Default::default() };
        let mut status =
            v1::Status { nodes: vec![node("a", 10), node("b", 30)], ..Default::default() };
        assert!(is_stranded(&login(20), &status, &status.nodes[0]));
        assert!(!is_stranded(&login(20), &status, &status.nodes[1]));
        assert!(!is_stranded(&login(40), &status, &status.nodes[0]));
        status.seeds = Some("hub.example.org:5080".into());
        assert!(!is_stranded(&login(20), &status, &status.nodes[0]));
    }
}
