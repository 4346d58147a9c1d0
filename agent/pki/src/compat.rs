//! Compatibility with release 69c97c8. `ExpectedServer::SavedManagerOfOldRelease` exists for that
//! release too.

use super::JoinToken;
use disco_model::cluster::token::PresentedToken;

/// Converts the secret in an older client's join request into the token that the cluster checks.
/// Such a client sends the secret itself instead of a signature. The CA's digest is not part of the
/// result, so zeros stand in for it.
pub fn sent_token(secret: &str) -> PresentedToken {
    JoinToken::new([0; 32], secret.to_owned()).sent()
}
