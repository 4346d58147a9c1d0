//! Checks the stacks (Compose files) that have several interdependent services.

use crate::stacks::{SOON, Stacks};
use std::{collections::BTreeSet, fs, path::Path};
use testkit::{project::kill, wait::wait_until};

pub fn blog_finds_its_database_again(stacks: &Stacks) {
    stacks.all_show(8082, "/", "a redirect to the installer", |page| {
        page.status == 302 && page.head.contains("/wp-admin/install.php")
    });
    stacks.post(8082, "/wp-admin/install.php", "My site");
    stacks.all_contain(8082, "/", "My site");
    // Only the services of this stack can use the name `db`.
    stacks.fails("vault-vault", "socat -u OPEN:/dev/null TCP4:db:3306,connect-timeout=3");
    // Other stacks cannot reach the database at its container's IP address either, and no node
    // exposes the database's port.
    let address = stacks.output(
        "blog-db",
        "busybox ip -4 -o address show scope global | busybox awk '{ print $4 }' | busybox cut \
         -d/ -f1",
    );
    let connect = format!("socat -u OPEN:/dev/null TCP4:{address}:3306,connect-timeout=2");
    stacks.output("blog-db", &connect);
    stacks.fails("vault-vault", &connect);
    assert!(
        stacks
            .addresses
            .iter()
            .all(|node| std::net::TcpStream::connect((node.as_str(), 3306)).is_err())
    );
    let site = stacks.pids("blog-site");
    let node = stacks.project.tasks("blog-db")[0].node.clone();
    stacks.pids("blog-db").into_iter().for_each(kill);
    stacks.all_contain(8082, "/", "My site");
    assert_eq!(
        (stacks.pids("blog-site"), &stacks.project.tasks("blog-db")[0].node),
        (site, &node),
        "only the database may restart"
    );
}

pub fn code_logs_in_with_its_password(stacks: &Stacks) {
    stacks.all_contain(3001, "/api/healthz", "pass");
    let greeting = |address: &String| {
        let mut greeting = [0; 8];
        let stream = std::net::TcpStream::connect((address.as_str(), 2222));
        stream
            .and_then(|mut stream| std::io::Read::read_exact(&mut stream, &mut greeting))
            .is_ok_and(|()| greeting == *b"SSH-2.0-")
    };
    wait_until(
        SOON,
        "port 2222 to speak SSH",
        || stacks.addresses.iter().all(greeting),
        || stacks.project.tell(),
    );
    let login = |password: &str| {
        format!("PGPASSWORD='{password}' psql -h database -U code -d code -tAc 'SELECT 1'")
    };
    assert!(stacks.fails("code-forge", &login("wrong")).contains("password authentication failed"));
    assert_eq!(stacks.output("code-forge", &login("four$five")), "1");
    assert_eq!(
        stacks.output("code-forge", "echo \"$GITEA__database__PASSWD\"; ls /etc/localtime"),
        "four$five\n/etc/localtime"
    );
}

pub fn gateway_follows_its_routes(stacks: &Stacks) {
    stacks.all_contain(8080, "/", "<h1>pages</h1>");
    let first = &stacks.addresses[0];
    let copies = |count: usize| -> BTreeSet<String> {
        (0..count)
            .filter_map(|_| stacks.ask(first, 8080, "GET", "/hello", ""))
            .map(|page| page.body)
            .collect()
    };
    wait_until(
        SOON,
        "both copies to answer in turn",
        || copies(2).len() == 2,
        || stacks.project.tell(),
    );
    // As with Docker, the name gives the address of each copy. So a killed copy refuses connections
    // until the proxy's node knows of its end.
    let killed = stacks.pids("gateway-hello")[0];
    kill(killed);
    wait_until(
        SOON,
        "the copy to be gone",
        || !Path::new(&format!("/proc/{killed}")).exists(),
        String::new,
    );
    let answers = |_| {
        stacks
            .ask(first, 8080, "GET", "/hello", "")
            .is_some_and(|page| page.body.contains("Hostname: "))
    };
    wait_until(
        SOON,
        "only living copies to get requests",
        || (0..6).all(answers),
        || stacks.project.ok(&["logs", "gateway-proxy"]),
    );

    let routes = stacks.project.path().join("gateway/routes.yml");
    let text = fs::read_to_string(&routes).expect("this test made the file");
    fs::write(&routes, text.replace("`/hello`", "`/greeting`")).expect("this test made the file");
    stacks.project.ok(&["apply", "--yes"]);
    stacks.all_contain(8080, "/greeting", "Hostname: ");
}

pub fn files_are_shared(stacks: &Stacks) {
    stacks.all_contain(8083, "/status.php", "\"installed\":true,\"user\":\"admin\"");
    stacks.all_contain(8083, "/jobs", "ran on ");
    let node = |service: &str| stacks.project.tasks(service)[0].node.clone();
    assert_eq!(
        node("files-cloud"),
        node("files-jobs"),
        "services that share a volume must run on the same node"
    );
    stacks.output("files-cache", "redis-cli SET kept 1");
    stacks.project.ok(&["service", "restart", "files-cache"]);
    assert_eq!(
        stacks.output(
            "files-cache",
            "until redis-cli PING >/dev/null 2>&1; do sleep 0.1; done; redis-cli GET kept"
        ),
        "",
        "the cache has no volume, so a restart must empty it"
    );
    let volumes = stacks.project.ok(&["volume", "ls"]);
    assert!(
        volumes.contains("files-cloud") && !volumes.contains("files-cache"),
        "the cache must not be tied to a node: {volumes}"
    );
    // Check that the cluster uses the `stop_grace_period` of `db`: change the value in the file,
    // and `disco plan` must show the old and new timeouts.
    let file = stacks.project.path().join("files.yaml");
    let text = fs::read_to_string(&file).expect("this test made the file");
    stacks
        .project
        .write("files.yaml", &text.replace("stop_grace_period: 1m", "stop_grace_period: 2m"));
    let plan = testkit::project::text(&stacks.project.disco(&["plan"]).stdout);
    assert!(
        plan.lines().any(|line| line.contains("files-db")
            && line.contains("stop.timeout")
            && line.contains("60 s -> 120 s")),
        "{plan}"
    );
    stacks.project.write("files.yaml", &text);
    // The proxy is in the network `front`. Of this stack's services, only `cloud` is in that
    // network.
    assert!(
        stacks
            .output("gateway-proxy", ". /stand-in/http.sh; get cloud:80 /")
            .contains("files of admin")
    );
    stacks.fails("gateway-proxy", "socat -u OPEN:/dev/null TCP4:db:3306,connect-timeout=3");
}

pub fn watch_asks_its_targets(stacks: &Stacks) {
    stacks.all_show(9090, "/api/v1/targets", "two targets that are up", |page| {
        page.body.matches("\"health\":\"up\"").count() == 2
    });
    stacks.all_contain(3002, "/api/health", "\"user\":472");
    stacks.all_contain(3002, "/api/datasources/1/health", "\"health\":\"up\"");
}

pub fn flows_share_the_work(stacks: &Stacks) {
    stacks.all_contain(5678, "/healthz", "ok");
    let both_work = || {
        stacks.post(5678, "/jobs", "a job");
        stacks
            .ask(&stacks.addresses[0], 5678, "GET", "/workers", "")
            .is_some_and(|page| page.body.lines().count() == 2)
    };
    wait_until(SOON, "two workers to take jobs", both_work, || stacks.project.tell());
}
