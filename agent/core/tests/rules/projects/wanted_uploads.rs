//! Services that share an uploaded folder: which upload the orders of their tasks name.

use crate::{
    services::{failed_updates::Site, hand_over::order},
    volumes::placement::with,
};
use disco_core::logic::{
    plan,
    state::{CommandOutcome, State},
};
use disco_model::{
    base::{codec, digest::Digest, ids::NodeId},
    command::{Command, ProjectChange},
    projects::{
        change::RunRequest,
        project::ProjectName,
        script::{Declaration, ModuleSet},
    },
    services::{
        container::{LocalFiles, LocationInVolume, Mount, MountSource, PackedContent},
        service::{Replicas, ServiceSpec, one_off_name},
        service_record::Rollout,
    },
};
use std::collections::BTreeSet;

const FIRST: ProjectName = ProjectName::FIRST;

/// A service that mounts `subpath` of `./site` with the upload `content`. 0 means that the folder
/// was not sent.
fn mounting(program: &str, subpath: &str, content: u8) -> ServiceSpec {
    let digest = (content > 0).then(|| Digest::new([content; 32]));
    let location =
        LocationInVolume { root: "./site".into(), subpath: subpath.into(), ..Default::default() };
    let files = LocalFiles {
        packed: digest.map(|layer| PackedContent { image: layer, layer }),
        fingerprint: digest,
        volume: Some("site".into()),
        location_in_volume: Some(location.into()),
        ..LocalFiles::new(format!("./site/{subpath}").trim_end_matches('/').into())
    };
    let mut spec = with(program, &[]);
    let container = spec.container.as_mut().expect("it has one");
    container.mounts.push(Mount::new(MountSource::Local(files), "/site".into(), false));
    spec
}

fn content_of(spec: &ServiceSpec) -> u8 {
    let digest = spec.container.as_ref().and_then(|it| it.file_images().next()?.digest);
    (1..=u8::MAX).find(|content| digest == Some(Digest::new([*content; 32]))).unwrap_or(0)
}

/// The uploads that the tasks on `node` would copy into the volume if they started now.
fn ordered(site: &Site, node: u64) -> Vec<u8> {
    let orders = site.cluster.state.orders_of(NodeId(node)).into_iter();
    let contents = orders.filter(|order| order.should_run).map(|order| content_of(&order.spec));
    Vec::from_iter(BTreeSet::from_iter(contents))
}

fn command(site: &mut Site, command: Command) {
    assert_eq!(site.cluster.apply(command), CommandOutcome::Done);
}

/// Plays steps like `a=2`, which is `disco up a` with the upload 2, and `a=2,b=2`, which deploys the
/// whole project. After `!` the service's program fails and is rolled back, and after `?` it fails
/// and its update only stops.
fn play(site: &mut Site, steps: &str) {
    for step in steps.split(' ') {
        match step.split_once(':') {
            Some(("back", name)) => command(site, Command::ServiceRollback(name.into())),
            Some(("down", name)) => command(site, Command::ServiceRemove(name.into())),
            Some(("restart", name)) => command(site, Command::ServiceRestart(name.into())),
            Some(("to", number)) => site.change(ProjectChange::ReturnTo(number.parse().unwrap())),
            Some(("run", content)) => {
                let run = RunRequest {
                    service: "a".into(),
                    spec: mounting("once", "", content.parse().unwrap()),
                    secrets: Default::default(),
                    has_ports: false,
                    is_detached: None,
                };
                site.change(ProjectChange::Run(run.into()));
                let name = one_off_name("a", site.cluster.index);
                command(site, Command::ServiceRemove(name));
            }
            _ => deploy(site, step),
        }
        site.settle();
    }
}

fn deploy(site: &mut Site, services: &str) {
    let specs = Vec::from_iter(services.split(',').map(|service| {
        let (name, text) = service.split_once('=').expect("a step is known");
        let content = text.trim_end_matches(['!', '?']);
        let program = if content == text { "good" } else { "broken" };
        let mut spec = mounting(program, "", content.parse().unwrap());
        spec.update.written_rollback = text.ends_with('?').then_some(false);
        (name, spec)
    }));
    match &specs[..] {
        [(name, spec)] => site.up(name, spec),
        _ => site.apply(&Vec::from_iter(specs.iter().map(|(name, spec)| (*name, spec)))),
    }
}

fn after(steps: &str) -> Site {
    let mut site = Site::new(1);
    play(&mut site, "a=1,b=1");
    play(&mut site, steps);
    site
}

#[test]
fn all_tasks_get_the_upload_of_the_last_deploy_or_rollback() {
    for (steps, wanted) in [
        ("a=2", 2),
        ("a=2 restart:b", 2),
        ("a=2 down:a", 2),
        ("a=2 b=3", 3),
        ("a=2 b=1", 1),
        ("a=2 c=2 down:a down:c", 2),
        ("a=2 b=0", 2),
        ("a=2 c=0", 2),
        // An update stops, and its old task starts again.
        ("a=2,b=2?", 2),
        ("a=2?,b=2?", 1),
        ("a=2 a=3?", 2),
        ("a=2 a=1?", 2),
        // The cluster rolls back by itself.
        ("a=2,b=2!", 1),
        ("a=2 a=3!", 2),
        ("a=2 b=2!", 2),
        ("a=2 b=3!", 2),
        ("a=2 a=1!", 2),
        ("a=2 a=3! down:a", 2),
        // A user rolls back.
        ("a=2,b=2 back:b", 1),
        ("a=2,b=2 back:b restart:a", 1),
        ("a=2,b=2 back:b a=2", 2),
        ("a=2,b=2 back:b a=2,b=2", 2),
        ("a=2 to:1", 1),
        ("a=2 to:1 to:2", 2),
        ("a=2 b=2 to:2", 2),
        ("a=2 b=3 to:2", 2),
        ("a=2 a=3 a=4 to:2", 2),
        ("a=2 b=3 to:1 to:3", 3),
        ("c=2 to:1", 1),
        // A run has the edits that its user has agreed to deploy.
        ("run:2", 2),
        ("a=2 run:0", 2),
        ("run:2 a=1", 1),
        ("run:2 a=3!", 2),
        ("a=2? run:2", 2),
    ] {
        let site = after(steps);
        assert_eq!(ordered(&site, 1), [wanted], "{steps}");
        let stored = site.cluster.state.images_of_managers();
        assert!(stored.iter().any(|it| it.digest == Some(Digest::new([wanted; 32]))), "{steps}");
    }
}

#[test]
fn the_steps_that_fail_do_fail() {
    let site = after("a=2,b=2?");
    assert!(matches!(site.cluster.service("b").rollout, Rollout::Stopped(_)));
    assert_eq!(site.programs(), "good good");
    assert_eq!(content_of(after("a=2 a=3!").cluster.service("a").spec()), 2);
}

#[test]
fn a_service_restarts_only_if_its_volume_is_to_get_other_files() {
    for (steps, last, restarted) in [
        ("a=1", "a=1", ""),
        ("a=2", "a=2", ""),
        ("a=2", "c=2", ""),
        ("a=2", "b=1", "b"),
        ("run:2", "a=1,b=1", "ab"),
        ("a=2,b=2 back:b", "a=2", "a"),
        ("c=2", "to:1", "ab"),
        ("a=2", "to:1", "a"),
    ] {
        let mut site = after(steps);
        let tasks = |site: &Site| ["a", "b"].map(|name| site.cluster.newest(name).number);
        let before = tasks(&site);
        play(&mut site, last);
        let changed = ["a", "b"].into_iter().zip(before.iter().zip(tasks(&site)));
        let names = changed.filter(|(_, (old, new))| *old != new).map(|(name, _)| name);
        assert_eq!(String::from_iter(names), restarted, "{steps} {last}");
    }
}

#[test]
fn the_plan_compares_with_the_volume() {
    let planned = |site: &Site, content| {
        let services = ["a", "b"].map(|name| (name.to_owned(), mounting("good", "", content)));
        let declared = Declaration { services: services.into(), ..Declaration::default() };
        let state = &site.cluster.state;
        let changes = plan::changes(state, &FIRST, &declared, &ModuleSet::default(), false);
        Vec::from_iter(changes.iter().map(|change| change.detail()))
    };
    assert_eq!(planned(&after("run:1"), 1), [""; 0]);
    assert_eq!(planned(&after("run:2"), 1), ["./site has changed"; 2]);
    assert_eq!(planned(&after("run:2 a=1,b=1"), 1), [""; 0]);
}

#[test]
fn the_record_does_not_grow_with_edits_that_go_back_and_forth() {
    let mut site = after("a=2");
    let size_after_edits = |site: &mut Site| {
        (0..8).for_each(|_| play(site, "a=1 a=2"));
        codec::encoded_len(&site.cluster.state.volumes.as_ref().unwrap().uploads)
    };
    let first = size_after_edits(&mut site);
    // The deploy's number may take a further byte.
    assert!(size_after_edits(&mut site) <= first + 1);
}

#[test]
fn an_upgrade_keeps_the_orders_until_it_is_finished_and_then_wants_one_upload() {
    let mut site = Site::new(1);
    site.cluster.state.feature_level = Some(14);
    for (scope, names, content) in [("", &["a", "b"][..], 1), ("only a", &["a"], 2)] {
        let spec = mounting("good", "", content);
        site.begin_in(scope.into(), &Vec::from_iter(names.iter().map(|name| (*name, &spec))));
        let list = format!("fingerprint - {} ./site\n", Digest::new([content; 32]));
        let version = site.cluster.state.script.versions.back_mut().expect("it is stored");
        version.files.insert(disco_model::volumes::local_files::LIST.into(), list);
        site.settle();
    }
    assert_eq!(ordered(&site, 1), [1, 2]);
    assert_eq!(site.cluster.state.volumes.as_ref().unwrap().uploads, None);

    let versions = |state: &State| Vec::from_iter(state.services.values().map(|it| it.version));
    let before = versions(&site.cluster.state);
    command(&mut site, Command::FeatureLevelRaise(15));
    assert_eq!((ordered(&site, 1), versions(&site.cluster.state)), (vec![2], before));
}

#[test]
fn the_later_of_two_nested_folders_takes_precedence() {
    let mut site = Site::new(1);
    let newer = |site: &Site| {
        ["a", "b", "c"].map(|name| {
            let uploads = order(&site.cluster, &site.cluster.newest(name)).newer_uploads;
            String::from_iter(uploads.iter().map(|it| format!("/{}", it.subpath)))
        })
    };
    let [outer, inner, other] = ["", "in", "inner"].map(|path| mounting("good", path, 1));
    site.apply(&[("a", &outer), ("b", &inner), ("c", &other)]);
    assert_eq!(newer(&site), ["", "", ""]);
    site.up("b", &mounting("good", "in", 2));
    assert_eq!(newer(&site), ["/in", "", ""]);
    site.up("a", &mounting("good", "", 3));
    assert_eq!(newer(&site), ["", "/", "/"]);
    site.apply(&[("a", &outer), ("b", &inner), ("c", &other)]);
    assert_eq!(newer(&site), ["", "", ""]);
}

#[test]
fn a_device_gets_an_upload_only_with_the_update_that_brings_it() {
    let on_devices = |content, only: Option<&str>| {
        let mut spec =
            ServiceSpec { replicas: Replicas::EveryNode, ..mounting("good", "", content) };
        spec.labels.insert("kind".into(), "device".into());
        spec.update.only = only.map(Into::into);
        FIRST.use_full_names(&mut spec);
        spec
    };
    let mut site = Site::new(1);
    (2..=3).for_each(|id| site.cluster.add_device(id));
    site.cluster.label(2, "ring", "test");
    site.apply(&[("a", &on_devices(1, None)), ("b", &on_devices(1, None))]);
    site.up("a", &on_devices(2, None));
    site.up("a", &on_devices(3, Some("ring=test")));
    assert_eq!([ordered(&site, 2), ordered(&site, 3)], [[3], [2]]);

    // `b` must be able to fetch what it is told to start with.
    let images = site.cluster.state.images_of_device(NodeId(3));
    let of_b = Vec::from_iter(images.filter(|(name, _)| *name == "b").map(|(_, it)| it.digest));
    assert!(
        of_b.contains(&Some(Digest::new([2; 32]))) && !of_b.contains(&Some(Digest::new([3; 32])))
    );
}
