//! Tests which values a folder sends if the project existed before the folder's first deploy.

use crate::{
    Stack, read,
    read_options::ReadOptions,
    stored::{Git, Known, Manifest, Memory, VariableFlags},
};
use disco_model::projects::variables::{Comparison, StoredVariables};
use std::{collections::BTreeMap, io, path::Path};

#[derive(Default)]
struct Project {
    /// The fields of the only service.
    fields: String,
    cluster: StoredVariables,
    now_ms: u64,
    memories: BTreeMap<String, Memory>,
    secrets: BTreeMap<String, String>,
    /// The values that the last deploy has reported as left, separated by spaces.
    reported: String,
    /// The service's image.
    image: String,
}

impl Project {
    /// Ann has deployed these `files`.
    fn new(fields: &str, files: &str) -> Project {
        let mut project = Project { fields: fields.into(), now_ms: 10, ..Project::default() };
        project.up("ann", files);
        project
    }

    /// Deploys, and returns the service's variables and files as `NAME=VALUE`.
    #[track_caller]
    fn up(&mut self, folder: &str, words: &str) -> String {
        self.try_up(folder, words).expect(words)
    }

    /// A word is a line of `.env`, `FILE:LINE` for another file, or `+NAME` for `--send-var`. Git
    /// tracks only `tracked.env`, and the folder `ci` has a deploy certificate.
    fn try_up(&mut self, folder: &str, words: &str) -> Result<String, String> {
        let mut files = BTreeMap::<&str, String>::new();
        let mut send = Vec::new();
        for word in words.split_whitespace() {
            if let Some(name) = word.strip_prefix('+') {
                send.push(name.to_owned());
                continue;
            }
            let (file, line) = word.split_once(':').unwrap_or((".env", word));
            *files.entry(file).or_default() += &format!("{line}\n");
        }
        let (fields, key) = (&self.fields, "secrets: { key: { file: ./key } }");
        files.insert("s.yaml", format!("services: {{ a: {{ {fields} }} }}\n{key}"));

        let now_ms = self.now_ms;
        self.cluster.comparison = Some(Comparison { salt: [1; 32], now_ms, applied_ms: now_ms });
        let new_memory = Memory {
            unedited: (self.cluster.has_version && folder != "ci").then(Default::default),
            ..Memory::default()
        };
        let known = Known {
            cluster: self.cluster.clone(),
            manifest: Manifest::of(&self.cluster).unwrap_or_default(),
            memory: self.memories.get(folder).cloned().unwrap_or(new_memory),
            checkout_id: folder.into(),
            login: (folder == "ci").then(|| "ci".into()),
            flags: VariableFlags::new(&send, &[]),
            git: Git(Some(|path| path.ends_with("tracked.env"))),
            ..Known::default()
        };
        let mut options = ReadOptions::default();
        *options.adjustments.known = known.clone();
        let read_file = |path: &Path| {
            let text = files.get(path.file_name().and_then(|it| it.to_str()).unwrap_or_default());
            text.map(|text| text.clone().into_bytes()).ok_or(io::ErrorKind::NotFound.into())
        };
        let stack = read(Path::new("/project"), "s.yaml", &options, BTreeMap::new(), &read_file)?;
        let found = &stack.variables;
        known.flags.check(found, false)?;

        let manifest = known.next_manifest(found, true, |name| stack.secrets.contains_key(name));
        self.now_ms += 10;
        self.cluster.has_version = true;
        self.cluster.manifest = Some(serde_json::json!(manifest).to_string());
        self.cluster.composed = stack.uses.keys().cloned().collect();
        let memory = Memory { unreported: Default::default(), ..known.next_memory(found) };
        self.memories.insert(folder.into(), memory);
        self.reported = Vec::from_iter(found.unreported.iter().cloned()).join(" ");
        Ok(self.store(&stack))
    }

    /// Fills in the placeholders, each of which must be a whole secret. Returns what `up` does.
    fn store(&mut self, stack: &Stack) -> String {
        let mut secrets = BTreeMap::new();
        for (name, value) in &stack.secrets {
            let uses = stack.uses.get(name).into_iter().flatten();
            let value = match uses.filter_map(|it| it.kept.clone()?.secret).next() {
                Some(source) => self.secrets[&source].clone(),
                None => String::from_utf8_lossy(value).trim().to_owned(),
            };
            secrets.insert(name.clone(), value);
        }
        self.secrets = secrets;

        let options = &stack.services[0].1;
        self.image = options.get("image").and_then(|it| it.as_str()).unwrap_or_default().into();
        let sections = ["env", "files"].into_iter().filter_map(|it| options.get(it)?.as_object());
        let pairs = sections.flatten().map(|(name, value)| {
            let secret = value["secret"].as_str().map(|name| self.secrets[name].as_str());
            let name = name.trim_start_matches("/run/secrets/");
            format!("{name}={}", secret.or(value.as_str()).unwrap_or_default())
        });
        Vec::from_iter(pairs).join(" ")
    }
}

const FORMS: [&str; 4] = [
    "image: a, environment: [K]",
    "image: a, environment: { K: '${K:?}' }",
    "image: a, environment: { K: '${K:-x}' }",
    "image: a, env_file: .env",
];

#[test]
fn a_line_that_a_folder_brings_along_stays_unsent_until_it_is_edited() {
    for fields in FORMS {
        for line in ["K=test", "K="] {
            let mut project = Project::new(fields, "K=live");
            for reported in ["K", "", ""] {
                assert_eq!(project.up("bob", line), "K=live", "{fields}");
                assert_eq!(project.reported, reported, "{fields}");
            }
            assert_eq!(project.up("ann", "K=next"), "K=next");
            assert_eq!(project.up("bob", line), "K=next");
            assert_eq!(project.up("bob", "K=edit"), "K=edit");
            assert_eq!(project.up("ann", "K=next"), "K=edit");
            assert_eq!(project.up("bob", "K=test"), "K=test");
        }
    }
}

#[test]
fn the_flag_sends_an_unedited_line_for_good() {
    for fields in FORMS {
        let mut project = Project::new(fields, "K=live");
        project.up("bob", "K=test");
        for words in ["K=test +K", "K=test"] {
            assert_eq!(project.up("bob", words), "K=test", "{fields}");
        }
    }
}

#[test]
fn lines_that_change_nothing_are_not_reported() {
    let fields = "image: a, environment: { K: $K, D: '${D:-off}', E: '${E:-on}' }";
    let mut project = Project::new(fields, "K=live");
    assert_eq!(project.up("bob", "K=live D=off E= UNUSED=1"), "D=off E=on K=live");
    assert_eq!(project.reported, "");
}

#[test]
fn a_variable_at_its_default_stays_there() {
    for (fields, deployed) in [
        ("image: a, environment: { D: '${D:-off}' }", "D=off"),
        ("image: a, environment: { D: '${D:+on}' }", "D="),
        ("image: a, environment: [D]", ""),
    ] {
        let mut project = Project::new(fields, "");
        for reported in ["D", ""] {
            assert_eq!(project.up("bob", "D=true"), deployed, "{fields}");
            assert_eq!(project.reported, reported, "{fields}");
        }
        assert_ne!(project.up("bob", "D=1"), deployed, "{fields}");
    }
}

#[test]
fn a_variable_that_the_edit_newly_names_is_sent() {
    let mut project = Project::new(FORMS[0], "K=live");
    project.fields = "image: a, environment: [K, N], env_file: new.env".into();
    let files = "K=test N=1 LATER=2 THEIRS=3 new.env:F=4";
    assert_eq!(project.up("bob", files), "F=4 K=live N=1");
    project.fields = "image: a, environment: { L: $LATER }".into();
    assert_eq!(project.up("bob", files), "L=2");

    // Ann names this one, and leaves it at its default.
    project.fields = "image: a, environment: { T: '${THEIRS:-0}' }".into();
    project.up("ann", "");
    assert_eq!(project.up("bob", files), "T=0");
}

#[test]
fn further_lines_of_an_env_file_stay_unsent() {
    let mut project = Project::new(FORMS[3], "K=live");
    for reported in ["A B", ""] {
        assert_eq!(project.up("bob", "K=live A=1 B=$A"), "K=live");
        assert_eq!(project.reported, reported);
    }
    assert_eq!(project.up("bob", "K=live A=1 B=2 NEW=3"), "B=2 K=live NEW=3");
}

#[test]
fn a_renamed_env_file_keeps_the_deployed_values() {
    let mut project = Project::new("image: a, env_file: old.env", "old.env:K=live");
    project.fields = "image: a, env_file: new.env".into();
    assert_eq!(project.up("bob", "new.env:K=test"), "K=live");
}

#[test]
fn deleting_a_line_removes_the_value_only_if_the_line_had_it() {
    let mut project = Project::new(FORMS[3], "K=live L=same M=1");
    project.up("bob", "K=test L=same M=1");
    for words in ["M=1", "M=1", "K=test M=1"] {
        assert_eq!(project.up("bob", words), "K=live M=1");
    }
}

#[test]
fn a_file_that_comes_after_the_first_deploy_is_unedited_too() {
    let mut project = Project::new(FORMS[3], "K=live");
    assert_eq!(project.up("bob", ""), "K=live");
    assert_eq!(project.up("bob", "K=test"), "K=live");
    assert_eq!(project.reported, "K");
}

#[test]
fn tracked_files_and_deploy_certificates_send_their_values() {
    let fields = "image: a, env_file: [tracked.env, .env]";
    let mut project = Project::new(fields, "tracked.env:T=1 K=live");
    assert_eq!(project.up("bob", "tracked.env:T=2 K=test"), "K=live T=2");
    assert_eq!(project.up("ci", "tracked.env:T=2 K=ci"), "K=ci T=2");
}

#[test]
fn an_override_outlasts_an_unedited_line() {
    let mut project = Project::new(FORMS[0], "K=live");
    project.cluster.by_hand.insert("K".into(), 15);
    assert_eq!(project.up("bob", "K=test"), "K=live");
    assert_eq!(project.reported, "");
    assert!(Manifest::of(&project.cluster).is_some_and(|it| it.replaced.is_empty()));
}

#[test]
fn a_public_field_keeps_its_value_and_a_confidential_one_is_refused() {
    let mut project = Project::new("image: 'a:${TAG}', env_file: .env", "TAG=1");
    assert_eq!(project.up("bob", "TAG=dev"), "TAG=1");
    assert_eq!((&*project.image, &*project.reported), ("a:1", "TAG"));

    let mut project = Project::new("image: a, build: { context: ., args: [K] }", "K=hunter2");
    assert!(!project.cluster.manifest.clone().unwrap_or_default().contains("hunter2"));
    assert!(project.try_up("bob", "K=test").is_err_and(|why| why.contains("--send-var K")));
}

#[test]
fn a_secret_file_is_sent_only_after_an_edit() {
    let mut project = Project::new("image: a, secrets: [key]", "key:live");
    for reported in ["./key", ""] {
        assert_eq!(project.up("bob", "key:test"), "key=live");
        assert_eq!(project.reported, reported);
    }
    for (folder, words, deployed) in [
        ("bob", "key:edit", "key=edit"),
        ("ann", "key:live", "key=edit"),
        ("ann", "key:live +./key", "key=live"),
        ("bob", "key:edit", "key=live"),
        ("ci", "key:ci", "key=ci"),
        ("cleo", "key:ci", "key=ci"),
    ] {
        assert_eq!(project.up(folder, words), deployed, "{folder} {words}");
        assert_eq!(project.reported, "");
    }

    let mut project = Project::new("image: a", "");
    project.fields = "image: a, secrets: [key]".into();
    assert_eq!(project.up("bob", "key:new"), "key=new");
}
