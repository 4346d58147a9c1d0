//! `disco ca issue -` prints a line with a new certificate and the cluster's addresses. With that line, `disco connect` gives
//! another folder access to the cluster.

use super::session::ClusterSession;
use crate::{
    args::Global,
    cluster::{
        access::Access,
        identity::{CANNOT_ISSUE, issued},
    },
    folder::context::{ClusterFile, Context, read_small},
    terminal::{
        message::{Exit, Failure},
        out::Out,
        text::plain,
    },
};
use disco_model::project::Project;
use disco_pki::PkiError;
use proto::Spawner;
use std::{io::Read as _, path::Path};

/// Maximum size of the line. A valid line is only about 2,000 bytes long.
const LINE_BYTES_MAX: u64 = 64 * 1024;

/// `file`: the file that contains the line; `-`: standard input.
pub async fn run(global: &Global, out: Out, spawner: &Spawner, file: &str) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    let access = Access::read(&read(file)?)?;
    access.write(&context)?;
    let mut session = ClusterSession::open(global, out, spawner)?;
    let what = format!("this folder has a certificate of cluster `{}` now, but cannot reach it", access.cluster());
    let status = session.client.status(false).await.map_err(|e| e.failure(what))?;
    session.remember(&status).await;
    let project = session.project()?;
    if out.json {
        out.document(&serde_json::json!({ "cluster": access.cluster(), "project": project.to_string() }))?;
    } else {
        let name = if project.is_first() { "its first project".to_owned() } else { format!("project {project}") };
        out.say(format!("connected to cluster {}: `disco plan` shows what this folder would change in {name}", access.cluster()));
    }
    Ok(Exit::Done)
}

/// Prints a line with a new key and its certificate. `name`: the name that `disco ca ls` shows. If `deploy` is set, the certificate only
/// allows applying that project. Otherwise it is an administrator's certificate.
pub async fn issue(mut session: ClusterSession, name: Option<String>, deploy: Option<String>) -> Result<Exit, Failure> {
    let unnamed = |text: &str| Failure::error(format!("`{}` is not a valid project name", plain(text)));
    let deploy = deploy.map(|text| Project::parse(&text).ok_or_else(|| unnamed(&text))).transpose()?;
    let name = name.or_else(|| deploy.as_ref().map(|project| format!("deploy {project}"))).unwrap_or_default();
    let broken = |e: &PkiError| Failure::error(CANNOT_ISSUE).caused_by(e);
    let key = disco_pki::new_key();
    let csr = disco_pki::new_csr(&key).map_err(|e| broken(&e))?;
    let reply = session.client.issue_admin(csr, &name, deploy.as_ref()).await.map_err(|e| e.failure(CANNOT_ISSUE))?;
    // A node with an older release does not support single-project certificates, and signs an administrator's certificate instead. So check
    // what the node signed.
    let signed = disco_pki::Identity::read(&reply.certificate).map_err(|e| broken(&e))?;
    let is_asked_for = match (&deploy, &signed.subject) {
        (Some(project), disco_pki::Subject::Deploy(_, of)) => project == of,
        (None, disco_pki::Subject::Admin(_)) => true,
        _ => false,
    };
    if !is_asked_for {
        return Err(Failure::negative(CANNOT_ISSUE).because("the node that answered runs an older release; upgrade it first"));
    }
    let identity = issued(&reply, &key);
    // With `--socket`, the folder's addresses are not in use, so take the nodes' addresses from the reply. Otherwise use this folder's
    // addresses, which are known to be reachable.
    let (provider, addresses) = match &session.context.socket {
        Some(_) => (String::new(), reply.addresses),
        None => (session.context.cluster()?.map(|here| here.provider).unwrap_or_default(), session.client.addresses()),
    };
    let cluster = ClusterFile { id: reply.cluster_id, name: reply.cluster, provider };
    let rights = match &deploy {
        Some(project) => format!("may only apply project {project} (which lets them run programs on your nodes)"),
        None => "administers the cluster".to_owned(),
    };
    session.out.say(format!("everybody who has this line {rights}: keep it as secret as a password; use it with `disco connect FILE`"));
    if !reply.name.is_empty() {
        session.out.say(format!("`disco ca revoke {}` revokes it", plain(&reply.name)));
    }
    session.out.data(Access::new(cluster, addresses, identity).line() + "\n").map(|()| Exit::Done)
}

fn read(file: &str) -> Result<String, Failure> {
    if file != "-" {
        return read_small(Path::new(file))?.ok_or_else(|| Failure::negative(format!("there is no file {file}")));
    }
    let mut line = String::new();
    let read = std::io::stdin().lock().take(LINE_BYTES_MAX).read_to_string(&mut line);
    read.map(|_| line).map_err(|e| Failure::error("cannot read standard input").caused_by(&e))
}
