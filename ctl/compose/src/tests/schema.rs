//! Checks that each field in the Compose schema is converted, warned of or refused by name.
//!
//! `schema.txt` has the names of `schema/compose-spec.json` in github.com/compose-spec/compose-go,
//! as of July 2026, and the later `umask` and top-level `jobs`. It leaves out what is inside a field
//! that is warned of or refused as a whole.
//!
//! A line `@ PATH` begins the fields of one object. It continues with the fields of a service, and
//! after ` | ` with top-level fields, in which `FIELD` marks the place of the object's fields. Each
//! further line has a sign, and then samples that are separated by `; `:
//! - `>` the field changes the stack, without a warning;
//! - `?` a warning names it, and `!` an error;
//! - `=` it changes nothing, for the reason in the comment above;
//! - `+` only names, of the fields that the line `@` needs and has already.

use super::Case;
use crate::{Stack, service::field_names};
use std::{collections::BTreeSet, fs, path::Path};

/// Reads the file that `template` describes, with `field` in it. Drops what merely repeats the file.
fn read(template: &str, field: &str) -> Result<Stack, String> {
    let template = template.replace("FIELD", field).replace("{ , ", "{ ");
    let (service, top) = template.split_once(" | ").unwrap_or((&template, ""));
    let text = format!(
        "services:\n  a: {{ {service} }}\n  b: {{ image: b }}\n{top}\n-- f\nA='1'\n-- g.yaml\n\
         services: {{ b: {{ image: g, user: \"g${{A:-}}\", volumes: [./x:/x] }} }}\n-- environment\nB=2"
    );
    let stack = Case::new(&text).read()?;
    Ok(Stack { document: Default::default(), sources: Default::default(), ..stack })
}

#[test]
fn each_field_of_the_compose_schema_is_converted_or_named() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/schema.txt");
    let table = fs::read_to_string(path).expect("the table exists");
    let (mut object, mut template) = ("", "");
    let mut service_fields = BTreeSet::new();
    let mut wrong = Vec::new();

    for (sign, rest) in table.lines().filter_map(|line| line.split_once(' ')) {
        if sign == "@" {
            (object, template) = rest.split_once(' ').expect("a template follows the path");
        }
        for sample in rest.split("; ").filter(|_| !["@", "#"].contains(&sign)) {
            let name = sample.split(':').next().unwrap_or_default();
            if object == "services.*" {
                service_fields.insert(name);
            }

            let without = read(template, "").expect(template);
            let is_named = |message: &String| {
                let is_misspelling = message.contains("no field") || message.contains("such field");
                message.contains(name) && !is_misspelling
            };
            let with = read(template, sample);
            let is_right = match (sign, &with) {
                ("+", _) => template.contains(&format!("{name}:")),
                (">", Ok(with)) => *with != without && with.warnings == without.warnings,
                ("?", Ok(with)) => with.warnings.iter().any(is_named),
                ("!", Err(error)) => is_named(error),
                ("=", Ok(with)) => *with == without,
                _ => false,
            };
            if !is_right {
                wrong.push(format!("{object}: {sign} {sample}: {:?}", with.map(|it| it.warnings)));
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
    // `extends` is resolved while the files are loaded.
    assert_eq!(service_fields, field_names().chain(["extends"]).collect());
}

#[test]
fn an_invisible_flaw_of_a_file_is_named() {
    let said = |text: &str| Case::new(text).results().join("\n");
    for text in [
        "services:\n  a:\n    image:\u{a0}a\n    user: b",
        "services:\n  a:\n\u{a0}\u{a0}\u{a0}\u{a0}image: a",
        "services:\n  a:\n    image\u{a0}: a",
        "services:\n  a:\n    image: \u{202f}a",
        "services:\n  a: { image: a, command: 'Prix:\u{a0}1' }\n  b:\u{a0}\n    image: b",
    ] {
        assert!(said(text).contains("s.yaml:3: replace its no-break space"), "{}", said(text));
    }
    // Each command reads the stack's name first.
    let read = |path: &std::path::Path| match path.ends_with("s.yaml") {
        true => Ok(Vec::from("services:\u{a0}\n  a:\n    image: a")),
        false => Err(std::io::ErrorKind::NotFound.into()),
    };
    let name = crate::wanted_name("/p".as_ref(), "s.yaml", &Default::default(), [].into(), &read);
    assert!(name.is_err_and(|it| it.contains("s.yaml:1: replace its no-break space (U+00A0)")));
    assert!(!said("command: \"echo Prix\u{a0}:\u{a0}1\"").contains("no-break"));

    for value in ["${B}", "${B:?}"] {
        let said = said(&format!("user: \"u{value}\"\n-- .env\nA=1\rB=2\r"));
        assert!(said.contains(".env:1: the lines end with CR alone"), "{said}");
    }
    assert!(!said("user: \"u${A}\"\n-- .env\nA=1\r").contains("CR"));
}
