//! `disco token create | ls | rotate | revoke`: the tokens with which machines join the cluster.

use crate::{
    args::table::TokenCommand,
    cluster::client::{CallError, Client, ManagerList, mismatched},
    commands::{fleet_key, session::ClusterSession},
    project::ports,
    provider,
    render::json,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
        table::Table,
        text::{age, plain},
    },
};
use disco_model::{
    base::shell,
    cluster::{
        node::{DEVICE_PORT, DEVICE_PORT_LEVEL, PORT, Role, at_device_port},
        seeds::is_list,
    },
    network::open_port::OpenPort,
};
use disco_pki::JoinToken;
use proto::v1::{self, read_reply, read_request, write_reply, write_request};
use std::io::IsTerminal as _;

pub async fn run(session: ClusterSession, command: TokenCommand) -> Result<Exit, Failure> {
    match command {
        TokenCommand::Create { role, ttl_ms, uses, labels, opens_device_port, yes } => {
            create(session, role, ttl_ms, uses, labels, opens_device_port, yes).await
        }
        TokenCommand::Ls { stale } => list(session, stale).await,
        TokenCommand::Rotate(id) => rotate(session, id).await,
        TokenCommand::Revoke(id) => revoke(session, id).await,
    }
}

/// Creates a join token that admits `uses` machines in `role` within `ttl_ms`. Prints nothing but
/// the token on stdout, so that it can be piped. A description of the token's permissions goes to
/// stderr.
async fn create(
    mut session: ClusterSession,
    role: Role,
    ttl_ms: u64,
    uses: u32,
    labels: Vec<String>,
    opens_device_port: bool,
    yes: bool,
) -> Result<Exit, Failure> {
    let what = "cannot create a token";
    let mut server = None;
    if role == Role::Device {
        let status = session.client.status(false).await.context(what)?;
        if opens_device_port {
            check_device_port(&mut session, &status)
                .await
                .map_err(|failure| failure.inside(what))?;
            provider::open_device_port(&session.context, session.out, yes, &status).await?;
        } else {
            provider::open_to_devices(&session.context, session.out, yes, &status).await?;
        }
        fleet_key::ensure(&mut session).await.map_err(|failure| failure.inside(what))?;
        server = Some(server_for_devices(&status, opens_device_port));
    }
    let open_labels = Vec::from_iter(labels.iter().filter(|it| !it.contains('=')).cloned());
    let op = write_request::Op::TokenCreate(v1::TokenCreate {
        role: role.as_str().into(),
        ttl_ms,
        uses,
        labels,
        any_labels: false,
        port: if opens_device_port { DEVICE_PORT.into() } else { 0 },
    });
    let reply = session.client.write(op).await.context(what)?;
    let Some(write_reply::Result::TokenCreated(created)) = reply.result else {
        return Err(mismatched().failure(what));
    };
    // A script that captures the token must not find it in its log too.
    let shows_token = session.out.json || std::io::stdout().is_terminal();
    let install = server.map(|server| {
        let token = if shows_token { created.token.as_str() } else { "TOKEN" };
        format!("sudo discod install --server {} --token {token}", shell::word(&server))
    });
    if session.out.json {
        let mut document = shown(&created);
        if let Some(install) = install {
            document["install"] = install.into();
        }
        session.out.document(&document)?;
    } else {
        let times = if uses == 1 { "once".to_owned() } else { format!("{uses} times") };
        session.out.say(format!(
            "token {}: admits a {} {times}, for {}; it is not shown again",
            created.id,
            role.as_str(),
            age(ttl_ms, 0)
        ));
        if let Some(install) = install {
            session.out.say("run this on the device, or add --root FOLDER for a mounted SD card:");
            session.out.say(format!("  {}", plain(&install)));
            if !open_labels.is_empty() {
                let labels = Vec::from_iter(open_labels.iter().map(|key| format!("{key}=VALUE")));
                session.out.say(format!("to set its labels, add --labels {}", labels.join(",")));
            }
        }
        session.out.data(created.token + "\n")?;
    }
    Ok(Exit::Done)
}

/// Checks that every server can open the port for devices. A server that does not answer gets only a
/// warning, because `disco status` names the conflict if it has one.
async fn check_device_port(
    session: &mut ClusterSession,
    status: &v1::Status,
) -> Result<(), Failure> {
    // An earlier release would ignore the port.
    if status.feature_level < DEVICE_PORT_LEVEL {
        return Err(Failure::negative(format!(
            "the cluster's release cannot open port {DEVICE_PORT}"
        ))
        .hint("run `disco upgrade`, and then `disco upgrade --finish`"));
    }
    // A service's port would look like another program's. The leader refuses it by name.
    let is_public = ports::wanted(status.open_ports.as_ref()).contains(&OpenPort::tcp(DEVICE_PORT));
    if is_public && status.services.iter().any(publishes_device_port) {
        return Ok(());
    }
    for server in status.nodes.iter().filter(|node| node.role != Role::Device.as_str()) {
        let name = plain(&server.name);
        let reply =
            session.client.device_port(&server.id).await.context("cannot ask the servers")?;
        if let Some(obstacle) = reply.device_port_obstacle {
            return Err(Failure::negative(format!("{name} cannot open port {DEVICE_PORT}"))
                .because(plain(&obstacle))
                .hint(format!(
                    "free the port there, or leave out --port, so that devices use port {PORT}"
                )));
        }
        if reply.node.is_empty() {
            session.out.say(format!(
                "warning: {name} does not answer, so its port {DEVICE_PORT} may be in use"
            ));
        }
    }
    Ok(())
}

fn publishes_device_port(service: &v1::Service) -> bool {
    let is_device_port = |port: &v1::ContainerPort| {
        port.published == Some(DEVICE_PORT.into()) && port.protocol != "udp"
    };
    service.devices.is_none() && service.ports.iter().any(is_device_port)
}

/// Returns the name or address at which a device can reach the cluster. A DNS name is best, because it
/// survives a move of the server. In a cloud, the nodes' own addresses are private.
fn server_for_devices(status: &v1::Status, uses_device_port: bool) -> String {
    let leader = status.leader.as_ref();
    let address = (status.seeds.clone().filter(|seed| !seed.is_empty() && !is_list(seed)))
        .or_else(|| status.public_address.clone())
        .or_else(|| status.public_node_addresses.get(leader?).cloned())
        .or_else(|| ManagerList::of(status).addresses.into_iter().next())
        .unwrap_or_else(|| "SERVER".into());
    if uses_device_port {
        return at_device_port(&address);
    }
    address.strip_suffix(&format!(":{PORT}")).unwrap_or(&address).to_owned()
}

/// Lists the cluster's join tokens.
pub(super) async fn all(client: &mut Client, stale: bool) -> Result<Vec<v1::TokenInfo>, CallError> {
    match client.read(stale, read_request::Query::Tokens(v1::TokenList {})).await? {
        read_reply::Result::Tokens(v1::Tokens { tokens }) => Ok(tokens),
        _ => Err(mismatched()),
    }
}

/// Whether the token can still admit a node.
pub(super) fn is_valid(token: &v1::TokenInfo, now_ms: u64) -> bool {
    token.uses_left > 0 && token.expires_ms > now_ms
}

/// Says whether the token with which a removed `device` has joined is still valid. The device has
/// deleted it, but a thief can still read it from flash memory.
pub(super) async fn warn_if_valid(session: &mut ClusterSession, device: &v1::Node) {
    if device.token.is_empty() {
        return;
    }
    let (id, name) = (plain(&device.token), plain(&device.name));
    let now = now_ms();
    let revoke = format!("revoke it with `disco token revoke {id}`");
    session.out.say(match all(&mut session.client, false).await {
        Ok(tokens) if tokens.iter().any(|it| it.id == device.token && is_valid(it, now)) => format!(
            "warning: {name} has joined with token {id}, which is still valid and can be read from \
             its disk; {revoke}, which also stops the cards that have not joined yet"
        ),
        Ok(_) => format!("{name} has joined with token {id}, which is no longer valid"),
        Err(_) => format!("warning: the token {id} of {name} may still be valid; {revoke}"),
    });
}

/// Builds the output for `--json`. It contains the token and a fetch pass. The fetch pass is a
/// credential that lets a machine download `discod` from a manager before the machine joins.
fn shown(created: &v1::TokenCreated) -> serde_json::Value {
    let pass = created.token.parse().map(|token: JoinToken| token.fetch_pass().to_string()).ok();
    serde_json::json!({ "id": created.id, "token": created.token, "fetch": pass })
}

/// Runs `disco token ls`: lists the join tokens by id, without their secrets.
async fn list(mut session: ClusterSession, stale: bool) -> Result<Exit, Failure> {
    let what = "cannot list the tokens";
    let tokens = all(&mut session.client, stale).await.context(what)?;
    if session.out.json {
        session.out.document(&tokens.iter().map(json::token).collect())?;
        return Ok(Exit::Done);
    }
    let now = now_ms();
    let mut table = Table::new(&["TOKEN", "ROLE", "USES LEFT", "EXPIRES", "LABELS"]);
    for token in &tokens {
        let expires = if token.expires_ms <= now {
            "expired".to_owned()
        } else {
            format!("in {}", age(token.expires_ms, now))
        };
        let labels = if token.any_labels { "any".to_owned() } else { token.labels.join(" ") };
        let role = match token.port {
            0 => token.role.clone(),
            port => format!("{} (port {port})", token.role),
        };
        table.row(&[&token.id, &role, &token.uses_left.to_string(), &expires, &labels]);
    }
    session.out.data(table.render(|h| session.out.paint.dim(h), |_, cell| cell.to_owned()))?;
    Ok(Exit::Done)
}

/// Creates a token with the same permissions as an old one, then revokes the old one.
async fn rotate(mut session: ClusterSession, id: String) -> Result<Exit, Failure> {
    let what = format!("cannot rotate token `{id}`");
    let tokens = all(&mut session.client, false).await.context(&what)?;
    let Some(old) = tokens.into_iter().find(|token| token.id == id) else {
        return Err(Failure::negative(format!("there is no token `{id}`"))
            .hint("`disco token ls` lists them"));
    };
    if old.uses_left == 0 {
        return Err(Failure::negative(format!("token `{id}` has no uses left"))
            .hint("create a new one with `disco token create`"));
    }

    let ttl_ms = old.expires_ms.saturating_sub(old.created_ms);
    let create = v1::TokenCreate {
        role: old.role.clone(),
        ttl_ms,
        uses: old.uses_left,
        labels: old.labels,
        any_labels: old.any_labels,
        port: old.port,
    };
    let reply =
        session.client.write(write_request::Op::TokenCreate(create)).await.context(&what)?;
    let Some(write_reply::Result::TokenCreated(created)) = reply.result else {
        return Err(mismatched().failure(what));
    };

    // Print the new token before revoking the old one: if the command is interrupted here, the user
    // still has a token that works.
    if session.out.json {
        session.out.document(&shown(&created))?;
    } else {
        let life = age(ttl_ms, 0);
        session.out.say(format!(
            "token {} replaces {id}, for a {}, for {life}; it is not shown again",
            created.id, old.role
        ));
        session.out.data(created.token + "\n")?;
    }

    let revoke = write_request::Op::TokenRevoke(v1::TokenRevoke { id: id.clone() });
    session.client.write(revoke).await.map_err(|e| {
        e.failure(format!("token {} was created, but token {id} was not revoked", created.id))
            .hint(format!("revoke it with `disco token revoke {id}`"))
    })?;
    Ok(Exit::Done)
}

async fn revoke(mut session: ClusterSession, id: String) -> Result<Exit, Failure> {
    let what = format!("cannot revoke token `{id}`");
    let op = write_request::Op::TokenRevoke(v1::TokenRevoke { id: id.clone() });
    let reply = session.client.write(op).await.context(&what)?;
    if let Some(write_reply::Result::Existed(v1::Existed { existed: false })) = reply.result {
        return Err(Failure::negative(format!("there is no token `{id}`"))
            .hint("`disco token ls` lists them"));
    }
    session.changed(&reply, format!("token {id} is revoked"))
}
