//! Creates and checks join tokens, which have the form `DISCO1-<CA digest>-<secret>`. A token is
//! derived from the managers' keyring, and is never stored.
//!
//! A launch token is for a machine that the cluster launches. Its secret is an HMAC over the
//! launch's operation id, so that a new leader can repeat the identical launch and check its token.
//! A person's token is one that an administrator has requested. Its secret is an HMAC over the id
//! of that request, so that a retried request gets the same token.
//!
//! The SHA-256 of a secret is the seed of an ed25519 key pair. A joining node signs its request
//! with that key, so it never sends the secret, and the state stores only the public key. Builds
//! before feature level 6 stored the SHA-256 itself. Tokens from those builds yield their key pairs
//! in the same way, and remain valid.

use disco_model::{
    base::ids::{AdminId, ClusterId, OperationId, RequestId},
    cluster::{
        admin::PublicKey,
        token::{PresentedToken, TokenKey},
    },
    io::Keyring,
};
use ring::{
    digest, hmac,
    signature::{Ed25519KeyPair, KeyPair},
};

/// How many bytes of the HMAC go into a secret (160 bits).
const SECRET_BYTES: usize = 20;

pub(crate) fn launch_token(keyring: &Keyring, ca: &[u8], operation: OperationId) -> String {
    token_text(ca, &launch_secret(keyring, operation))
}

/// Checks a token that the cluster has given to a machine that it launched, and returns the id of
/// that launch. Such tokens are not stored: the token names its launch, and the expected key is
/// derived again from the keyring. Returns `None` if the token was not made with this keyring.
pub(crate) fn check_launch(
    keyring: &Keyring,
    cluster: ClusterId,
    presented: &PresentedToken,
) -> Option<OperationId> {
    let (epoch, index) = presented.launch.strip_prefix('l')?.split_once('.')?;
    let operation = OperationId {
        cluster,
        epoch: u32::from_str_radix(epoch, 16).ok()?,
        index: u64::from_str_radix(index, 16).ok()?,
    };
    (key_of(&launch_secret(keyring, operation)) == presented.key).then_some(operation)
}

/// A token that an administrator has requested, as opposed to a launch token.
pub(crate) struct PersonToken {
    pub id: String,
    /// SHA-256 of the secret.
    pub hash: Vec<u8>,
    pub key: TokenKey,
    /// The token's text for the person. It is not stored.
    pub text: String,
}

/// Creates the join token that an administrator has requested. Its secret is derived from the id of
/// the `request`, so a retry gets the same token.
pub(crate) fn person_token(keyring: &Keyring, ca: &[u8], request: RequestId) -> PersonToken {
    let mut message = b"token".to_vec();
    message.extend(request.client.to_be_bytes());
    message.extend(request.sequence.to_be_bytes());
    let tag = hmac::sign(&hmac_key(keyring), &message);
    let secret = format!("t{}", hex::encode(&tag.as_ref()[..SECRET_BYTES]));
    let hash = sha256(secret.as_bytes());
    PersonToken {
        id: hex::encode(&hash[..4]),
        key: key_of(&secret),
        hash,
        text: token_text(ca, &secret),
    }
}

/// The public half of a secret's key pair.
pub fn key_of(secret: &str) -> TokenKey {
    key_of_hash(&sha256(secret.as_bytes())).expect("SHA-256 has 32 bytes, as many as a seed")
}

/// Derives the same key as `key_of`, but from the SHA-256 of the secret. `None` if `hash` does not
/// have the length of a SHA-256.
pub(crate) fn key_of_hash(hash: &[u8]) -> Option<TokenKey> {
    let pair = Ed25519KeyPair::from_seed_unchecked(hash).ok()?;
    Some(TokenKey(pair.public_key().as_ref().to_vec()))
}

/// A short id of a CA's certificate, for reports from nodes.
pub fn ca_mark(ca: &[u8]) -> u64 {
    sha256(ca).first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}

/// The id of an administrator's key.
pub fn admin_id(key: &PublicKey) -> AdminId {
    AdminId(sha256(&key.0).first_chunk().map_or(0, |first| u64::from_be_bytes(*first)))
}

pub fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest::digest(&digest::SHA256, bytes).as_ref().to_vec()
}

fn launch_secret(keyring: &Keyring, operation: OperationId) -> String {
    let tag = hmac::sign(&hmac_key(keyring), format!("launch {operation}").as_bytes());
    format!(
        "l{:x}.{:x}.{}",
        operation.epoch,
        operation.index,
        hex::encode(&tag.as_ref()[..SECRET_BYTES])
    )
}

fn hmac_key(keyring: &Keyring) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &keyring.join_key)
}

fn token_text(ca: &[u8], secret: &str) -> String {
    format!("DISCO1-{}-{secret}", hex::encode(sha256(ca)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyring(join: u8) -> Keyring {
        Keyring {
            ca_key: vec![],
            join_key: vec![join; 32],
            secrets_key: vec![],
            epoch: 0,
            next: None,
        }
    }

    #[test]
    fn a_launch_token_is_for_its_operation_and_keyring_only() {
        let operation = OperationId { cluster: ClusterId(7), epoch: 1, index: 42 };
        let token = launch_token(&keyring(1), b"ca", operation);
        let key = key_of(token.rsplit('-').next().expect("has parts"));
        let check = |keyring: &Keyring, cluster, launch: &str| {
            check_launch(
                keyring,
                ClusterId(cluster),
                &PresentedToken::new(&format!("{launch}.secret"), key.clone()),
            )
        };
        assert_eq!(check(&keyring(1), 7, "l1.2a"), Some(operation));
        assert_eq!(check(&keyring(2), 7, "l1.2a"), None);
        assert_eq!(check(&keyring(1), 8, "l1.2a"), None);
        for other in ["l1.2b", "", "l", "l1", "lx.y", "l1.2a.", "t123"] {
            assert_eq!(check(&keyring(1), 7, other), None, "{other}");
        }
    }

    #[test]
    fn a_retried_request_gets_the_same_token() {
        let text = |join, sequence| {
            person_token(&keyring(join), b"ca", RequestId { client: 3, sequence }).text
        };
        assert_eq!(text(1, 4), text(1, 4));
        assert!(text(1, 4) != text(1, 5) && text(1, 4) != text(2, 4));
    }

    #[test]
    fn a_token_that_an_earlier_build_made_has_the_same_key_pair() {
        let made = person_token(&keyring(1), b"ca", RequestId { client: 3, sequence: 4 });
        assert_eq!(made.hash, sha256(made.text.rsplit('-').next().expect("has parts").as_bytes()));
        assert_eq!(key_of_hash(&made.hash), Some(made.key));
        assert_eq!(key_of_hash(b"short"), None);
    }
}
