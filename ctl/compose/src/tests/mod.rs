//! Runs the test cases in the `.txt` files of this folder. They check how each construct in the
//! Compose specification is converted.
//!
//! An empty line ends a case. A case begins with the text of a whole Compose file, or with only the
//! fields of a service named `app`. The expected results follow:
//! - `=>` the declaration; for a whole file, one line for each service. If the case has only
//!   fields, the result omits the default options of `app`. A service that is only in the default
//!   network, under its own name, is shown without `networks`.
//! - `$$` a secret and its value
//! - `??` a warning, `!?` a missing protection, and `!!` the error. They begin with a line number
//!   in the case, or with `FILE:LINE` for another file.
//!
//! A line `-- NAME` begins another file of the case. The file `environment` lists the environment
//! variables of `disco`, and the file `attributes` those of the import in cluster.js.

mod hostile;
mod logins;
mod options;
mod origins;
mod schema;
mod stacks;
mod stored;
mod team;
mod unedited;

use super::{Stack, read, read_options::ReadOptions, script::one_line};
use serde_json::{Map, Value, json};
use std::{collections::BTreeMap, io, path::Path};

const TABLES: [(&str, &str); 9] = [
    ("forms.txt", include_str!("forms.txt")),
    ("public.txt", include_str!("public.txt")),
    ("variables.txt", include_str!("variables.txt")),
    ("files.txt", include_str!("files.txt")),
    ("process.txt", include_str!("process.txt")),
    ("container.txt", include_str!("container.txt")),
    ("volumes.txt", include_str!("volumes.txt")),
    ("networks.txt", include_str!("networks.txt")),
    ("deploy.txt", include_str!("deploy.txt")),
];
const FILE: &str = "s.yaml";
const RESULTS: [&str; 5] = ["=>", "$$", "??", "!?", "!!"];

struct Case<'a> {
    /// The lines of each file. The Compose file comes first.
    files: Vec<(&'a str, Vec<&'a str>)>,
    expected: Vec<&'a str>,
}

impl<'a> Case<'a> {
    fn new(text: &'a str) -> Case<'a> {
        let mut case = Case { files: vec![(FILE, Vec::new())], expected: Vec::new() };
        for line in text.lines() {
            if RESULTS.iter().any(|sign| line.starts_with(sign)) {
                case.expected.push(line);
            } else if let Some(name) = line.strip_prefix("-- ") {
                case.files.push((name, Vec::new()));
            } else {
                case.files.last_mut().expect("a case has at least one file").1.push(line);
            }
        }
        case
    }

    fn is_whole_file(&self) -> bool {
        self.files[0]
            .1
            .iter()
            .any(|line| ["services:", "include:"].iter().any(|name| line.starts_with(name)))
    }

    fn compose_file(&self) -> String {
        if self.is_whole_file() {
            return self.files[0].1.join("\n");
        }
        let fields: String = self.files[0].1.iter().map(|line| format!("    {line}\n")).collect();
        let image = if ["image:", "build:"].iter().any(|field| fields.contains(field)) {
            ""
        } else {
            "    image: app\n"
        };
        format!("services:\n  app:\n{fields}{image}volumes: {{ data: }}")
    }

    fn read(&self) -> Result<Stack, String> {
        let mut files: BTreeMap<&str, String> =
            self.files.iter().map(|(name, lines)| (*name, lines.join("\n"))).collect();
        files.insert(FILE, self.compose_file());
        let environment = files.remove("environment").unwrap_or_default();
        let environment = environment
            .lines()
            .filter_map(|line| line.split_once('='))
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let text_of = |path: &Path| {
            let name = path.strip_prefix("/project").unwrap_or(path).to_string_lossy().into_owned();
            files
                .get(name.as_str())
                .map(|text| text.clone().into_bytes())
                .ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "there is no such file"))
        };
        let attributes = files
            .get("attributes")
            .into_iter()
            .flat_map(|text| text.lines())
            .filter_map(|line| line.split_once('='));
        let reading = ReadOptions::of_attributes(
            &attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).collect::<Vec<_>>(),
        )?;
        read(Path::new("/project"), FILE, &reading, environment.collect(), &text_of)
    }

    /// Replaces the prefix `s.yaml:LINE` of a message with the line number inside the case.
    fn message(&self, text: &str) -> String {
        let place = text.strip_prefix("s.yaml:").and_then(|rest| rest.split_once(':'));
        let Some((Ok(line), why)) = place.map(|(line, why)| (line.parse::<usize>(), why)) else {
            return text.to_owned();
        };
        let before = if self.is_whole_file() { 0 } else { 2 };
        format!("{}:{why}", line - before)
    }

    fn results(&self) -> Vec<String> {
        let stack = match self.read() {
            Err(why) => return vec![format!("!! {}", self.message(&why))],
            Ok(stack) => stack,
        };
        let mut lines: Vec<String> =
            stack.services.iter().map(|(name, options)| self.declaration(name, options)).collect();
        let volumes = stack.volumes.iter();
        lines.extend(
            volumes.map(|(name, options)| format!("=> volume {name}: {}", one_line(options))),
        );
        lines.extend(stack.secrets.iter().map(|(name, value)| {
            format!("$$ {name} = {}", String::from_utf8_lossy(value).escape_debug())
        }));
        lines.extend(stack.warnings.iter().map(|warning| format!("?? {}", self.message(warning))));
        lines.extend(stack.unprotected.iter().map(|(_, why)| format!("!? {}", self.message(why))));
        lines
    }

    fn declaration(&self, name: &str, options: &Map<String, Value>) -> String {
        if self.is_whole_file() {
            let mut options = options.clone();
            assert_eq!(
                options.remove("compose"),
                Some(true.into()),
                "each service has Compose's defaults"
            );
            options.retain(|option, value| {
                option != "networks" || *value != json!({ "s_default": [name.strip_prefix("s-")] })
            });
            return format!("=> {name}: {}", one_line(&options.into()));
        }
        let bare = Case::new("").read().expect("a service needs only an image");
        // With `expose`, the default of `restart` is another one. `deploy.txt` has that case.
        let has_expose = self.files[0].1.iter().any(|line| line.starts_with("expose:"));
        let own: Map<String, Value> = options
            .iter()
            .filter(|(_, value)| !has_expose || **value != json!({ "policy": "on-failure" }))
            .filter(|(option, value)| bare.services[0].1.get(*option) != Some(value))
            .map(|(o, v)| (o.clone(), v.clone()))
            .collect();
        format!("=> {}", one_line(&own.into()))
    }
}

#[test]
fn each_form_of_a_compose_file_becomes_what_the_tables_say() {
    let mut count = 0;
    let mut wrong = String::new();
    for (table, text) in TABLES {
        for text in text.split("\n\n").filter(|text| !text.trim().is_empty()) {
            let case = Case::new(text.trim_matches('\n'));
            count += 1;
            let results = case.results();
            if results != case.expected {
                wrong += &format!("--- {table}:\n{text}\n--- gives\n{}\n", results.join("\n"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong}");
    assert!(count >= 120, "there are only {count} cases");
}
