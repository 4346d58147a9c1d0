//! Key pairs: public keys that EC2 installs on new machines.

use crate::{Client, Error, Filter, PublicKey, Tags, reply::Element, retry::Idempotency};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};

/// A public key that EC2 knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPair {
    /// `key-…`
    pub id: String,
    /// Its name, which a launch refers to.
    pub name: String,
    /// The key's fingerprint. Use [`PublicKey::has_fingerprint`] to compare it with a key.
    pub fingerprint: String,
    /// Its tags.
    pub tags: Tags,
}

impl Client {
    /// Imports a public key.
    ///
    /// # Errors
    /// [`crate::ErrorCode::KeyPairDuplicate`] if the name is taken. The client repeats a request
    /// that got no answer, so an earlier attempt of this same call may have imported the key.
    /// Compare the fingerprint to find out.
    pub fn import_key_pair(
        &self,
        name: &str,
        key: &PublicKey,
        tags: &Tags,
    ) -> Result<KeyPair, Error> {
        let mut form = self.form("ImportKeyPair");
        form.put("KeyName", name);
        form.put("PublicKeyMaterial", &BASE64.encode(key.line()));
        form.tag_specifications(&["key-pair"], tags);
        self.ask(&form, Idempotency::Idempotent, read)
    }

    /// Lists the key pairs that match all filters. If `names` is not empty, lists only these key
    /// pairs, and fails if a name is unknown.
    pub fn describe_key_pairs(
        &self,
        names: &[String],
        filters: &[Filter],
    ) -> Result<Vec<KeyPair>, Error> {
        let mut form = self.form("DescribeKeyPairs");
        form.list("KeyName", names);
        form.filters(filters);
        self.ask(&form, Idempotency::Idempotent, |reply| reply.each("keySet", read))
    }

    /// Deletes a public key from EC2. It is not an error if the key does not exist. Machines that
    /// have the key keep it.
    pub fn delete_key_pair(&self, name: &str) -> Result<(), Error> {
        let mut form = self.form("DeleteKeyPair");
        form.put("KeyName", name);
        self.tell(&form, Idempotency::Idempotent)
    }
}

fn read(item: Element<'_, '_>) -> Result<KeyPair, Error> {
    Ok(KeyPair {
        id: item.string("keyPairId").unwrap_or_default(),
        name: item.need("keyName")?,
        fingerprint: item.need("keyFingerprint")?,
        tags: item.tags(),
    })
}
