//! Tests importing images from archives, and the handling of images that are damaged or no longer
//! needed.

use crate::images::{
    archive::{Archive, Entry, PLAIN, gzip},
    proxy::{Answer, Proxy},
    registry::{Registry, config, digest},
    rig::{Rig, block_on, image},
};
use agent::drivers::images::CleanUp;
use disco_model::base::digest::Digest;
use serde_json::{Value, json};
use std::{fs, path::PathBuf};

/// Imports an image archive into the node's image store.
fn import(rig: &Rig, archive: &[u8], name: Option<&str>) -> Result<Digest, String> {
    let path = rig.path().join("archive");
    fs::write(&path, archive).expect("the disk works");
    let file = fs::File::open(&path).expect("the file was just written");
    block_on(rig.images.import(file.into(), name.map(str::to_owned))).map_err(String::from)
}

#[test]
fn an_image_comes_from_an_archive_of_any_common_program() {
    let layer = Archive::default().file("a", "a").end();
    // The image lists the same layer twice. The node must use the layer only once, because
    // overlayfs refuses a folder that is listed twice.
    let settings = config(&[layer.clone(), layer.clone()], json!({ "Cmd": ["a"] })).to_string();
    let rig = Rig::new();

    // An archive in the format of Docker before version 25: a repeated layer is a symlink, and
    // manifest.json comes last.
    let list = json!([{ "Config": "c.json", "RepoTags": ["app:1"], "Layers": ["one/layer.tar", "two/layer.tar"] }]).to_string();
    let archive = Archive::default()
        .folder("one/", 0o755, 0)
        .add(Entry { path: "one/layer.tar", content: &layer, ..PLAIN })
        .link("two/layer.tar", "../one/layer.tar")
        .file("c.json", &settings);
    let old = import(&rig, &archive.clone().file("manifest.json", &list).end(), None)
        .expect("the archive is complete");
    let known = block_on(rig.images.fetch(&image("app:1".into(), old), None, |_| {}))
        .expect("an image from an archive needs no registry");
    assert_eq!((known.command, known.layers), (vec!["a".to_owned()], vec![digest(&layer)]));
    block_on(rig.images.unpack(old, &rig.runner(), |_| {})).expect("the runner accepts the image");
    assert_eq!(
        fs::read(rig.layer(&digest(&layer)).join("a")).expect("the layer was unpacked"),
        b"a"
    );

    // An OCI layout with two images, compressed as a whole.
    let mut archive = Archive::default();
    let mut add = |blob: &[u8]| -> Value {
        let name = digest(blob);
        archive = std::mem::take(&mut archive).add(Entry {
            path: &format!("blobs/sha256/{}", name.hex()),
            content: blob,
            ..PLAIN
        });
        json!({ "digest": name.to_string(), "size": blob.len() })
    };
    let packed = add(&gzip(&layer));
    let mut images = Vec::new();
    for command in ["one", "two"] {
        let settings = add(config(std::slice::from_ref(&layer), json!({ "Cmd": [command] }))
            .to_string()
            .as_bytes());
        let mut described =
            add(json!({ "config": settings, "layers": [packed] }).to_string().as_bytes());
        described["annotations"] =
            json!({ "io.containerd.image.name": format!("docker.io/library/{command}:latest") });
        images.push(described);
    }
    let archive =
        gzip(&archive.file("index.json", &json!({ "manifests": images }).to_string()).end());
    let why = import(&rig, &archive, None)
        .expect_err("the archive has two images, so the caller must name one");
    assert!(why.contains("has 2 images") && why.contains("docker.io/library/two:latest"), "{why}");
    let two = import(&rig, &archive, Some("two")).expect("the archive has the image");
    assert_eq!(block_on(rig.images.config(two)).expect("the image is complete").command, ["two"]);

    let lacking = Archive::default().file("c.json", &settings).file("manifest.json", &list).end();
    for (archive, words) in [
        (lacking, "lacks one/layer.tar"),
        (Archive::default().file("x", "").end(), "docker save"),
        (b"text".to_vec(), "cannot read"),
    ] {
        let why = import(&rig, &archive, None).expect_err(words);
        assert!(why.contains(words), "{why}");
    }
}

#[test]
fn a_damaged_layer_is_fetched_again_and_what_no_image_needs_is_deleted() {
    let registry = Registry::open();
    let layers = ["shared", "one", "two"].map(|text| Archive::default().file(text, text).end());
    let [shared, one, two] = &layers;
    let push = |name: &str, layer: &Vec<u8>| {
        let pushed = registry.push(name, "latest", &[shared.clone(), layer.clone()], json!({}));
        image(format!("{}/{name}", registry.address), pushed)
    };
    let images = [push("one", one), push("two", two)];
    let digests = [0, 1].map(|index: usize| images[index].digest.expect("the image was pushed"));
    let rig = Rig::new();
    let blob = |layer: &Vec<u8>| -> PathBuf {
        rig.path().join("images/blobs").join(digest(&gzip(layer)).hex())
    };
    let fetch = |index: usize| {
        block_on(rig.images.fetch(&images[index], None, |_| {})).map(drop).map_err(String::from)
    };
    let unpack = |index: usize| {
        block_on(rig.images.unpack(digests[index], &rig.runner(), |_| {})).map_err(String::from)
    };

    fetch(0).expect("the registry has the image");
    let length = fs::metadata(blob(one)).expect("the image was fetched").len();
    fs::write(blob(one), vec![0; length as usize]).expect("the disk works");
    let why = unpack(0).expect_err("a damaged layer is an error");
    assert!(why.contains("damaged on this node"), "{why}");
    for index in [0, 1] {
        fetch(index).and_then(|()| unpack(index)).expect("the image is fetched again");
    }
    let unpacked = || {
        layers.each_ref().map(|layer| (blob(layer).exists(), rig.layer(&digest(layer)).exists()))
    };
    block_on(rig.images.keep(Vec::new(), Vec::new(), CleanUp::Routine, Some(&rig.runner())))
        .expect("the disk works");
    assert_eq!(unpacked(), [(true, true); 3], "new files must not be deleted");
    rig.age_images();
    let pin = rig.images.pin(&digests);
    block_on(rig.images.keep(Vec::new(), Vec::new(), CleanUp::ForRoom, None))
        .expect("the disk works");
    assert_eq!(unpacked(), [(true, true); 3], "a push counts on the layers that it was offered");
    drop(pin);
    // Create this file to simulate another process that is still writing the record.
    let unfinished =
        rig.path().join("images/records").join(digests[0].hex()).with_extension("unfinished");
    fs::write(&unfinished, "").expect("the disk works");
    block_on(rig.images.keep(vec![digests[1]], Vec::new(), CleanUp::Routine, Some(&rig.runner())))
        .expect("the disk works");
    assert_eq!(unpacked(), [(true, true), (false, false), (true, true)]);
    fs::remove_file(&unfinished).expect("the file was not deleted");
    assert_eq!(block_on(rig.images.config(digests[0])), None);
    assert!(block_on(rig.images.config(digests[1])).is_some());
    block_on(rig.images.keep(Vec::new(), Vec::new(), CleanUp::Routine, Some(&rig.runner())))
        .expect("the disk works");
    let left = ["blobs", "records", "proofs"].map(|folder| {
        fs::read_dir(rig.path().join("images").join(folder)).expect("the folder exists").count()
    });
    assert_eq!((left, rig.layers().len()), ([0, 0, 0], 0));
}

fn pull(rig: &Rig, host: &str, repository: &str, digest: Digest) -> Result<(), String> {
    block_on(async {
        rig.images.fetch(&image(format!("{host}/{repository}"), digest), None, |_| {}).await?;
        Ok(rig.images.unpack(digest, &rig.runner(), |_| {}).await?)
    })
}

#[test]
fn a_repository_gets_no_stored_layer_of_which_it_knows_only_the_digest() {
    let registry = Registry::open();
    let secret = [Archive::default().file("secret", "secret").end()];
    let private = registry.push("private", "1", &secret, json!({}));
    let named = |blob: &[u8]| json!({ "digest": digest(blob).to_string(), "size": blob.len() });
    let settings = config(&secret, json!({ "Cmd": ["cat"] })).to_string().into_bytes();
    let manifest = |layer: &[u8]| {
        json!({ "config": named(&settings), "layers": [named(layer)] }).to_string().into_bytes()
    };
    let empty = gzip(&Archive::default().end());
    let files = [manifest(&gzip(&secret[0])), manifest(&empty), settings, empty];
    let cases = [
        (private, "no such image"),
        (digest(&files[0]), "404"),
        (digest(&files[1]), "has the digest"),
    ];
    let [same, lying] = [false, true].map(|claims_all| {
        let files = files.clone();
        Proxy::start(&registry.address, |_| {
            move |asked| {
                let is_asked = |file: &&Vec<u8>| asked.path().ends_with(&digest(file).hex());
                match files.iter().find(is_asked) {
                    Some(file) => Answer::Say("200 OK".into(), file.clone()),
                    None if claims_all && asked.0.starts_with("head ") => {
                        Answer::Say("200 OK".into(), Vec::new())
                    }
                    None => Answer::Pass,
                }
            }
        })
    });
    let rig = Rig::new();
    assert_eq!(pull(&rig, &same.address, "private", private), Ok(()));
    // A second try finds what the first one has stored.
    for host in [&lying.address, &lying.address, &same.address] {
        for (digest, words) in cases {
            let why = pull(&rig, host, "other", digest).expect_err(words);
            assert!(why.contains(words), "{why}");
        }
    }
    let is_offered = |repository: &str| {
        block_on(rig.images.documents(private, &format!("{}/{repository}", same.address))).is_some()
    };
    assert!(is_offered("private") && !is_offered("other"), "other nodes get the same answer");
    drop(registry);
    assert_eq!(pull(&rig, &same.address, "private", private), Ok(()));
}

#[test]
fn each_registry_sends_a_shared_base_once() {
    let registry = Registry::open();
    let base = [Archive::default().file("base", "base").end()];
    let images = [("one", "1"), ("one", "2"), ("two", "3")]
        .map(|(name, tag)| (name, registry.push(name, tag, &base, json!({ "Cmd": [tag] }))));
    let rig = Rig::new();
    for proxy in &[(); 2].map(|()| Proxy::start(&registry.address, |_| |_| Answer::Pass)) {
        for (name, digest) in images {
            assert_eq!(pull(&rig, &proxy.address, name, digest), Ok(()));
        }
        let asked = proxy.asked(&digest(&gzip(&base[0])).hex());
        let methods: Vec<_> = asked.iter().filter_map(|head| head.split(' ').next()).collect();
        assert_eq!(methods, ["get", "head"]);
    }
}

#[test]
fn an_image_from_an_earlier_release_needs_no_registry() {
    let registry = Registry::open();
    let host = registry.address.clone();
    let pushed = registry.push("app", "1", &[Archive::default().file("a", "a").end()], json!({}));
    let rig = Rig::new();
    assert_eq!(pull(&rig, &host, "app", pushed), Ok(()));
    drop(registry);
    // Those releases stored no proofs, and a record was a CBOR array of five fields.
    let path = rig.path().join("images/records").join(pushed.hex());
    let mut record = fs::read(&path).expect("the image has a record");
    assert_eq!((record[1], record.pop()), (0x86, Some(0xf5)));
    record[1] = 0x85;
    fs::write(path, record).expect("the disk works");
    let proofs = rig.path().join("images/proofs");
    fs::remove_dir_all(&proofs).and_then(|()| fs::create_dir(&proofs)).expect("the disk works");
    assert_eq!(pull(&rig, &host, "app", pushed), Ok(()));
}

#[test]
fn a_layer_that_a_power_cut_may_have_damaged_is_not_used() {
    let rig = Rig::new();
    let [damaged, whole] = [b"damaged", b"whole\0\0"].map(|text| digest(text));
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("Linux has a boot id");
    for (layer, boot) in [(damaged, "an-earlier-boot"), (whole, boot.trim())] {
        fs::create_dir_all(rig.layer(&layer)).expect("the disk works");
        fs::write(rig.layer(&layer).with_extension(format!("{boot}.unsynced")), "")
            .expect("the disk works");
    }
    rig.unpack(&Archive::default().end(), digest(&Archive::default().end()), &[], usize::MAX)
        .expect("the runner answers");
    assert_eq!((rig.layer(&damaged).exists(), rig.layer(&whole).exists()), (false, true));
}
