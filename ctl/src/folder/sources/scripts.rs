//! Finds the scripts that Disco itself loads from a project folder. They may have a webhook or a
//! server's login, so they reach no upload and no build, unless that names the file itself.

use crate::folder::modules::ENTRY;
use std::{
    fs,
    path::{Path, PathBuf},
};

const CLIENT: &str = "client.js";
const HOSTS: &str = "hosts.js";

/// Returns the paths, relative to `folder`, of those scripts of the `project` folder that lie in
/// it. For a script that is a symbolic link, the target is listed too.
pub fn scripts_in(folder: &Path, project: &Path) -> Vec<PathBuf> {
    let (Ok(folder), Ok(project)) = (folder.canonicalize(), project.canonicalize()) else {
        return Vec::new();
    };
    let mut scripts = Vec::new();
    for name in [ENTRY, CLIENT, HOSTS] {
        let path = project.join(name);
        let Ok(target) = path.canonicalize() else { continue };
        for path in [&path, &target] {
            if let Ok(inside) = path.strip_prefix(&folder)
                && inside != Path::new("")
                && target.is_file()
                && is_of_disco(&project, name)
            {
                scripts.push(inside.to_owned());
            }
        }
    }
    scripts.dedup();
    scripts
}

/// Whether the project's script `name` is Disco's, and not a file of the app. A deploy from git or
/// from a connected folder loads no client.js, so an app can have one of its own.
fn is_of_disco(project: &Path, name: &str) -> bool {
    let text_of = |name: &str| {
        String::from_utf8_lossy(&fs::read(project.join(name)).unwrap_or_default()).into_owned()
    };
    match name {
        // Disco's client.js must export `init`.
        CLIENT => {
            let text = text_of(CLIENT);
            let words = || text.split(|it: char| !it.is_alphanumeric() && it != '_');
            words().any(|word| word == "export") && words().any(|word| word == "init")
        }
        HOSTS => {
            let imports = |name| is_of_disco(project, name) && text_of(name).contains("/hosts.js");
            imports(CLIENT) || imports(ENTRY) || text_of(HOSTS).contains("export const hosts")
        }
        _ => true,
    }
}

/// Returns the pattern, for `.dockerignore` or `.gitignore`, that matches only this relative path.
pub fn literal_pattern(path: &Path) -> String {
    let mut pattern = String::from("/");
    for letter in path.to_string_lossy().chars() {
        pattern.extend("*?[\\".contains(letter).then_some('\\'));
        pattern.push(letter);
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_scripts_that_disco_loads_are_found() {
        let top = tempfile::tempdir().unwrap();
        let project = top.path().join("shop");
        fs::create_dir_all(project.join("public")).unwrap();
        for name in ["cluster.js", "hosts.js", "public/client.js", "public/cluster.js"] {
            fs::write(project.join(name), "run()").unwrap();
        }
        let found = |folder: &str| scripts_in(&project.join(folder), &project);
        assert_eq!(found("."), [Path::new("cluster.js")]);
        assert_eq!(found(".."), [Path::new("shop/cluster.js")]);
        assert!(found("public").is_empty() && found("cluster.js").is_empty());

        let import = "import { hosts } from './hosts.js';";
        let client = project.join("client.js");
        fs::write(&client, format!("{import} export const initial = 1;")).unwrap();
        assert_eq!(found("."), [Path::new("cluster.js")]);
        fs::write(&client, format!("{import} export async function init() {{}}")).unwrap();
        assert_eq!(found("."), ["cluster.js", "client.js", "hosts.js"].map(Path::new));
    }
}
