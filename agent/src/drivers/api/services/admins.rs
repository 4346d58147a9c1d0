//! Issues certificates to administrators. The administrator's key is first added to the replicated
//! list of administrators. Then this node signs the certificate.

use crate::drivers::api::{Api, signing_error};
use disco_model::{
    base::codec,
    cluster::admin::{AdminScope, CertificateRequester},
    projects::permissions::Permissions,
    query::{Answer, Principal, Query, QueryResult, Request as Ask},
};
use disco_os::wall_clock::wall_ms;
use proto::{
    v1::{
        self, forward_reply::Reply, forward_request::Request as Wire,
        write_reply::Result as Written,
    },
    wire::{
        projects,
        refusal::{into_status, refuse, wrong_reply},
    },
};
use std::time::{Duration, Instant};
use tonic::{Request, Status};

/// How long to wait for this node to apply the log entry that adds the key. After this time, the
/// certificate is returned anyway.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

impl Api {
    /// Issues a user's certificate for the signing request in `request`, with full, read-only or
    /// deploy rights. Returns the name under which the cluster lists the user (empty if it keeps no
    /// list yet), and the certificate (DER).
    ///
    /// # Errors
    /// The caller is not allowed to issue certificates, the request is invalid, or the cluster
    /// cannot commit the entry.
    pub async fn issue_admin(
        &self,
        request: Request<v1::IssueAdminRequest>,
    ) -> Result<(String, Vec<u8>), Status> {
        let issuer =
            self.authorizer.issuer(&request, "issue administrators' certificates", self.node)?;
        let message = request.into_inner();
        let key = self.trust.check_admin_request(&message.csr).map_err(signing_error)?;
        let scope = scope_of(&message)?;

        // Right after startup, this node does not know yet whether the cluster keeps a list of
        // administrators. If the node signed the certificate now, it would not add the key to the
        // list, and all nodes might then reject the certificate.
        if !self.authorizer.knows_admins() {
            return Err(refuse(
                "unavailable",
                "this node has only just started: it does not know the administrators yet",
            ));
        }

        // Earlier releases know neither permissions in certificates nor the list of administrators.
        // Each feature is off until the whole cluster has been upgraded to a release that has it.
        let cluster_feature_level = self.feature_level().await?;
        let supports_permissions = cluster_feature_level >= AdminScope::FEATURE_LEVEL;
        let has_admin_list = self.authorizer.admins().is_some();
        check_scope_is_supported(&scope, supports_permissions, has_admin_list)?;

        let (name, stamp_ms) = if has_admin_list {
            self.register_admin(
                message,
                key.clone(),
                issuer,
                supports_permissions.then_some(&scope),
            )
            .await?
        } else {
            (String::new(), wall_ms())
        };

        let signed = match scope {
            AdminScope::Admin => self.trust.sign_admin(&key, stamp_ms),
            AdminScope::Deploy(project, permissions) => self.trust.sign_deploy(
                &key,
                &project,
                supports_permissions.then_some(permissions),
                stamp_ms,
            ),
            AdminScope::Read => self.trust.sign_reader(&key, stamp_ms),
        };
        Ok((name, signed.map_err(signing_error)?))
    }

    /// Returns the cluster's feature level, as far as this node knows. The number never decreases.
    async fn feature_level(&self) -> Result<u32, Status> {
        match self
            .replica
            .ask(Principal::Admin, Ask::Read { stale: true, query: Query::Member })
            .await
        {
            Answer::Read { view: QueryResult::Member(member), .. } => Ok(member.feature_level),
            other => Err(into_status(other)),
        }
    }

    /// Adds the public `key` to the cluster's list of administrators, through the leader. Returns
    /// the name and the timestamp that the cluster recorded for it.
    ///
    /// `issuer` is the administrator or node that grants this access (not the signing CA). `scope`
    /// holds the key's rights. It is `None` if the cluster has not been upgraded to a release that
    /// stores rights.
    async fn register_admin(
        &self,
        request: v1::IssueAdminRequest,
        key: Vec<u8>,
        issuer: CertificateRequester,
        scope: Option<&AdminScope>,
    ) -> Result<(String, u64), Status> {
        // The leader recognizes a repeated request by `client` and `sequence`. Older clients send
        // no client id, so choose a random one.
        let client = if request.client == 0 {
            u64::from_be_bytes(disco_pki::random_bytes())
        } else {
            request.client
        };
        let issue = v1::AdminIssue {
            client,
            sequence: request.sequence,
            name: request.name,
            key: key.clone(),
            by: codec::encode(&issuer),
            scope: scope.map(codec::encode),
        };
        // The event log names the person who made the change, by their public key (`sender`).
        let sender = match &issuer {
            CertificateRequester::Admin(key) => Some(key.0.as_slice()),
            CertificateRequester::Socket(_) | CertificateRequester::Node(_) => None,
        };
        // Send the request to the leader. The caller was authorized earlier, so use admin rights.
        let Reply::Write(v1::WriteReply { result: Some(Written::AdminIssued(issued)), .. }) = self
            .route_to_leader_with_sender(Principal::Admin, sender, Wire::AdminIssue(issue))
            .await?
        else {
            return Err(wrong_reply());
        };
        // Wait until this node has applied the entry, so that it accepts the new certificate at
        // once.
        let wait_started = Instant::now();
        while !self.lists(&key) && wait_started.elapsed() < APPLIED_WITHIN {
            async_io::Timer::after(CHECK_INTERVAL).await;
        }
        Ok((issued.name, issued.stamp_ms))
    }

    /// Whether this node's list of administrators has the public `key`. Also true if the cluster
    /// keeps no such list.
    fn lists(&self, key: &[u8]) -> bool {
        self.authorizer.admins().is_none_or(|admins| admins.keys.iter().any(|known| known.0 == key))
    }
}

/// Fails if the cluster cannot issue a certificate for `scope` yet. Restricted certificates need
/// features that stay off until all nodes are upgraded: the replicated list of administrators
/// (`has_admin_list`), and fine-grained permissions in certificates (`supports_permissions`).
fn check_scope_is_supported(
    scope: &AdminScope,
    supports_permissions: bool,
    has_admin_list: bool,
) -> Result<(), Status> {
    let is_supported = match scope {
        AdminScope::Admin => true,
        // Earlier releases know deploy certificates too. Without the permissions feature, such a
        // certificate has all permissions.
        AdminScope::Deploy(..) => has_admin_list,
        // Read-only certificates were introduced together with permissions.
        AdminScope::Read => has_admin_list && supports_permissions,
    };
    if !is_supported {
        return Err(refuse("too_old", "finish the upgrade first with `disco upgrade --finish`"));
    }
    Ok(())
}

/// Returns the rights that `request` asks for in a new certificate: full, read-only, or deploying
/// one project with the permissions in `allow`.
fn scope_of(request: &v1::IssueAdminRequest) -> Result<AdminScope, Status> {
    match (&request.deploy, request.read, request.allow.as_str()) {
        (None, false, "") => Ok(AdminScope::Admin),
        (None, true, "") => Ok(AdminScope::Read),
        (Some(project), false, allow) => {
            let permissions = Permissions::parse(allow)
                .ok_or_else(|| refuse("invalid", format!("`allow` cannot be `{allow}`")))?;
            Ok(AdminScope::Deploy(projects::named(project)?, permissions))
        }
        _ => Err(refuse(
            "invalid",
            "`allow` needs `deploy`, and `read` cannot be combined with either",
        )),
    }
}
