//! Signs the statements that tell devices which cluster and CA to trust, and checks them on a
//! device. `model::cluster::fleet` explains why they exist.

use super::{ca_cluster, random_bytes};
use disco_model::{
    base::ids::ClusterId,
    cluster::{
        admin::PublicKey,
        authority::{CaCertificate, FleetStatement, TrustedCas},
        fleet::FleetTrust,
    },
};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

/// The private half of a fleet key: the seed of an ed25519 key pair.
pub struct FleetKey([u8; 32]);

impl FleetKey {
    pub fn generate() -> FleetKey {
        FleetKey(random_bytes())
    }

    /// Parses the result of [`FleetKey::to_text`].
    pub fn from_text(text: &[u8]) -> Option<FleetKey> {
        hex::decode(text.trim_ascii()).ok()?.try_into().ok().map(FleetKey)
    }

    pub fn to_text(&self) -> String {
        hex::encode(self.0) + "\n"
    }

    pub fn public(&self) -> PublicKey {
        PublicKey(self.pair().public_key().as_ref().to_vec())
    }

    /// Returns `draft` with this key's signature.
    pub fn sign(&self, draft: FleetStatement) -> FleetStatement {
        let signature = self.pair().sign(&signed_bytes(&draft)).as_ref().to_vec();
        FleetStatement { signature, ..draft }
    }

    fn pair(&self) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&self.0).expect("any 32 bytes are a seed")
    }
}

fn signed_bytes(statement: &FleetStatement) -> Vec<u8> {
    let (cluster, number) = (statement.cluster.0.to_be_bytes(), statement.number.to_be_bytes());
    [&b"disco fleet statement 1\0"[..], &cluster, &number, &statement.ca.0].concat()
}

/// Returns a device's `trust` after it has accepted `statement`. Returns `None` if the statement is
/// forged, or older than the last one that the device has accepted. No clock takes part, because a
/// device may not know the time.
pub fn accept_statement(trust: &FleetTrust, statement: &FleetStatement) -> Option<FleetTrust> {
    let FleetStatement { cluster, ca, number, signature } = statement;
    let is_current = *number > trust.number || (*number == trust.number && *ca == trust.ca);
    let key = UnparsedPublicKey::new(&ED25519, &trust.key.0);
    let is_valid = is_current
        && key.verify(&signed_bytes(statement), signature).is_ok()
        && ca_cluster(&ca.0) == Ok(*cluster);
    is_valid.then(|| FleetTrust { key: trust.key.clone(), number: *number, ca: ca.clone() })
}

/// Reduces the CAs that a manager of `cluster` has `offered` to those that a device may trust: the
/// `current` ones, and that of the newest statement, which updates `trust`. Returns `None` if the
/// offer lacks the latter, because only a statement may take a device away from it.
pub fn vet_authorities(
    trust: &mut FleetTrust,
    cluster: ClusterId,
    current: &[CaCertificate],
    offered: &TrustedCas,
) -> Option<TrustedCas> {
    for statement in offered.statements.iter().flatten() {
        if statement.cluster == cluster
            && statement.number > trust.number
            && let Some(newer) = accept_statement(trust, statement)
        {
            *trust = newer;
        }
    }
    let mut vetted = offered.clone();
    vetted.trusted.retain(|ca| *ca == trust.ca || current.contains(ca));
    vetted.trusted.contains(&trust.ca).then_some(vetted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authority;

    const CLUSTER: ClusterId = ClusterId(7);

    fn new_ca() -> CaCertificate {
        CaCertificate(Authority::create(CLUSTER, 1_700_000_000_000).certificate().to_vec())
    }

    fn statement(key: &FleetKey, ca: &CaCertificate, number: u64) -> FleetStatement {
        key.sign(FleetStatement { cluster: CLUSTER, ca: ca.clone(), number, signature: Vec::new() })
    }

    #[test]
    fn a_device_accepts_only_a_signed_statement_that_is_not_older() {
        let (key, old, new) = (FleetKey::generate(), new_ca(), new_ca());
        let trust = FleetTrust { key: key.public(), number: 5, ca: old.clone() };
        let good = statement(&key, &new, 6);
        let cases = [
            (good.clone(), true),
            (statement(&key, &old, 5), true),
            (statement(&key, &new, 5), false),
            (statement(&key, &new, 4), false),
            (statement(&FleetKey::generate(), &new, 6), false),
            (FleetStatement { number: 7, ..good.clone() }, false),
            (FleetStatement { ca: new_ca(), ..good.clone() }, false),
            (key.sign(FleetStatement { cluster: ClusterId(8), ..good }), false),
        ];
        for (case, (statement, is_accepted)) in cases.iter().enumerate() {
            assert_eq!(accept_statement(&trust, statement).is_some(), *is_accepted, "case {case}");
        }
    }

    #[test]
    fn orders_change_the_ca_of_a_device_only_with_a_statement() {
        let (key, old, new) = (FleetKey::generate(), new_ca(), new_ca());
        let mut trust = FleetTrust { key: key.public(), number: 0, ca: old.clone() };
        let (only_old, only_new) = (vec![old.clone()], vec![new.clone()]);
        let both = vec![old, new.clone()];
        let mut vet = |current: &[_], offered: &Vec<_>, statements| {
            let offered =
                TrustedCas { trusted: offered.clone(), statements, ..TrustedCas::default() };
            vet_authorities(&mut trust, CLUSTER, current, &offered).map(|vetted| vetted.trusted)
        };

        assert_eq!(vet(&only_old, &both, None).as_ref(), Some(&only_old));
        assert_eq!(vet(&only_old, &only_new, None), None);
        let signed = Some(vec![statement(&key, &new, 1)]);
        assert_eq!(vet(&only_old, &both, signed).as_ref(), Some(&both));
        assert_eq!(vet(&both, &only_old, None), None);
        assert_eq!(vet(&only_new, &both, None).as_ref(), Some(&only_new));
    }

    #[test]
    fn a_key_is_read_from_its_text() {
        let key = FleetKey::generate();
        let read = FleetKey::from_text(key.to_text().as_bytes());
        assert_eq!(read.map(|key| key.public()), Some(key.public()));
        assert!(FleetKey::from_text(b"abcd").is_none());
    }
}
