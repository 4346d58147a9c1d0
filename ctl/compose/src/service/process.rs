//! Converts the fields for a Compose service's process: its command, environment, user and working
//! directory, and how it is stopped.
//!
//! The value of a variable like `${TOKEN}` may be confidential, so text that contains one is stored
//! as a secret where possible. The service's options then hold only the secret's name.

use super::{Service, StackContext};
use crate::load::plain_path;
use crate::yaml::{Entry, FilePosition, Node, Text, TextStyle, Value};
use crate::{
    budget::VALUE_BYTES,
    env_file::{EnvFiles, Syntax},
    fields::Pair,
    scalar,
    stored::Obstacle,
};
use disco_model::base::signals;
use serde_json::{Map as Options, Value as Json, json};
use std::{collections::BTreeMap, io::ErrorKind};

/// Converts the fields that describe the service's process: its command, environment, user, working
/// directory and how it is stopped. `environment` overrides `env_file`, and values from variables
/// or env files become secrets.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    read_command(service)?;

    let mut environment = Options::new();
    let pairs = service.get("environment").map_or(Ok(Vec::new()), |node| node.pairs(&['=']))?;
    if let Some(files) = service.get("env_file") {
        read_files(service, files, &pairs, &mut environment)?;
    }

    let mut unset = Vec::new();
    for pair in pairs {
        let secrets = service.shared.secrets;
        let name = &pair.name;
        let value = match pair.value {
            Some(text) => Some(secrets.environment(&text, service.name, name)),
            // An entry without a value takes its value from the variables that `disco` knows. If
            // there is no variable of that name, the container does not get one, not even the
            // image's.
            None => {
                service.variable(name)?.map(|value| secrets.variable(name, service.name, value))
            }
        };
        match value {
            Some(value) => environment.insert(pair.name, value),
            None => {
                unset.push(name.clone());
                // No secret is created for it, so note that a later `disco secret set` cannot give
                // this variable a value.
                service.shared.variables.tracker.record_secret_set_obstacle(name, Obstacle::Unset);
                environment.remove(name)
            }
        };
    }

    if !unset.is_empty() {
        service.set("unset_env", unset);
    }
    // Warn about unquoted values that YAML changes: `PIN: 0123` is octal, and becomes `83`.
    warn_of_numbers(service);
    if !environment.is_empty() {
        service.set("env", environment);
    }

    for (field, option) in [("user", "user"), ("working_dir", "cwd")] {
        if let Some(node) = service.get(field) {
            service.set(option, node.string()?);
        }
    }

    let mut stop = Options::new();
    if let Some(node) = service.get("stop_signal") {
        stop.insert("signal".into(), signal(node)?.into());
    }
    if let Some(node) = service.get("stop_grace_period") {
        stop.insert("timeout".into(), duration(node.duration_ms()?));
    }
    if !stop.is_empty() {
        service.set("stop", stop);
    }
    Ok(())
}

/// Warns about unquoted values in `environment` that change when they are parsed as numbers. For
/// example, `PIN: 0123` gives the container `83`, as it does with Compose.
fn warn_of_numbers(service: &Service) {
    let Some(Value::Map(variables)) = service.get("environment").map(|node| &node.value) else {
        return;
    };
    for Entry { name, place: position, value } in &variables.0 {
        let Some(text) = value.text().ok().filter(|text| text.form == TextStyle::Plain) else {
            continue;
        };
        if let Some(number) =
            scalar::typed(&text.text).filter(Json::is_number).map(|number| scalar::printed(&number))
            && number != text.text
        {
            service.shared.notes.warn(
                position,
                format!(
                    "{name} is read as the number `{number}`, as with Compose: to keep `{}`, put \
                     it in quotes",
                    text.text
                ),
            );
        }
    }
}

/// Converts `entrypoint` and `command` into lists of words. Words that contain the values of
/// variables become secrets, except the first word of `entrypoint`.
fn read_command(service: &mut Service) -> Result<(), String> {
    let mut entrypoint = split_field(service, "entrypoint")?;
    let mut command = split_field(service, "command")?;
    if let (None, Some((position, words))) = (&entrypoint, &command)
        && words.is_empty()
    {
        service
            .shared
            .notes
            .warn(position, "an empty `command` has no effect: the image's command runs");
        command = None;
    }

    // If `entrypoint` has a variable's value, keep only its first word, and move its other words to
    // the start of `command`. Deployed specs have that form, because before feature level 14 only
    // `command` could have secrets. The container runs `entrypoint` followed by `command`.
    if let Some((position, words)) = &mut entrypoint
        && words.iter().any(Text::has_variable_values)
    {
        let mut arguments = words.split_off(1);
        make_program_plain_text(service, &mut words[0], position);
        if let Some((_, command_words)) = command {
            arguments.extend(command_words);
        }
        command = Some((position, arguments));
    }

    for (option, words) in [("entrypoint", entrypoint), ("command", command)] {
        if let Some((_, words)) = words {
            service.set(option, words_of(service, &words, option));
        }
    }
    Ok(())
}

/// Splits the field `name` (`entrypoint` or `command`) into words, and returns them with the
/// field's position in the file. Returns `None` if the service lacks the field. Warns about a shell
/// operator like `&&`, at which Compose cuts the command off.
fn split_field<'a>(
    service: &Service<'a>,
    name: &str,
) -> Result<Option<(&'a FilePosition, Vec<Text>)>, String> {
    let Some(node) = service.get(name) else { return Ok(None) };

    // A long string can turn into very many words, so first count their memory against the limit
    // for one Compose project. Assume a word for every 8 bytes, and an overhead of `VALUE_BYTES`
    // each.
    let command_line_bytes = node.text().map_or(0, |command_line| command_line.text.len());
    service.count_against_work_limit(command_line_bytes * VALUE_BYTES / 8)?;

    let (words, operator) = node.words()?;
    if let Some(operator) = operator {
        service.shared.notes.warn(
            &node.place,
            format!(
                "`{name}` is cut off before the `{operator}`, as with Compose: it is not run \
                 by a shell"
            ),
        );
    }
    Ok(Some((&node.place, words)))
}

/// Marks `program`, the first word of `entrypoint`, as plain text. Disco accepts secrets as a
/// program's arguments, but not as its name. Warns if the name came from a variable.
fn make_program_plain_text(service: &Service, program: &mut Text, position: &FilePosition) {
    let variable_parts = std::mem::take(&mut program.variable_parts);

    // A user can normally change a deployed variable with `disco secret set NAME`. That works only
    // for values inside secrets. Record that these variables are in plain text (`NoSecret`), so
    // that the command can explain why it cannot change them.
    for part in &variable_parts {
        service
            .shared
            .variables
            .tracker
            .record_secret_set_obstacle(&part.variable, Obstacle::NoSecret);
    }
    if !variable_parts.is_empty() {
        service
            .shared
            .notes
            .warn(position, "the program's name comes from a variable; it is not kept as a secret");
    }
}

/// Converts the `words` of a command line to JSON for `option`, such as `command`. A word
/// that contains the value of a variable becomes a reference to a secret; any other stays a string.
fn words_of(service: &Service, words: &[Text], option: &str) -> Vec<Json> {
    let StackContext { secrets, variables, .. } = service.shared;
    // With `ARGS="-a -b"`, `run $ARGS` is split into `-a` and `-b`. Both words come from `ARGS`,
    // but neither is its whole value.
    let is_piece_of_variable = |word: &Text| {
        let Some(name) = word.variable() else { return false };
        let whole_value = variables.get(name);
        whole_value != Some(&word.text)
    };
    let convert_word = |(index, word): (usize, &Text)| {
        if is_piece_of_variable(word) {
            // A secret is normally named after its variable, but `-a` and `-b` cannot both be
            // `ARGS`. So name this one after its position, like `web-command-1`.
            let secret_name = format!("{}-{option}-{index}", service.name);
            secrets.store_text_as_secret(&secret_name, service.name, word)
        } else {
            // This creates a secret only if the word contains the value of a variable.
            secrets.value(word, service.name, &format!("{option}-{index}"))
        }
    };
    words.iter().enumerate().map(convert_word).collect()
}

/// Formats milliseconds as a string like `30s`.
pub(crate) fn duration(ms: u64) -> Json {
    let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let unit = units.into_iter().find(|(length, _)| ms > 0 && ms.is_multiple_of(*length));
    unit.map_or_else(
        || json!(format!("{ms}ms")),
        |(length, unit)| json!(format!("{}{unit}", ms / length)),
    )
}

fn signal(node: &Node) -> Result<String, String> {
    let text = node.string()?;
    let wrong = || node.place.error(format!("`stop_signal` must be {}", signals::FORMS));
    signals::parse(&text).map(signals::name).ok_or_else(wrong)
}

/// Reads the files of the `env_file` field `node`, and adds their variables to `environment` as
/// secrets. The files can refer to `inline_variables`, the service's `environment` field. A file
/// may be missing if it is optional, or if the cluster has stored its variables.
fn read_files(
    service: &Service,
    node: &Node,
    inline_variables: &[Pair],
    environment: &mut Options<String, Json>,
) -> Result<(), String> {
    let StackContext { variables, files, secrets, .. } = service.shared;
    let inline_variables: BTreeMap<&str, &str> = inline_variables
        .iter()
        .filter_map(|pair| Some((pair.name.as_str(), pair.value.as_ref()?.text.as_str())))
        .collect();
    let lookup = |name: &str, earlier: Option<&str>| {
        variables.nested(name, inline_variables.get(name).copied().or(earlier))
    };
    let mut env_files = EnvFiles::new(&lookup, files.budget);

    let items = match &node.value {
        Value::List(items) => items.as_slice(),
        _ => std::slice::from_ref(node),
    };
    for item in items {
        let mut path = None;
        let mut required = true;
        let mut syntax = Syntax::Normal;
        if let Value::Text(text) = &item.value {
            path = Some(text.text.clone());
        } else {
            for (field, value) in item.fields(&["path", "required", "format"])? {
                match field {
                    "path" => path = Some(value.string()?),
                    "required" => required = value.boolean()?,
                    "format" => {
                        syntax = if value.string()? == "raw" { Syntax::Raw } else { Syntax::Normal }
                    }
                    _ => {}
                }
            }
        }

        let path = path.ok_or_else(|| item.place.error("an `env_file` needs a `path`"))?;
        let absolute_path =
            plain_path(&item.place.file.folder.join(service.expand_tilde(&path, &item.place)?));

        // The cluster stores variables under this name. Outside of the project folder, use the path
        // as written, because the absolute path differs between checkouts.
        let file = if absolute_path.starts_with(files.project) {
            files.name_of(&absolute_path)
        } else {
            path.clone()
        };
        let may_be_missing = !required || variables.tracker.knows_file(&file);
        let lines = match files.env_text(&absolute_path) {
            Err(e) if e.kind() == ErrorKind::NotFound && may_be_missing => None,
            Err(e) => return Err(item.place.error(format!("cannot read {path}: {e}"))),
            Ok(text) => {
                let tracker = &variables.tracker;
                let values = || crate::env_file::own_values(&text, syntax);
                for (line, is_unedited) in tracker.lines(&file, &absolute_path, values) {
                    tracker.record_source(&file, &line, &file, is_unedited);
                }
                let lines = env_files.read(&text, syntax);
                Some(lines.map_err(|error| item.place.error(format!("{path}:{error}")))?)
            }
        };

        if lines.as_ref().is_some_and(|lines| !lines.is_empty()) {
            variables.tracker.record_value_file(files.name_of(&absolute_path));
        }
        env_files.warn_of_cut_values(&file, files.notes);

        for (name, value) in variables.tracker.file(&file, lines) {
            let secret = secrets.variable(&name, service.name, &value);
            environment.insert(name, secret);
        }
    }
    Ok(())
}
