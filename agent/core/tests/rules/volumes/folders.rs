//! Folders that several services see: those beside cluster.js, and those of a node.

use crate::{
    services::{
        hand_over::{fetch_next, order, wanted},
        order::declare,
    },
    support::cluster::Cluster,
    volumes::placement::with,
};
use disco_core::logic::{levels, plan, state::CommandOutcome};
use disco_model::{
    base::digest::Digest,
    command::{Command, ProjectChange},
    projects::{
        plan_line::PlannedChange,
        project::ProjectName,
        scope::MODULE,
        script::{Declaration, ModuleSet},
    },
    services::{
        container::{LocalFiles, Mount, MountSource, OverwriteConsent, PackedContent},
        service::Replicas,
        task::{TaskState, WithheldFiles},
    },
    volumes::{
        local_files::{FileList, LocalPathContent},
        local_part::RestartLimit,
        volume::VolumeChange,
    },
};

const FIRST: ProjectName = ProjectName::FIRST;

/// What `disco` has sent for each folder: its content, the checkout that gave it its times, and
/// whether the user has agreed to a loss.
#[derive(Clone, Copy, Default)]
struct Sent {
    content: u8,
    checkout: u8,
    overwrite: bool,
    is_deleted: bool,
    is_restart: bool,
    /// The paths are files, and each service has two replicas.
    is_shared_file: bool,
}

/// Reads services like `a=./data b=/mnt:ro,./data`, as the leader would. `SOURCE@x` is mounted at
/// `/x`.
fn declaration(cluster: &Cluster, services: &str, sent: Sent) -> Declaration {
    let mut declaration = Declaration::default();
    let mut list = FileList { names: cluster.state.folder_names(&FIRST), ..FileList::default() };
    for (name, mounts) in services.split(' ').filter_map(|service| service.split_once('=')) {
        let mut spec = with("a", &[]);
        for mount in mounts.split(',') {
            let path = mount.trim_end_matches(":ro");
            let (path, at) = match path.split_once('@') {
                Some((path, at)) => (path.to_owned(), format!("/{at}")),
                None => (path.to_owned(), format!("/in/{path}")),
            };
            let layer = Digest::new([sent.content * 16 + sent.checkout; 32]);
            list.contents.insert(
                path.clone(),
                LocalPathContent::Folder(Some(PackedContent { image: layer, layer })),
            );
            list.fingerprints.insert(path.clone(), Digest::new([sent.content; 32]));
            list.overwrite.extend(sent.overwrite.then(|| {
                (path.clone(), OverwriteConsent { id: 1, newest_volume: 9, on_devices: None })
            }));
            if sent.is_shared_file {
                let packed = PackedContent { image: layer, layer };
                list.contents.insert(path.clone(), LocalPathContent::File(packed));
                spec.replicas = Replicas::Count(2);
            }
            if sent.is_deleted {
                list.contents.insert(path.clone(), LocalPathContent::Folder(None));
                list.fingerprints.remove(&path);
            }
            let source = if path.starts_with('/') {
                MountSource::Node(path.clone())
            } else if !path.starts_with('.') {
                MountSource::Volume(path.clone())
            } else {
                MountSource::Local(LocalFiles::new(path.clone()))
            };
            spec.container.as_mut().expect("it has one").mounts.push(Mount::new(
                source,
                at,
                mount.ends_with(":ro"),
            ));
        }
        declaration.services.insert(name.into(), spec);
    }
    list.resolve(
        &mut declaration.services,
        Some(&cluster.state.local_volumes(&FIRST)),
        &Default::default(),
    )
    .expect("nothing is wrong");
    let scope = if sent.is_restart { "keep-containers\n" } else { "" };
    let set = ModuleSet {
        files: [(MODULE.into(), scope.into())].into(),
        feature_level: Some(levels::SAFE_RESTARTS),
        ..ModuleSet::default()
    };
    cluster.state.complete_version(&FIRST, &set, None, &mut declaration);
    declaration
}

fn apply(cluster: &mut Cluster, services: &str, sent: Sent) {
    let declaration = declaration(cluster, services, sent);
    assert_eq!(declare(cluster, declaration), CommandOutcome::Done);
    let is_settled = (0..60).any(|_| {
        run_and_fetch(cluster);
        cluster.plan().is_empty()
    });
    assert!(is_settled, "the plan still proposes commands: {:?}", cluster.state.tasks);
}

/// Like `Cluster::run_orders`, with nodes that also fetch the uploads of the next version.
fn run_and_fetch(cluster: &mut Cluster) {
    cluster.run_orders();
    for task in cluster.state.tasks.clone().values() {
        if cluster.state.next_image(task).is_some() {
            fetch_next(cluster, task);
        }
    }
}

/// The volume of the service's first mount.
fn volume_of(cluster: &Cluster, service: &str) -> String {
    cluster.service(service).spec().stateful_mounts().next().expect("it has a volume").to_owned()
}

#[test]
fn folders_with_names_outside_ascii_get_volumes_of_their_own() {
    let mut cluster = Cluster::new(1);
    let long = format!("./{}", "写".repeat(70));
    let services = format!("a=./写真 b=./文書 c=./caf_ d=./café e={long}真 f={long}書");
    apply(&mut cluster, &services, Sent::default());
    let names = ["a", "b", "c", "d", "e", "f"].map(|service| volume_of(&cluster, service));
    assert_eq!(cluster.state.volumes().count(), 6, "{names:?}");
    assert_eq!(names[2], "caf_");

    // The names stay, also while another folder is mounted in their place.
    apply(&mut cluster, "a=./音楽", Sent::default());
    assert!(!names.contains(&volume_of(&cluster, "a")));
    apply(&mut cluster, &services, Sent::default());
    assert_eq!(["a", "b", "c", "d", "e", "f"].map(|service| volume_of(&cluster, service)), names);

    // A subfolder stays in the volume of its parent.
    apply(&mut cluster, "a=./写真/古い", Sent::default());
    assert_eq!(volume_of(&cluster, "a"), names[0]);
}

#[test]
fn a_volume_from_level_14_keeps_its_name_and_its_folder() {
    let cases = [
        ("deployed", &["a=./写真"][..]),
        ("down", &["a=./写真", ""]),
        ("after another folder", &["a=./文書", "a=./写真"]),
    ];
    for (name, deploys) in cases {
        let mut cluster = Cluster::new(1);
        cluster.state.feature_level = Some(14);
        deploys.iter().for_each(|services| apply(&mut cluster, services, Sent::default()));
        let number = cluster.state.volume("__").expect("the name is plain").number;
        cluster.apply(Command::FeatureLevelRaise(15));

        apply(&mut cluster, "a=./文書", Sent::default());
        let other = volume_of(&cluster, "a");
        assert!(other.starts_with("__-"), "{name}: {other}");
        apply(&mut cluster, "a=./写真 b=./文書", Sent::default());
        assert_eq!([volume_of(&cluster, "a"), volume_of(&cluster, "b")], ["__", &other], "{name}");
        assert_eq!(cluster.state.volume("__").map(|it| it.number), Some(number), "{name}");
    }
}

#[test]
fn a_plain_volume_of_no_known_folder_goes_to_the_first_folder_that_is_mounted() {
    let mut cluster = Cluster::new(1);
    apply(&mut cluster, "a=__", Sent::default());
    apply(&mut cluster, "a=./写真", Sent::default());
    apply(&mut cluster, "a=./写真 b=./文書", Sent::default());
    assert_eq!(volume_of(&cluster, "a"), "__");
    assert_ne!(volume_of(&cluster, "b"), "__");
}

fn planned(cluster: &Cluster, services: &str, sent: Sent) -> String {
    plan::changes(
        &cluster.state,
        &FIRST,
        &declaration(cluster, services, sent),
        &Default::default(),
        false,
    )
    .into_iter()
    .map(|change| change.detail())
    .collect()
}

#[test]
fn services_with_overlapping_folders_get_one_node() {
    for (services, nodes) in [
        ("a=./data/media b=./data c=./data/x:ro", 1),
        ("a=/mnt/media/tv b=/mnt/media/films c=/mnt/media:ro", 1),
        ("a=./one b=./other c=./one,./other", 1),
        ("a=/mnt/one b=/mnt/other c=/:ro", 3),
    ] {
        let mut cluster = Cluster::new(3);
        apply(&mut cluster, services, Sent::default());
        let used: std::collections::BTreeSet<_> =
            ["a", "b", "c"].map(|name| wanted(&cluster, name)[0].node).into();
        assert_eq!(used.len(), nodes, "{services}");
        assert_eq!(planned(&cluster, services, Sent::default()), "");
    }
}

#[test]
fn the_plan_says_so_if_folders_of_different_nodes_overlap() {
    let mut cluster = Cluster::new(2);
    apply(&mut cluster, "a=/mnt/tv b=/srv", Sent::default());
    let plan = planned(&cluster, "a=/mnt/tv b=/srv,/mnt:ro", Sent::default());
    assert!(plan.contains("it does not see what a writes to /mnt/tv"), "{plan}");
}

#[test]
fn only_an_edit_restarts_a_service_and_an_agreement_holds_for_one_content() {
    let mut cluster = Cluster::new(1);
    let services = "a=./data,./site:ro";
    let overwrites = |cluster: &Cluster| {
        cluster.service("a").spec().container.as_ref().is_some_and(|c| {
            c.mounts[0].location_in_volume().is_some_and(|part| part.overwrite.is_some())
        })
    };
    apply(&mut cluster, services, Sent::default());
    for (content, checkout, overwrite, restarts, may_overwrite) in [
        (0, 1, false, false, false),
        (1, 1, false, true, false),
        (1, 1, true, true, true),
        (1, 2, false, false, true),
        (0, 2, false, true, false),
    ] {
        let before = wanted(&cluster, "a")[0].number;
        apply(&mut cluster, services, Sent { content, checkout, overwrite, ..Sent::default() });
        assert_eq!(
            (wanted(&cluster, "a")[0].number != before, overwrites(&cluster)),
            (restarts, may_overwrite),
            "{content} {checkout} {overwrite}"
        );
    }
}

#[test]
fn a_written_file_is_a_problem_only_with_replicas_on_other_nodes() {
    let sent = Sent { is_shared_file: true, ..Sent::default() };
    for (nodes, is_written) in [(1, true), (2, false), (2, true)] {
        let mut cluster = Cluster::new(nodes);
        apply(&mut cluster, "a=./rows", sent);
        let tasks = wanted(&cluster, "a");
        assert_eq!(tasks[0].node != tasks[1].node, nodes == 2, "the file ties it to no node");
        let written = is_written.then(|| "./rows".to_owned());
        cluster.report_change(tasks[0].number, |seen| seen.written_file = written);
        let is_problem =
            format!("{:?}", cluster.problems()).contains("different content in ./rows");
        assert_eq!(is_problem, nodes == 2 && is_written);

        let plan = planned(&cluster, "a=./rows", Sent { content: 1, ..sent });
        assert!(!plan.is_empty() && !plan.contains("loses") && !plan.contains("LOST"), "{plan}");
        assert!(planned(&cluster, "a=./other@in/./rows", sent).contains("LOST"));

        // During an upgrade, a runner may still give each task its own copy.
        cluster.state.feature_level = Some(13);
        let plan = planned(&cluster, "a=./rows", Sent { content: 1, ..sent });
        assert!(plan.contains("which an update loses"), "{plan}");
    }
}

#[test]
fn an_edit_that_one_node_holds_back_is_a_problem_until_the_user_agrees() {
    let sent = Sent { is_shared_file: true, ..Sent::default() };
    let agreed = Sent { overwrite: true, ..sent };
    let mut cluster = Cluster::new(2);
    let is_held = |cluster: &Cluster| format!("{:?}", cluster.problems()).contains("held back");
    let has_consent = |cluster: &Cluster| {
        let container = cluster.service("a").spec().container.as_ref().expect("it has one");
        container.mounts[0].shared_file().expect("it has no volume").overwrite.is_some()
    };
    apply(&mut cluster, "a=./rows", sent);
    assert_eq!(planned(&cluster, "a=./rows", agreed), "", "nothing is held back");

    let tasks = wanted(&cluster, "a");
    let held =
        WithheldFiles { path: "./rows".into(), count: 1, names: vec![], restart_limit: None };
    cluster.report_change(tasks[0].number, |seen| seen.held_files = Some(vec![held]));
    cluster.report_change(tasks[1].number, |seen| seen.pid += 1);
    assert!(is_held(&cluster));

    apply(&mut cluster, "a=./rows", agreed);
    assert!(has_consent(&cluster) && !is_held(&cluster));
    assert_eq!(planned(&cluster, "a=./rows", sent), "");
    apply(&mut cluster, "a=./rows", Sent { content: 1, ..sent });
    assert!(!has_consent(&cluster));
}

#[test]
fn the_plan_names_each_written_mount_that_gets_other_data() {
    // `;` removes the services first.
    for (before, next, expected) in [
        ("a=/srv/data@x", "a=./rows@x", "/srv/data -> rows"),
        ("a=/srv/data@x", "a=/srv/rows@x", "/srv/data -> /srv/rows"),
        ("a=/srv/data@x", "a=rows@y", "/srv/data -> rows"),
        ("a=./data@x", "a=/srv/data@x", "data -> /srv/data"),
        ("a=./data@x", "a=./rows@x", "data -> rows by a rename"),
        ("a=data@x,rows@y", "a=rows@x,data@y", "data -> rows, rows -> data"),
        ("a=data@x b=rows@x", "a=rows@x", "data -> rows"),
        ("a=./d/one@x b=./d@x", "a=./d/two@x b=./d@x", "d/one -> d/two"),
        ("a=/srv/data@x", "b=/srv/rows@x", "/srv/data -> /srv/rows"),
        ("a=/srv/data@x;", "a=/srv/rows@x", "/srv/data -> /srv/rows"),
        ("a=data@x;", "a=/srv/rows@x", "data -> /srv/rows"),
        ("a=data@x b=rows@x;", "a=rows@x", "data -> rows"),
        ("a=data@x b=rows@x", "c=rows@x", "data -> rows"),
        ("a=data@x", "b=data@x", ""),
        ("a=/srv/data@x", "a=/srv/data@y,rows@z", ""),
        ("a=/srv/data@x", "a=/srv/data@x:ro,rows@y", ""),
        ("a=/srv/conf@x:ro", "a=./conf@x:ro", ""),
        ("a=/run/docker.sock@x", "a=/run/other.sock@x", ""),
        ("a=./data@x", "a=data@x", ""),
        ("a=./d/one@x", "a=./d/one@x b=./d@x", ""),
    ] {
        let mut cluster = Cluster::new(1);
        apply(&mut cluster, before.trim_end_matches(';'), Sent::default());
        if before.ends_with(';') {
            cluster.apply(Command::ServiceRemove("a".into()));
            cluster.settle();
        }
        assert_eq!(left_behind(&cluster, next), expected, "{before} to {next}");
    }
}

/// Returns the data that the plan for `services` says they leave behind.
fn left_behind(cluster: &Cluster, services: &str) -> String {
    let declared = declaration(cluster, services, Sent::default());
    let changes = plan::changes(&cluster.state, &FIRST, &declared, &Default::default(), false);
    let left = changes.into_iter().filter_map(|change| match change {
        PlannedChange::VolumeLeft { volume, new, is_rename, .. } => {
            let how = if is_rename == Some(true) { " by a rename" } else { "" };
            Some(format!("{volume} -> {new}{how}"))
        }
        _ => None,
    });
    Vec::from_iter(left).join(", ")
}

fn take_down(cluster: &mut Cluster) {
    let names = cluster.state.services.keys().cloned().collect();
    cluster.apply(Command::within(FIRST, ProjectChange::ServicesRemove(names)));
    cluster.settle();
}

#[test]
fn down_does_not_change_which_data_a_plan_names_as_left_behind() {
    for (deploys, next, expected) in [
        (&["a=data@x"][..], "a=data@x", ""),
        (&["a=data@x"], "b=data@x", ""),
        (&["a=data@x"], "a=data@x b=rows@x", ""),
        (&["a=data@x"], "b=rows@x", "data -> rows by a rename"),
        (&["a=data@x b=data@x"], "a=rows@x b=data@x", "data -> rows by a rename"),
        (&["a=data@x,rows@y"], "a=rows@x,data@y", "data -> rows, rows -> data"),
        (&["a=data@x", "a=rows@x"], "a=data@x", "rows -> data"),
        (&["a=data@x", "a=rows@x"], "a=rows@x", ""),
        (&["a=/srv/conf@x:ro"], "a=/srv/other@x:ro", ""),
    ] {
        let mut cluster = Cluster::new(1);
        for services in deploys {
            apply(&mut cluster, services, Sent::default());
        }
        assert_eq!(left_behind(&cluster, next), expected, "{deploys:?} to {next}");
        take_down(&mut cluster);
        assert_eq!(left_behind(&cluster, next), expected, "{deploys:?}, down, {next}");
    }
}

#[test]
fn the_next_deploy_forgets_the_mounts_from_before_down() {
    let mut cluster = Cluster::new(1);
    apply(&mut cluster, "a=data@x", Sent::default());
    take_down(&mut cluster);
    apply(&mut cluster, "b=rows@y", Sent::default());
    assert_eq!(cluster.state.script.mounts_before_down, None);
    assert_eq!(left_behind(&cluster, "b=rows@y c=more@x"), "");
}

#[test]
fn a_renamed_volume_is_not_left_behind_without_a_question() {
    for (next, expected) in [
        ("a=rows@x", ""),
        ("a=data@x", ""),
        ("a=typo@x", "rows -> typo by a rename"),
        ("b=typo@x", "rows -> typo by a rename"),
    ] {
        let mut cluster = Cluster::new(1);
        apply(&mut cluster, "a=data@x", Sent::default());
        let rename =
            VolumeChange::Rename { name: "data".into(), to: "rows".into(), replace: false };
        assert_eq!(cluster.apply(Command::Volume(rename)), CommandOutcome::Done);
        cluster.settle();
        assert_eq!(left_behind(&cluster, next), expected, "{next}");
    }
}

#[test]
fn a_deleted_folder_withdraws_only_an_upload_that_was_held_back() {
    for is_held in [false, true] {
        let mut cluster = Cluster::new(1);
        apply(&mut cluster, "a=./data", Sent::default());
        if is_held {
            let held = WithheldFiles {
                path: "./data".into(),
                count: 1,
                names: Vec::new(),
                restart_limit: None,
            };
            cluster.state.services.get_mut("a").expect("it runs").withheld_files = Some(vec![held]);
        }
        let deleted = Sent { is_deleted: true, ..Sent::default() };
        apply(&mut cluster, "a=./data", deleted);
        let container = cluster.service("a").spec().container.as_ref().expect("it has one");
        let MountSource::Local(files) = &container.mounts[0].source else { unreachable!() };
        assert_eq!(files.packed.is_none(), is_held);
        assert_eq!(planned(&cluster, "a=./data", deleted), "");
    }
}

#[test]
fn an_apply_after_a_restart_replaces_tasks_only_to_finish_the_delivery() {
    let services = "a=./data b=./data";
    let limits = [RestartLimit::LeavesFiles, RestartLimit::AddsFiles, RestartLimit::Restored];
    for limit in limits.map(Some).into_iter().chain([None]) {
        let mut cluster = Cluster::new(1);
        let marks = |cluster: &Cluster| {
            ["a", "b"].map(|name| {
                let container = cluster.service(name).spec().container.as_ref();
                container.expect("it has one").mounts[0].is_from_restart()
            })
        };
        let edited = Sent { content: 1, ..Sent::default() };
        let restart = Sent { is_restart: true, ..edited };
        apply(&mut cluster, services, Sent::default());
        let declared = declaration(&cluster, services, restart);
        assert_eq!(declare(&mut cluster, declared), CommandOutcome::Done);
        assert_eq!(marks(&cluster), [true; 2]);

        // The services report what the node has not applied. Only then does the mark stay.
        let held =
            WithheldFiles { path: "./data".into(), count: 0, names: vec![], restart_limit: limit };
        for _ in 0..20 {
            run_and_fetch(&mut cluster);
            for service in cluster.state.services.values_mut() {
                service.withheld_files = limit.map(|_| vec![held.clone()]);
            }
            cluster.plan();
        }
        assert_eq!(marks(&cluster), [limit.is_some(); 2], "{limit:?}");
        let is_problem = format!("{:?}", cluster.problems()).contains("./data");
        assert_eq!(is_problem, limit == Some(RestartLimit::Restored), "{limit:?}");
        assert_eq!(planned(&cluster, services, restart), "");

        let before = wanted(&cluster, "b")[0].number;
        apply(&mut cluster, services, edited);
        assert_eq!(marks(&cluster), [false; 2], "{limit:?}");
        assert_eq!(wanted(&cluster, "b")[0].number == before, limit.is_none(), "{limit:?}");

        apply(&mut cluster, services, Sent { content: 2, ..edited });
        assert_eq!(marks(&cluster), [false; 2], "{limit:?}");
    }
}

#[test]
fn a_volume_is_copied_into_the_one_around_it_after_its_tasks_have_ended() {
    let mut cluster = Cluster::new(2);
    apply(&mut cluster, "b=./data/media c=./data/media:ro", Sent::default());
    let b = wanted(&cluster, "b")[0].clone();
    let c = wanted(&cluster, "c")[0].clone();
    let services = "a=./data b=./data/media c=./data/media:ro";
    let plan = planned(&cluster, services, Sent::default());
    assert!(plan.contains("its files are copied to /media in the volume `data`"), "{plan}");
    let declaration = declaration(&cluster, services, Sent::default());
    assert_eq!(declare(&mut cluster, declaration), CommandOutcome::Done);
    assert_eq!(cluster.plan(), [Command::TaskStop(b.number), Command::TaskStop(c.number)]);
    cluster.report(b.number, TaskState::Exited, 0, "");
    cluster.plan();
    assert!(
        cluster.state.tasks.values().all(|task| !task.should_run),
        "`c` still has the old volume"
    );
    cluster.report(c.number, TaskState::Exited, 0, "");
    cluster.plan();
    for name in ["a", "b", "c"] {
        let task = wanted(&cluster, name)[0].clone();
        let merges: Vec<_> = order(&cluster, &task)
            .merges
            .into_iter()
            .map(|merge| (merge.from, merge.subpath))
            .collect();
        assert_eq!((task.node, merges), (b.node, vec![("data_media".into(), "media".into())]));
    }
    cluster.settle();
    assert_eq!(cluster.state.volumes().map(|(name, _)| name).collect::<Vec<_>>(), ["data"]);
    assert_eq!(cluster.state.trashed_volumes().count(), 1, "its data stays for a while");

    // The files stay where they are when nothing mounts the outer folder any more.
    apply(&mut cluster, "b=./data/media", Sent::default());
    assert_eq!(cluster.service("b").spec().stateful_mounts().collect::<Vec<_>>(), ["data"]);
}

#[test]
fn volumes_on_different_nodes_are_not_merged() {
    let mut cluster = Cluster::new(2);
    apply(&mut cluster, "a=./data/films b=./data/tv", Sent::default());
    let declaration = declaration(&cluster, "a=./data/films b=./data/tv c=./data", Sent::default());
    let why = cluster
        .state
        .check_volumes_are_colocated(&FIRST, &declaration)
        .expect_err("they are apart");
    assert!(why.contains("`disco volume move data_tv n1`"), "{why}");
    assert!(matches!(declare(&mut cluster, declaration), CommandOutcome::Refused { .. }));
}
