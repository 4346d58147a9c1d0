//! Obtains an administrator's certificate for this project folder through a node's control.sock,
//! where callers need no certificate.

use crate::cluster::client::{Client, TimeLimits};
use crate::cluster::identity;
use crate::folder::context::Identity;
use crate::install::machine::Machine;
use crate::install::socket_forward::SocketForward;
use crate::project::Project;
use crate::terminal::message::{Failure, FailureContext as _};
use proto::ChannelLimits;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long to wait for a newly started node to open its control.sock, and for a leader to be
/// elected.
pub const FIRST_NODE_MAX: Duration = Duration::from_secs(30);
const CONNECT_AGAIN: Duration = Duration::from_millis(20);

/// Gets an administrator's certificate from the node that was installed on `machine`, through its
/// forwarded control socket, and stores the certificate in this folder.
///
/// Also stores where to reach the cluster: at `public_address` if given, otherwise at the addresses
/// that the node reports, or at `fallback_address` if it reports none.
///
/// # Errors
/// The node does not start in time (the error contains the last lines of its log), or a file cannot
/// be written.
pub async fn through(
    project: &mut Project,
    machine: &Machine,
    machine_name: &str,
    public_address: Option<&str>,
    fallback_address: &str,
) -> Result<(), Failure> {
    let forward = machine.forward_socket().await?;
    let (identity, mut addresses) = match connect_through(project, &forward).await {
        Ok(issued) => issued,
        Err(failure) => {
            let log_tail = machine.last_words().await;
            let error = Failure::error(format!("the node on {machine_name} does not start"))
                .because(failure.in_one_line());
            let error = if log_tail.is_empty() {
                error
            } else {
                error.because(format!(
                    "the last lines of its log:
{log_tail}"
                ))
            };
            return Err(error.hint(
                "`journalctl -u disco` on that machine shows more; run `disco bootstrap` \
                 again to retry",
            ));
        }
    };

    match public_address {
        Some(address) => addresses = vec![address.to_owned()],
        None if addresses.is_empty() => addresses.push(fallback_address.to_owned()),
        None => {}
    }
    take(project, &identity, &addresses)
}

/// Like `connect_when_up`, for a node on another machine. Each connection costs a login and a
/// `sudo` there, which can take many seconds. So a single attempt may use all of `FIRST_NODE_MAX`.
///
/// # Errors
/// The node has not issued a certificate after [`FIRST_NODE_MAX`].
pub async fn connect_through(
    project: &mut Project,
    forward: &SocketForward,
) -> Result<(Identity, Vec<String>), Failure> {
    connect_when_up(project, forward.socket(), FIRST_NODE_MAX, |_| Ok(false)).await
}

/// Asks the node behind `socket` for an administrator's certificate, and retries until the node is
/// ready. Returns the certificate and the nodes' addresses. `time_limit` applies to each attempt.
/// `has_exited` tells whether the node's process has ended, so that waiting is pointless.
///
/// # Errors
/// The node has exited, or [`FIRST_NODE_MAX`] has passed.
pub async fn connect_when_up(
    project: &mut Project,
    socket: &Path,
    time_limit: Duration,
    has_exited: impl Fn(&mut Project) -> Result<bool, Failure>,
) -> Result<(Identity, Vec<String>), Failure> {
    let started = Instant::now();
    let mut previous_failure = None;
    loop {
        let time_left = FIRST_NODE_MAX.saturating_sub(started.elapsed());
        let limits = ChannelLimits { ping_timeout: FIRST_NODE_MAX, ..ChannelLimits::default() };
        let mut client = Client::through_socket_with(socket.to_owned(), &project.spawner, limits)
            .with_time_limits(TimeLimits::both(time_limit.min(time_left)));
        match identity::issue(&project.context, &mut client, &identity::own_name()).await {
            // The deadline has cut this attempt short, so the previous error says more about the
            // cause.
            Err(failure) if started.elapsed() > FIRST_NODE_MAX => {
                return Err(previous_failure.unwrap_or(failure));
            }
            Err(failure) if has_exited(project)? => return Err(failure),
            Err(failure) => previous_failure = Some(failure),
            issued => return issued,
        }
        async_io::Timer::after(CONNECT_AGAIN).await;
    }
}

/// Stores the certificate and the addresses: from now on this folder can call the cluster.
pub fn take(
    project: &mut Project,
    identity: &Identity,
    addresses: &[String],
) -> Result<(), Failure> {
    project.context.write_addresses(addresses)?;
    project.context.write_identity(identity)?;
    project.forget_client();
    project.progress.step("the cluster exists, and this folder has a certificate");
    Ok(())
}

/// Makes an existing cluster answer this folder again: starts its nodes if necessary, and replaces
/// the folder's certificate if they refuse it.
pub async fn regain(project: &mut Project) -> Result<(), Failure> {
    renew_if_refused(project).await?;
    let revived = project.backend()?.revive(project).await;

    // Nodes that were stopped could not refuse the certificate earlier, so check it again.
    if revived.is_err() && renew_if_refused(project).await? {
        return project.backend()?.revive(project).await;
    }
    revived
}

/// Replaces this folder's certificate if the cluster refuses it, as after its expiry or revocation.
/// The new one comes from a manager's machine, where root may always get one. If that fails, the
/// old certificate is put back. Returns whether the certificate was replaced.
async fn renew_if_refused(project: &mut Project) -> Result<bool, Failure> {
    let Some(old_identity) = project.context.identity()? else { return Ok(false) };
    let client = project.cluster_client()?;
    // Test the certificate with a quick status request, for which stale data (`true`) will do.
    // Retry for two seconds if a node responds, and not at all otherwise.
    client.set_time_limits(TimeLimits {
        if_reachable: Duration::from_secs(2),
        if_unreachable: Duration::ZERO,
    });
    let answer = client.status(true).await;
    project.forget_client();
    if !answer.is_err_and(|error| error.is_certificate_refused()) {
        return Ok(false);
    }
    project
        .progress
        .line("the cluster refuses this folder's certificate; asking a node for a new one");
    project.context.remove_identity()?;
    // The provider knows how to reach a manager's machine, and gets the new certificate there.
    let outcome = project.backend()?.readmit(project).await;
    if project.context.identity()?.is_none() {
        project.context.write_identity(&old_identity)?;
    }
    outcome.context("cannot get a new certificate for this folder")?;
    Ok(true)
}
