//! Handles the option `setup`, which names a shell script that prepares each new machine. The user
//! sets it in client.js, the script that creates the cluster. `.disco/` keeps a copy of the shell
//! script, because `disco scale` does not run client.js.

use super::context::Context;
use crate::terminal::message::Failure;
use disco_model::{
    base::limits::{LAUNCH_PARAMETER_BYTES_MAX, SETUP_BYTES_MAX},
    machines::instance::parameter::SETUP,
};
use std::{
    collections::{BTreeMap, HashMap},
    fs,
};

/// The copy's name in `.disco/`. It holds JSON, but has no `.json` extension, because the removal
/// of `.disco/` takes a file with that extension for the provider's file.
const FILE: &str = "setup";

/// Reads and checks the setup script for new machines, which client.js names by `path`. Returns it
/// padded with newlines.
pub fn read(context: &Context, path: &str) -> Result<String, Failure> {
    let failure = || Failure::error(format!("cannot use {path} as `setup`"));
    let script =
        fs::read_to_string(context.place(path)).map_err(|error| failure().caused_by(&error))?;
    if script.len() > SETUP_BYTES_MAX {
        let reason = format!(
            "it has {} bytes, but a cloud's user data allows at most {SETUP_BYTES_MAX}",
            script.len()
        );
        return Err(failure()
            .because(reason)
            .hint("shorten the script, and have it download the rest"));
    }
    if script.contains(['\r', '\0']) {
        return Err(failure()
            .because("it has a carriage return or a NUL")
            .hint("save it as text with Unix line endings"));
    }

    // The cluster gets the script as one of its parameters for launching machines. Earlier releases
    // would silently ignore it. Pad it with newlines beyond their limit, so that they refuse it.
    let padded_length = LAUNCH_PARAMETER_BYTES_MAX + 1;
    Ok(format!("{script:\n<padded_length$}"))
}

/// Saves the setup script in `.disco`, because `disco scale` does not run client.js. `None` clears
/// a script that was saved earlier.
pub fn keep(context: &Context, script: Option<&str>) -> Result<(), Failure> {
    if script.is_some() || was_ever_set(context) {
        context.write_json(FILE, &script)
    } else {
        Ok(())
    }
}

/// Whether this folder has ever saved a setup script, even if it has been cleared since.
pub fn was_ever_set(context: &Context) -> bool {
    context.file(FILE).exists()
}

/// Returns the setup script that is saved in `.disco`, if any.
pub fn kept(context: &Context) -> Result<Option<String>, Failure> {
    Ok(context.json::<Option<String>>(FILE)?.flatten())
}

/// Adds this folder's `setup` script to the launch parameters. Any script already in the parameters
/// is dropped: it may come from a takeover, and is not trusted.
pub fn added_to(
    context: &Context,
    mut parameters: BTreeMap<String, String>,
) -> Result<HashMap<String, String>, Failure> {
    parameters.remove(SETUP);
    Ok(parameters
        .into_iter()
        .chain(kept(context)?.map(|script| (SETUP.to_owned(), script)))
        .collect())
}
