//! Encrypts and decrypts an *evaluation*: the saved output of one run of a project's `cluster.js`.
//! It has the services that the script has declared, and the responses that it got from outside
//! APIs. With it, an apply or a rollback deploys exactly what that run has declared.

use crate::logic::{levels, replica::Replica, seal::SecretCipher};
use disco_model::{
    base::codec,
    io::Keyring,
    projects::{
        evaluation::SealedEvaluation,
        project::ProjectName,
        scope,
        script::{Declaration, Evaluation},
        secret::SecretValue,
    },
    volumes::local_files,
};
use std::collections::BTreeMap;

impl Replica {
    /// Encrypts the result of evaluating a project's script, so that an apply or a rollback can use
    /// it without running the script again. It can be decrypted only for the same project and
    /// `files`. Returns `None` until the cluster is upgraded far enough to store it.
    pub(super) fn seal_evaluation(
        &self,
        project: &ProjectName,
        files: &BTreeMap<String, String>,
        evaluation: &Evaluation,
    ) -> Option<Box<SealedEvaluation>> {
        if !self.state.allows(levels::SAVED_PLANS) {
            return None;
        }
        let cipher = SecretCipher::new(&self.config.keyring.as_ref()?.secrets_key);
        let Evaluation { fingerprint, has_hooks, .. } = *evaluation;
        let [declaration_context, responses_context] =
            associated_data(project, files, fingerprint, has_hooks);
        let declaration = cipher.seal(&declaration_context, &encode(evaluation));
        let responses = (evaluation.responses.as_ref())
            .map(|responses| cipher.seal(&responses_context, responses.as_bytes()).into());
        let declaration = declaration.into();
        Some(Box::new(SealedEvaluation { declaration, fingerprint, has_hooks, responses }))
    }
}

/// Decrypts a stored evaluation. Returns `None` unless this cluster has encrypted it for the same
/// `project` and the same source `files` of the script.
pub(super) fn open_evaluation(
    keyring: &Keyring,
    project: &ProjectName,
    files: &BTreeMap<String, String>,
    sealed: &SealedEvaluation,
) -> Option<Box<Evaluation>> {
    let cipher = SecretCipher::new(&keyring.secrets_key);
    let SealedEvaluation { fingerprint, has_hooks, .. } = *sealed;
    let [declaration_context, responses_context] =
        associated_data(project, files, fingerprint, has_hooks);
    let (declaration, warnings) = decode(&cipher.open(&declaration_context, &sealed.declaration)?)?;
    let responses = match &sealed.responses {
        Some(responses) => Some(SecretValue::new(cipher.open(&responses_context, responses)?)),
        None => None,
    };
    Some(Box::new(Evaluation { declaration, warnings, fingerprint, has_hooks, responses }))
}

/// Encodes an evaluation. `if_exposed` is added separately: the encoding of a spec omits it,
/// because the state has only resolved specs.
fn encode(evaluation: &Evaluation) -> Vec<u8> {
    let Evaluation { declaration, warnings, .. } = evaluation;
    let publics = declaration.services.values().filter_map(|spec| spec.public.as_ref());
    let if_exposed: Vec<bool> = publics.map(|public| public.if_exposed).collect();
    codec::encode(&(declaration, if_exposed, warnings))
}

fn decode(bytes: &[u8]) -> Option<(Declaration, Vec<String>)> {
    let (mut declaration, if_exposed, warnings): (Declaration, Vec<bool>, Vec<String>) =
        codec::decode(bytes).ok()?;
    let publics = declaration.services.values_mut().filter_map(|spec| spec.public.as_mut());
    for (public, if_exposed) in publics.zip(if_exposed) {
        public.if_exposed = if_exposed;
    }
    Some((declaration, warnings))
}

/// Returns the associated data with which the two parts of an evaluation are encrypted: its
/// declaration, and the responses that the script got. It binds both to this project and these
/// modules, so that they cannot be used for other ones.
fn associated_data(
    project: &ProjectName,
    files: &BTreeMap<String, String>,
    fingerprint: u64,
    has_hooks: bool,
) -> [Vec<u8>; 2] {
    // Leave out the list of local files and the scope. No script reads them, and `--overwrite` or a
    // restore changes the list after the plan.
    let is_script = |name: &str| name != local_files::LIST && name != scope::MODULE;
    let modules: Vec<_> = files.iter().filter(|(name, _)| is_script(name)).collect();
    let modules = codec::fingerprint_of(&modules);
    ["declaration", "responses"]
        .map(|part| codec::encode(&(part, project, modules, fingerprint, has_hooks)))
}
