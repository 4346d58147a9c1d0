//! Generates the random values of `secret(NAME, { generate })`.
//!
//! Two leaders may each generate a value. The state keeps the first one
//! (`State::store_generated_secrets`), and no task gets a value before the state has it.

use super::secret_encryption::seal_all;
use crate::logic::{replica::Config, state::State};
use disco_model::{
    command::{Command, ProjectChange},
    projects::secret::SecretValue,
};

/// The characters of generated secrets. They need no escaping in a URL, a shell or SQL.
const ALPHABET: &[u8; 62] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
/// The maximum number of secrets in one command. The next plan generates the rest.
const SECRETS_AT_ONCE: usize = 64;

/// Returns, for each project that lacks some, a command that stores random values for the secrets
/// which its script declares with `generate`. If two leaders each generate a value, the state
/// retains the first.
pub(in crate::logic::replica) fn generate_missing(
    state: &State,
    config: &Config,
) -> impl Iterator<Item = Command> {
    state.projects().filter_map(|project| {
        let mut due = state.secrets_to_generate(project).take(SECRETS_AT_ONCE).peekable();
        due.peek()?;
        let values = due.map(|(name, length)| (name.clone(), random_secret(length, config.random)));
        let sealed = seal_all(config.keyring.as_ref()?, project, values.collect()).ok()?;
        // A command that the state refuses would be proposed again and again.
        state.check_room_for_secrets(sealed.values().map(|value| value.len()).sum()).ok()?;
        let change = ProjectChange::SecretsGenerated(sealed);
        Some(Command::Project { project: project.clone(), change })
    })
}

/// Generates a random secret of `length` letters and digits.
fn random_secret(length: usize, random: fn() -> [u8; 32]) -> SecretValue {
    // Discard the 2 of 64 values that have no character. Wrapping them around would favour the
    // first letters.
    let letter = |byte: u8| ALPHABET.get(usize::from(byte % 64)).copied();
    let letters = std::iter::repeat_with(random).flatten().filter_map(letter);
    SecretValue::new(letters.take(length).collect())
}
