//! Serves `disco upgrade`, which replaces the `discod` binary (the *program*) on each node.
//!
//! The command uploads a program to one manager, which sends it on to each node that lacks it. Each
//! node then runs the new program on *trial*: it can return to the previous program until the
//! command confirms the new one.

use super::{Api, activity::ActivityKind};
use crate::{
    VERSION,
    drivers::programs::{ProgramStore, inflate},
};
use disco_model::{
    base::{ids::NodeId, limits::PROGRAM_BYTES_MAX},
    cluster::program::{FEATURE_LEVEL_MIN, HOW_TO_UPGRADE},
    io::Input,
    query::{Answer, MemberView, Principal, Query, QueryResult, Request as Ask, StatusView},
    services::runner::{OldProcess, OldProcessCause},
};
use disco_os::{digest::Digest, helpers};
use futures_lite::future::or;
use proto::{
    v1::{self, Done},
    wire::{
        from_proto,
        refusal::{code_of, into_status, invalid, refuse, wrong_reply},
        to_proto,
    },
};
use std::{io, time::Duration};
use tonic::{Status, Streaming};

/// Time limit for the next piece of a program. Only one program is received at a time, so a slow
/// sender would block the others.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// How many received pieces may be queued for writing to the disk.
const QUEUED_MESSAGES_MAX: usize = 4;
/// The allowed lengths of a trial, in seconds.
const WITHIN_S: std::ops::RangeInclusive<u32> = 10..=3600;
/// Refusal code: the node does not have the program. The caller can send it with `KeepProgram` and
/// try again.
pub(crate) const NO_PROGRAM: &str = "no_program";

impl Api {
    /// Receives a discod binary for an upgrade, and stores it unless this node has it already. The
    /// first piece announces its size and digest.
    ///
    /// # Errors
    /// The program is too large, is incomplete or does not match its digest, or the disk fails.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub(super) async fn keep_program(
        &self,
        mut pieces: Streaming<v1::ProgramPiece>,
    ) -> Result<Done, Status> {
        let first = next(&mut pieces)
            .await?
            .ok_or_else(|| refuse("invalid", "the upload of the binary is empty"))?;
        let digest = digest(&first.sha256)?;
        if first.total > PROGRAM_BYTES_MAX {
            return Err(refuse(
                "limit",
                format!("a binary may have at most {PROGRAM_BYTES_MAX} bytes, not {}", first.total),
            ));
        }
        if self.has_program(digest.clone()).await {
            return Ok(Done {});
        }

        let _one_at_a_time = self.large_upload_lock.try_lock().ok_or_else(|| {
            refuse("busy", "this node is already receiving a binary or a snapshot")
        })?;
        self.activity.note(ActivityKind::ClientRequest);

        let (sender, received) = async_channel::bounded(QUEUED_MESSAGES_MAX);
        let programs = self.programs.clone();
        let total = first.total;
        let stored = helpers::unblock(move || programs.take(&digest, total, &received));

        let mut remaining_bytes = first.total;
        let mut piece = Some(first);
        while let Some(v1::ProgramPiece { data, is_deflated, .. }) = piece {
            let data = if is_deflated { inflate(&data).map_err(refused)? } else { data };
            remaining_bytes = remaining_bytes
                .checked_sub(data.len() as u64)
                .ok_or_else(|| refuse("invalid", "the binary is larger than its announced size"))?;
            // The channel is closed only if storing the program has failed. `stored` returns that
            // error.
            if sender.send(data).await.is_err() {
                break;
            }
            piece = next(&mut pieces).await?;
        }

        drop(sender);
        stored.await.map_err(refused)?;
        Ok(Done {})
    }

    /// Handles a step of `disco upgrade` for the node that the request names: carries it out here,
    /// or forwards it to that node. The step `look` asks for the node's upgrade status, `try`
    /// starts a trial, and `confirm` or `give_up` ends the trial.
    ///
    /// # Errors
    /// The node refuses the request, or cannot be reached. [`NO_PROGRAM`]: neither the node nor
    /// this manager has the program.
    pub(super) async fn program(
        &self,
        request: v1::ProgramRequest,
    ) -> Result<v1::ProgramReply, Status> {
        let node = from_proto::node_id(&request.node)?;
        // Tell the node the cluster's feature level, so that it can refuse a program that is too
        // old to read the log.
        let cluster_feature_level = self.member().await?.feature_level;
        let request = v1::ProgramRequest { cluster_feature_level, ..request };
        // Only the step `look` needs to know whether this manager has the program. The check reads
        // the whole file, so skip it for the other steps.
        let manager_has = match Digest::parse(&request.sha256) {
            Some(digest) if request.step == "look" => self.has_program(digest).await,
            _ => false,
        };
        let reply = if node == self.node {
            self.program_here(request).await?
        } else {
            self.program_there(node, request).await?
        };
        // Without `manager_inflates`, release 0.4.0 sends a program uncompressed.
        Ok(v1::ProgramReply { manager_has, manager_inflates: true, ..reply })
    }

    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub(super) async fn has_program(&self, digest: Digest) -> bool {
        let programs = self.programs.clone();
        helpers::unblock(move || programs.has(&digest)).await
    }

    /// Forwards a step of an upgrade to another node. If that node lacks the binary, sends it the
    /// binary and repeats the request.
    async fn program_there(
        &self,
        node: NodeId,
        request: v1::ProgramRequest,
    ) -> Result<v1::ProgramReply, Status> {
        let status = self.own_status().await?;
        let address =
            status.nodes.into_iter().find(|listed| listed.id == node).map(|listed| listed.address);
        let address =
            address.ok_or_else(|| refuse("not_found", format!("there is no node {node}")))?;
        match self.peers.program(node, &address, request.clone()).await {
            Err(status) if code_of(&status) == NO_PROGRAM => {
                self.send_program(node, &address, digest(&request.sha256)?).await?;
                self.peers.program(node, &address, request).await
            }
            answered => answered,
        }
    }

    /// Sends this node's copy of the binary `digest` to `node`. Fails with `NO_PROGRAM` if this
    /// node does not have it.
    async fn send_program(
        &self,
        node: NodeId,
        address: &str,
        digest: Digest,
    ) -> Result<(), Status> {
        let sha256 = digest.as_str().to_owned();
        let outgoing = self.artifacts.send(digest).await.map_err(refused)?;
        let outgoing =
            outgoing.ok_or_else(|| refuse(NO_PROGRAM, "this manager does not have that binary"))?;
        self.peers.keep_program(node, address, sha256, outgoing).await
    }

    /// Carries out a step of an upgrade on this node, and returns the node's upgrade status. `look`
    /// only reports. `try` restarts the node with a new binary on trial, which means that it can
    /// still return to the previous one. `confirm` keeps that binary, and `give_up` rolls back.
    /// `keep` checks that this node has a binary for devices.
    ///
    /// # Errors
    /// [`NO_PROGRAM`]: this node does not have the program. `invalid`: the request is malformed,
    /// the node cannot run the program, or this program is not on trial. `busy_upgrading`: another
    /// program is on trial. `internal`: the disk failed.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    pub(super) async fn program_here(
        &self,
        request: v1::ProgramRequest,
    ) -> Result<v1::ProgramReply, Status> {
        self.check_rolling_upgrade(&request).await?;
        // Some steps yield an event for `self.replica`, the node's decision logic.
        let replica_input = match request.step.as_str() {
            "look" => {
                // Wake the background job that upgrades the helper processes (`renewals`), so that
                // their status is fresh. An administrator may just have installed a new binary for
                // one of them.
                self.renewals.wake();
                None
            }
            "keep" => {
                if !self.has_program(digest(&request.sha256)?).await {
                    return Err(refuse(NO_PROGRAM, "this node does not have that binary"));
                }
                self.stock.check.wake();
                None
            }
            "try" => self.try_program(request).await?,
            // The node has already confirmed this program. The client must be repeating the request
            // because it did not get the first answer.
            "confirm"
                if self.programs.trial().is_none()
                    && self.programs.record().confirmed_program() == request.sha256 =>
            {
                Some(Input::Confirmed)
            }
            "confirm" => {
                self.expect_trial_of(&request.sha256)?;
                self.change_programs(ProgramStore::confirm).await?;
                Some(Input::Confirmed)
            }
            "give_up" => {
                self.expect_trial_of(&request.sha256)?;
                self.change_programs(move |programs| programs.give_up(&request.why)).await?;
                Some(Input::Restart)
            }
            other => return Err(invalid("step", other)),
        };

        // Build the reply first: a restarting node answers no more requests.
        let reply = self.program_reply().await;
        let is_confirmed = matches!(replica_input, Some(Input::Confirmed));
        if let Some(input) = replica_input {
            self.replica.report(input);
        }
        // The new binary is here to stay, so the helper processes can switch to it too.
        if is_confirmed {
            self.renewals.wake();
        }
        reply
    }

    /// Refuses to try or to confirm a binary if the cluster or this node's runner is too old for a
    /// rolling upgrade. A node on trial then returns to its previous binary, which could not make
    /// this check before the trial.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    async fn check_rolling_upgrade(&self, request: &v1::ProgramRequest) -> Result<(), Status> {
        let obstacle = match request.step.as_str() {
            "look" | "keep" | "give_up" => return Ok(()),
            _ if request.cluster_feature_level < FEATURE_LEVEL_MIN => {
                "the cluster has not finished an upgrade to 0.4.0 or later"
            }
            _ if self.runner.is_too_old() => "this node's runner is older than 0.4.0",
            _ => return Ok(()),
        };
        let why = format!("a rolling upgrade is not possible, because {obstacle}");
        let why = format!("{why}: {HOW_TO_UPGRADE}");
        if self.programs.trial().is_some() {
            let reason = why.clone();
            self.change_programs(move |programs| programs.give_up(&reason)).await?;
            self.replica.report(Input::Restart);
        }
        Err(refuse("too_old", why))
    }

    /// Refuses a node that reports a `feature_level` below `FEATURE_LEVEL_MIN`, such as a worker
    /// that has missed an upgrade. It would skip the parts of its orders that it does not know.
    ///
    /// While the cluster itself is that old, this binary is the one to be refused. It must not make
    /// the other nodes count as lost before its trial ends.
    pub(super) async fn check_node_release(&self, feature_level: u32) -> Result<(), Status> {
        if feature_level < FEATURE_LEVEL_MIN
            && self.member().await?.feature_level >= FEATURE_LEVEL_MIN
        {
            let why = "this node's discod is older than 0.4.0, which is too old for the cluster: \
                       stop the node, install the cluster's release as its daemon and runner, and \
                       reboot (docs/reference/upgrades.md)";
            return Err(refuse("too_old", why));
        }
        Ok(())
    }

    /// Starts the trial of a new binary: records it, and returns the event that makes the node
    /// restart into that binary.
    ///
    /// A client whose answer was lost may repeat the request. If the node has restarted by then,
    /// this returns `None`.
    #[allow(clippy::disallowed_methods, reason = "calls the store on a helper thread")]
    async fn try_program(&self, request: v1::ProgramRequest) -> Result<Option<Input>, Status> {
        let requested = digest(&request.sha256)?;
        if !WITHIN_S.contains(&request.within_s) {
            return Err(refuse(
                "invalid",
                format!(
                    "`within_s` must be {} to {}, not {}",
                    WITHIN_S.start(),
                    WITHIN_S.end(),
                    request.within_s
                ),
            ));
        }
        if let Some(trial) = self.programs.record().trial {
            if trial.program == requested.as_str() {
                // This is a repeated request. If the node has not restarted yet (the trial has not
                // `begun`), ask for the restart again.
                return Ok((!trial.begun).then_some(Input::Restart));
            }
            let program = crate::drivers::programs::short(&trial.program).to_owned();
            return Err(refuse(
                "busy_upgrading",
                format!(
                    "binary {program} is still on trial on this node; only one upgrade can run at \
                     a time"
                ),
            ));
        }

        // Record the trial. This fails if the new binary cannot read the cluster's Raft log.
        let v1::ProgramRequest { cluster_feature_level, returns: is_rollback, .. } = request;
        self.change_programs(move |programs| {
            programs.try_next(&requested, request.within_s, cluster_feature_level, is_rollback)
        })
        .await?;

        self.renewals.wait_until_idle().await;
        Ok(Some(Input::Restart))
    }

    fn expect_trial_of(&self, sha256: &str) -> Result<(), Status> {
        match self.programs.trial() {
            Some(trial) if trial.program == sha256 => Ok(()),
            _ => Err(refuse("invalid", "that binary is not on trial on this node")),
        }
    }

    /// Runs `act` on this node's store of binaries, on a helper thread because it uses the disk.
    async fn change_programs<T: Send + 'static>(
        &self,
        act: impl FnOnce(&ProgramStore) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let programs = self.programs.clone();
        helpers::unblock(move || act(&programs)).await.map_err(refused)
    }

    /// Describes this node's upgrade status: its binary, any trial or rollback, and the helper
    /// processes (such as the proxy) that still run an older binary.
    async fn program_reply(&self) -> Result<v1::ProgramReply, Status> {
        let programs = self.programs.clone();
        let status = self.own_status().await?;
        let member = self.member().await?;
        let running_digest = helpers::unblock(move || programs.digest_of_running_program())
            .await
            .map_err(refused)?;
        let record = self.programs.record();
        let last_rollback = record.failed_trial.unwrap_or_default();
        // `checked` is a log index and a checksum of the replicated state at that index. The client
        // compares it between managers, to verify that the new binary computes the same state.
        let (checked_index, checked_digest) = member.checked.unwrap_or_default();

        // List the helper processes that run an older binary. One helper is the runner, which runs
        // the containers. `program_of_service` returns its binary's hash if it is a system service.
        let outdated = self.renewals.old();
        let runner_digest = self.runner.program_of_service().await.unwrap_or_default();
        let is_runner_current = runner_digest == running_digest.as_str();
        let is_replacing_helpers = match &outdated {
            Some(processes) => {
                processes.iter().any(|process| will_be_replaced_soon(process, is_runner_current))
            }
            // The processes have not been examined yet, so the client should keep waiting.
            None => true,
        };
        Ok(v1::ProgramReply {
            is_renewing: Some(is_replacing_helpers),
            old_processes: to_proto::old_processes(&outdated.unwrap_or_default()),
            on_trial: self.programs.trial().is_some(),
            sha256: running_digest.as_str().to_owned(),
            version: VERSION.to_owned(),
            arch: std::env::consts::ARCH.to_owned(),
            // The binary that ran before the last upgrade.
            before: record.before.unwrap_or_default(),
            // The last binary whose trial was rolled back, and why.
            returned_from: last_rollback.program,
            returned_why: last_rollback.reason,
            has_leader: status.leader.is_some(),
            checked_index,
            checked_digest,
            // Whether the manager has the requested binary. The manager that answers the client
            // fills this in.
            manager_has: false,
            // This release accepts a compressed upload of a binary.
            manager_inflates: true,
            runner: runner_digest,
        })
    }

    /// Returns the cluster's status as this node knows it, without asking the leader.
    pub(super) async fn own_status(&self) -> Result<Box<StatusView>, Status> {
        match self
            .replica
            .ask(Principal::Admin, Ask::Read { stale: true, query: Query::Facts })
            .await
        {
            Answer::Read { view: QueryResult::Status(status), .. } => Ok(status),
            Answer::Read { .. } => Err(wrong_reply()),
            other => Err(into_status(other)),
        }
    }

    /// Returns this node's view as a member of the Raft group, without asking the leader.
    async fn member(&self) -> Result<MemberView, Status> {
        match self
            .replica
            .ask(Principal::Admin, Ask::Read { stale: true, query: Query::Member })
            .await
        {
            Answer::Read { view: QueryResult::Member(member), .. } => Ok(member),
            Answer::Read { .. } => Err(wrong_reply()),
            other => Err(into_status(other)),
        }
    }
}

/// Returns whether a helper `process` that was found to run an older binary is about to be replaced
/// without anyone's help. `is_runner_current` says whether the runner, the process that runs
/// containers, has the daemon's binary by now.
fn will_be_replaced_soon(process: &OldProcess, is_runner_current: bool) -> bool {
    match process.reason {
        // Only root can upgrade a runner that is a system service, and the other helpers get their
        // binary from that runner.
        OldProcessCause::NeedsRoot | OldProcessCause::FollowsRunner => is_runner_current,
        OldProcessCause::Pending => true,
        OldProcessCause::HasConnections | OldProcessCause::Failed(_) => false,
    }
}

pub(super) fn digest(text: &str) -> Result<Digest, Status> {
    Digest::parse(text).ok_or_else(|| invalid("sha256", text))
}

/// Converts an error from the store of binaries to a gRPC refusal.
pub(super) fn refused(error: io::Error) -> Status {
    match error.kind() {
        io::ErrorKind::NotFound => refuse(NO_PROGRAM, error.to_string()),
        io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData => {
            refuse("invalid", error.to_string())
        }
        _ => refuse("internal", format!("the node's disk failed: {error}")),
    }
}

/// Returns the next piece of an upload, or `None` at its end. Fails if none arrives within
/// `PIECE_TIMEOUT`.
pub(super) async fn next<T>(pieces: &mut Streaming<T>) -> Result<Option<T>, Status> {
    let timeout = async {
        async_io::Timer::after(PIECE_TIMEOUT).await;
        Err(refuse("unavailable", "timed out waiting for data from the sender"))
    };
    or(pieces.message(), timeout).await
}
