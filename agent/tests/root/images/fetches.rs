//! Fetches images over bad connections, and from registries that refuse requests or send wrong
//! data.

use crate::images::{
    archive::Archive,
    proxy::{Answer, Proxy},
    registry::{Registry, config, digest},
    rig::{Rig, block_on, image},
};
use agent::drivers::images::RegistryLogin;
use disco_model::base::digest::Digest;
use futures_lite::{FutureExt, future::zip};
use serde_json::json;
use std::{
    fs,
    slice::from_ref,
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, SystemTime},
};
use testkit::wait::{BOUND, until};

/// Returns random characters, which compress poorly.
fn noise(length: usize) -> String {
    let mut state = 88_172_645_463_325_252_u64;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        char::from(b' ' + (state % 90) as u8)
    };
    (0..length).map(|_| next()).collect()
}

fn is_blob(path: &str, digest: &Digest) -> bool {
    path.ends_with(&digest.to_string())
}

#[test]
fn a_layer_arrives_in_pieces_from_another_host_with_tokens_that_expire() {
    let registry = Registry::open();
    let layer = Archive::default().file("noise", &noise(3_000_000)).end();
    let pushed = registry.push("acme/app", "1", from_ref(&layer), json!({}));
    // Like the storage servers of real registries, this server refuses requests that contain the
    // registry's login.
    let store = Proxy::start(&registry.address, |_| {
        |asked| {
            if asked.0.contains("\r\nauthorization:") {
                Answer::Say("400 Bad Request".into(), Vec::new())
            } else {
                Answer::Cut(700_000)
            }
        }
    });
    let place = store.address.clone();
    let uses = AtomicUsize::new(0);
    let proxy = Proxy::start(&registry.address, |own| {
        let challenge = format!(
            "401 Unauthorized\r\nWWW-Authenticate: Bearer \
             realm=\"http://{own}/token\",service=\"a b\",scope=\"repository:acme/app:pull\""
        );
        move |asked| {
            let token = uses.load(Ordering::Relaxed) / 2;
            if asked.path().starts_with("/token") {
                let is_right = asked.path()
                    == "/token?service=a%20b&scope=repository%3aacme%2fapp%3apull"
                    && asked.0.contains("\r\nauthorization: basic dxnlcjpwyxnz\r\n");
                let status = if is_right { "200 OK" } else { "403 Forbidden" };
                return Answer::Say(
                    status.into(),
                    json!({ "token": format!("t{token}") }).to_string().into(),
                );
            }
            if !asked.0.contains(&format!("\r\nauthorization: bearer t{token}\r\n")) {
                return Answer::Say(challenge.clone(), Vec::new());
            }
            uses.fetch_add(1, Ordering::Relaxed);
            if asked.path().contains("/blobs/") {
                return Answer::Say(
                    format!("307 Temporary Redirect\r\nLocation: http://{place}{}", asked.path()),
                    Vec::new(),
                );
            }
            Answer::Pass
        }
    });
    let rig = Rig::new();
    let name = format!("{}/acme/app:1", proxy.address);
    let login =
        |password: &str| Some(RegistryLogin { user: "user".into(), password: password.into() });
    block_on(async {
        let refused =
            rig.images.resolve(&name, login("wrong")).await.expect_err("the password is wrong");
        assert!(refused.contains("login refused") && refused.contains("`user`"), "{refused}");
        assert_eq!(rig.images.resolve(&name, login("pass")).await, Ok(pushed));
        let fetched = rig.images.fetch(&image(name.clone(), pushed), login("pass"), |_| {}).await;
        assert_eq!(fetched.expect("the layer arrives in pieces").layers, [digest(&layer)]);
    });
    let ranges = store
        .asked("/blobs/")
        .into_iter()
        .filter(|head| head.contains("\r\nrange: bytes="))
        .count();
    assert!(ranges >= 3, "expected at least 3 range requests, got {ranges}");
}

#[test]
fn a_fetch_that_is_killed_at_any_moment_continues_where_it_stopped() {
    let registry = Registry::open();
    let layer = Archive::default().file("noise", &noise(1_000_000)).end();
    let pushed = registry.push("app", "latest", from_ref(&layer), json!({}));
    let packed = digest(&crate::images::archive::gzip(&layer));
    let moment = 5_000
        + SystemTime::UNIX_EPOCH.elapsed().expect("the clock is after 1970").subsec_nanos()
            as usize
            % 700_000;
    println!("the fetch is killed after {moment} bytes");
    let asked = AtomicUsize::new(0);
    let proxy = Proxy::start(&registry.address, |_| {
        move |asked_for| match is_blob(asked_for.path(), &packed)
            && asked.fetch_add(1, Ordering::Relaxed) == 0
        {
            true => Answer::Hang(moment),
            false => Answer::Pass,
        }
    });
    let rig = Rig::new();
    let part = rig.path().join("images/blobs").join(packed.hex()).with_extension("part");
    // `moment` also counts the HTTP headers of the answer, which are not part of the layer. So the
    // checks below allow the file to be up to 1,000 bytes shorter.
    let length = || fs::metadata(&part).map_or(0, |about| about.len() as usize);
    let wanted = image(format!("{}/app", proxy.address), pushed);
    block_on(async {
        let stop = async {
            while length() + 1_000 < moment {
                async_io::Timer::after(Duration::from_millis(5)).await;
            }
            None
        };
        let fetch =
            async { Some(rig.images.fetch(&wanted, None, |_| {}).await.map_err(String::from)) };
        assert_eq!(fetch.or(stop).await, None, "the fetch must hang until it is killed");
        rig.images.fetch(&wanted, None, |_| {}).await.expect("the download is complete");
    });
    let heads = proxy.asked(&packed.to_string());
    let from = heads[1]
        .split("\r\nrange: bytes=")
        .nth(1)
        .and_then(|rest| rest.split('-').next()?.parse::<usize>().ok());
    assert!(from.is_some_and(|from| from + 1_000 >= moment && from < moment), "{heads:?}");
    assert!(!part.exists());
}

#[test]
fn simultaneous_requests_for_one_image_share_one_download() {
    let registry = Registry::open();
    let layer = Archive::default().file("a", "a").end();
    let pushed = registry.push("app", "latest", from_ref(&layer), json!({}));
    let proxy = Proxy::start(&registry.address, |_| |_| Answer::Pass);
    let rig = Rig::new();
    let wanted = image(format!("{}/app", proxy.address), pushed);
    let other = image(format!("{}/none", proxy.address), digest(b"none"));
    block_on(async {
        let fetch = async || rig.images.fetch(&wanted, None, |_| {}).await.map_err(String::from);
        let misnamed = image(format!("{}/wrong", proxy.address), pushed);
        let all = zip(zip(fetch(), fetch()), fetch());
        let (wrong, ((one, two), three)) =
            zip(rig.images.fetch(&misnamed, None, |_| {}), all).await;
        assert!(wrong.is_err(), "another repository shares neither the result nor its error");
        assert!(one.is_ok() && one == two && two == three, "{one:?} {two:?} {three:?}");
        let fetch = async || rig.images.fetch(&other, None, |_| {}).await.map_err(String::from);
        let (one, two) = zip(fetch(), fetch()).await;
        assert!(one.is_err() && one == two, "{one:?} {two:?}");
    });
    assert_eq!(
        proxy.asked("/app/blobs/").len(),
        2,
        "the configuration and the layer must each be fetched once"
    );
    assert_eq!(
        proxy.asked("/none/manifests/").len(),
        1,
        "the second caller must get the first one's error"
    );
}

#[test]
fn the_error_of_a_bad_registry_names_the_reason_and_a_remedy() {
    let registry = Registry::open();
    let layer = Archive::default().file("a", "a").end();
    let good = registry.push("busy", "1", from_ref(&layer), json!({}));
    let index = json!({ "manifests": [{ "digest": good.to_string(), "size": 1, "platform": { "os": "linux", "architecture": "riscv64" } }] });
    let old = json!({ "schemaVersion": 1, "fsLayers": [] }).to_string().into_bytes();
    let settings = config(&[layer], json!({})).to_string();
    let piece =
        |bytes: &[u8], size: usize| json!({ "digest": digest(bytes).to_string(), "size": size });
    let long = json!({ "config": piece(settings.as_bytes(), settings.len()), "layers": [piece(b"long", 2)] });
    let documents: Vec<Vec<u8>> = vec![
        index.to_string().into(),
        old,
        long.to_string().into(),
        settings.into(),
        b"long".to_vec(),
    ];
    let [index, old, long] = [0, 1, 2].map(|document: usize| digest(&documents[document]));
    let asked = AtomicUsize::new(0);
    let proxy = Proxy::start(&registry.address, |own| {
        let own = own.to_owned();
        move |wanted| {
            let path = wanted.path();
            let say = |status: &str| Answer::Say(status.into(), Vec::new());
            let redirect = |to: String| {
                Answer::Say(format!("307 Temporary Redirect\r\nLocation: {to}"), Vec::new())
            };
            match path.split('/').nth(2).unwrap_or_default() {
                "documents" => {
                    match documents.iter().find(|document| is_blob(path, &digest(document))) {
                        Some(document) => Answer::Say("200 OK".into(), document.clone()),
                        None => say("404 Not Found"),
                    }
                }
                "limited" => say("429 Too Many Requests\r\nRetry-After: 3600"),
                "closed" => say("401 Unauthorized"),
                "circle" => redirect(path.to_owned()),
                "away" => redirect("http://10.9.8.7/v2/".into()),
                "odd" => redirect(format!("ftp://{own}/")),
                "other" => Answer::Say("200 OK".into(), b"{}".to_vec()),
                "huge" => Answer::Say("200 OK".into(), vec![b' '; 5 << 20]),
                "busy" if asked.fetch_add(1, Ordering::Relaxed).is_multiple_of(2) => {
                    say("503 Service Unavailable")
                }
                _ => Answer::Pass,
            }
        }
    });
    let rig = Rig::new();
    let resolve =
        |name: &str| block_on(rig.images.resolve(&format!("{}/{name}", proxy.address), None));
    let fetch = |name: &str, digest| {
        block_on(rig.images.fetch(
            &image(format!("{}/{name}", proxy.address), digest),
            None,
            |_| {},
        ))
        .map_err(String::from)
    };
    let table = [
        ("busy:9", "no such tag"),
        ("limited", "rate limit"),
        ("closed", "login needed"),
        ("closed/too", "`disco secret set registry/127."),
        ("circle", "too many times"),
        ("away", "10.9.8.7 without encryption"),
        ("odd", "without encryption"),
    ];
    for (name, words) in table {
        let why = resolve(name).expect_err(name);
        assert!(why.contains(words), "{name}: {why}");
    }
    let cases = [
        ("busy", digest(b"none"), "no such image"),
        ("other", good, "another digest"),
        ("huge", good, "more than"),
        ("documents", index, "there are linux/riscv64"),
        ("documents", old, "schema 1"),
        ("documents", long, "another digest"),
    ];
    for (name, digest, words) in cases {
        let why = fetch(name, digest).expect_err(name);
        assert!(why.contains(words), "{name}: {why}");
    }
    assert_eq!(resolve("busy:1"), Ok(good), "the node must try again");
    assert!(fetch("busy", good).is_ok());
    drop(registry);
    let why = block_on(rig.images.resolve("127.0.0.1:1/app", None)).expect_err("no server listens");
    assert!(why.contains("cannot reach 127.0.0.1:1"), "{why}");
    until("no process is left", BOUND, || rig.children().is_empty().then_some(()));
}
