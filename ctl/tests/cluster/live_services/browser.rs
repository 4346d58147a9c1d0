//! Tests `disco metrics` and `disco ui` on a real cluster. The test opens the web page of
//! `disco ui` in a real browser. `ctl/tests/e2e/projects/ship_ui.py` tests it with many projects.

use serde_json::{Value, json};
use std::{
    fs,
    io::{BufRead as _, BufReader},
    os::unix::{fs::PermissionsExt as _, process::CommandExt},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};
use testkit::{
    project::Project,
    wait::{BOUND, wait_until},
};

const SOON: Duration = Duration::from_secs(30);

/// The service `chatty` logs a line that contains an HTML tag. The web page must show this line as
/// text, and not interpret it as HTML.
const SERVICES: &str = "
export async function init() { return new Cluster({ name: 'example', provider: await LocalProvider.init({ name: 'l' }) }) }
export function configure(cluster) {
  cluster.service('chatty', { command: ['/bin/sh', '-c', 'while :; do echo \"<img id=evil src=x> hello\"; sleep 1; done'], links: ['db'] });
  cluster.service('db', { command: ['/bin/sleep', '1000'], replicas: 2 });
}\n";

/// A server process, which is killed when this value is dropped. `line` is the line of its output
/// that says where it listens.
struct Server {
    child: Child,
    line: String,
}

impl Server {
    fn start(command: &mut Command, wanted: &str) -> Server {
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .expect("the program starts");
        let lines = BufReader::new(child.stdout.take().expect("it has a pipe")).lines();
        let line = lines.map_while(Result::ok).find(|line| line.contains(wanted));
        let line = line.expect("the program says where it listens");
        Server { child, line }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // Kill the whole process group, because the browser is a child of ChromeDriver and would
        // outlive it.
        let _ =
            Command::new("kill").args(["-KILL", "--", &format!("-{}", self.child.id())]).status();
        let _ = self.child.wait();
    }
}

/// A headless Chromium, controlled through ChromeDriver (<https://www.w3.org/TR/webdriver2/>).
struct Browser {
    driver: Server,
    session: String,
}

impl Browser {
    fn open(folder: &Path) -> Browser {
        let mut command = Command::new("chromedriver");
        let driver = Server::start(command.arg("--port=0"), "successfully on port");
        let mut browser = Browser { driver, session: String::new() };
        let profile = format!("--user-data-dir={}", folder.display());
        let arguments = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-sync",
        ];
        let quiet =
            ["--disable-background-networking", "--disable-component-update", profile.as_str()];
        let options = json!({ "args": arguments.iter().chain(&quiet).collect::<Vec<_>>() });
        let session = browser.ask(
            "",
            &json!({ "capabilities": { "alwaysMatch": { "goog:chromeOptions": options } } }),
        );
        browser.session = format!("/{}", session["sessionId"].as_str().expect("a session"));
        browser
    }

    fn ask(&self, path: &str, body: &Value) -> Value {
        let port = self
            .driver
            .line
            .trim_end_matches('.')
            .rsplit(' ')
            .next()
            .expect("the line ends with the port");
        let url = format!("http://127.0.0.1:{port}/session{}{path}", self.session);
        let config = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .timeout_global(Some(BOUND))
            .build();
        let mut answer =
            config.new_agent().post(&url).send(body.to_string()).expect("ChromeDriver answers");
        let answer: Value =
            serde_json::from_str(&answer.body_mut().read_to_string().expect("a text"))
                .expect("it speaks JSON");
        assert!(answer["value"]["error"].is_null(), "{path}: {answer:#}");
        answer["value"].clone()
    }

    /// The value of a JavaScript expression in the page.
    fn eval(&self, expression: &str) -> Value {
        self.ask("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    fn look_at(&self, width: u32, scheme: &str) {
        let command = |name: &str, parameters: Value| {
            self.ask("/goog/cdp/execute", &json!({ "cmd": name, "params": parameters }))
        };
        let size = json!({ "width": width, "height": 1100, "deviceScaleFactor": 1, "mobile": width < 500 });
        command("Emulation.setDeviceMetricsOverride", size);
        command(
            "Emulation.setEmulatedMedia",
            json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] }),
        );
    }

    /// Saves a picture of the whole page if `DISCO_PICTURES` names a folder.
    fn picture(&self, name: &str) {
        let Some(folder) = std::env::var_os("DISCO_PICTURES") else { return };
        let asked =
            json!({ "cmd": "Page.captureScreenshot", "params": { "captureBeyondViewport": true } });
        let data =
            self.ask("/goog/cdp/execute", &asked)["data"].as_str().expect("a picture").to_owned();
        fs::write(Path::new(&folder).join(format!("{name}.png.base64")), data)
            .expect("the folder exists");
    }
}

/// Starts `disco ui` as on a desktop, and returns the argument that `xdg-open` gets.
fn opened_by_ui(project: &Project, folder: &Path) -> (Server, String) {
    let opener = folder.join("xdg-open");
    fs::write(&opener, "#!/bin/sh\necho \"$@\" > \"$0.arguments\"\n").expect("the folder exists");
    fs::set_permissions(&opener, fs::Permissions::from_mode(0o755)).expect("the file exists");
    let mut command = project.command(&["ui"]);
    let page = Server::start(
        command.env("DISPLAY", ":0").env("XDG_RUNTIME_DIR", folder).env("PATH", folder),
        "http://",
    );
    let arguments = || fs::read_to_string(folder.join("xdg-open.arguments")).unwrap_or_default();
    wait_until(SOON, "`xdg-open` to start", || arguments().ends_with('\n'), String::new);
    let opened = arguments().trim_end().to_owned();
    let secret = page.line.rsplit('/').nth(1).expect("the address has a path");
    assert!(!opened.contains(secret), "other users can read a command line");
    assert_eq!(fs::metadata(&opened).expect("it is a file").permissions().mode() & 0o777, 0o600);
    (page, opened)
}

#[test]
fn the_page_shows_the_cluster_on_wide_and_narrow_screens_and_prometheus_gets_the_same() {
    let project = Project::new();
    project.write("cluster.js", SERVICES);
    project.ok(&["bootstrap", "--yes"]);
    let metrics = || project.ok(&["metrics"]);
    for part in [
        "\ndisco_service_tasks_healthy{service=\"db\",project=\"/\"} 2\n",
        "disco_link_connections{from=\"chatty\",to=\"db\"",
        "disco_node_disk_free_bytes{",
    ] {
        wait_until(SOON, part, || metrics().contains(part), metrics);
    }

    let page = Server::start(&mut project.command(&["ui", "--json"]), "url");
    let url = serde_json::from_str::<Value>(&page.line).expect("JSON")["url"]
        .as_str()
        .expect("an address")
        .to_owned();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (_on_desktop, opened) = opened_by_ui(&project, folder.path());
    let browser = Browser::open(folder.path());
    browser.look_at(1360, "light");
    // The page opens the only project, and its first service.
    browser.ask("/url", &json!({ "url": format!("file://{opened}") }));
    let shown = |text: &str| {
        browser.eval("document.body.innerText").as_str().is_some_and(|page| page.contains(text))
    };
    for text in
        ["example", "healthy", "3 nodes", "chatty", "2 of 2 healthy", "<img id=evil src=x> hello"]
    {
        wait_until(
            SOON,
            &format!("`{text}` on the page"),
            || shown(text),
            || browser.eval("document.body.innerText").to_string(),
        );
    }
    assert!(!Path::new(&opened).exists(), "the file has done its work");
    assert_eq!(
        browser.eval("document.querySelectorAll('#evil').length"),
        0,
        "log lines must not be interpreted as HTML"
    );
    assert_eq!(
        browser.eval("document.querySelectorAll('#map path').length"),
        1,
        "the map must show one link"
    );
    for (width, scheme, back) in [
        (1360, "light", "rgb(245, 245, 248)"),
        (1360, "dark", "rgb(19, 19, 26)"),
        (390, "dark", "rgb(19, 19, 26)"),
    ] {
        browser.look_at(width, scheme);
        wait_until(
            SOON,
            "the colours",
            || browser.eval("getComputedStyle(document.body).backgroundColor") == back,
            String::new,
        );
        browser.eval("dispatchEvent(new Event('resize'))");
        let fits = browser.eval("document.documentElement.scrollWidth <= innerWidth");
        assert_eq!(fits, true, "the page must fit into {width} points");
        browser.picture(&format!("{width}-{scheme}"));
    }
    // The page's URL contains a random part, which other programs on this machine do not know. A
    // request without that part must fail.
    let other = url
        .rsplit_once("/")
        .and_then(|(url, _)| url.rsplit_once('/'))
        .expect("the URL has a path")
        .0;
    let refused = ureq::get(format!("{other}/state"))
        .call()
        .expect_err("a URL without the random part must be refused");
    assert!(matches!(refused, ureq::Error::StatusCode(404)), "{refused}");
}
