//! Tests whose value counts when several folders apply one project.

use crate::{
    read,
    read_options::ReadOptions,
    stored::{Known, Manifest, Memory, VariableFlags},
};
use disco_model::projects::variables::{Comparison, StoredVariables};
use std::{collections::BTreeMap, path::Path};

const FORMS: [&str; 5] = [
    "environment: [K]",
    "environment: { URL: 'db://${K:-x}@h' }",
    "env_file: .env",
    "env_file: .env, environment: { A: $K }",
    "command: a --key=$K",
];

#[derive(Default)]
struct Team {
    /// Of the only service.
    fields: &'static str,
    cluster: StoredVariables,
    now_ms: u64,
    /// The apply names another service.
    is_for_other: bool,
    memories: BTreeMap<String, Memory>,
    /// The secrets of the last apply.
    sent: String,
    warnings: String,
}

impl Team {
    /// Ann and Bob have applied the same `.env`.
    fn new(fields: &'static str, env: &str) -> Team {
        let mut team = Team { fields, now_ms: 10, ..Team::default() };
        team.play(&[("ann", env, ""), ("bob", env, "")]);
        team
    }

    /// Each step has a folder, the words for `up`, and its result.
    #[track_caller]
    fn play(&mut self, steps: &[(&str, &str, &str)]) {
        for step @ (folder, words, expected) in steps {
            assert_eq!(
                self.up(folder, words).as_deref(),
                Ok(*expected),
                "{}: {step:?}",
                self.fields
            );
        }
    }

    /// Returns the verdicts. A word is a line of `.env`, `$K=v` for the shell, `+K` for
    /// `--send-var`, or `-K` for `--remove-var`.
    fn up(&mut self, folder: &str, words: &str) -> Result<String, String> {
        let after = |sign| -> Vec<String> {
            words.split(' ').filter_map(|word| word.strip_prefix(sign)).map(String::from).collect()
        };
        let lines: Vec<_> =
            words.split(' ').filter(|word| !word.starts_with(['$', '+', '-'])).collect();
        let shell = after('$');
        let shell = shell.iter().filter_map(|word| word.split_once('='));
        let shell = shell.map(|(name, value)| (name.into(), value.into())).collect();
        let now_ms = self.now_ms;
        self.cluster.comparison = Some(Comparison { salt: [1; 32], now_ms, applied_ms: now_ms });
        let known = Known {
            cluster: self.cluster.clone(),
            manifest: Manifest::of(&self.cluster).unwrap_or_default(),
            memory: self.memories.get(folder).cloned().unwrap_or_default(),
            checkout_id: folder.into(),
            login: None,
            flags: VariableFlags::new(&after('+'), &after('-')),
            ..Known::default()
        };
        let mut reading = ReadOptions::default();
        *reading.adjustments.known = known.clone();
        let text = format!("services: {{ a: {{ image: a, {} }} }}", self.fields);
        let files = |path: &Path| {
            Ok(if path.ends_with(".env") { lines.join("\n") } else { text.clone() }.into_bytes())
        };
        let mut stack = read(Path::new("/project"), "s.yaml", &reading, shell, &files)?;
        if self.is_for_other {
            stack.secrets.clear();
            known.narrow(&mut stack.variables, &["other".into()].into(), |_| false);
        }
        let found = &stack.variables;
        known.flags.check(found, false)?;

        let manifest =
            known.next_manifest(found, !self.is_for_other, |name| stack.secrets.contains_key(name));
        // As in a cluster, the clock stands still while nothing changes.
        if known.is_changed_by(&manifest) {
            self.now_ms += 10;
        }
        self.cluster.manifest = Some(serde_json::json!(manifest).to_string());
        self.cluster.composed = stack.uses.keys().cloned().collect();
        self.memories.insert(folder.into(), known.next_memory(found));
        self.warnings = stack.warnings.concat();
        self.sent = stack.secrets.values().map(|value| String::from_utf8_lossy(value)).collect();
        let verdicts = found.verdicts.iter().map(|(name, verdict)| format!("{verdict:?} {name}"));
        Ok(verdicts.collect::<Vec<_>>().join(", "))
    }
}

#[test]
fn an_unedited_line_replaces_no_newer_value() {
    for fields in FORMS {
        let mut team = Team::new(fields, "K=old");
        team.play(&[
            ("ann", "K=new", "Replaces K"),
            ("bob", "K=old", "LocalIsOutdated K"),
            ("ci", "", "Kept K"),
            ("bob", "K=old", "LocalIsOutdated K"),
        ]);
        assert!(!team.sent.contains("old"), "{fields}");
        team.play(&[
            ("bob", "K=new", ""),
            ("ann", "K=new", ""),
            ("fresh", "K=test", "Replaces K"),
            ("ann", "K=new", "LocalIsOutdated K"),
            ("ann", "K=new +K", "Replaces K"),
            ("fresh", "K=test", "LocalIsOutdated K"),
            ("bob", "K=new", ""),
            ("bob", "K=", "Replaces K"),
            ("ann", "K=new", "LocalIsOutdated K"),
        ]);
    }
}

#[test]
fn a_rollback_makes_no_value_newer() {
    let mut team = Team::new(FORMS[0], "K=old");
    team.play(&[("ci", "K=rotated", "Replaces K")]);
    let before = team.cluster.clone();
    team.play(&[("ann", "K=new", "Replaces K")]);
    team.cluster = before;
    team.play(&[
        ("ci", "K=rotated", ""),
        ("bob", "K=old", "LocalIsOutdated K"),
        ("ann", "K=new", "Replaces K"),
    ]);
}

#[test]
fn undoing_a_failed_edit_replaces_no_newer_value() {
    for (is_by_hand, verdict) in [(false, "LocalIsOutdated K"), (true, "Overridden K")] {
        let mut team = Team::new(FORMS[0], "K=old");
        team.play(&[("ann", "K=new", "Replaces K")]);
        if is_by_hand {
            team.cluster.by_hand.insert("K".into(), team.now_ms);
        }
        let before = team.cluster.clone();
        for edit in ["K=bad", "K=worse"] {
            team.play(&[("bob", edit, "Replaces K")]);
            team.cluster = before.clone();
        }
        team.play(&[
            ("bob", "K=old", verdict),
            ("bob", "K=old", verdict),
            ("bob", "K=good", "Replaces K"),
            ("bob", "K=old", "Replaces K"),
        ]);
        assert!(team.warnings.contains("K is back at an outdated value"));
    }
}

#[test]
fn the_shell_always_counts_and_in_its_own_folder_only_once() {
    Team::new(FORMS[0], "K=old").play(&[
        ("ann", "K=old $K=once", "Replaces K"),
        ("ann", "K=old", "Replaces K"),
        ("ci", "$K=ci", "Replaces K"),
        ("bob", "K=old $K=ci", ""),
        ("bob", "K=old", "LocalIsOutdated K"),
        ("ann", "K=new", "Replaces K"),
        ("ci", "$K=ci", "Replaces K"),
    ]);
}

#[test]
fn the_shell_revives_no_outdated_line() {
    Team::new(FORMS[0], "K=old").play(&[
        ("ann", "K=new", "Replaces K"),
        ("bob", "K=old $K=once", "Replaces K"),
        ("bob", "K=old", "LocalIsOutdated K"),
    ]);
}

#[test]
fn an_owner_repairs_what_a_development_file_has_done() {
    let mut team = Team::new("env_file: .env", "K=live");
    team.play(&[
        ("dev", "K=test DEBUG=1", "Adds DEBUG, Replaces K"),
        ("ann", "K=live", "Kept DEBUG, LocalIsOutdated K"),
        ("ann", "K=live +K -DEBUG", "Replaces K"),
        ("dev", "K=test DEBUG=1", "LocalIsOutdated DEBUG, LocalIsOutdated K"),
        ("bob", "K=live", ""),
    ]);
    assert_eq!(team.sent, "live");
    for (words, why) in [
        ("K=live +L", "cannot send L"),
        ("+K", "cannot send K"),
        ("K=live -K", "delete it there first"),
        ("K=live -L", "no such variable"),
        ("K=live +K=x", "only names"),
    ] {
        assert!(team.up("ann", words).is_err_and(|error| error.contains(why)), "{words}");
    }
}

#[test]
fn deleting_a_line_is_one_edit() {
    Team::new("env_file: .env", "K=old").play(&[
        ("ann", "", ""),
        ("bob", "K=old", "LocalIsOutdated K"),
        ("bob", "K=new", "Adds K"),
        ("ann", "", "Kept K"),
        ("ann", "", "Kept K"),
    ]);
}

#[test]
fn the_flags_also_end_a_value_by_hand() {
    for (words, verdict) in [("K=old +K", "Replaces K"), ("-K", "")] {
        let mut team = Team::new(FORMS[0], "K=old");
        team.play(&[("bob", "K=test", "Replaces K")]);
        team.cluster.by_hand.insert("K".into(), team.now_ms);
        team.play(&[
            ("ann", "K=old", "Overridden K"),
            ("ann", words, verdict),
            ("bob", "K=test", "LocalIsOutdated K"),
        ]);
    }
}

#[test]
fn a_line_is_held_back_inside_another_and_when_its_use_is_new() {
    let mut team = Team::new("environment: [K, URL]", "K=old URL=$K@a L=old");
    team.fields = "environment: [K, URL, L]";
    team.play(&[
        ("ann", "K=new URL=$K@a L=new", "Replaces K, Adds L, Replaces URL"),
        (
            "bob",
            "K=old URL=$K@a L=old",
            "LocalIsOutdated K, LocalIsOutdated L, LocalIsOutdated URL",
        ),
    ]);
    team.fields = "env_file: .env";
    team.play(&[(
        "bob",
        "K=old URL=$K@b L=old",
        "LocalIsOutdated K, LocalIsOutdated L, Replaces URL",
    )]);
    assert!(team.sent.contains("@b") && !team.sent.contains("old"), "{}", team.sent);
}

#[test]
fn an_outdated_line_is_refused_where_no_stored_value_fits() {
    for fields in ["user: $K", "build: { context: ., args: [K] }"] {
        let mut team = Team::new(fields, "K=1");
        team.play(&[("ann", "K=2", "Replaces K")]);
        assert!(team.up("bob", "K=1").is_err_and(|why| why.contains("--send-var K")), "{fields}");
        team.play(&[("bob", "K=2", ""), ("ann", "K=2", "")]);
    }
}

#[test]
fn a_value_from_an_earlier_release_is_protected_too() {
    let mut team = Team::new(FORMS[0], "K=old");
    team.play(&[("ann", "K=new", "Replaces K")]);
    let mut manifest = Manifest::of(&team.cluster).expect("it was stored");
    (manifest.entries[0].digest, manifest.entries[0].given_ms) = (None, 0);
    team.cluster.manifest = Some(serde_json::json!(manifest).to_string());
    team.memories.values_mut().for_each(|memory| memory.counted_ms.clear());
    team.play(&[
        ("bob", "K=old", "LocalIsOutdated K"),
        ("ann", "K=new", ""),
        ("bob", "K=old", "LocalIsOutdated K"),
    ]);
}

#[test]
fn an_edit_counts_only_once_its_service_is_applied() {
    for fields in [FORMS[0], "user: $K"] {
        let mut team = Team::new(fields, "K=1");
        team.is_for_other = true;
        team.play(&[("ann", "K=2", "")]);
        team.is_for_other = false;
        team.play(&[("bob", "K=1", ""), ("ann", "K=2", "Replaces K")]);
    }
}

#[test]
fn a_clock_that_is_set_back_makes_no_line_newer() {
    let mut team = Team::new(FORMS[0], "K=old");
    team.now_ms = 1_000;
    team.play(&[("bob", "K=old", "")]);
    team.now_ms = 30;
    team.play(&[("ann", "K=new", "Replaces K"), ("bob", "K=old", "LocalIsOutdated K")]);
}
