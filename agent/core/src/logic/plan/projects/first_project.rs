//! Validates a project before its cluster is created, with the checks that the leader runs later.

use super::exposure::dead_links;
use crate::logic::state::State;
use disco_model::projects::{
    project::ProjectName,
    script::{Declaration, ModuleSet},
};

/// The leader would refuse a declaration. The text says why; callers only show it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DeclarationError(String);

/// Validates the declaration of a new cluster's first project, by checking it against an empty
/// cluster. Returns a warning for each link to a service that does not exist.
///
/// # Errors
/// Why the leader would refuse the declaration.
pub fn check_first_project(declaration: Declaration) -> Result<Vec<String>, DeclarationError> {
    let state = State::without_nodes();
    let project = ProjectName::FIRST;
    let no_files = ModuleSet::default();
    let (is_dry_run, is_rollback) = (true, false);

    // Fill in the defaults.
    let mut declared = declaration.with_full_names(&project);
    declared.apply_volume_defaults(&project);
    state.complete_declaration(&project, &mut declared, is_dry_run);

    // Check the services, and then the cluster's options. The resulting settings are not needed.
    let secrets = state.secret_changes(&project, &no_files, is_rollback);
    state
        .check_declaration(&project, &declared, &no_files, &secrets, is_rollback)
        .map_err(DeclarationError)?;
    state.with_settings(&declared.settings).map_err(DeclarationError)?;
    Ok(dead_links(&state, &project, &declared))
}
