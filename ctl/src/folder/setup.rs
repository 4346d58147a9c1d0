//! The option `setup` of client.js: a script for new machines. `.disco/` keeps a copy, because
//! `disco scale` does not run client.js.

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

/// Without `.json`, which marks the provider's file.
const FILE: &str = "setup";

/// Reads the file that client.js names.
pub fn read(context: &Context, given: &str) -> Result<String, Failure> {
    let cannot = || Failure::error(format!("cannot use {given} as `setup`"));
    let script =
        fs::read_to_string(context.place(given)).map_err(|error| cannot().caused_by(&error))?;
    if script.len() > SETUP_BYTES_MAX {
        let why = format!(
            "it has {} bytes, but a cloud's user data allows at most {SETUP_BYTES_MAX}",
            script.len()
        );
        return Err(cannot()
            .because(why)
            .hint("shorten the script, and have it download the rest"));
    }
    if script.contains(['\r', '\0']) {
        return Err(cannot()
            .because("it has a carriage return or a NUL")
            .hint("save it as text with Unix line endings"));
    }
    // Earlier releases would ignore this launch parameter. They refuse it if it is this long.
    Ok(format!("{script:\n<0$}", LAUNCH_PARAMETER_BYTES_MAX + 1))
}

pub fn keep(context: &Context, script: Option<&str>) -> Result<(), Failure> {
    if script.is_some() || was_ever_set(context) {
        context.write_json(FILE, &script)
    } else {
        Ok(())
    }
}

pub fn was_ever_set(context: &Context) -> bool {
    context.file(FILE).exists()
}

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
