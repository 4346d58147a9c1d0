//! How the image of a service is built.

use super::{Service, full_name};
use crate::stored::Obstacle;
use crate::{
    load::plain_path,
    yaml::{Entry, FilePosition, Node, Text, Value},
};
use disco_spec::BuildSpec;
use serde_json::{Map as Options, Value as Json, json};
use std::path::Path;

/// The fields without which the image is the same for Disco.
const WITHOUT_EFFECT: [&str; 11] = [
    "tags",
    "labels",
    "cache_from",
    "cache_to",
    "no_cache_filter",
    "provenance",
    "sbom",
    "platforms",
    "shm_size",
    "ulimits",
    "isolation",
];

/// The `build` of the service, or that of another service which gives its image the name that this
/// service uses.
pub(crate) fn of<'a>(service: &Service<'a>) -> Option<&'a Node> {
    service.get("build").or_else(|| {
        let name = |node: &Node| {
            node.string().ok().map(|name| disco_model::services::image::full_name(&name))
        };
        let wanted = name(service.get("image")?)?;
        let Value::Map(services) = &service.shared.top.get("services")?.value else { return None };
        services.0.iter().filter(|other| service.shared.active.contains(&other.name)).find_map(
            |other| {
                let Value::Map(fields) = &other.value.value else { return None };
                let build = fields.get("build").filter(|node| !node.is_null())?;
                (name(fields.get("image")?)? == wanted).then_some(build)
            },
        )
    })
}

pub(crate) fn read(service: &mut Service, node: &Node) -> Result<(), String> {
    let mut build =
        Options::from_iter([("context".to_owned(), json!(place_of(service, ".", &node.place)?))]);
    match &node.value {
        Value::Map(map) => {
            for entry in
                map.0.iter().filter(|entry| !entry.name.starts_with("x-") && !entry.value.is_null())
            {
                let is_empty = |value: &Json| [json!(""), json!({}), json!([])].contains(value);
                build.extend(
                    option(service, entry)?
                        .filter(|(_, value)| !is_empty(value))
                        .map(|(name, value)| (name.to_owned(), value)),
                );
            }
        }
        _ => build["context"] = json!(place_of(service, &node.string()?, &node.place)?),
    }
    let build = if build.len() == 1 { build["context"].take() } else { build.into() };
    BuildSpec::read(&build).map_err(|error| node.place.error(error.to_string()))?;
    service.set("build", build);
    Ok(())
}

/// Converts one field of `build` into a Disco option. Returns `None` if no option is needed.
fn option(
    service: &mut Service,
    Entry { name, place, value }: &Entry,
) -> Result<Option<(&'static str, Json)>, String> {
    let mut all = Options::new();
    Ok(match name.as_str() {
        "context" => Some(("context", json!(place_of(service, &value.string()?, &value.place)?))),
        "dockerfile" => Some(value.string()?)
            .filter(|file| file.trim_start_matches("./") != "Dockerfile")
            .map(|file| ("dockerfile", json!(file))),
        "dockerfile_inline" => Some(("inline", json!(value.string()?))),
        "target" => Some(("target", json!(value.string()?))),
        "network" => Some(value.string()?)
            .filter(|network| network != "default")
            .map(|network| ("network", json!(network))),
        "pull" => value.boolean()?.then_some(("pull", json!(true))),
        "no_cache" => value.boolean()?.then_some(("cache", json!(false))),
        "args" => {
            for pair in value.pairs(&['='])? {
                match pair.value {
                    Some(text) if text.is_private() => {
                        all.insert(pair.name.clone(), private(service, &pair.name, &text))
                    }
                    Some(text) => all.insert(pair.name, json!(text.text)),
                    // As in Compose, a name alone passes that variable on, if it is set.
                    None => {
                        variable(service, &pair.name).and_then(|value| all.insert(pair.name, value))
                    }
                };
            }
            Some(("args", all.into()))
        }
        "secrets" => Some((
            "secrets",
            value
                .items()?
                .iter()
                .map(|item| secret(service, item))
                .collect::<Result<Options<_, _>, _>>()?
                .into(),
        )),
        "additional_contexts" => {
            for pair in value.pairs(&['='])? {
                let given = pair
                    .value
                    .ok_or_else(|| pair.place.error("this must be like `name=./folder`"))?
                    .text;
                let given = match given.strip_prefix("service:") {
                    Some(other) => {
                        let image = service.defined("services", other, &pair.place)?.field("image");
                        let usual = || full_name(service.shared.stack, other).to_ascii_lowercase();
                        let tag = image.map(Node::string).transpose()?.unwrap_or_else(usual);
                        format!("docker-image://{tag}")
                    }
                    None => given,
                };
                all.insert(pair.name, json!(place_of(service, &given, &pair.place)?));
            }
            Some(("contexts", all.into()))
        }
        "ssh" => {
            let agent = |name: String, path: Option<Text>, place: &FilePosition| match path
                .filter(|path| !path.text.is_empty())
            {
                Some(path) => Ok(format!("{name}={}", place_of(service, &path.text, place)?)),
                None => Ok(name),
            };
            let agents = value
                .pairs(&['='])?
                .into_iter()
                .map(|pair| agent(pair.name, pair.value, &pair.place));
            Some(("ssh", json!(agents.collect::<Result<Vec<_>, String>>()?)))
        }
        "extra_hosts" => {
            for pair in value.pairs(&['=', ':'])? {
                let address = pair
                    .value
                    .ok_or_else(|| pair.place.error("this must be like \"name:10.0.0.9\""))?
                    .text;
                all.insert(pair.name, json!(address.trim().trim_matches(['[', ']'])));
            }
            Some(("hosts", all.into()))
        }
        "privileged" if !value.boolean()? => None,
        "entitlements" if value.strings()?.iter().all(|right| right == "network.host") => None,
        "privileged" | "entitlements" => {
            let why = "build the image yourself, send it with `disco image push`, and take \
                       `build` out of the file";
            return Err(place.error(format!(
                "`build.{name}` is not supported, because it gives the build control of your \
                 machine: {why}"
            )));
        }
        name if WITHOUT_EFFECT.contains(&name) => {
            service
                .shared
                .notes
                .warn(place, format!("`build.{name}` of `{}` has no effect", service.name));
            None
        }
        name => return Err(place.error(format!("`build` has no field `{name}`"))),
    })
}

/// An address as it is, or a path from the project folder. Unlike a mount, it may lead out of that
/// folder: nothing of it is sent.
fn place_of(service: &Service, given: &str, place: &FilePosition) -> Result<String, String> {
    if BuildSpec::is_address(given) {
        return Ok(given.to_owned());
    }
    // Compose, too, takes this for a repository.
    if given.starts_with("github.com/") {
        return Ok(format!("https://{given}"));
    }
    if given.starts_with(['/', '~']) {
        return service.path(given, place);
    }
    let path = plain_path(&place.file.folder.join(given));
    let from = |(up, folder): (usize, &Path)| {
        let begin = if up == 0 { "./".to_owned() } else { "../".repeat(up) };
        Some(format!("{begin}{}", path.strip_prefix(folder).ok()?.display()))
    };
    Ok(service
        .shared
        .project
        .ancestors()
        .enumerate()
        .find_map(from)
        .unwrap_or_else(|| path.display().to_string()))
}

/// Keeps a value that came from variables on this machine, and returns what names it in the
/// declaration. `name`: what receives it.
fn private(service: &mut Service, name: &str, text: &Text) -> Json {
    // Services that build with the same variable share their image.
    let shared = text
        .variable()
        .filter(|variable| service.shared.variables.get(variable) == Some(&text.text));
    let key = match shared {
        Some(variable) => format!("{}__{variable}", service.shared.stack),
        None => format!("{}__{}__{name}", service.shared.stack, service.name),
    };
    service.build_values.insert(key.clone(), text.text.clone());
    json!({ "env": key })
}

/// Like [`private`], for the value of a variable. `None`: it is not set.
fn variable(service: &mut Service, name: &str) -> Option<Json> {
    service.shared.variables.ledger.note(name, Obstacle::NoSecret);
    let text = Text::of_variable(name, service.shared.variables.get(name)?);
    Some(private(service, name, &text))
}

/// The name of a secret in the Dockerfile, and where its value is.
fn secret(service: &mut Service, item: &Node) -> Result<(String, Json), String> {
    let (source, target) = match &item.value {
        Value::Map(map) => {
            let source =
                map.get("source").ok_or_else(|| item.place.error("a secret needs a `source`"))?;
            (source.string()?, map.get("target").map(Node::string).transpose()?)
        }
        _ => (item.string()?, None),
    };
    let fields = match &service.defined("secrets", &source, &item.place)?.value {
        Value::Map(fields) => (fields.get("file"), fields.get("environment")),
        _ => (None, None),
    };
    let value = match fields {
        (Some(file), _) => json!({ "file": place_of(service, &file.string()?, &file.place)? }),
        (None, Some(node)) => {
            let name = node.string()?;
            // `disco apply` says that it is not set. A plan does not need it.
            variable(service, &name).unwrap_or_else(|| json!({ "env": name }))
        }
        (None, None) => {
            return Err(item.place.error(format!(
                "`{source}` in `secrets` needs a `file` or `environment` for a build"
            )));
        }
    };
    Ok((target.unwrap_or(source), value))
}
