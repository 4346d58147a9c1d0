//! The program of a service: its command, environment, user and folder, and how it is stopped.

use super::{Service, Shared};
use crate::compose::env_file;
use crate::compose::load::plain_path;
use crate::compose::yaml::{Node, Place, Text, Value};
use serde_json::{Map as Options, Value as Json, json};
use std::io::ErrorKind;

pub fn read(service: &mut Service) -> Result<(), String> {
    read_command(service)?;
    let mut environment = Options::new();
    if let Some(files) = service.get("env_file") {
        read_files(service, files, &mut environment)?;
    }
    if let Some(node) = service.get("environment") {
        for pair in node.pairs(&['='])? {
            match (pair.value, service.shared.variables.get(&pair.name)) {
                (Some(text), _) => environment.insert(pair.name.clone(), service.shared.secrets.value(&text, service.name, &pair.name)),
                (None, Some(value)) => environment.insert(pair.name.clone(), service.shared.secrets.keep(&pair.name, service.name, value)),
                // An entry without a value takes its value from the variables that `disco` knows. Here `disco` knows no variable of that
                // name, so the container does not get one.
                (None, None) => environment.remove(&pair.name),
            };
        }
    }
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

fn read_command(service: &mut Service) -> Result<(), String> {
    let words = |name: &str| service.get(name).map(|node| Ok::<_, String>((&node.place, node.words()?))).transpose();
    let (mut entrypoint, mut command) = (words("entrypoint")?, words("command")?);
    if let (None, Some((place, words))) = (&entrypoint, &command)
        && words.is_empty()
    {
        service.shared.notes.warn(place, "an empty `command` has no effect: the image's command runs");
        command = None;
    }
    // Only `command` can contain secrets. So if `entrypoint` has a private value, keep only its first word, and move its other words to the
    // start of `command`. The command line stays the same, because the container runs `entrypoint` followed by `command`.
    if let Some((place, words)) = &mut entrypoint
        && words.iter().any(Text::is_private)
    {
        let mut arguments = words.split_off(1);
        if !std::mem::take(&mut words[0].private).is_empty() {
            service.shared.notes.warn(place, "the program's name comes from a variable; it is not kept as a secret");
        }
        arguments.extend(command.into_iter().flat_map(|(_, words)| words));
        command = Some((place, arguments));
    }
    for (option, words) in [("entrypoint", entrypoint), ("command", command)] {
        if let Some((_, words)) = words {
            service.set(option, words_of(service, &words, option));
        }
    }
    Ok(())
}

/// The words of a command. A word with a private part is a secret.
fn words_of(service: &Service, words: &[Text], option: &str) -> Vec<Json> {
    let Shared { secrets, variables, .. } = service.shared;
    let word = |(at, word): (usize, &Text)| {
        let name = format!("{}-{option}-{at}", service.name);
        // `disco` may have split the value of a variable into several words. In that case, each word needs a secret of its own.
        match word.variable() {
            Some(variable) if variables.get(variable) != Some(&word.text) => secrets.keep(&name, service.name, &word.text),
            _ => secrets.value(word, service.name, &format!("{option}-{at}")),
        }
    };
    words.iter().enumerate().map(word).collect()
}

/// Formats milliseconds as a string like `30s`.
pub fn duration(ms: u64) -> Json {
    let units = [(3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let unit = units.into_iter().find(|(length, _)| ms > 0 && ms.is_multiple_of(*length));
    unit.map_or_else(|| json!(format!("{ms}ms")), |(length, unit)| json!(format!("{}{unit}", ms / length)))
}

fn signal(node: &Node) -> Result<String, String> {
    const NUMBERS: [(&str, &str); 7] =
        [("1", "SIGHUP"), ("2", "SIGINT"), ("3", "SIGQUIT"), ("9", "SIGKILL"), ("10", "SIGUSR1"), ("12", "SIGUSR2"), ("15", "SIGTERM")];
    let name = node.string()?.to_ascii_uppercase();
    Ok(match NUMBERS.iter().find(|(number, _)| *number == name) {
        Some((_, known)) => (*known).to_owned(),
        None if name.starts_with("SIG") => name,
        None => format!("SIG{name}"),
    })
}

fn read_files(service: &Service, node: &Node, environment: &mut Options<String, Json>) -> Result<(), String> {
    let items = match &node.value {
        Value::List(items) => items.as_slice(),
        _ => std::slice::from_ref(node),
    };
    for item in items {
        let (mut path, mut required, mut raw) = (None, true, false);
        if let Value::Text(text) = &item.value {
            path = Some(text.text.clone());
        } else {
            for (field, value) in item.fields(&["path", "required", "format"])? {
                match field {
                    "path" => path = Some(value.string()?),
                    "required" => required = value.boolean()?,
                    "format" => raw = value.string()? == "raw",
                    _ => {}
                }
            }
        }
        let path = path.ok_or_else(|| item.place.error("an `env_file` needs a `path`"))?;
        read_file(service, &item.place, &path, (required, raw), environment)?;
    }
    Ok(())
}

fn read_file(
    service: &Service,
    place: &Place,
    path: &str,
    (required, raw): (bool, bool),
    environment: &mut Options<String, Json>,
) -> Result<(), String> {
    let text = match (service.shared.read)(&plain_path(&place.file.folder.join(path))) {
        Err(e) if e.kind() == ErrorKind::NotFound && !required => return Ok(()),
        text => text.map_err(|e| place.error(format!("cannot read {path}: {e}")))?,
    };
    let known = |name: &str| service.shared.variables.get(name).map(str::to_owned);
    let lines = if raw {
        env_file::parse_raw(&text, &known)
    } else {
        env_file::parse(&text, &known).map_err(|why| place.error(format!("{path}:{why}")))?
    };
    for line in lines {
        match line.value {
            Some(value) => environment.insert(line.name.clone(), service.shared.secrets.keep(&line.name, service.name, &value)),
            None => environment.remove(&line.name),
        };
    }
    Ok(())
}
