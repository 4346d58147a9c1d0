//! Fetches images from other places than the registry in their name, and with logins that nobody
//! has stored.

use crate::images::{
    archive::{Archive, gzip},
    proxy::{Answer, Proxy},
    registry::{ECR, Registry, USER, digest},
    rig::{Rig, block_on, image},
};
use agent::drivers::images::RegistryLogin;
use disco_model::base::digest::Digest;
use serde_json::json;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

fn layer(text: &str) -> Vec<u8> {
    Archive::default().file("file", text).end()
}

fn login(user: &str, password: &str) -> Option<RegistryLogin> {
    Some(RegistryLogin { user: user.into(), password: password.into() })
}

fn pull(rig: &Rig, name: &str, login: Option<RegistryLogin>) -> Result<Digest, String> {
    block_on(async {
        let digest = rig.images.resolve(name, login.clone()).await?;
        rig.images
            .fetch(&image(name.into(), digest), login, |_| {})
            .await
            .map(|_| digest)
            .map_err(String::from)
    })
}

fn say(head: &str, body: &serde_json::Value) -> Answer {
    Answer::Say(head.into(), body.to_string().into())
}

/// A server that wants its own token for the repository `moved/app`. It gives that to everybody, or
/// only for the login `user:pass`.
fn with_tokens(registry: &Registry, is_private: bool) -> Proxy {
    Proxy::start(&registry.address, |own| {
        let challenge =
            format!("401 Unauthorized\r\nWWW-Authenticate: Bearer realm=\"http://{own}/token\"");
        move |asked| match asked.path() {
            "/token?scope=repository%3amoved%2fapp%3apull"
                if !is_private || asked.0.contains("basic dxnlcjpwyxnz") =>
            {
                say("200 OK", &json!({ "token": "second" }))
            }
            _ if asked.0.contains("authorization: bearer second") => Answer::Pass,
            _ => Answer::Say(challenge.clone(), Vec::new()),
        }
    })
}

#[test]
fn a_registry_may_redirect_to_another_one_with_tokens() {
    let registry = Registry::open();
    let pushed = registry.push("moved/app", "1", &[layer("moved")], json!({}));
    let redirecting = |manifests: &Proxy, blobs: &Proxy| {
        let manifests = manifests.address.clone();
        let blobs = blobs.address.clone();
        Proxy::start(&registry.address, |_| {
            move |asked| {
                let to = if asked.path().contains("/blobs/") { &blobs } else { &manifests };
                Answer::Say(
                    format!(
                        "307 Moved\r\nLocation: http://{to}{}",
                        asked.path().replace("/v2/", "/v2/moved/")
                    ),
                    Vec::new(),
                )
            }
        })
    };
    let public = with_tokens(&registry, false);
    let private = with_tokens(&registry, true);
    let storage = with_tokens(&registry, false);
    for (manifests, blobs, login) in [
        (&public, &public, None),
        (&private, &private, login("user", "pass")),
        (&private, &storage, login("user", "pass")),
    ] {
        let first = redirecting(manifests, blobs);
        assert_eq!(pull(&Rig::new(), &format!("{}/app:1", first.address), login), Ok(pushed));
        assert!(
            !first.asked("/").concat().contains("authorization"),
            "the second registry's token must not go to the first"
        );
    }
    let at_storage = storage.asked("/").concat();
    assert!(
        at_storage.contains("/token") && !at_storage.contains("basic"),
        "a server for blobs must not get the login: {at_storage}"
    );
}

#[test]
fn mirrors_come_before_docker_hub_which_has_what_they_lack() {
    let hub = Registry::private();
    let copies = Registry::open();
    let names = ["both", "damaged"];
    let [both, damaged] =
        names.map(|name| hub.push(&format!("library/{name}"), "1", &[layer(name)], json!({})));
    assert_eq!(
        names.map(|name| copies.push(&format!("library/{name}"), "1", &[layer(name)], json!({}))),
        [both, damaged]
    );
    let only_there = hub.push("acme/new", "1", &[layer("new")], json!({}));
    let bad = gzip(&layer("damaged"));
    let mirror = Proxy::start(&copies.address, |_| {
        move |asked| {
            if asked.path().ends_with(&digest(&bad).to_string()) {
                Answer::Say("200 OK".into(), vec![0; bad.len()])
            } else {
                Answer::Pass
            }
        }
    });
    let broken = Proxy::start(&copies.address, |_| |_| Answer::Say("410 Gone".into(), Vec::new()));
    let outside = Proxy::start(&hub.address, |_| |_| Answer::Tunnel);
    let mirrors =
        vec![format!("http://{}/folder", broken.address), format!("http://{}", mirror.address)];
    let rig = Rig::with_environment(
        &format!("HTTPS_PROXY=http://{}", outside.address),
        hub.certificate(),
        mirrors,
    );
    let pull = |name: &str| pull(&rig, name, login(USER.0, USER.1));

    assert_eq!(pull("both:1"), Ok(both));
    assert!(outside.asked("").is_empty() && !broken.asked("/folder/v2/library/both/").is_empty());
    assert_eq!((pull("acme/new:1"), pull("damaged:1")), (Ok(only_there), Ok(damaged)));
    let missing = pull("both:2").expect_err("nobody has this tag");
    assert!(
        missing.starts_with("no such tag: docker.io") && missing.contains("/folder has failed too"),
        "{missing}"
    );
    assert!(
        !mirror.asked("").concat().contains("authorization"),
        "a mirror must not get the login"
    );
    let before = broken.asked("").len();
    assert_eq!(pull(&format!("{}/library/both:1", copies.address)), Ok(both));
    assert_eq!(broken.asked("").len(), before, "mirrors are only for Docker Hub");
}

#[test]
fn a_node_logs_in_to_ecr_with_its_role_unless_a_login_is_stored() {
    let registry = Registry::private();
    let pushed = registry.push("app", "1", &[layer("private")], json!({}));
    let may = Arc::new(AtomicBool::new(true));
    let allowed = may.clone();
    // The metadata service and ECR's API in one server.
    let aws = Proxy::start(&registry.address, |_| {
        move |asked| match asked.path() {
            "/latest/api/token" | "/latest/meta-data/iam/security-credentials/" => {
                Answer::Say("200 OK".into(), "nodes".into())
            }
            "/latest/meta-data/iam/security-credentials/nodes" => say(
                "200 OK",
                &json!({ "Code": "Success", "AccessKeyId": "ROLE", "SecretAccessKey": "hush", "Token": "session", "Expiration": "2999-01-01T00:00:00Z" }),
            ),
            _ if allowed.load(Relaxed) => say(
                "200 OK",
                &json!({ "authorizationData": [{ "authorizationToken": "cmVhZGVyOlUqVQ==" }] }),
            ),
            _ => say(
                "400 Bad Request",
                &json!({ "__type": "AccessDeniedException", "message": "not allowed" }),
            ),
        }
    });
    let outside = Proxy::start(&registry.address, |_| |_| Answer::Tunnel);
    let at = &aws.address;
    let host = aws.address.split(':').next().expect("an address");
    let variables = format!(
        "HTTPS_PROXY=http://{} NO_PROXY={host} AWS_ENDPOINT_URL_ECR=http://{at} AWS_EC2_METADATA_SERVICE_ENDPOINT=http://{at}",
        outside.address
    );
    let rig = Rig::with_environment(&variables, registry.certificate(), Vec::new());
    let name = format!("{ECR}/app:1");

    assert_eq!(pull(&rig, &name, None), Ok(pushed));
    let calls = aws.asked("post / ");
    assert_eq!(calls.len(), 2, "each step gets a new token, so none is ever too old");
    for part in [
        "credential=role/",
        "/eu-west-1/ecr/aws4_request",
        "amazonec2containerregistry_v20150921.getauthorizationtoken",
    ] {
        assert!(calls[0].contains(part), "{part}: {}", calls[0]);
    }
    assert!(
        pull(&rig, &name, login("AWS", "old"))
            .is_err_and(|why| why.contains("does not let `AWS` read"))
    );
    assert_eq!(aws.asked("post / ").len(), 2, "a stored login wins");
    may.store(false, Relaxed);
    let refused = pull(&rig, &name, None).expect_err("the role lacks the permission");
    assert!(
        refused.contains("AccessDeniedException") && refused.contains("ecr:GetAuthorizationToken"),
        "{refused}"
    );
}
