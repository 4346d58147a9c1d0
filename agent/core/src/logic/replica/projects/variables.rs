//! Puts the values of variables into the secrets of a stack, which needs the cluster's key.

use crate::logic::{
    seal::SecretCipher,
    state::{State, bounded},
};
use disco_model::{
    base::{
        codec,
        limits::{NAME_BYTES_MAX, SECRET_BYTES_MAX},
        shell::QUOTE,
    },
    projects::{
        project::ProjectName,
        secret::{SecretName, SecretValue},
        variables::{Composition, KeptValue, VariableUse},
    },
};

pub(super) struct Composer<'a> {
    pub cipher: &'a SecretCipher,
    pub state: &'a State,
    pub project: &'a ProjectName,
}

/// Plain text, or the value of a variable without its quoting.
struct Piece {
    bytes: Vec<u8>,
    variable: Option<VariableUse>,
}

impl Composer<'_> {
    /// Returns a secret's value as tasks get it, with variable overrides applied. Returns `None` if
    /// the value would be too long.
    pub(super) fn overridden(&self, value: &[u8], composition: &Composition) -> Option<Vec<u8>> {
        let mut whole = Vec::new();
        for Piece { mut bytes, variable } in split(value, &composition.uses)? {
            if let Some(used) = variable {
                if let Some((key, _)) = self.state.override_of(self.project, &used) {
                    bytes = self.open(&key)?;
                }
                bytes = quoted(bytes, used.is_quoted);
            }
            whole.extend(bytes);
            if whole.len() > SECRET_BYTES_MAX {
                return None;
            }
        }
        Some(whole)
    }

    /// Fills the stored values into a secret that `disco` has sent.
    ///
    /// # Errors
    /// The cluster lacks a value, or the secret is malformed or too long.
    pub(super) fn complete(
        &self,
        secret: &str,
        value: &SecretValue,
        sent: &Composition,
    ) -> Result<(Vec<u8>, Composition), String> {
        let mut whole = Vec::new();
        let mut frame = Vec::new();
        let mut uses = Vec::new();
        for piece in split(value.as_bytes(), &sent.uses).ok_or("its variables overlap")? {
            let is_quoted = piece.variable.as_ref().is_some_and(|used| used.is_quoted);
            for Piece { bytes, variable } in self.resolve(secret, piece)? {
                let start = whole.len();
                whole.extend(quoted(bytes.clone(), is_quoted));
                if whole.len() + uses.len() > SECRET_BYTES_MAX {
                    return Err(format!(
                        "it is larger than {SECRET_BYTES_MAX} bytes after its variables are \
                         substituted"
                    ));
                }

                let Some(used) = variable else {
                    frame.extend(&whole[start..]);
                    continue;
                };

                // Mark the variable's position with a byte that never occurs in UTF-8.
                frame.extend([0xff, u8::from(is_quoted)]);
                let key = match &used.deploy_secret {
                    Some(name) => SecretName::new(ProjectName::FIRST, name),
                    None => self.key(&used.name),
                };
                let fingerprint =
                    codec::fingerprint(&self.cipher.seal(&codec::encode(&key), &bytes));
                uses.push(VariableUse {
                    bytes: start..whole.len(),
                    is_quoted,
                    fingerprint,
                    ..used
                });
            }
        }

        Ok((whole, Composition { uses, frame: codec::fingerprint(&self.seal(secret, &frame)) }))
    }

    pub(super) fn seal(&self, secret: &str, value: &[u8]) -> Vec<u8> {
        self.cipher.seal(&codec::encode(&self.key(secret)), value)
    }

    /// What the version stores for a piece of `secret`.
    fn resolve(&self, secret: &str, piece: Piece) -> Result<Vec<Piece>, String> {
        let Some(mut used) = piece.variable else { return Ok(vec![piece]) };
        let kept = used.kept.take();
        // Only who has the value of a secret in the first project gets its later values.
        used.deploy_secret = self
            .state
            .deploy_secret(self.project, &used.name)
            .filter(|name| {
                self.open(&SecretName::new(ProjectName::FIRST, name)).as_ref() == Some(&piece.bytes)
            })
            .cloned();

        let overriding = self.state.override_of(self.project, &used).map(|(key, _)| key);
        let bytes = match (kept, overriding) {
            (None, None) => Some(piece.bytes),
            // The value below an override stays, so that the version does not depend on who applies it.
            (None, Some(_)) => {
                Some(self.stored(secret, &used.name).map_or(piece.bytes, |old| old.bytes))
            }
            (Some(kept), overriding) => {
                if let Some(pieces) = self.kept(&kept, &used) {
                    return Ok(pieces);
                }
                overriding.and_then(|key| {
                    self.stored(secret, &used.name).map(|old| old.bytes).or_else(|| self.open(&key))
                })
            }
        };
        let Some(bytes) = bytes else {
            let name = bounded(&used.name, NAME_BYTES_MAX);
            return Err(format!(
                "the variable {name} is not set here, and the cluster has not stored its value: \
                 set it for this command, or run `disco secret set {name}`"
            ));
        };
        Ok(vec![Piece { bytes, variable: Some(used) }])
    }

    fn kept(&self, kept: &KeptValue, used: &VariableUse) -> Option<Vec<Piece>> {
        let secret = kept.secret.as_ref()?;
        if let Some(piece) = self.stored(secret, &used.name) {
            return Some(vec![piece]);
        }
        if !kept.is_whole || self.state.override_of(self.project, used).is_some() {
            return None;
        }
        // A person has set that secret, or the variable's value is made of other variables.
        let mut pieces = self.pieces_of(secret)?;
        if let [only] = &mut pieces[..] {
            only.variable = Some(used.clone());
        }
        Some(pieces)
    }

    fn stored(&self, secret: &str, variable: &str) -> Option<Piece> {
        let mut pieces = self.pieces_of(secret)?.into_iter();
        pieces.find(|piece| piece.variable.as_ref().is_some_and(|used| used.name == variable))
    }

    fn pieces_of(&self, secret: &str) -> Option<Vec<Piece>> {
        split(&self.open(&self.key(secret))?, self.state.secret(self.project, secret)?.uses())
    }

    fn key(&self, name: &str) -> SecretName {
        SecretName::new(self.project.clone(), name)
    }

    fn open(&self, key: &SecretName) -> Option<Vec<u8>> {
        if key.is_reserved() {
            return None;
        }
        self.cipher.open(&codec::encode(key), &self.state.secret(&key.project, &key.name)?.sealed)
    }
}

/// Splits a value into plain text and variables. Returns `None` if the uses overlap, or lie outside
/// of the value.
fn split<'a>(value: &[u8], uses: impl IntoIterator<Item = &'a VariableUse>) -> Option<Vec<Piece>> {
    let mut pieces = Vec::new();
    let mut end = 0;
    for used in uses {
        pieces.push(Piece { bytes: value.get(end..used.bytes.start)?.to_vec(), variable: None });
        let mut bytes = value.get(used.bytes.clone())?.to_vec();
        if used.is_quoted {
            bytes = String::from_utf8_lossy(&bytes).replace(QUOTE, "'").into_bytes();
        }
        pieces.push(Piece { bytes, variable: Some(used.clone()) });
        end = used.bytes.end;
    }
    pieces.push(Piece { bytes: value[end..].to_vec(), variable: None });
    Some(pieces)
}

fn quoted(bytes: Vec<u8>, is_quoted: bool) -> Vec<u8> {
    if !is_quoted {
        return bytes;
    }
    bytes.split(|byte| *byte == b'\'').collect::<Vec<_>>().join(QUOTE.as_bytes())
}
