//! Property tests of the parsers that an image passes: its name, its documents, its archives, and
//! the frames that carry them to the runner.

use super::{
    archive,
    blobs::BlobStore,
    manifest::{Manifest, Platform, parse, parse_config},
    name::ImageName,
    order::{FetchOrder, FetchReport, FetchWork},
};
use disco_model::{
    base::{
        codec,
        limits::{IMAGE_CONFIG_BYTES_MAX, IMAGE_LAYERS_MAX, LAYER_BYTES_MAX},
    },
    services::{
        container::Image,
        runner::{MESSAGE_BYTES_MAX, Request},
    },
};
use disco_os::archive::tar::Tar;
use disco_os::{
    digest::digest_of,
    frame::{self, blocking},
};
use futures_lite::future::block_on;
use proptest::{collection::vec, prelude::*};
use serde_json::json;
use std::io::{self, Read};
use testkit::property::{check, mutated};

const BLOCK: usize = 512;

/// An entry of a tar archive.
fn entry(name: &[u8], kind: u8, content: &[u8]) -> Vec<u8> {
    let mut header = vec![0; BLOCK];
    header[..name.len()].copy_from_slice(name);
    header[124..135].copy_from_slice(format!("{:011o}", content.len()).as_bytes());
    header[156] = kind;
    sign(&mut header);
    [&header, content, &vec![0; content.len().next_multiple_of(BLOCK) - content.len()]].concat()
}

fn sign(header: &mut [u8]) {
    header[148..156].fill(b' ');
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
}

/// A pax record. Its length counts its own digits.
fn record(key: &str, value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + 3;
    let length = (rest..)
        .find(|length| *length == rest + length.to_string().len())
        .expect("one of the next few fits");
    [format!("{length} {key}=").as_bytes(), value, b"\n"].concat()
}

/// Repairs the checksums of damaged headers, so that the reader gets to their fields.
fn signed(mut archive: Vec<u8>) -> Vec<u8> {
    let (blocks, _) = archive.as_chunks_mut::<BLOCK>();
    blocks.iter_mut().filter(|block| block[154..156] == *b"\0 ").for_each(|block| sign(block));
    archive
}

/// The name, owner and content of a file.
type Archived = (Vec<u8>, u64, Vec<u8>);

fn files(archive: impl Read) -> io::Result<Vec<Archived>> {
    let mut tar = Tar::new(archive);
    let mut files = Vec::new();
    while let Some(entry) = tar.next_entry()? {
        let mut content = Vec::new();
        tar.read_to_end(&mut content)?;
        assert_eq!(content.len() as u64, entry.size);
        files.push((entry.path, entry.uid.into(), content));
    }
    Ok(files)
}

/// Returns at most so many bytes from each read, as a pipe may.
struct Pieces<'a>(&'a [u8], usize);

impl Read for Pieces<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = into.len().min(self.1);
        self.0.read(&mut into[..length])
    }
}

fn config(layer: &[u8]) -> Vec<u8> {
    let check = json!({ "Test": ["CMD-SHELL", "true"], "Interval": 30_000_000_000_u64, "StartPeriod": 9_000_000_000_000_000_000_u64, "Retries": 3 });
    let settings = json!({ "Env": ["A=b"], "Cmd": ["sh"], "Volumes": { "/data": {} }, "Healthcheck": check, "Shell": ["sh", "-c"] });
    json!({ "config": settings, "rootfs": { "diff_ids": [digest_of(layer).to_string()] } })
        .to_string()
        .into_bytes()
}

#[test]
fn tar_gives_back_what_was_packed_or_refuses_it() {
    let owner = prop_oneof![9 => 0..70_000_u64, 1 => any::<u64>()];
    let file = ("[a-z =\n/é]{0,300}[a-z]", owner, vec(any::<u8>(), 0..1100), any::<bool>());
    check(100, (vec(file, 0..4), 1..700_usize), |(packed, piece)| {
        let mut archive = Vec::new();
        for (name, owner, content, is_gnu) in &packed {
            let mut records = record("uid", owner.to_string().as_bytes());
            match is_gnu {
                true => archive.extend(entry(b"././@LongLink", b'L', name.as_bytes())),
                false => records.extend(record("path", name.as_bytes())),
            }
            archive.extend([entry(b"x", b'x', &records), entry(b"cut", b'0', content)].concat());
        }
        let expected: Vec<_> = packed
            .into_iter()
            .map(|(name, owner, content, _)| (name.into_bytes(), owner, content))
            .collect();
        let fits = expected.iter().all(|(_, owner, _)| u32::try_from(*owner).is_ok());
        assert_eq!(files(Pieces(&archive, piece)).ok(), fits.then_some(expected));
    });
}

#[test]
fn a_damaged_tar_gives_no_more_than_it_has() {
    let records = [
        record("path", b"some/name"),
        record("size", b"9"),
        record("mtime", b"-1.5"),
        record("SCHILY.xattr.user.a", b"b"),
    ];
    let pax = [entry(b"x", b'x', &records.concat()), entry(b"a", b'0', b"123456789")].concat();
    let gnu = [
        entry(b"l", b'L', &[b'n'; 200]),
        entry(b"k", b'K', b"to"),
        entry(b"b", b'2', b""),
        entry(b"c/", 0, b""),
    ]
    .concat();
    check(500, mutated(vec![pax, gnu]).prop_map(signed), |archive| {
        let read = files(&archive[..]).ok();
        assert!(
            read.iter().flatten().map(|(_, _, content)| BLOCK + content.len()).sum::<usize>()
                <= archive.len()
        );
        assert_eq!(read, files(Pieces(&archive, 7)).ok());
    });
}

#[test]
fn a_damaged_archive_gives_a_complete_image_or_none() {
    let layer = b"layer".as_slice();
    let config = config(b"layer");
    let blob =
        |bytes: &[u8]| json!({ "digest": digest_of(bytes).to_string(), "size": bytes.len() });
    let manifest = json!({ "config": blob(&config), "layers": [blob(layer)] }).to_string();
    let index = json!({ "manifests": [blob(manifest.as_bytes())] }).to_string();
    let list = json!([{ "Config": "c", "RepoTags": ["app:1"], "Layers": ["l"] }]).to_string();
    let both = [entry(b"c", b'0', &config), entry(b"l", b'0', layer)].concat();
    let samples = vec![
        [
            both.clone(),
            entry(b"m", b'0', manifest.as_bytes()),
            entry(b"index.json", b'0', index.as_bytes()),
        ]
        .concat(),
        [both, entry(b"manifest.json", b'0', list.as_bytes())].concat(),
    ];
    let is_image = |archive: &[u8]| {
        let folder = tempfile::tempdir().unwrap();
        let store = BlobStore::open(folder.path()).unwrap();
        archive::read(archive, &store, Some("app:1"), None, None, &[])
            .inspect(|digest| assert!(store.complete(digest).is_some()))
            .is_ok()
    };
    assert!(samples.iter().all(|sample| is_image(sample)));
    check(30, mutated(samples).prop_map(signed), |archive| _ = is_image(&archive));
}

#[test]
fn a_damaged_document_is_refused_or_within_the_limits() {
    let blob = json!({ "digest": digest_of(b"").to_string(), "size": 1234 });
    let mut choice = blob.clone();
    choice["platform"] = json!({ "os": "linux", "architecture": "arm", "variant": "v7" });
    choice["annotations"] = json!({ "io.containerd.image.name": "app" });
    let manifests =
        [json!({ "config": blob, "layers": [blob, blob] }), json!({ "manifests": [choice, blob] })];
    let manifests = manifests.map(|manifest| manifest.to_string().into_bytes());
    assert!(
        manifests.iter().all(|json| parse(json).is_ok())
            && parse_config(&config(b""), 1, None).is_ok()
    );
    check(1000, mutated([&manifests[..], &[config(b"")]].concat()), |json| {
        match parse(&json) {
            Ok(Manifest::Image { layers, .. }) => {
                assert!(
                    layers.len() <= IMAGE_LAYERS_MAX
                        && layers.iter().all(|layer| layer.bytes <= LAYER_BYTES_MAX)
                );
            }
            Ok(Manifest::Index(choices)) => {
                assert!(choices.iter().all(|choice| choice.blob.bytes <= LAYER_BYTES_MAX))
            }
            Err(why) => assert!(!why.is_empty()),
        }
        if let Ok(config) = parse_config(&json, 1, Some(&Platform::here())) {
            assert!(
                config.layers.len() == 1 && codec::encode(&config).len() <= IMAGE_CONFIG_BYTES_MAX
            );
            assert_eq!(codec::decode(&codec::encode(&config)).as_ref(), Ok(&config));
        }
    });
}

#[test]
fn a_name_keeps_its_meaning_when_it_is_printed_and_is_safe_in_a_url() {
    let samples = [
        "nginx:1",
        "localhost:5000/a/b__c:x",
        "[::1]:80/a",
        &format!("ghcr.io/a/b@{}", digest_of(b"")),
    ]
    .map(Vec::from)
    .to_vec();
    let parts = r"((docker\.io|index\.docker\.io|library|localhost|a\.b(:[+0-9]{1,3})?|[a-c_.-]{1,3})/){0,3}[a-c]{1,2}(:[a-c.]{1,2})?";
    let names = prop_oneof![
        parts,
        mutated(samples).prop_map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    ];
    check(2000, names, |text| {
        let name = match text.parse::<ImageName>() {
            Ok(name) => name,
            Err(why) => return assert!(!why.contains(char::is_control), "{why:?}"),
        };
        assert_eq!(name.to_string().parse().as_ref(), Ok(&name));
        let url = format!("{}/v2/{}/manifests/{}", name.host(), name.repository, name.reference());
        assert!(
            url.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./:-_[]".contains(&byte))
                && !url.contains("/."),
            "{url}"
        );
        // The login that is chosen by the model must be that of the registry which gets it.
        let image = Image { name: text, digest: None };
        assert!(
            image.registry() == name.registry
                || (image.registry().ends_with(".docker.io") && name.registry == "docker.io")
        );
    });
}

#[test]
fn frames_arrive_whole_however_the_stream_is_cut() {
    check(
        100,
        (vec(".{0,200}", 0..5), 1..300_usize, any::<prop::sample::Index>()),
        |(texts, piece, cut)| {
            let sent: Vec<FetchReport> = texts.into_iter().map(FetchReport::Failed).collect();
            let stream: Vec<u8> =
                sent.iter().flat_map(|report| frame::framed(report).unwrap()).collect();
            let received = |bytes| {
                let mut from = Pieces(bytes, piece);
                std::iter::from_fn(|| blocking::receive::<FetchReport>(&mut from).ok().flatten())
                    .collect::<Vec<_>>()
            };
            assert_eq!(received(&stream), sent);
            let end = cut.index(stream.len() + 1);
            let begin = received(&stream[..end]);
            assert!(sent.starts_with(&begin) && (begin.len() < sent.len()) == (end < stream.len()));
        },
    );
}

#[test]
fn both_readers_agree_on_a_damaged_frame() {
    let layers = vec![digest_of(b"a"), digest_of(b"b")];
    let work = FetchWork::Unpack {
        runner: "socket".into(),
        layers: layers.clone(),
        blobs: Vec::new(),
        missing: layers.clone(),
    };
    let order = frame::framed(&FetchOrder {
        mirrors: Vec::new(),
        folder: "images".into(),
        authorities: None,
        patience_ms: 5000,
        work,
    })
    .unwrap();
    let request =
        frame::framed(&Request::Layers { wanted: layers.clone(), keep: Some(layers), syncs: None })
            .unwrap();
    check(1000, (mutated(vec![order, request]), any::<bool>()), |(mut bytes, is_length_right)| {
        if is_length_right && bytes.len() >= 4 {
            let head = frame::head(bytes.len() - 4).unwrap();
            bytes[..4].copy_from_slice(&head);
        }
        let raw = blocking::receive_bytes(&mut &bytes[..], MESSAGE_BYTES_MAX).ok().flatten();
        assert!(raw.is_none_or(|raw| bytes[4..].starts_with(&raw)));
        assert_eq!(
            blocking::receive::<FetchOrder>(&mut &bytes[..]).ok(),
            block_on(frame::receive(&mut &bytes[..])).ok()
        );
        assert_eq!(
            blocking::receive::<Request>(&mut &bytes[..]).ok(),
            block_on(frame::receive(&mut &bytes[..])).ok()
        );
    });
}
