//! Tests service-to-service links on real nodes. A link lets a service connect to another service
//! by name. The nodes run containers, so the test needs root.

use disco_pki::sha256;
use serde_json::json;
use std::{
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};
use testkit::{
    project::{Project, kill, text},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(20);

fn declare(project: &Project, services: &str) {
    let init = "export async function init() { return new Cluster({ name: 'example', provider: \
                await LocalProvider.init({ name: 'l' }) }) }";
    project.write(
        "cluster.js",
        &format!("{init}\nexport function configure(cluster) {{ {services} }}\n"),
    );
}

/// Writes an image archive in the format of `docker save`. The image contains only busybox.
fn archive(folder: &Path) -> PathBuf {
    let tar = |from: &Path, to: &Path| {
        let packed = Command::new("tar").arg("-cf").arg(to).arg("-C").arg(from).arg(".").status();
        assert!(
            packed.is_ok_and(|status| status.success()),
            "tar failed to pack {}",
            from.display()
        );
    };
    let root = folder.join("root");
    let image = folder.join("image");
    fs::create_dir_all(root.join("bin"))
        .and_then(|()| fs::create_dir(&image))
        .expect("this test made the folder");
    fs::copy("/bin/busybox", root.join("bin/busybox"))
        .expect("this test needs the package busybox-static");
    for program in ["sh", "nc", "httpd", "sleep", "id", "setsid", "pidof"] {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(program))
            .expect("this test made the folder");
    }
    tar(&root, &image.join("layer.tar"));
    let digest = hex::encode(sha256(&fs::read(image.join("layer.tar")).expect("tar wrote it")));
    let config = json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
        "os": "linux",
        "config": { "Cmd": ["sleep", "1000000"] },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{digest}")] },
    });
    let list =
        json!([{ "Config": "config.json", "RepoTags": ["box:latest"], "Layers": ["layer.tar"] }]);
    for (name, json) in [("config.json", config), ("manifest.json", list)] {
        fs::write(image.join(name), json.to_string()).expect("this test made the folder");
    }
    let whole = folder.join("box.tar");
    tar(&image, &whole);
    whole
}

/// Returns a web server's answer to `GET /`, or an empty string if the connection fails.
fn get(address: &str, port: u16) -> String {
    let mut answer = String::new();
    if let Ok(mut stream) = TcpStream::connect((address, port)) {
        let _ = stream
            .write_all(b"GET / HTTP/1.0\r\n\r\n")
            .and_then(|()| stream.read_to_string(&mut answer));
    }
    answer
}

#[test]
fn a_service_reaches_another_one_by_its_name_on_each_node() {
    let project = Project::new();
    let folder = tempfile::tempdir().expect("a temporary folder");
    declare(&project, "");
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["image", "push", "box", &archive(folder.path()).display().to_string()]);
    let outside = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let external = outside.local_addr().expect("it is bound");
    std::thread::spawn(move || {
        outside.incoming().flatten().for_each(|mut caller| drop(caller.write_all(b"outside\n")))
    });
    // The service `db` begins to listen after one second, on a port that it does not declare. Its
    // callers, the tasks of `web`, listen on the same port number themselves.
    declare(
        &project,
        &"const stop = { signal: 'SIGKILL' };
         cluster.service('mail', { external: 'EXTERNAL' });
         cluster.service('db', { image: 'box', stop, command: ['sh', '-c', 'sleep 1; echo data >/index.html; exec httpd -f -p 5432 -h /'] });
         cluster.service('page', { image: 'box', stop, ports: [{ port: 80, public: 8099 }],
            command: ['sh', '-c', 'echo page >/index.html; exec httpd -f -p 80 -h /'] });
         cluster.service('greeter', { stop, ports: [{ port: 80, public: 8098 }], command: ['perl', '-MIO::Socket::INET', '-e',
            `$l = IO::Socket::INET->new(LocalAddr => $ENV{DISCO_ADDRESS}, LocalPort => 8098, Listen => 512, ReuseAddr => 1) or die;
             while (1) { push @all, scalar $l->accept; syswrite $all[-1], 'hi!' }`] });
         cluster.service('web', { image: 'box', stop, replicas: 'every-node', links: { 'db': 'db', 'other.name': 'db', mail: 'mail' },
            command: ['sh', '-c', 'echo own >/index.html; exec httpd -f -p 5432 -h /'] });"
            .replace("EXTERNAL", &external.to_string()),
    );
    project.ok(&["apply", "--yes"]);
    let tasks = project.status().expect("the cluster answers");
    let web = tasks["services"]
        .as_array()
        .expect("a list")
        .iter()
        .find(|service| service["name"] == "web")
        .expect("it is declared");
    let callers: Vec<&str> = web["tasks"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(|task| task["id"].as_str())
        .collect();
    assert_eq!(callers.len(), 3);
    for caller in callers {
        let run = |script: &str| project.disco(&["exec", caller, "--", "sh", "-c", script]);
        // busybox's wget crashes if it is linked statically with glibc.
        let get = |host: &str| {
            text(&run(&format!("printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 5 {host} 5432")).stdout)
        };
        wait_until(
            SOON,
            &format!("{caller} to reach db"),
            || get("db").ends_with("data\n"),
            || project.tell(),
        );
        assert!(
            get("other.name").ends_with("data\n"),
            "a link must work even if its name differs from the target service's name"
        );
        assert!(
            get("127.0.0.1").ends_with("own\n"),
            "localhost must still reach the caller's own program"
        );
        let mail = run(&format!("nc -w 5 mail {} </dev/null", external.port()));
        assert_eq!(text(&mail.stdout), "outside\n", "a link to an external address must work");
        assert_ne!(
            run("nc -w 5 db 5433 </dev/null").status.code(),
            Some(0),
            "a connection to an unused port must fail"
        );
        // A killed task starts again in a new network namespace, where its links must work too.
        kill(project.task_pids("web")[caller]);
        wait_until(
            SOON,
            &format!("{caller} to reach db again"),
            || get("db").ends_with("data\n"),
            || project.tell(),
        );
    }
    // Only one task of `page` runs, but each node answers at the public port of `page`.
    for address in project.addresses() {
        wait_until(
            SOON,
            &format!("{address} to show the page"),
            || get(&address, 8099).ends_with("page\n"),
            || project.tell(),
        );
    }
    let greeting = |mut from: &TcpStream| {
        from.set_read_timeout(Some(SOON * 3)).and_then(|()| from.read_exact(&mut [0; 3]))
    };
    // Each of these connections needs a new TLS connection between two nodes, because none is
    // closed before all are open.
    for address in project.addresses() {
        let greets =
            || TcpStream::connect((&*address, 8098)).and_then(|one| greeting(&one)).is_ok();
        wait_until(SOON, &format!("{address} to greet"), greets, || project.tell());
        let at_once: Vec<TcpStream> = (0..100)
            .map(|_| TcpStream::connect((&*address, 8098)).expect("the port is open"))
            .collect();
        assert_eq!(
            at_once.iter().take_while(|one| greeting(one).is_ok()).count(),
            100,
            "connections at {address}"
        );
    }
    // The image has no /etc/passwd, so only numbers are users.
    let in_db = |flags: &[&str], script: &str| {
        project.disco(&[&["exec"], flags, &["db", "--", "sh", "-c", script]].concat())
    };
    assert_eq!(text(&in_db(&["--user", "33:44"], "id -u; id -g").stdout), "33\n44\n");
    let unknown = in_db(&["-u", "anna"], "id -u");
    assert!(
        !unknown.status.success() && text(&unknown.stderr).contains("no user `anna`"),
        "{}",
        text(&unknown.stderr)
    );
    assert!(in_db(&[], "setsid sleep 777 >/dev/null 2>&1 & sleep 0.2").status.success());
    assert!(
        in_db(&[], "pidof sleep").status.success(),
        "what `disco exec` starts in the background must stay"
    );
    // `disco forward` must reach `db`, although `db` declares no port and runs on only one of the
    // three nodes.
    let mut forward = project
        .command(&["forward", "db", "5432:0", "--json"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("disco starts");
    let mut line = String::new();
    BufReader::new(forward.stdout.take().expect("it is piped"))
        .read_line(&mut line)
        .expect("disco prints its address");
    let open: serde_json::Value = serde_json::from_str(&line).expect("the port is open");
    let port = open["address"]
        .as_str()
        .and_then(|address| address.rsplit_once(':')?.1.parse().ok())
        .expect("the address has a port");
    wait_until(
        SOON,
        "the port on this machine to lead to db",
        || get("127.0.0.1", port).ends_with("data\n"),
        || project.tell(),
    );
    forward.kill().and_then(|()| forward.wait()).expect("it is this test's process");
    let why = project.ok(&["link", "why", "web", "db"]);
    assert_eq!(why.matches("the task of db accepts connections at port 5432").count(), 3, "{why}");
    assert!(
        text(&project.disco(&["link", "why", "db", "web"]).stderr)
            .contains("no running task of `db` has a link to `web`")
    );

    // Links that the user adds with `disco link` last until the next `disco apply`.
    let in_page =
        |script: &str| text(&project.disco(&["exec", "page", "--", "sh", "-c", script]).stdout);
    assert!(
        text(&project.disco(&["link", "-t", "nothing", "page"]).stderr)
            .contains("no service `nothing`")
    );
    project.ok(&["link", "-t", "STORE=db:5432", "-t", "own=page:81", "-t", "web", "page"]);
    let ask = "printf 'GET / HTTP/1.0\r\n\r\n' | nc -w 5 $STORE_HOST $STORE_PORT; echo $OWN_PORT \
               $WEB_HOST";
    wait_until(
        SOON,
        "page to reach db",
        || in_page(ask).ends_with("data\n81 web\n"),
        || in_page(ask),
    );
    // Losing a link restarts nothing, so its variables stay.
    let call = |host: &str| in_page(&format!("nc -w 5 {host} 5432 </dev/null || echo no {host}"));
    project.ok(&["link", "rm", "page", "web"]);
    wait_until(SOON, "one link to be gone", || call("$WEB_HOST") == "no web\n", || project.tell());
    assert!(in_page(ask).ends_with("data\n81 web\n"));
    project.ok(&["apply", "--yes"]);
    wait_until(
        SOON,
        "the link to be gone",
        || call("$STORE_HOST").eq_ignore_ascii_case("no store\n"),
        || project.tell(),
    );

    // Freeze all daemons. New connections must still reach a task on another node.
    let all_show_page =
        || project.addresses().iter().all(|address| get(address, 8099).ends_with("page\n"));
    wait_until(SOON, "all nodes to show the page", all_show_page, || project.tell());
    let daemons: Vec<String> = project.running().iter().map(|(_, pid)| pid.to_string()).collect();
    let signal = |name| {
        assert!(
            Command::new("sh")
                .args(["-c", "kill $0 $@", name])
                .args(&daemons)
                .status()
                .is_ok_and(|end| end.success())
        )
    };
    signal("-STOP");
    wait_until(
        SOON,
        "all nodes to show the page without their daemons",
        all_show_page,
        String::new,
    );
    signal("-CONT");
    project.ok(&["destroy", "--yes"]);
}
