//! Upgrades a cluster of a release under load. The upgrade must reach `discod ingress` and
//! `discod links` without a failed request or a cut connection, and keep containers, volumes and
//! their copies.

use disco_os::digest::Digest;
use serde_json::Value;
use std::{
    collections::BTreeSet,
    fs,
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::Duration,
};
use testkit::{
    image,
    project::{Project, kill_together, text, variant},
    wait::wait_until,
};

const SOON: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);
/// The public port of `front`, which passes each connection on over its link to `echo`.
const FRONT: u16 = 8097;

/// `echo` keeps HTTP connections open, and returns each line of other connections, also after
/// `101 Switching Protocols`. `site` serves its volume, and keeps appending numbers to a file
/// there.
const CLUSTER_JS: &str = r#"
export async function init() { return new Cluster({ name: 'example', provider: await LocalProvider.init({ name: 'l' }) }) }
const echo = String.raw`$SIG{CHLD} = 'IGNORE';
    $l = IO::Socket::INET->new(LocalAddr => $ENV{DISCO_ADDRESS}, LocalPort => $ENV{PORT}, Listen => 512, ReuseAddr => 1) or die;
    while (1) { $c = $l->accept or next; next if fork; close $l;
        while (<$c>) {
            if (!/ HTTP/) { print $c $_; next }
            $upgrade = /socket/; while (<$c>) { last if /^\r$/ }
            print $c ($upgrade ? "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n"
                : "HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nok\n");
        }
        exit }`;
export function configure(cluster) {
    const stop = { signal: 'SIGKILL' };
    cluster.service('echo', { stop, command: ['perl', '-MIO::Socket::INET', '-e', echo], ports: [8096], public: true });
    cluster.service('front', { stop, image: 'box', replicas: 2, links: ['echo'], ports: [{ port: 80, public: 8097 }],
        command: ['/busybox', 'nc', '-ll', '-p', '80', '-e', '/busybox', 'nc', 'echo', '8096'] });
    const site = 'cd /data; /busybox cp /index.html .; /busybox httpd -p 80; while :; do echo $((n += 1)) >>rows; /busybox usleep 100000; done';
    cluster.service('site', { stop, image: 'box', volumes: ['data:/data'], ports: [80], public: 'site.test',
        command: ['/busybox', 'sh', '-c', site] });
}
"#;

struct Connection(BufReader<TcpStream>);

impl Connection {
    fn to(address: &str) -> io::Result<Connection> {
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(SOON / 3))?;
        Ok(Connection(BufReader::new(stream)))
    }

    fn echo(&mut self) -> io::Result<()> {
        self.0.get_mut().write_all(b"hello\n")?;
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        if line == "hello\n" {
            Ok(())
        } else {
            Err(io::Error::other(format!("the echo is {line:?}")))
        }
    }

    /// Returns the head of the answer, in lower case.
    fn ask(&mut self, path: &str, headers: &str, status: &str) -> io::Result<String> {
        self.0.get_mut().write_all(
            format!("POST {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n").as_bytes(),
        )?;
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && self.0.read_line(&mut head)? > 0 {}
        if head.starts_with(status) {
            Ok(head.to_lowercase())
        } else {
            Err(io::Error::other(format!("the answer is {head:?}")))
        }
    }

    fn visit_site(mut self) -> io::Result<()> {
        self.0
            .get_mut()
            .write_all(b"GET / HTTP/1.1\r\nHost: site.test\r\nConnection: close\r\n\r\n")?;
        let page = io::read_to_string(self.0)?;
        let is_whole = page.starts_with("HTTP/1.1 200") && page.ends_with("\r\n\r\nbox");
        if is_whole { Ok(()) } else { Err(io::Error::other(format!("the page is {page:?}"))) }
    }

    /// Returns whether the connection stays open.
    fn request(&mut self) -> io::Result<bool> {
        let head = self.ask("/", "", "HTTP/1.1 200")?;
        self.0.read_exact(&mut [0; 3])?;
        Ok(!head.contains("connection: close"))
    }
}

/// Clients of each node: with a new HTTP connection for each request, with one for 50 requests, of
/// the site, and over links.
struct Load {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<(usize, Vec<String>)>>,
}

impl Load {
    fn start(ingresses: &[String], fronts: &[String]) -> Load {
        let mut load = Load { stop: Arc::default(), threads: Vec::new() };
        for (address, requests_max) in
            ingresses.iter().flat_map(|address| [(address, 1), (address, 50)])
        {
            let mut open = None;
            load.repeat(address, move |address| {
                let (mut connection, count) =
                    open.take().map_or_else(|| Connection::to(address).map(|new| (new, 1)), Ok)?;
                open = (connection.request()? && count < requests_max)
                    .then_some((connection, count + 1));
                Ok(())
            });
        }
        for address in ingresses {
            load.repeat(address, |address| Connection::to(address)?.visit_site());
        }
        for address in fronts {
            load.repeat(address, |address| Connection::to(address)?.echo());
        }
        load
    }

    fn repeat(
        &mut self,
        address: &str,
        mut request: impl FnMut(&str) -> io::Result<()> + Send + 'static,
    ) {
        let stop = self.stop.clone();
        let address = address.to_owned();
        self.threads.push(thread::spawn(move || {
            let mut count = 0;
            let mut failures = Vec::new();
            while !stop.load(Relaxed) {
                count += 1;
                failures.extend(
                    request(&address)
                        .err()
                        .map(|error| format!("{address}, request {count}: {error}")),
                );
                thread::sleep(PAUSE);
            }
            (count, failures)
        }));
    }

    fn end(self, project: &Project) {
        self.stop.store(true, Relaxed);
        let (counts, failures): (Vec<usize>, Vec<_>) =
            self.threads.into_iter().map(|one| one.join().expect("no client panics")).unzip();
        let failures = failures.concat();
        println!("{} requests, {} failed", counts.iter().sum::<usize>(), failures.len());
        assert!(
            failures.is_empty() && counts.iter().all(|count| *count > 10),
            "{counts:?} {failures:#?}\n{}{}",
            project.tell(),
            text(&project.disco(&["events"]).stdout)
        );
    }
}

/// The role of each runner, `discod links` and `discod ingress` of the project, and whether it runs
/// `program`.
fn residents(project: &Project, program: &Path) -> Vec<(String, bool)> {
    let wanted = Digest::of_file(program).expect("the file exists");
    let resident = |process: PathBuf| {
        let role = text(&fs::read(process.join("cmdline")).ok()?).split('\0').nth(1)?.to_owned();
        let is_ours = fs::read_link(process.join("exe")).ok()?.starts_with(project.path());
        if !is_ours || !["runner", "links", "ingress"].contains(&&*role) {
            return None;
        }
        let file = fs::metadata(process.join("exe")).ok()?;
        // A node stores each program under its digest.
        let stored = |instance: &PathBuf| {
            fs::metadata(instance.join("data/programs").join(wanted.as_str()).join("discod")).ok()
        };
        Some((
            role,
            project.instances().iter().filter_map(stored).any(|stored| stored.ino() == file.ino()),
        ))
    };
    fs::read_dir("/proc")
        .expect("Linux has it")
        .flatten()
        .filter_map(|entry| resident(entry.path()))
        .collect()
}

fn wait_until_all_run(project: &Project, program: &Path) {
    let explain = || format!("{:?}\n{}", residents(project, program), project.tell());
    wait_until(
        SOON,
        "the status to name no old process",
        || named_old(project).is_empty(),
        explain,
    );
    wait_until(
        SOON,
        "all processes to run the program",
        || residents(project, program).iter().all(|(_, is_new)| *is_new),
        explain,
    );
    assert_eq!(
        residents(project, program).iter().filter(|(role, _)| role != "runner").count(),
        6,
        "{}",
        explain()
    );
}

/// The old processes in `disco status --json`, each with the reason.
fn named_old(project: &Project) -> BTreeSet<String> {
    let status = project.status().expect("the cluster answers");
    let all = status["nodes"]
        .as_array()
        .into_iter()
        .flatten()
        .flat_map(|node| node["old_processes"].as_array().into_iter().flatten());
    all.filter_map(|old| Some(format!("{} {}", old["role"].as_str()?, old["code"].as_str()?)))
        .collect()
}

fn wait_until_named(project: &Project, code: &str) {
    let wanted = BTreeSet::from(["ingress", "links"].map(|role| format!("{role} {code}")));
    wait_until(
        SOON,
        "the status to name the old processes",
        || named_old(project) == wanted,
        || project.tell(),
    );
}

/// The files of a volume, on its node.
fn volume(project: &Project, name: &str) -> PathBuf {
    let volume: Value = serde_json::from_str(&project.ok(&["volume", "inspect", name, "--json"]))
        .expect("the output is JSON");
    volume["path"].as_str().expect("a path").into()
}

/// Checks the files that the volume of `site` has. Returns the number of its rows.
fn whole_rows(folder: &Path, noise: &[u8]) -> usize {
    assert!(
        fs::read(folder.join("noise")).expect("the volume has the file") == noise,
        "the noise in {} differs",
        folder.display()
    );
    let rows = fs::read_to_string(folder.join("rows")).expect("the volume has the file");
    assert!(rows.lines().zip(1..).all(|(row, number)| row == number.to_string()), "{rows}");
    rows.lines().count()
}

/// Ends the daemons, and raises their `lost_after`. Two of this test's programs are debug builds,
/// which can take more than the usual 5 s to start, and the tasks of a lost node get no calls.
fn allow_slow_starts(project: &Project) {
    for file in project.instances().iter().map(|instance| instance.join("disco.toml")) {
        let settings = fs::read_to_string(&file).expect("each instance has its settings");
        fs::write(&file, format!("lost_after = \"60s\"\n{settings}")).expect("the disk works");
    }
    kill_together(&Vec::from_iter(project.running().into_iter().map(|(_, pid)| pid)));
    wait_until(SOON, "the daemons to end", || project.running().is_empty(), || project.tell());
}

/// The programs in the folder `DISCO_BEFORE` make the cluster: those of the newest release, or of
/// any other since 0.4.0.
#[test]
fn a_cluster_of_a_release_is_upgraded_and_no_request_fails() {
    upgrade_under_load(Builds::SomeDebug);
}

/// Makes no allowance for slow programs, so both `DISCO_BEFORE` and `DISCO_BIN` must have an
/// optimized `discod`.
#[test]
fn an_upgrade_with_default_settings_fails_no_request() {
    upgrade_under_load(Builds::AllOptimized);
}

/// How the `discod` programs in an upgrade were built.
#[derive(Clone, Copy, PartialEq)]
enum Builds {
    SomeDebug,
    AllOptimized,
}

fn upgrade_under_load(builds: Builds) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let before = PathBuf::from(
        std::env::var_os("DISCO_BEFORE")
            .expect("DISCO_BEFORE must name the folder of `scripts/released`"),
    );
    let older = before.join("discod");
    let newer = variant(folder.path(), "same");
    let project = Project::new();
    let released = |arguments: &[&str]| {
        let output = Command::new(before.join("disco"))
            .arg("--dir")
            .arg(project.path())
            .args(arguments)
            .output()
            .expect("disco starts");
        assert!(
            output.status.success(),
            "{arguments:?}: {}\n{}",
            text(&output.stderr),
            project.tell()
        );
        text(&output.stdout)
    };
    project.write("cluster.js", &CLUSTER_JS.replace("const stop", "return; const stop"));
    let bootstrap = || released(&["bootstrap", "--yes", "--discod", &older.to_string_lossy()]);
    bootstrap();
    if builds == Builds::SomeDebug {
        allow_slow_starts(&project);
        bootstrap();
    }
    project.wait_for_managers(3, SOON);
    released(&["image", "push", "box", &image::archive(folder.path(), "box").to_string_lossy()]);
    project.write("cluster.js", CLUSTER_JS);
    released(&["apply", "--yes"]);
    let fronts: Vec<String> =
        project.addresses().iter().map(|address| format!("{address}:{FRONT}")).collect();
    let mut ingresses = Vec::new();
    let all_answer = || {
        let nodes = project.status().unwrap_or_default()["public"]["nodes"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        ingresses =
            nodes.iter().filter_map(|node| node["http"].as_str().map(str::to_owned)).collect();
        let serves =
            |address: &String| Connection::to(address).and_then(|mut one| one.request()).is_ok();
        let echoes =
            |address: &String| Connection::to(address).and_then(|mut one| one.echo()).is_ok();
        let shows =
            |address: &String| Connection::to(address).and_then(Connection::visit_site).is_ok();
        ingresses.len() == 3
            && ingresses.iter().all(|at| serves(at) && shows(at))
            && fronts.iter().all(echoes)
    };
    wait_until(SOON, "all nodes to serve", all_answer, || project.tell());
    let data = volume(&project, "data");
    let noise: Vec<u8> = (0..1024).flat_map(|_| disco_pki::random_bytes::<1024>()).collect();
    fs::write(data.join("noise"), &noise).expect("the disk works");
    let rows_before = whole_rows(&data, &noise);
    released(&["volume", "backup", "data"]);
    let copies: Value = serde_json::from_str(&released(&["volume", "copies", "data", "--json"]))
        .expect("the output is JSON");
    let copy = copies
        .as_array()
        .and_then(|all| all.last()?["snapshot"].as_str())
        .expect("there is a copy");
    let rows_after = whole_rows(&data, &noise);
    let tasks = || ["echo", "front", "site"].map(|service| project.task_pids(service));
    let first_tasks = tasks();
    let hold = || {
        let mut held: Vec<Connection> = ingresses
            .iter()
            .chain(&fronts)
            .map(|at| Connection::to(at).expect("the port is open"))
            .collect();
        for socket in &mut held[..3] {
            socket
                .ask("/socket", "Connection: upgrade\r\nUpgrade: echo\r\n", "HTTP/1.1 101")
                .expect("the protocol changes");
        }
        held.iter_mut().for_each(|one| one.echo().expect("the connection works"));
        held
    };
    let upgrade = |to: &str| {
        let output = project.disco(&["upgrade", to]);
        println!("{}", text(&output.stderr));
        assert!(output.status.success(), "{}", project.tell());
    };

    // The release reads all of the next program while its port is closed. For a debug build, that
    // takes longer than a link waits for a new carrier. These connections leave spare ones.
    if builds == Builds::SomeDebug {
        drop([hold(), hold(), hold(), hold(), hold()]);
    }
    let load = Load::start(&ingresses, &fronts);
    let mut held = hold();
    // This broken program exists only as a debug build.
    if builds == Builds::SomeDebug {
        upgrade(&variant(folder.path(), "forwards-nothing").to_string_lossy());
        wait_until_named(&project, "failed");
    }
    upgrade(&newer.to_string_lossy());
    wait_until_named(&project, "has_connections");
    let shown = project.ok(&["status"]);
    assert!(shown.contains("`discod ingress`") && shown.contains("open connections"), "{shown}");
    // Longer than any process takes to notice that it is not needed.
    for _ in 0..7 {
        held.iter_mut().for_each(|one| one.echo().expect("a held connection must survive"));
        thread::sleep(Duration::from_secs(1));
    }
    drop(held);
    wait_until_all_run(&project, &newer);

    let mut held = hold();
    upgrade(&older.to_string_lossy());
    held.iter_mut()
        .for_each(|one| one.echo().expect("a held connection must survive the way back"));
    drop(held);
    wait_until_all_run(&project, &older);

    upgrade(&newer.to_string_lossy());
    project.ok(&["upgrade", "--finish", "--yes"]);
    wait_until_all_run(&project, &newer);
    load.end(&project);
    assert_eq!(tasks(), first_tasks, "the tasks must continue");
    let rows_now = whole_rows(&volume(&project, "data"), &noise);
    assert!(rows_now > rows_after, "the service must go on writing");

    // The release's copy can be restored. The release's `disco` still works, and a new copy can
    // follow the old one.
    project.ok(&["volume", "restore", "data", "--snapshot", copy, "--as", "old"]);
    assert!((rows_before..=rows_after).contains(&whole_rows(&volume(&project, "old"), &noise)));
    released(&["volume", "backup", "data"]);
    released(&["volume", "restore", "data", "--as", "new"]);
    assert!(whole_rows(&volume(&project, "new"), &noise) >= rows_now);
    project.write(
        "cluster.js",
        &CLUSTER_JS.replace("ports: [80],", "ports: [80], env: { BY: 'the release' },"),
    );
    released(&["apply", "--yes"]);
    assert_eq!(
        released(&["exec", "site", "--", "/busybox", "sh", "-c", "echo $BY"]),
        "the release\n"
    );
    let status: Value =
        serde_json::from_str(&released(&["status", "--json"])).expect("the output is JSON");
    assert_eq!(status["problems"], Value::Array(Vec::new()));
    project.ok(&["destroy", "--yes"]);
}
