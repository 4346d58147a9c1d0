//! Compatibility with release 69c97c8. `ExpectedServer::SavedManagerOfOldRelease` exists for that
//! release too.

use super::JoinToken;
use disco_model::cluster::token::PresentedToken;

/// The token of an older client, which sends the secret itself instead of a signature.
pub fn sent_token(secret: &str) -> PresentedToken {
    JoinToken::new([0; 32], secret.to_owned()).sent()
}
