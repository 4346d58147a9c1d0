//! Tests installing Disco without a Rust toolchain, using `install.sh` and the archives that
//! `scripts/release` makes.
//!
//! The programs in these archives are shell scripts, so that nothing has to be built. Everything
//! else is as in a real release.

use disco_os::syscall::{SIGTERM, effective_uid, signal_group};
use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    os::unix::{
        fs::{PermissionsExt, symlink},
        process::{CommandExt, ExitStatusExt},
    },
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::{LazyLock, mpsc},
    thread,
};
use tempfile::TempDir;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts");
const ARCH: &str = std::env::consts::ARCH;

/// The release that the tests here install. Each test may run in a process of its own, so the
/// folder has the name of the first test.
static RELEASE: LazyLock<PathBuf> = LazyLock::new(|| {
    make_release(&std::thread::current().name().unwrap_or("release").replace(':', "-"))
});

/// Makes a release for this machine's architecture in a folder with this name.
fn make_release(name: &str) -> PathBuf {
    make_release_for(name, &[ARCH])
}

fn make_release_for(name: &str, platforms: &[&str]) -> PathBuf {
    make_release_at(name, platforms, "")
}

/// Makes a release whose installer downloads from `url`. An empty `url` means no address.
fn make_release_at(name: &str, platforms: &[&str], url: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let programs = folder.join("programs");
    let dist = folder.join("dist");
    let _ = fs::remove_dir_all(&folder);
    for platform in platforms {
        let folder = programs.join(platform);
        fs::create_dir_all(&folder).unwrap();
        for program in ["disco", "discod"] {
            write_program(
                &folder.join(program),
                &format!("[ -z \"${{BROKEN-}}\" ] && echo \"{program} new\" # {platform}"),
            );
        }
        fs::write(folder.join(format!("disco-builder-{platform}.tar")), "an image").unwrap();
    }
    let made = Command::new(format!("{SCRIPTS}/release"))
        .args(platforms)
        .env("DISCO_PROGRAMS", programs)
        .env("DISCO_DIST", &dist)
        .env("DISCO_URL", url)
        .output();
    let made = made.unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    dist
}

fn write_program(path: &Path, command: &str) {
    fs::write(path, format!("#!/bin/sh\n{command}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// A simulated machine. It has a copy of the release, and a `bin` folder with older programs.
struct Machine {
    folder: TempDir,
}

impl Machine {
    fn new() -> Machine {
        let machine = Machine { folder: tempfile::tempdir().unwrap() };
        fs::create_dir(machine.path("release")).unwrap();
        for entry in fs::read_dir(&*RELEASE).unwrap() {
            let file = entry.unwrap();
            fs::copy(file.path(), machine.path("release").join(file.file_name())).unwrap();
        }
        fs::create_dir(machine.path("bin")).unwrap();
        for program in ["disco", "discod"] {
            write_program(&machine.path("bin").join(program), &format!("echo {program} old"));
        }
        machine
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn archive(&self) -> PathBuf {
        self.path("release")
            .join(format!("disco-{}-linux-{ARCH}.tar.gz", env!("CARGO_PKG_VERSION")))
    }

    /// Returns the command `sh install.sh --to bin`. If the test runs as root, the command drops
    /// all capabilities, so that file permissions apply to it.
    fn install(&self) -> Command {
        let mut command = Command::new(if effective_uid() == 0 { "setpriv" } else { "env" });
        if effective_uid() == 0 {
            command.arg("--bounding-set=-all");
        }
        command
            .arg("/bin/sh")
            .arg(self.path("release/install.sh"))
            .arg("--to")
            .arg(self.path("bin"));
        command.env("no_proxy", "*").stdin(Stdio::null());
        command
    }

    /// Returns the output of the installed programs, and the number of other files in their folder.
    fn programs(&self) -> (String, usize) {
        let said = ["disco", "discod"]
            .map(|program| Command::new(self.path("bin").join(program)).output().unwrap().stdout);
        (
            String::from_utf8(said.concat()).unwrap(),
            fs::read_dir(self.path("bin")).unwrap().count() - said.len(),
        )
    }
}

/// How much of an archive the server sends.
#[derive(Clone, Copy, PartialEq)]
enum Sends {
    All,
    /// The server sends half of the archive, then closes the connection.
    Half,
    /// The server sends half of the archive, then reports this on the channel and sends nothing
    /// more.
    HalfAndWaits,
}

/// Serves this folder over HTTP on this machine. Returns the URL, and the channel for
/// [`Sends::HalfAndWaits`].
fn serve(folder: PathBuf, sends: Sends) -> (String, mpsc::Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for stream in listener.incoming() {
            answer(stream.unwrap(), &folder, sends, &sender);
        }
    });
    (url, receiver)
}

fn answer(mut stream: TcpStream, folder: &Path, sends: Sends, waits: &mpsc::Sender<()>) {
    let mut request = Vec::new();
    while !request.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        request.extend(byte);
    }
    let request = String::from_utf8(request).unwrap();
    let name = request.split(' ').nth(1).unwrap().trim_start_matches('/');
    let body = fs::read(folder.join(name)).unwrap();
    let sent =
        if sends == Sends::All || !name.ends_with(".gz") { body.len() } else { body.len() / 2 };
    write!(
        stream,
        "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    )
    .unwrap();
    stream.write_all(&body[..sent]).unwrap();
    if sends == Sends::HalfAndWaits && sent < body.len() {
        waits.send(()).unwrap();
        // Wait until the client closes the connection.
        let _ = stream.read(&mut [0]);
    }
}

#[test]
fn a_release_replaces_older_programs_from_a_folder_and_from_a_url() {
    let machine = Machine::new();
    let said = machine.install().output().unwrap();
    let text = String::from_utf8_lossy(&said.stdout);
    assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
    assert!(text.contains("disco new") && text.contains("is not in PATH"), "{text}");
    assert_eq!(machine.programs(), ("disco new\ndiscod new\n".into(), 1));

    let machine = Machine::new();
    let (url, _) = serve(machine.path("release"), Sends::All);
    let path = format!("{}:{}", machine.path("bin").display(), std::env::var("PATH").unwrap());
    let said = machine.install().args(["--from", &url]).env("PATH", path).output().unwrap();
    assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
    assert_eq!(
        said.stdout.iter().filter(|byte| **byte == b'\n').count(),
        1,
        "a successful installation must print no hint"
    );
    assert_eq!(machine.programs(), ("disco new\ndiscod new\n".into(), 1));
}

/// Each test case damages the release or the machine, and names the error that the user must see.
#[test]
fn a_refused_release_leaves_the_old_programs() {
    type Damage = fn(&Machine, &mut Command);
    let cases: [(&str, Damage); 13] = [
        (".tar is damaged", |machine, _| {
            fs::write(machine.path(&format!("release/disco-builder-{ARCH}.tar")), "another")
                .unwrap()
        }),
        ("is damaged", |machine, _| {
            let mut bytes = fs::read(machine.archive()).unwrap();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(machine.archive(), bytes).unwrap();
        }),
        ("is damaged", |machine, _| {
            let file = fs::File::options().write(true).open(machine.archive()).unwrap();
            file.set_len(file.metadata().unwrap().len() / 2).unwrap();
        }),
        ("SHA256SUMS names no archive for linux-", |machine, _| {
            let sums = machine.path("release/SHA256SUMS");
            let others: Vec<String> = fs::read_to_string(&sums)
                .unwrap()
                .lines()
                .filter(|l| !l.ends_with(".gz"))
                .map(String::from)
                .collect();
            assert!(!others.is_empty());
            fs::write(sums, others.join("\n")).unwrap();
        }),
        ("SHA256SUMS names more than one archive for linux-", |machine, _| {
            let sums = machine.path("release/SHA256SUMS");
            let text = fs::read_to_string(&sums).unwrap();
            fs::write(sums, text.clone() + &text.replace(env!("CARGO_PKG_VERSION"), "0.0.1"))
                .unwrap();
        }),
        ("there is no file", |machine, _| {
            fs::remove_file(machine.path("release/SHA256SUMS")).unwrap()
        }),
        ("cannot download", |machine, command| {
            command.args(["--from", &serve(machine.path("release"), Sends::Half).0]);
        }),
        ("there are no programs for Plan9 on pdp11", |machine, command| {
            fs::create_dir(machine.path("tools")).unwrap();
            write_program(&machine.path("tools/uname"), "[ $1 = -s ] && echo Plan9 || echo pdp11");
            command.env(
                "PATH",
                format!("{}:{}", machine.path("tools").display(), std::env::var("PATH").unwrap()),
            );
        }),
        ("which is a 32-bit system", |machine, command| {
            fs::create_dir(machine.path("tools")).unwrap();
            write_program(&machine.path("tools/uname"), "[ $1 = -s ] && echo Linux || echo armv7l");
            command.env(
                "PATH",
                format!("{}:{}", machine.path("tools").display(), std::env::var("PATH").unwrap()),
            );
        }),
        ("there is no `sha256sum`", |machine, command| {
            only_tools(machine, command, &["tar", "gzip"])
        }),
        ("there is neither `curl` nor `wget`", |machine, command| {
            only_tools(machine, command, &["tar", "gzip", "sha256sum", "mkdir", "mktemp", "rm"]);
            command.args(["--from", "http://127.0.0.1:1"]);
        }),
        ("the new programs do not run", |_, command| {
            command.env("BROKEN", "yes");
        }),
        ("cannot write to", |machine, _| {
            fs::set_permissions(machine.path("bin"), fs::Permissions::from_mode(0o555)).unwrap()
        }),
    ];
    for (expected, damage) in cases {
        let machine = Machine::new();
        let mut command = machine.install();
        damage(&machine, &mut command);
        let Output { status, stderr, .. } = command.output().unwrap();
        let said = String::from_utf8_lossy(&stderr);
        let error = said.lines().find(|line| line.starts_with("error: ")).unwrap_or_default();
        assert!(
            !status.success() && error.contains(expected) && said.contains("\nhint: "),
            "{expected}: {status}, {said}"
        );
        assert_eq!(machine.programs(), ("disco old\ndiscod old\n".into(), 0), "{expected}");
        // Restore the permissions. Otherwise only root could remove the folder.
        fs::set_permissions(machine.path("bin"), fs::Permissions::from_mode(0o755)).unwrap();
    }
}

/// Restricts the command's PATH to `tools`, plus the few programs that are needed before the
/// installer checks for missing tools.
fn only_tools(machine: &Machine, command: &mut Command, tools: &[&str]) {
    fs::create_dir(machine.path("tools")).unwrap();
    for tool in ["setpriv", "env", "dirname", "id", "uname"].iter().chain(tools) {
        let found = std::env::split_paths(&std::env::var_os("PATH").unwrap())
            .map(|folder| folder.join(tool))
            .find(|path| path.exists());
        symlink(
            found.unwrap_or_else(|| panic!("no {tool} in PATH")),
            machine.path("tools").join(tool),
        )
        .unwrap();
    }
    command.env("PATH", machine.path("tools"));
}

/// When the installer is piped into a shell, it must not trust the current folder, because another
/// user may have put programs there.
#[test]
fn a_piped_installer_takes_nothing_from_the_current_folder() {
    let machine = Machine::new();
    let script = fs::File::open(machine.path("release/install.sh")).unwrap();
    let mut command = Command::new("sh");
    command
        .args(["-s", "--", "--to"])
        .arg(machine.path("bin"))
        .current_dir(machine.path("release"))
        .stdin(script);
    let Output { status, stderr, .. } = command.output().unwrap();
    let said = String::from_utf8_lossy(&stderr);
    assert!(
        !status.success()
            && said.contains("does not know where the release is")
            && said.contains("--from"),
        "{said}"
    );
    assert_eq!(machine.programs(), ("disco old\ndiscod old\n".into(), 0));
}

/// An HTTPS server that prints its port, and runs until its input is closed. Like GitHub, it answers
/// a download with a redirect: to itself for `/safe/`, and to the URL in its argument for
/// `/downgraded/`.
const REDIRECTING_SERVER: &str = r#"
import http.server, ssl, sys, threading
class Handler(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        _, folder, name = self.path.split("/")
        target = {"safe": f"https://{self.headers['Host']}/release", "downgraded": sys.argv[1]}.get(folder)
        if not target:
            return super().do_GET()
        self.send_response(302)
        self.send_header("Location", f"{target}/{name}")
        self.send_header("Content-Length", "0")
        self.end_headers()
server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("server.pem", "server.key")
server.socket = tls.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
print(server.server_port, flush=True)
sys.stdin.read()
"#;

#[test]
fn a_piped_installer_downloads_its_own_release_through_https_redirects() {
    let site = Machine::new();
    let request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=127.0.0.1 -keyout server.key \
                   -out server.pem -addext subjectAltName=IP:127.0.0.1";
    let made = Command::new("openssl").args(request.split(' ')).current_dir(&site.folder).output();
    assert!(made.unwrap().status.success());
    let certificate = site.path("server.pem");
    fs::write(site.path("wgetrc"), format!("ca_certificate={}\n", certificate.display())).unwrap();

    let (without_tls, _) = serve(site.path("release"), Sends::All);
    let mut server = Command::new("python3")
        .args(["-c", REDIRECTING_SERVER, &without_tls])
        .current_dir(&site.folder)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let port = BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let url = format!("https://127.0.0.1:{port}");
    let dist = make_release_at("published", &[ARCH], &format!("{url}/safe"));

    for downloader in ["curl", "wget"] {
        let install = |flags: &[&str]| {
            let machine = Machine::new();
            let others = "tar gzip sha256sum mkdir mktemp rm grep cut chmod sync mv cp";
            let tools: Vec<&str> = others.split(' ').chain([downloader]).collect();
            let mut command = Command::new("/bin/sh");
            only_tools(&machine, &mut command, &tools);
            command.args(["-s", "--", "--to"]).arg(machine.path("bin")).args(flags);
            command.env("CURL_CA_BUNDLE", &certificate).env("WGETRC", site.path("wgetrc"));
            command.env("no_proxy", "127.0.0.1");
            let status = command.stdin(fs::File::open(dist.join("install.sh")).unwrap()).status();
            (status.unwrap().success(), machine.programs().0)
        };

        assert_eq!(install(&[]), (true, "disco new\ndiscod new\n".into()), "{downloader}");
        let downgraded = install(&["--from", &format!("{url}/downgraded")]);
        assert_eq!(downgraded, (false, "disco old\ndiscod old\n".into()), "{downloader}");
    }
    server.wait().unwrap();
}

#[test]
fn an_interrupted_download_leaves_the_old_programs_and_no_other_file() {
    let machine = Machine::new();
    let (url, waits) = serve(machine.path("release"), Sends::HalfAndWaits);
    let mut child = machine.install().args(["--from", &url]).process_group(0).spawn().unwrap();
    waits.recv().unwrap();
    // Do not use SIGINT: a shell that runs in the background starts its programs with SIGINT
    // ignored.
    signal_group(child.id(), SIGTERM).unwrap();
    let status = child.wait().unwrap();
    assert!(status.code() == Some(143) || status.signal() == Some(SIGTERM), "{status}");
    assert_eq!(machine.programs(), ("disco old\ndiscod old\n".into(), 0));
}

#[test]
fn two_releases_of_one_commit_are_the_same_bytes() {
    let sums = |dist: &Path| fs::read_to_string(dist.join("SHA256SUMS")).unwrap();
    assert_eq!(sums(&RELEASE), sums(&make_release("again")));
}

#[test]
fn each_system_gets_its_disco_and_a_discod_for_both_architectures() {
    let dist = make_release_for("all-systems", &["x86_64", "aarch64", "macos-aarch64"]);
    for (system, processor, expected) in [
        (
            "Linux",
            "x86_64",
            [("disco", "x86_64"), ("discod", "x86_64"), ("discod-aarch64", "aarch64")],
        ),
        (
            "Linux",
            "aarch64",
            [("disco", "aarch64"), ("discod", "aarch64"), ("discod-x86_64", "x86_64")],
        ),
        (
            "Darwin",
            "arm64",
            [
                ("disco", "macos-aarch64"),
                ("discod-aarch64", "aarch64"),
                ("discod-x86_64", "x86_64"),
            ],
        ),
    ] {
        let home = tempfile::tempdir().unwrap();
        let home = home.path();
        write_program(
            &home.join("uname"),
            &format!("[ $1 = -s ] && echo {system} || echo {processor}"),
        );
        // As on macOS, a count has spaces before it.
        write_program(&home.join("wc"), r#"printf '%8s\n' "$(/usr/bin/wc "$@")""#);
        let path = format!("{}:{}", home.display(), std::env::var("PATH").unwrap());
        let said = Command::new("sh")
            .arg(dist.join("install.sh"))
            .arg("--to")
            .arg(home.join("bin"))
            .env("PATH", path)
            .output()
            .unwrap();
        assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
        for (program, platform) in expected {
            let text = fs::read_to_string(home.join("bin").join(program)).unwrap();
            assert!(
                text.ends_with(&format!("# {platform}\n")),
                "{program} on {system} {processor}: {text}"
            );
        }
        assert!(home.join("share/man/man1/disco.1").exists());
    }
}
