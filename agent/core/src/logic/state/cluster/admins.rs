//! Keeps the list of the cluster's administrators, who log in with client certificates.
//!
//! The list has each administrator's name and public key, and the ids of revoked keys. Clusters
//! from earlier releases had no list, so they also accept *unlisted* certificates for some time.

use crate::logic::{
    state::{State, apply::CommandOutcome, events::bounded},
    token,
};
use disco_model::{
    base::{
        ids::NodeId,
        limits::{ADMIN_CERTIFICATE_TTL_MS, ADMINS_MAX, ADMINS_REVOKED_KEPT, NAME_BYTES_MAX},
    },
    cluster::{
        admin::{AdminAccess, AdminRecord, AdminScope, Admins, CertificateRequester, PublicKey},
        authority::RotationStage,
    },
    refusal::RefusalReason,
};

/// Room for the number that makes a name unique.
const SUFFIX_BYTES_MAX: usize = 4;

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Returns what every node needs to check an administrator's certificate: the accepted keys,
    /// which include those of deploy certificates, and the revoked ids. Returns `None` if the
    /// cluster has no list of administrators yet.
    pub(super) fn admin_access(&self) -> Option<AdminAccess> {
        let admins = self.admins.as_ref()?;
        Some(AdminAccess {
            keys: admins
                .listed
                .iter()
                .map(|admin| admin.key.clone())
                .chain(self.deploy_certificate_keys())
                .collect(),
            revoked: admins.revoked.clone(),
            unlisted: self.stamp_ms < admins.unlisted_until_ms,
        })
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Records that the administrator with this `key` gets a certificate, and returns the name
    /// under which they are listed. A new key is added to the list, with a number after its `name`
    /// if that name is taken. `scope` limits what the certificate permits.
    ///
    /// Refuses an invalid key or name, a revoked key, and a new key if the list is full.
    pub(in crate::logic::state) fn record_admin_certificate(
        &mut self,
        name: &str,
        key: PublicKey,
        requester: &CertificateRequester,
        scope: Option<AdminScope>,
    ) -> CommandOutcome {
        let stamp_ms = self.stamp_ms;
        let ca = self.signing_ca_fingerprint();
        let issued_by = self.describe_requester(requester, &key);
        let Some(admins) = &mut self.admins else { return no_admin_list_refusal() };
        if let Err(refused) = check_name_and_key(admins, name, &key) {
            return refused;
        }

        admins.listed.retain(|admin| admin.expires_ms > stamp_ms);
        let expires_ms = stamp_ms + ADMIN_CERTIFICATE_TTL_MS;

        // A known key renews its certificate, and keeps its name.
        if let Some(existing) = admins.listed.iter_mut().find(|admin| admin.key == key) {
            existing.renewed_ms = stamp_ms;
            existing.expires_ms = expires_ms;
            existing.ca = ca;
            existing.scope = scope;
            let name = existing.name.clone();
            self.event(
                "admin.renewed",
                &name,
                &format!("its certificate was renewed by {issued_by}"),
            );
            return CommandOutcome::AdminIssued { name, stamp_ms };
        }

        if admins.listed.len() >= ADMINS_MAX {
            return CommandOutcome::because(RefusalReason::TooManyAdmins { max: ADMINS_MAX });
        }
        let requested_name = if name.is_empty() {
            format!("admin-{:.8}", token::admin_id(&key).to_string())
        } else {
            name.into()
        };
        let name = free_name(admins, requested_name);
        admins.listed.push(AdminRecord {
            name: name.clone(),
            key,
            issued_by: issued_by.clone(),
            issued_ms: stamp_ms,
            renewed_ms: stamp_ms,
            expires_ms,
            ca,
            scope,
        });
        self.event("admin.issued", &name, &format!("has a certificate now: let in by {issued_by}"));
        CommandOutcome::AdminIssued { name, stamp_ms }
    }

    /// Revokes an administrator, so that nodes refuse their certificates from now on.
    ///
    /// `name` is the name of a listed administrator. A cluster that is older than its list also
    /// accepts unlisted certificates for some time; during that time, `name` may be the id of such
    /// a certificate. The only administrator with full rights is revoked only if `may_revoke_last`
    /// is set.
    pub(in crate::logic::state) fn revoke_admin(
        &mut self,
        name: &str,
        may_revoke_last: bool,
    ) -> CommandOutcome {
        let stamp_ms = self.stamp_ms;
        let Some(admins) = &mut self.admins else { return no_admin_list_refusal() };
        admins.listed.retain(|admin| admin.expires_ms > stamp_ms);
        let accepts_unlisted = stamp_ms < admins.unlisted_until_ms;
        let position = admins.listed.iter().position(|admin| admin.name == name);
        let id = match position {
            Some(position) => token::admin_id(&admins.listed[position].key),
            None => match name.parse() {
                Ok(id) if accepts_unlisted => id,
                _ => {
                    return CommandOutcome::because(RefusalReason::NoAdmin {
                        admin: name.to_owned(),
                    });
                }
            },
        };

        // Keep the user from locking everyone out by accident.
        let with_full_rights = admins.listed.iter().filter(|admin| admin.may_administer());
        let is_last_admin = with_full_rights.map(|admin| admin.name.as_str()).eq([name]);
        if is_last_admin && !may_revoke_last {
            return CommandOutcome::refused(
                "invalid",
                format!("`{name}` is the last administrator"),
            );
        }
        if admins.revoked.len() >= ADMINS_REVOKED_KEPT {
            // Drop the oldest revocation, whose key is refused anyway because it is not listed.
            // That is not safe as long as unlisted certificates are accepted.
            if accepts_unlisted {
                return CommandOutcome::refused(
                    "limit",
                    "too many were revoked; `disco ca rotate` ends all certificates at once".into(),
                );
            }
            admins.revoked.remove(0);
        }

        admins.revoked.push(id);
        if let Some(position) = position {
            admins.listed.remove(position);
        }
        self.event("admin.revoked", name, "its certificates are refused from now on");
        CommandOutcome::Done
    }

    /// Removes the administrators that have no certificate from the new CA, because only this CA is
    /// trusted from now on. Returns their names.
    pub(super) fn forget_admins_of_old_ca(&mut self) -> Vec<String> {
        let ca = token::ca_mark(&self.ca);
        let Some(admins) = &mut self.admins else { return Vec::new() };
        admins.unlisted_until_ms = 0;
        admins.listed.extract_if(.., |admin| admin.ca != ca).map(|admin| admin.name).collect()
    }

    /// The CA that signs certificates for nodes and administrators that are already in the cluster.
    fn signing_ca_fingerprint(&self) -> u64 {
        match &self.rotation {
            Some(rotation) if rotation.stage == RotationStage::Certifying => {
                token::ca_mark(&rotation.ca)
            }
            _ => token::ca_mark(&self.ca),
        }
    }

    /// Describes who has requested the certificate for `key`, for the list of administrators and
    /// for events. The first request through a node's control socket is marked as the bootstrap.
    fn describe_requester(&self, requester: &CertificateRequester, key: &PublicKey) -> String {
        let node_name = |id: &NodeId| {
            self.nodes.get(id).map_or_else(|| id.to_string(), |node| node.name.clone())
        };
        let is_first_admin = self.admins == Some(Admins::default());
        match requester {
            CertificateRequester::Socket(id) if is_first_admin => {
                format!("bootstrap, control.sock of {}", node_name(id))
            }
            CertificateRequester::Socket(id) => format!("control.sock of {}", node_name(id)),
            CertificateRequester::Node(id) => format!("node {}", node_name(id)),
            CertificateRequester::Admin(requester_key) if requester_key == key => {
                "its earlier certificate".into()
            }
            CertificateRequester::Admin(requester_key) => {
                let listed = self.admins.as_ref().and_then(|admins| admins.find(requester_key));
                listed.map_or_else(
                    || format!("administrator {}", token::admin_id(requester_key)),
                    |admin| admin.name.clone(),
                )
            }
        }
    }
}

/// Checks that an administrator's `name` and `key` are well formed, and that the key is not
/// revoked.
fn check_name_and_key(admins: &Admins, name: &str, key: &PublicKey) -> Result<(), CommandOutcome> {
    if key.0.len() != 32 || name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
        let reason = format!(
            "an administrator has an ed25519 key and a name of at most {NAME_BYTES_MAX} printable \
             bytes"
        );
        return Err(CommandOutcome::refused("invalid", reason));
    }
    if admins.revoked.contains(&token::admin_id(key)) {
        let hint = "remove `admin.key` from the folder's .disco to get a certificate for a new key";
        let reason = format!("this administrator's key was revoked; {hint}");
        return Err(CommandOutcome::refused("removed", reason));
    }
    Ok(())
}

fn no_admin_list_refusal() -> CommandOutcome {
    CommandOutcome::refused(
        "too_old",
        "the cluster lists its administrators once its upgrade is finished: `disco upgrade \
         --finish`"
            .into(),
    )
}

/// Returns a name that no administrator has: the requested name, shortened if it is long, and with
/// a number added if it is taken.
fn free_name(admins: &Admins, requested: String) -> String {
    let is_free = |name: &String| admins.listed.iter().all(|admin| admin.name != *name);
    let requested = bounded(&requested, NAME_BYTES_MAX - SUFFIX_BYTES_MAX);
    let numbered = (2..).map(|number: u32| format!("{requested}-{number}"));
    std::iter::once(requested.clone())
        .chain(numbered)
        .find(is_free)
        .expect("there are more numbers than administrators")
}
