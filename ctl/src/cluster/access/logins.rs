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

pub async fn listed(client: &mut Client, stale: bool, what: &str) -> Result<v1::Admins, Failure> {
    match client.read(stale, read_request::Query::Admins(v1::AdminList {})).await.context(what)? {
        read_reply::Result::Admins(admins) => Ok(admins),
        _ => Err(mismatched().failure(what)),
    }
}

/// Names the logins for which `removed` is the last manager that they know. It may be called before
/// or after the removal.
pub async fn removal_warning(
    client: &mut Client,
    context: &Context,
    removed: &v1::Node,
) -> Option<String> {
    let status = client.status(true).await.ok()?;
    let mut logins = listed(client, true, "cannot list the logins").await.ok()?.listed;
    let own = identity::own_key(context).ok().flatten();
    logins.retain(|login| own.as_ref() != Some(&login.key) && login.expires_ms > now_ms());
    logins.retain(|login| is_stranded(login, &status, removed));
    if logins.is_empty() {
        return None;
    }
    let names = Vec::from_iter(logins.iter().map(|login| format!("`{}`", plain(&login.name))));
    let has_hosts = context.remote_cluster().is_some_and(|cluster| cluster.provider == "hosts");
    let unless = if has_hosts { ", unless their folders have the current hosts.js" } else { "" };
    Some(format!(
        "warning: without {}, these logins may not be able to reach any manager: {}; issue them \
         again with `disco ca issue`{unless}",
        removed.name,
        names.join(", ")
    ))
}

fn is_stranded(login: &v1::Admin, status: &v1::Status, removed: &v1::Node) -> bool {
    let is_known = |node: &v1::Node| node.joined_ms <= login.issued_ms;
    let stays =
        |node: &&v1::Node| node.id != removed.id && node.member != 0 && !node.is(NodeState::Left);
    status.seeds.is_none() && is_known(removed) && !status.nodes.iter().filter(stays).any(is_known)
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
