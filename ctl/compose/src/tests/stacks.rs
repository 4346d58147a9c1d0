//! Tests the Compose files in `ctl/tests/stacks/`. A comment at the top of each file describes the
//! expected result.

use crate::{Stack, read, read_options::ReadOptions, script::one_line};
use std::{collections::BTreeMap, fs, path::Path};

fn stack(name: &str, environment: &[(&str, &str)]) -> Result<Stack, String> {
    let environment =
        environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("tests").join("stacks");
    read(&folder, name, &ReadOptions::default(), environment, &|path| fs::read(path))
}

/// A service, the name of an option, and its value as JavaScript.
type ServiceOption = (&'static str, &'static str, &'static str);

#[test]
fn what_the_stacks_ask_for_is_declared() {
    let key = [("FLOWS_KEY", "long and random")];
    // The stack, and options of its services.
    let table: [(&str, &[ServiceOption]); 9] = [
        (
            "vault",
            &[
                ("vault", "ports", "[{ port: 80, public: 8081 }]"),
                ("vault", "volumes", "[\"vault-vault:/data\"]"),
            ],
        ),
        (
            "media",
            &[
                ("media", "user", "\"1000:1000\""),
                (
                    "media",
                    "volumes",
                    "[\"./media/config:/config\", \"./media/cache:/cache\", \
                     \"./media/library:/media:ro\"]",
                ),
                (
                    "media",
                    "ports",
                    "[{ port: 8096, public: 8096 }, { port: 7359, protocol: \"udp\", public: 7359 \
                     }]",
                ),
            ],
        ),
        (
            "names",
            &[
                (
                    "filter",
                    "ports",
                    "[{ port: 53, public: 53 }, { port: 53, protocol: \"udp\", public: 53 }, { \
                     port: 80, public: 8053 }]",
                ),
                ("filter", "capabilities", "{ add: [\"NET_ADMIN\"] }"),
            ],
        ),
        (
            "blog",
            &[
                ("site", "after", "{ \"blog-db\": \"healthy\" }"),
                ("site", "networks", "{ blog_default: [\"site\"] }"),
                ("db", "ports", ""),
            ],
        ),
        (
            "code",
            &[
                (
                    "database",
                    "health",
                    "{ command: [\"/bin/sh\", \"-c\", \"pg_isready -U ${POSTGRES_USER} -d \
                     ${POSTGRES_DB}\"], every: \"5s\", failures: 10 }",
                ),
                ("forge", "ports", "[{ port: 3000, public: 3001 }, { port: 22, public: 2222 }]"),
            ],
        ),
        (
            "gateway",
            &[
                ("hello", "replicas", "2"),
                ("pages", "read_only", "true"),
                ("proxy", "volumes", "[\"./gateway/routes.yml:/etc/traefik/routes.yml:ro\"]"),
                ("proxy", "networks", "{ front: [\"proxy\"] }"),
            ],
        ),
        (
            "files",
            &[
                ("jobs", "entrypoint", "[\"/cron.sh\"]"),
                ("jobs", "volumes", "[\"files-cloud:/var/www/html\"]"),
                ("cloud", "volumes", "[\"files-cloud:/var/www/html\"]"),
                ("db", "stop", "{ timeout: \"1m\" }"),
                ("cache", "volumes", ""),
            ],
        ),
        (
            "watch",
            &[
                ("metrics", "after", "{ \"watch-own\": \"done\" }"),
                ("own", "restart", "{ policy: \"never\" }"),
                ("machine", "network", "\"host\""),
                ("metrics", "hosts", "{ \"machine.host\": \"node\" }"),
            ],
        ),
        (
            "flows",
            &[
                (
                    "page",
                    "after",
                    "{ \"flows-database\": \"healthy\", \"flows-queue\": \"healthy\" }",
                ),
                ("worker", "after", "{ \"flows-page\": \"healthy\" }"),
                ("worker", "replicas", "2"),
                ("worker", "memory", "\"512MiB\""),
                ("database", "shm", "\"128MiB\""),
            ],
        ),
    ];
    for (name, facts) in table {
        let stack = stack(&format!("{name}.yaml"), &key).expect(name);
        let services: BTreeMap<_, _> = stack.services.into_iter().collect();
        for (service, option, expected) in facts {
            let value = services[&format!("{name}-{service}")].get(*option);
            assert_eq!(
                value.map(one_line).unwrap_or_default(),
                *expected,
                "{name}: {option} of {service}"
            );
        }
    }
}

#[test]
fn the_stacks_warn_and_refuse_as_their_comments_say() {
    let refused = stack("flows.yaml", &[]).expect_err("the key is missing");
    assert_eq!(
        refused,
        "flows.yaml:16: the variable FLOWS_KEY is required: set FLOWS_KEY to a long random text"
    );
    let media = stack("media.yaml", &[]).expect("the stack is valid");
    assert!(
        media.warnings.iter().any(|warning| warning.contains("the variable MEDIA_URL is not set")),
        "{:?}",
        media.warnings
    );
    let code = stack("code.yaml", &[]).expect("the stack is valid");
    assert_eq!(
        (
            str::from_utf8(&code.secrets["code-POSTGRES_PASSWORD"]).unwrap(),
            str::from_utf8(&code.secrets["code-GITEA__database__PASSWD"]).unwrap()
        ),
        ("four$five", "four$five")
    );
    let joined = |name: &str| {
        let services: BTreeMap<_, _> =
            stack(name, &[]).expect("the stack is valid").services.into_iter().collect();
        services
            .into_iter()
            .filter(|(_, options)| options["networks"].get("front").is_some())
            .map(|(name, _)| name)
            .collect::<Vec<_>>()
    };
    assert_eq!(joined("files.yaml"), ["files-cloud"]);
    assert_eq!(joined("gateway.yaml"), ["gateway-hello", "gateway-pages", "gateway-proxy"]);
}
