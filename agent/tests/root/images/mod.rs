//! Tests how a node gets images: from real and hostile registries, and from valid and hostile
//! archives.

mod archive;
mod fetches;
mod layers;
mod proxy;
mod registry;
mod rig;
mod sources;
mod store;

use agent::drivers::images::RegistryLogin;
use archive::Archive;
use registry::{Registry, USER, digest};
use rig::{Rig, block_on, image};
use serde_json::json;
use std::fs;

#[test]
fn an_image_comes_from_a_private_registry_to_the_runner() {
    let registry = Registry::private();
    let layers = [
        Archive::default().folder("etc/", 0o755, 0).file("etc/issue", "hello").end(),
        Archive::default().file("etc/motd", "bye").end(),
    ];
    let digests: Vec<_> = layers.iter().map(|layer| digest(layer)).collect();
    let pushed = registry.push(
        "acme/app",
        "1.0",
        &layers,
        json!({ "Cmd": ["/bin/app"], "Env": ["A=1"], "User": "7" }),
    );
    let name = format!("{}/acme/app:1.0", registry.address);
    let login =
        |password: &str| Some(RegistryLogin { user: USER.0.into(), password: password.into() });

    let why = block_on(Rig::new().images.resolve(&name, login(USER.1)))
        .expect_err("no trusted CA signed the registry's certificate");
    assert!(why.contains("does not trust") && why.contains("update-ca-certificates"), "{why}");
    let rig = Rig::trusting(Some(registry.certificate()));
    block_on(async {
        let images = &rig.images;
        assert_eq!(images.resolve(&name, login(USER.1)).await, Ok(pushed));
        let wanted = image(name.clone(), pushed);
        let config =
            images.fetch(&wanted, login(USER.1), |_| {}).await.expect("the registry has the image");
        assert_eq!(
            (config.command, config.env, config.user, config.layers),
            (vec!["/bin/app".into()], vec!["A=1".into()], "7".into(), digests.clone())
        );
        images.unpack(pushed, &rig.runner(), |_| {}).await.expect("the runner accepts the image");
    });
    assert_eq!(
        fs::read_to_string(rig.layer(&digests[0]).join("etc/issue"))
            .expect("the layer was unpacked"),
        "hello"
    );
    assert_eq!(
        fs::read_to_string(rig.layer(&digests[1]).join("etc/motd"))
            .expect("the layer was unpacked"),
        "bye"
    );
}
