//! Tests that data is not lost in silence by an update, by a clean-up, or because it is in a folder
//! of the node.

use crate::copied::{SCRIPT, SOON, fails, folder_of, noise, writing, written};
use std::{fs, path::Path};
use testkit::{
    image::archive,
    project::{Project, text},
    wait::wait_until,
};

fn run_named_command(project: &Project, message: &str) {
    let command = message
        .split('`')
        .find_map(|part| part.strip_prefix("disco ").filter(|rest| rest.contains("--snapshot")));
    project.ok(&command
        .unwrap_or_else(|| panic!("no command in: {message}"))
        .split(' ')
        .chain(["--yes"])
        .collect::<Vec<_>>());
}

fn until_problem(project: &Project, words: &str) -> String {
    let problems =
        || project.status().map(|status| status["problems"].to_string()).unwrap_or_default();
    wait_until(SOON, words, || problems().contains(words), || project.tell());
    problems()
}

#[test]
fn data_comes_back_after_a_failed_migration_and_a_clean_up_and_follows_a_new_name() {
    let project = writing();
    let photo = noise(256);
    let library = tempfile::tempdir().expect("a temporary folder");
    let has_photo =
        |folder: &Path| fs::read(folder.join("photo")).is_ok_and(|found| found == photo);
    fs::write(folder_of(&project, "data").join("photo"), &photo).expect("the disk works");
    assert!(project.ok(&["status"]).contains("has no backup yet (data)"), "{}", project.tell());

    project.ok(&[
        "image",
        "push",
        "next",
        &archive(library.path(), "next page").display().to_string(),
    ]);
    let next = SCRIPT.replace(
        r#"image: "app""#,
        r#"image: "next", restart: "never", update: { rollback: true }"#,
    );
    project.write(
        "cluster.js",
        &next.replace("write] }", r#""echo migrated >/data/photo; exit 1"] }"#),
    );
    let applied = project.disco(&["apply", "--yes"]);
    let said = text(&applied.stdout) + &text(&applied.stderr);
    assert!(
        said.contains("volume `data` is backed up first")
            && !applied.status.success()
            && !has_photo(&folder_of(&project, "data")),
        "{said}"
    );
    run_named_command(
        &project,
        said.rsplit("has failed at service").next().expect("there is a last part"),
    );
    assert!(has_photo(&folder_of(&project, "data")));

    project.ok(&["service", "scale", "db", "0"]);
    wait_until(SOON, "the task to end", || project.tasks("db").is_empty(), || project.tell());
    let files = fs::read_dir(folder_of(&project, "data")).expect("the disk works");
    files.flatten().for_each(|file| fs::remove_file(file.path()).expect("the disk works"));
    project.ok(&["volume", "backup", "data"]);
    // The service is no database, so it starts on the emptied volume.
    project.ok(&["service", "scale", "db", "1"]);
    run_named_command(&project, &until_problem(&project, "volume data has lost most of its data"));

    project.ok(&["volume", "rename", "data", "rows", "--yes"]);
    until_problem(&project, "its volume data is now rows");
    let path = library.path().display().to_string();
    fs::write(library.path().join("photo"), &photo).expect("the disk works");
    project.write(
        "cluster.js",
        &SCRIPT.replace(r#""data:/data""#, &format!(r#""rows:/data", "{path}:/library""#)),
    );
    project.ok(&["apply", "--yes"]);
    wait_until(SOON, "the service to write", || written(&project).is_some(), || project.tell());
    assert!(has_photo(Path::new(&format!("/proc/{}/root/data", project.tasks("db")[0].pid))));

    assert!(
        project.ok(&["status"]).contains(&format!("bind mounts are not backed up ({path})")),
        "{}",
        project.tell()
    );
    project.ok(&["volume", "backup", &path]);
    fails(
        &project,
        &["volume", "restore", &path, "--yes"],
        "`--as NAME` restores it into a volume",
    );
    project.ok(&["volume", "restore", &path, "--as", "library"]);
    assert!(has_photo(&folder_of(&project, "library")));
}
