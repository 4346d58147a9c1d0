//! Tests uploading to a real cluster: images, files next to cluster.js, and volume data. The nodes
//! run containers, so the tests need root.

use disco_pki::sha256;
use serde_json::{Value, json};
use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use testkit::{
    image::archive,
    project::{Project, text},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(15);

fn declare(project: &Project, services: &str) {
    let init = "export async function init() { return new Cluster({ name: 'example', provider: \
                await LocalProvider.init({ name: 'l' }) }) }";
    project.write(
        "cluster.js",
        &format!("{init}\nexport function configure(cluster) {{ {services} }}\n"),
    );
}

/// Returns whether the instance has a complete image. A node writes an image's record only after it
/// has all files of the image.
fn has_images(instance: &Path) -> bool {
    fs::read_dir(instance.join("data/images/records")).is_ok_and(|records| records.count() > 0)
}

/// Waits until the service has `count` tasks, and each of them answers with this text.
fn wait_for(project: &Project, service: &str, count: usize, words: &str) {
    let all = || {
        let tasks = project.tasks(service);
        tasks.len() == count && tasks.iter().all(|task| task.says().as_deref() == Some(words))
    };
    wait_until(SOON, &format!("{count} tasks of {service} that say {words}"), all, || {
        project.tell()
    });
}

#[test]
fn a_pushed_image_runs_although_the_node_that_got_it_is_gone() {
    let project = Project::new();
    declare(&project, "");
    project.ok(&["bootstrap", "--yes"]);
    let folder = tempfile::tempdir().expect("a temporary folder");

    // Pass the archive on standard input, like `docker save app | disco image push app`.
    let one = File::open(archive(folder.path(), "one")).expect("the file was just written");
    let pushed = project
        .command(&["image", "push", "app", "--json"])
        .stdin(Stdio::from(one))
        .output()
        .expect("disco starts");
    assert!(pushed.status.success(), "{}", text(&pushed.stderr));
    let pushed: Value = serde_json::from_slice(&pushed.stdout).expect("the output is JSON");
    assert_eq!(
        (&pushed["name"], pushed["managers"].as_array().map(Vec::len)),
        (&json!("app:latest"), Some(3)),
        "{pushed}"
    );

    let status = project.status().expect("the cluster answers");
    let nodes = status["nodes"].as_array().expect("a list");
    let got_it = nodes
        .iter()
        .find(|node| node["name"] == pushed["managers"][0])
        .expect("the node is listed");
    let instance = got_it["instance"].as_str().expect("the node has an instance").to_owned();
    project.ok(&["instance", "terminate", &instance, "--yes"]);
    // The server is process 1 of its container, and ignores SIGTERM. So stop it with SIGKILL.
    let web = "cluster.service('web', { image: 'app', ports: [80], replicas: 2, stop: { signal: \
               'SIGKILL' } })";
    declare(&project, web);
    project.ok(&["apply", "--yes"]);
    wait_for(&project, "web", 2, "one");
    let all_have_it = || {
        let instances = project.instances();
        instances.len() == 3
            && !instances.iter().any(|path| path.ends_with(&instance))
            && instances.iter().all(|path| has_images(path))
    };
    wait_until(SOON * 2, "the new manager to copy the image", all_have_it, || project.tell());

    assert_eq!(project.disco(&["plan"]).status.code(), Some(0), "the image must not be sent again");
    let mut run = Command::new(testkit::programs::disco());
    run.env("DISCO_DIR", project.path())
        .args(["run", "web", "/busybox", "cat", "/index.html"])
        .stdin(Stdio::null());
    let shown = run.output().expect("disco starts");
    assert_eq!(text(&shown.stdout), "one", "{}", text(&shown.stderr));
    let two = archive(folder.path(), "two");
    project.ok(&["image", "push", "app", &two.display().to_string()]);
    let planned = project.disco(&["plan"]);
    assert_eq!(
        (planned.status.code(), text(&planned.stdout).contains("image app")),
        (Some(2), true),
        "{}",
        text(&planned.stdout)
    );
    assert_eq!(
        project.tasks("web")[0].says().as_deref(),
        Some("one"),
        "tasks must keep their image until the next `disco apply`"
    );
    project.ok(&["service", "update", "web"]);
    wait_for(&project, "web", 2, "two");
    assert_eq!(
        project.disco(&["plan"]).status.code(),
        Some(0),
        "after the update, the plan must be empty"
    );
    let again = project.disco(&["service", "update", "--all"]);
    assert!(
        again.status.success() && text(&again.stderr).contains("web: app is unchanged"),
        "{}",
        text(&again.stderr)
    );
    project.ok(&[
        "image",
        "push",
        "app",
        &folder.path().join("one/image.tar").display().to_string(),
    ]);
    project.ok(&["apply", "--yes"]);
    wait_for(&project, "web", 2, "one");

    for (arguments, words) in [
        (&["image", "rm", "app"][..], "web still uses the image `app:latest`"),
        (&["image", "rm", "nginx"], "there is no image `nginx:latest`"),
        (&["image", "push", "app", "/proc/version"], "docker save app | disco image push app"),
        (&["image", "push", "app"], "standard input is empty"),
    ] {
        let refused = project.disco(arguments);
        assert!(
            refused.status.code() == Some(1) && text(&refused.stderr).contains(words),
            "{}",
            text(&refused.stderr)
        );
    }
    declare(&project, "");
    project.ok(&["apply", "--yes"]);
    // An OCI layout may be a folder.
    let layout = folder.path().join("layout");
    let image = folder.path().join("one/image");
    fs::create_dir_all(layout.join("blobs/sha256")).expect("this test made the folder");
    let blob = |bytes: Vec<u8>| {
        let digest = hex::encode(sha256(&bytes));
        fs::write(layout.join("blobs/sha256").join(&digest), &bytes)
            .expect("this test made the folder");
        json!({ "digest": format!("sha256:{digest}"), "size": bytes.len() })
    };
    let [config, layer] = ["config.json", "layer.tar"]
        .map(|name| blob(fs::read(image.join(name)).expect("the image has it")));
    let manifest = blob(json!({ "config": config, "layers": [layer] }).to_string().into_bytes());
    fs::write(layout.join("index.json"), json!({ "manifests": [manifest] }).to_string())
        .expect("this test made the folder");
    let pushed = project.ok(&["image", "push", "app", &layout.display().to_string(), "--json"]);
    assert!(pushed.contains(manifest["digest"].as_str().expect("a string")), "{pushed}");
    wait_until(
        SOON,
        "the removed service to free its image",
        || project.disco(&["image", "rm", "app"]).status.success(),
        || project.tell(),
    );
    assert_eq!(project.ok(&["image", "ls", "--json"]).trim(), "[]");
    project.ok(&["destroy", "--yes"]);
}

/// A fake builder. Instead of building an image, it reads the image's id and archive from files in
/// the build folder.
const BUILDER: &str = r#"#!/bin/sh
case $1 in
    build) for folder; do :; done; cat "$folder/id" >"$3" && echo "$folder" >"$0.folder" && echo "$* V=$V" >>"$0.calls" ;;
    save) cat "$(cat "$0.folder")/image.tar" ;;
esac
"#;

#[test]
fn images_are_built_from_folders_beside_the_script_and_sent_when_they_change() {
    let project = Project::new();
    project.write("client.js", "export async function init() { return new Cluster({ name: 'example', provider: await LocalProvider.init({ name: 'l' }) }) }
        export async function bootstrap(cluster) { await cluster.start_instance(); await cluster.scale(1) }");
    let options = "ports: [80], stop: { signal: 'SIGKILL' }";
    declare(
        &project,
        &format!(
            "cluster.service('file', {{ image: './file.tar', {options} }}); \
             cluster.service('folder', {{ build: 'web', {options} }})"
        ),
    );
    let folder = tempfile::tempdir().expect("a temporary folder");
    let give = |words: &str, to: &str| {
        fs::copy(archive(folder.path(), words), project.path().join(to))
            .expect("this test made the folder")
    };
    fs::create_dir(project.path().join("web")).expect("this test made the folder");
    project.write("web/id", "sha256:1");
    give("one", "file.tar");
    give("two", "web/image.tar");
    // A `docker` without a daemon must not hide the next builder.
    for (name, text) in [("docker", "#!/bin/sh\nexit 1"), ("podman", BUILDER)] {
        let path = folder.path().join(name);
        fs::write(&path, text)
            .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o755)))
            .expect("this test made the folder");
    }
    let path = format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap_or_default());
    let run = |arguments: &[&str]| {
        let output = project.command(arguments).env("PATH", &path).output().expect("disco starts");
        assert!(output.status.success(), "{}{}", text(&output.stderr), project.tell());
        text(&output.stderr)
    };

    run(&["bootstrap", "--yes"]);
    wait_for(&project, "file", 1, "one");
    wait_for(&project, "folder", 1, "two");
    let said = run(&["apply", "--yes"]);
    assert!(said.contains("nothing to change") && !said.contains("sent image"), "{said}");

    give("three", "file.tar");
    let said = run(&["apply", "--yes"]);
    assert!(said.contains("sent image ./file.tar") && !said.contains("./web"), "{said}");
    wait_for(&project, "file", 1, "three");
    project.write("web/id", "sha256:2");
    give("four", "web/image.tar");
    let planned = project.disco(&["plan"]);
    assert_eq!(
        (planned.status.code(), text(&planned.stdout).as_str()),
        (Some(2), "~ image ./web  its source has changed\n")
    );
    run(&["apply", "--yes"]);
    wait_for(&project, "folder", 1, "four");
    project.ok(&["plan"]);

    // One folder gives two images.
    let service = |target: &str| {
        format!(
            "  {target}: {{ build: {{ context: web, target: {target}, args: [V] }}, stop_signal: \
             SIGKILL }}\n"
        )
    };
    project.write("compose.yaml", &format!("name: s\nservices:\n{}{}", service("a"), service("b")));
    project.write(".env", "V=private");
    declare(&project, "cluster.stack(stack)");
    let script = fs::read_to_string(project.path().join("cluster.js")).expect("this test wrote it");
    project.write("cluster.js", &format!("import stack from './compose.yaml';\n{script}"));
    assert_eq!(run(&["apply", "--yes"]).matches("sent image ./web#").count(), 2);
    let calls =
        fs::read_to_string(folder.path().join("podman.calls")).expect("the builder wrote it");
    for target in ["a", "b"] {
        let call =
            format!("--target={target} --build-arg=V {}/web V=private", project.path().display());
        assert!(calls.contains(&call) && calls.contains("--platform=linux/"), "{calls}");
    }

    // Unchanged sources reach the builder only if the user asks for that.
    let builds = |arguments: &[&str]| {
        let log = folder.path().join("podman.calls");
        fs::write(&log, "").expect("this test made the folder");
        run(arguments);
        fs::read_to_string(log).expect("it was just written").matches("--target=").count()
    };
    assert_eq!([builds(&["up", "-d"]), builds(&["up", "-d", "--build"])], [0, 2]);
    let forced = service("a").replace("stop_signal", "pull_policy: build, stop_signal");
    project.write("compose.yaml", &format!("name: s\nservices:\n{forced}{}", service("b")));
    assert_eq!(builds(&["up", "-d"]), 1);

    project.write(".env", "V=other");
    assert_eq!(text(&project.disco(&["plan"]).stdout).matches("its source has changed").count(), 2);
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn files_beside_the_script_are_sent_to_all_nodes_and_a_folder_that_is_written_to_becomes_a_volume()
{
    let project = Project::new();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let image = archive(folder.path(), "image");
    let serve = |mounts: &str, copies: u32| {
        format!("cluster.service('web', {{ image: 'app', ports: [80], stop: {{ signal: 'SIGKILL' }}, volumes: [{mounts}], replicas: {copies},
                command: ['/busybox', 'httpd', '-f', '-p', '80', '-h', '/www'] }})")
    };
    let run = |arguments: &[&str], code: i32| {
        let output = project.disco(arguments);
        let said = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {said}");
        said
    };
    declare(&project, "");
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["image", "push", "app", &image.display().to_string()]);

    declare(&project, &serve("'./www:/www:ro', './app.conf:/etc/app.conf'", 3));
    assert!(run(&["apply", "--yes"], 1).contains("./app.conf does not exist"));
    project.write("app.conf", "mode=1");
    assert!(run(&["apply", "--yes"], 1).contains("./www does not exist"));
    fs::create_dir(project.path().join("www")).expect("this test made the folder");
    project.write("www/index.html", "one");
    assert!(run(&["apply", "--yes"], 0).contains("sent ./www"));
    wait_for(&project, "web", 3, "one");

    assert!(run(&["plan"], 0).contains("nothing to change"));
    project.write("www/index.html", "two");
    assert!(run(&["plan"], 2).contains("./www:/www:ro"));
    let said = run(&["apply", "--yes"], 0);
    assert!(said.contains("sent ./www") && !said.contains("sent ./app.conf"), "{said}");
    wait_for(&project, "web", 3, "two");
    run(&["apply", "--rollback", "--yes"], 0);
    wait_for(&project, "web", 3, "one");

    fs::rename(project.path().join("www"), project.path().join("data"))
        .expect("this test made the folder");
    declare(&project, &serve("'./data:/www'", 1));
    run(&["apply", "--yes"], 0);
    wait_for(&project, "web", 1, "two");
    project.write("data/index.html", "three");
    assert!(run(&["plan"], 2).contains("./data:/www"));
    run(&["apply", "--yes"], 0);
    wait_for(&project, "web", 1, "three");
    assert!(run(&["volume", "ls"], 0).contains("data"));
    declare(&project, &serve("'./data:/www'", 2));
    assert!(run(&["plan"], 1).contains("`replicas` is at most 1 with the folder ./data"));
    project.ok(&["destroy", "--yes"]);
}

/// A worker can ask only managers for an image. So a manager that lacks the image must fetch the
/// image's files from another node and forward them.
#[test]
fn a_worker_gets_an_image_that_only_another_worker_has() {
    let project = Project::new();
    project.write("client.js", "export async function init() {
            return new Cluster({ name: 'example', provider: await LocalProvider.init({ name: 'l' }), managers: 1 });
        }
        export async function bootstrap(cluster) { await cluster.start_instance(); await cluster.scale(3) }");
    declare(&project, "");
    project.ok(&["bootstrap", "--yes"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let image = archive(folder.path(), "one");
    project.ok(&["image", "push", "app", &image.display().to_string()]);

    let status = project.status().expect("the cluster answers");
    let nodes = status["nodes"].as_array().expect("a list");
    let text = |value: &Value| value.as_str().expect("the value is a string").to_owned();
    let files_of = |node: &Value| {
        project.path().join(".disco/instances").join(text(&node["instance"])).join("data/images")
    };
    let (managers, workers): (Vec<&Value>, Vec<&Value>) =
        nodes.iter().partition(|node| node["role"] == "manager");
    let ([manager], [first, second]) = (&managers[..], &workers[..]) else {
        panic!("one manager and two workers: {status}")
    };
    project.ok(&["node", "drain", &text(&second["name"])]);
    declare(
        &project,
        "cluster.service('web', { image: 'app', ports: [80], replicas: 2, stop: { signal: \
         'SIGKILL' } })",
    );
    project.ok(&["apply", "--yes"]);
    wait_for(&project, "web", 2, "one");
    let has_files = |node: &Value| {
        fs::read_dir(files_of(node).join("records")).is_ok_and(|records| records.count() > 0)
    };
    assert_eq!(
        [manager, first, second].map(|node| has_files(node)),
        [true, true, false],
        "{}",
        project.tell()
    );

    for part in ["blobs", "records"] {
        for file in
            fs::read_dir(files_of(manager).join(part)).expect("the node has an image").flatten()
        {
            fs::remove_file(file.path()).expect("this test made the folder");
        }
    }
    // Simulate a power cut during an earlier download: the node has a partly downloaded layer with
    // wrong bytes.
    let layer = sha256(
        &fs::read(image.with_file_name("image").join("layer.tar"))
            .expect("the test wrote the layer"),
    );
    fs::write(
        files_of(second).join("blobs").join(format!("{}.part", hex::encode(layer))),
        [7; 1_000],
    )
    .expect("this test made the folder");
    project.ok(&["node", "drain", "--off", &text(&second["name"])]);
    project.ok(&["service", "scale", "web", "3"]);
    wait_for(&project, "web", 3, "one");
    assert_eq!(
        [manager, first, second].map(|node| has_files(node)),
        [false, true, true],
        "{}",
        project.tell()
    );
    project.ok(&["destroy", "--yes"]);
}

/// A fake `docker` command for `disco volume import`. It has two volumes: `old` contains the files
/// of a local folder, and `broken` fails partway through being read.
const DOCKER_VOLUMES: &str = r#"#!/bin/sh
case "$1 $2" in
    "volume inspect") [ "$3" != missing ] || { echo "no such volume" >&2; exit 1; } ;;
    "import -") cat >/dev/null; echo sha256:7 ;;
    "create --volume") echo "${3%%:*}" ;;
    "cp old:/data/.") tar -C "$0.data" -cf - . ;;
    "cp broken:/data/.") tar -C "$0.data" -cf - . | head -c 2000; exit 1 ;;
    "rm old" | "rm broken" | "rmi sha256:7") echo "$1" >>"$0.removed" ;;
    *) echo "unexpected: $*" >&2; exit 1 ;;
esac
"#;

#[test]
fn data_is_imported_given_up_and_brought_back() {
    let project = Project::new();
    project.write("client.js", "export async function init() { return new Cluster({ name: 'example', provider: await LocalProvider.init({ name: 'l' }) }) }
        export async function bootstrap(cluster) { await cluster.start_instance(); await cluster.scale(1) }");
    declare(&project, "");
    project.ok(&["bootstrap", "--yes"]);
    let folder = tempfile::tempdir().expect("a temporary folder");
    let image = archive(folder.path(), "image");
    project.ok(&["image", "push", "app", &image.display().to_string()]);

    let data = folder.path().join("data");
    let script = "mkdir -p inner && echo -n imported >index.html && ln index.html inner/same && ln -s inner/same link && touch .wh.name &&
        chown 1000:1001 index.html && chmod 640 index.html && chmod 1777 . && chown 33 inner";
    let made = fs::create_dir(&data)
        .and_then(|()| Command::new("sh").args(["-c", script]).current_dir(&data).status());
    assert!(made.is_ok_and(|status| status.success()), "this test needs root");
    project.ok(&["volume", "import", "data", &data.display().to_string()]);
    let inspect = |name: &str| -> Value {
        serde_json::from_str(&project.ok(&["volume", "inspect", name, "--json"]))
            .expect("it prints JSON")
    };
    let volume = inspect("data");
    assert_eq!((&volume["files"], &volume["used_by"]), (&json!(4), &json!([])), "{volume}");
    let path = PathBuf::from(volume["path"].as_str().expect("a text"));
    let about = |name: &str| {
        let about =
            fs::symlink_metadata(path.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        (about.uid(), about.gid(), format!("{:o}", about.mode() & 0o7777))
    };
    assert_eq!(
        [about("index.html"), about("")],
        [(1000, 1001, "640".into()), (0, 0, "1777".into())]
    );
    assert_eq!((about("inner").0, about(".wh.name").0), (33, 0));
    assert_eq!(fs::read_link(path.join("link")).expect("it is a link"), Path::new("inner/same"));
    assert_eq!(fs::metadata(path.join("inner/same")).expect("it is there").nlink(), 2);

    let web = "cluster.service('web', { image: 'app', command: ['/busybox', 'httpd', '-f', '-p', '80', '-h', '/data'], ports: [80],
        volumes: ['data:/data'], stop: { signal: 'SIGKILL' } })";
    declare(&project, web);
    project.ok(&["apply", "--yes"]);
    wait_for(&project, "web", 1, "imported");
    project.ok(&["volume", "rm", "data", "--yes"]);
    let has_new_volume = || inspect("data")["number"] != volume["number"];
    wait_until(SOON, "the service to begin with an empty volume", has_new_volume, || {
        project.tell()
    });
    assert!(
        project.ok(&["volume", "ls"]).contains("`disco volume restore data."),
        "the list must say how to restore the data"
    );
    project.ok(&["volume", "restore", "data", "--yes"]);
    wait_for(&project, "web", 1, "imported");
    assert_eq!(inspect("data")["number"], volume["number"]);

    let docker = folder.path().join("docker");
    fs::write(&docker, DOCKER_VOLUMES)
        .and_then(|()| fs::set_permissions(&docker, Permissions::from_mode(0o755)))
        .and_then(|()| fs::rename(&data, folder.path().join("docker.data")))
        .expect("this test made the folder");
    let programs =
        format!("{}:{}", folder.path().display(), std::env::var("PATH").unwrap_or_default());
    let import = |name: &str, from: &str| {
        let output = project
            .command(&["volume", "import", name, from])
            .env("PATH", &programs)
            .output()
            .expect("disco starts");
        (output.status.code(), text(&output.stderr))
    };
    for (name, from, why) in [
        ("data", "docker:old", "there is a volume data already"),
        ("more", "docker:missing", "no such volume"),
        ("more", "./nothing", "is not a folder on this machine"),
        ("more", "docker:broken", "the program that packs the data ended with"),
    ] {
        let (code, said) = import(name, from);
        assert!(code != Some(0) && said.contains(why), "{name} {from}: {said}");
    }
    // The leader learns of the interruption only after the command has exited.
    let is_gone = || !project.ok(&["volume", "ls", "--json"]).contains("\"more\"");
    wait_until(SOON, "an interrupted import to leave nothing behind", is_gone, || project.tell());
    assert_eq!(import("more", "docker:old").0, Some(0));
    assert_eq!(inspect("more")["files"], 4);
    let removed = fs::read_to_string(folder.path().join("docker.removed")).expect("it was used");
    assert_eq!(
        removed.lines().filter(|line| *line == "rm").count(),
        removed.lines().filter(|line| *line == "rmi").count()
    );

    let asked = project.disco(&["destroy"]);
    assert!(
        text(&asked.stderr).contains("volume data on n1 (used by web)"),
        "{}",
        text(&asked.stderr)
    );
    project.ok(&["destroy", "--yes"]);
}
