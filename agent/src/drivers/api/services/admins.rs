//! Issues certificates to administrators. The administrator's key is first added to the replicated list of administrators. Then this node
//! signs the certificate.

use crate::drivers::api::{Api, signing_error};
use disco_model::{admin::Issuer, codec, query::Principal};
use disco_os::wall_clock::wall_ms;
use proto::{
    v1::{self, forward_reply::Reply, forward_request::Request as Wire, write_reply::Result as Written},
    wire::{
        projects,
        refusal::{refuse, wrong_reply},
    },
};
use std::time::{Duration, Instant};
use tonic::{Request, Status};

/// How long to wait for this node to apply the log entry that adds the key. After this time, the certificate is returned anyway.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);
const CHECK_INTERVAL: Duration = Duration::from_millis(5);

impl Api {
    /// Issues a certificate. Returns the administrator's name and the certificate (DER).
    ///
    /// # Errors
    /// The caller is not allowed to issue certificates, the request is invalid, or the cluster cannot commit the entry.
    pub async fn issue_admin(&self, request: Request<v1::IssueAdminRequest>) -> Result<(String, Vec<u8>), Status> {
        let by = self.authorizer.issuer(&request, "issue administrators' certificates", self.node)?;
        let asked = request.into_inner();
        let key = self.trust.check_admin_request(&asked.csr).map_err(signing_error)?;
        let deploys = asked.deploy.as_deref().map(projects::named).transpose()?;
        // Right after startup, this node does not know yet whether the cluster keeps a list of administrators. If the node signed the
        // certificate now, it would not add the key to the list, and all nodes might then reject the certificate.
        if !self.authorizer.has_learned() {
            return Err(refuse("unavailable", "this node has only just started: it does not know the administrators yet"));
        }
        let (name, stamp_ms) = match self.authorizer.admins() {
            Some(_) => self.list_admin(asked, key.clone(), by).await?,
            None if deploys.is_some() => {
                return Err(refuse("too_old", "finish the upgrade first with `disco upgrade --finish`"));
            }
            // While some members run an earlier release, the cluster keeps no list, because those members cannot read the list's log
            // entries.
            None => (String::new(), wall_ms()),
        };
        let signed = match deploys {
            Some(project) => self.trust.sign_deploy(&key, &project, stamp_ms),
            None => self.trust.sign_admin(&key, stamp_ms),
        };
        Ok((name, signed.map_err(signing_error)?))
    }

    async fn list_admin(&self, asked: v1::IssueAdminRequest, key: Vec<u8>, by: Issuer) -> Result<(String, u64), Status> {
        // Older clients send no request id: choose a random one.
        let client = if asked.client == 0 { u64::from_be_bytes(disco_pki::random_bytes()) } else { asked.client };
        let issue = v1::AdminIssue { client, sequence: asked.sequence, name: asked.name, key: key.clone(), by: codec::encode(&by) };
        let Reply::Write(v1::WriteReply { result: Some(Written::AdminIssued(issued)), .. }) =
            self.settle(Principal::Admin, Wire::AdminIssue(issue)).await?
        else {
            return Err(wrong_reply());
        };
        // Wait until this node has applied the entry, so that it accepts the new certificate at once.
        let asked_at = Instant::now();
        while !self.lists(&key) && asked_at.elapsed() < APPLIED_WITHIN {
            async_io::Timer::after(CHECK_INTERVAL).await;
        }
        Ok((issued.name, issued.stamp_ms))
    }

    fn lists(&self, key: &[u8]) -> bool {
        self.authorizer.admins().is_none_or(|admins| admins.keys.iter().any(|known| known.0 == key))
    }
}
