//! A service with data keeps its image until somebody asks for a newer one.

use super::scopes::{apply, change};
use crate::support::cluster::{Cluster, spec};
use disco_core::logic::{held_images::HeldImages, state::CommandOutcome};
use disco_model::{
    base::{codec::fingerprint_of, digest::Digest},
    command::{Command, ProjectChange},
    projects::{
        project::ProjectName,
        scope::VersionScope,
        script::{DeployedImage, KnownImages},
    },
    services::{
        container::{ContainerSpec, Image, Mount, MountSource},
        service::ServiceSpec,
        service_record::Rollout,
    },
};
use std::collections::BTreeMap;

const FIRST: ProjectName = ProjectName::FIRST;

fn digest(release: u8) -> Digest {
    Digest::new([release; 32])
}

/// Returns a service with this image. `mount` is empty, or a volume or path with an optional `:ro`.
fn service(image: &str, release: u8, mount: &str) -> ServiceSpec {
    let mut container =
        ContainerSpec::new(Image { name: image.into(), digest: Some(digest(release)) });
    if !mount.is_empty() {
        let name = mount.trim_end_matches(":ro").to_owned();
        let source =
            if name.starts_with('/') { MountSource::Node(name) } else { MountSource::Volume(name) };
        container.mounts.push(Mount::new(source, "/data".into(), mount.ends_with(":ro")));
    }
    ServiceSpec { container: Some(container.into()), ..spec("app", 1) }
}

/// What the cluster knows if these services run release 1: name, image, and whether it has data.
fn running(services: &[(&str, &str, bool)]) -> KnownImages {
    let mut known = KnownImages::default();
    for &(service, name, has_data) in services {
        known.by_name.insert(name.into(), digest(1));
        let image = DeployedImage { name: name.into(), digest: digest(1), has_data };
        known.services.insert(service.into(), image);
    }
    known
}

/// Decides for the `declared` services: name, image and mount.
fn decide(known: &KnownImages, scope: &str, declared: &[(&str, &str, &str)]) -> HeldImages {
    let declared: BTreeMap<String, ServiceSpec> = declared
        .iter()
        .map(|&(name, image, mount)| (name.into(), service(image, 0, mount)))
        .collect();
    HeldImages::decide(&FIRST, known, &VersionScope::parse(scope), &declared)
}

#[test]
fn only_a_writable_mount_with_data_holds_a_tag() {
    let known = running(&[("web", "app", false)]);
    for (mount, is_held) in [
        ("data", true),
        ("/srv/data", true),
        ("", false),
        ("data:ro", false),
        ("/var/run/docker.sock", false),
    ] {
        let held = decide(&known, "", &[("web", "app", mount)]);
        assert_eq!(held.digest("app").is_some(), is_held, "{mount}");
    }
    let first_deploy = decide(&KnownImages::default(), "", &[("web", "app", "data")]);
    assert_eq!(first_deploy.digest("app"), None);
}

#[test]
fn a_tag_is_held_for_all_its_services_until_somebody_asks() {
    let known = running(&[("db", "postgres", true), ("web", "app", false)]);
    let stack = [("db", "postgres", "data"), ("dump", "postgres", ""), ("web", "app", "")];
    for (scope, release) in [
        ("", Some(1)),
        ("only dump", Some(1)),
        ("always-pulled dump", Some(1)),
        ("always-pulled db", None),
        ("pull-always *", None),
    ] {
        let held = decide(&known, scope, &stack);
        assert_eq!(held.digest("postgres"), release.map(digest), "{scope}");
        assert_eq!(held.digest("app"), None, "{scope}");
    }

    let without_profile = decide(&known, "", &stack[1..]);
    assert_eq!(without_profile.digest("docker.io/library/postgres:latest"), Some(digest(1)));
    let edited = decide(&known, "", &[("db", "app", "data")]);
    assert_eq!(edited.digest("app"), None);

    let pulled = KnownImages { remembered_tags: [("postgres".into(), digest(2))].into(), ..known };
    assert_eq!(decide(&pulled, "", &stack).digest("postgres"), Some(digest(2)));
}

#[test]
fn pushed_images_and_private_apps_are_not_held() {
    for (image, is_held) in [
        ("own.example/wiki", false),
        ("own.example/postgres:17", true),
        ("other.example/wiki", true),
        ("pushed", false),
    ] {
        let mut known = running(&[("web", image, true)]);
        known.logins.insert("own.example".into());
        known.pushed.insert("pushed:latest".into(), digest(2));
        let held = decide(&known, "", &[("web", image, "data")]);
        assert_eq!(held.digest(image).is_some(), is_held, "{image}");
    }
}

#[test]
fn an_anonymous_volume_holds_the_image_that_has_last_run_on_it() {
    let after_down = |release| KnownImages {
        by_name: [("postgres".into(), digest(1))].into(),
        removed_writers: [("db".into(), fingerprint_of(&digest(release)))].into(),
        ..KnownImages::default()
    };
    let held = |release| decide(&after_down(release), "", &[("db", "postgres", "")]);
    assert_eq!(held(1).digest("postgres"), Some(digest(1)));
    assert_eq!(held(2).digest("postgres"), None, "the known image is older than the data");
}

#[test]
fn a_service_with_data_keeps_its_build_when_its_image_is_published() {
    for (mount, has_data) in [("data", true), ("", false)] {
        let known = running(&[("web", &FIRST.image_name("./app"), has_data)]);
        let held = decide(&known, "published web app", &[("web", "./app", mount)]);
        assert_eq!(held.keeps_build("app"), has_data);
    }
}

#[test]
fn the_plan_names_a_held_image_unless_something_else_decides() {
    let reported = |known: &KnownImages, scope: &str| {
        let held = decide(known, scope, &[("db", "postgres", "data")]);
        held.holder_to_report("postgres", known, &VersionScope::parse(scope)).map(str::to_owned)
    };
    let mut known = running(&[("db", "postgres", true)]);
    assert_eq!(reported(&known, "").as_deref(), Some("db"));
    for scope in ["pull-missing postgres", "pull-never *", "always-pulled db", "keep-images"] {
        assert_eq!(reported(&known, scope), None, "{scope}");
    }
    known.remembered_tags.insert("postgres".into(), digest(2));
    assert_eq!(reported(&known, ""), None, "a pull brings a newer image");
}

/// Deploys `db`, which has data, and `dump` with this release of one tag.
fn deploy(cluster: &mut Cluster, scope: &str, release: u8) {
    let services =
        [("db", service("postgres", release, "data")), ("dump", service("postgres", release, ""))];
    apply(cluster, &FIRST, scope, Default::default(), &services);
    complete_updates(cluster);
}

/// Records that the updates have succeeded, so that a rollback undoes only the last one.
fn complete_updates(cluster: &mut Cluster) {
    for service in ["db", "dump"] {
        let version = cluster.service(service).version;
        cluster.apply(Command::RolloutEnded {
            service: service.into(),
            version,
            roll: Rollout::Done,
        });
        assert_eq!(cluster.service(service).rollout, Rollout::Done);
    }
}

fn run(cluster: &mut Cluster, command: Command) {
    assert_eq!(cluster.apply(command), CommandOutcome::Done);
    complete_updates(cluster);
}

fn update(cluster: &mut Cluster, service: &str, release: u8) {
    let image = Image { name: "postgres".into(), digest: Some(digest(release)) };
    run(cluster, Command::ServiceImage { service: service.into(), image });
}

fn pull(cluster: &mut Cluster, release: u8) {
    change(
        cluster,
        &FIRST,
        ProjectChange::ImagesPulled([("postgres".into(), digest(release))].into()),
    );
}

fn remembered(cluster: &Cluster) -> Option<Digest> {
    cluster.state.kept_tags(&FIRST).remove("postgres")
}

#[test]
fn the_digest_of_a_shared_tag_follows_the_service_with_data() {
    let mut cluster = Cluster::new(1);
    deploy(&mut cluster, "", 1);
    update(&mut cluster, "dump", 2);
    assert_eq!(remembered(&cluster), Some(digest(1)), "nobody has asked for a newer database");
    update(&mut cluster, "db", 2);
    assert_eq!(remembered(&cluster), None);
    run(&mut cluster, Command::ServiceRollback("dump".into()));
    assert_eq!(remembered(&cluster), Some(digest(2)), "the database must not go back");

    pull(&mut cluster, 3);
    deploy(&mut cluster, "only dump", 3);
    assert_eq!(remembered(&cluster), Some(digest(3)), "the pull still waits for the database");
    deploy(&mut cluster, "", 3);
    update(&mut cluster, "db", 4);
    run(&mut cluster, Command::ServiceRollback("db".into()));
    assert_eq!(remembered(&cluster), None, "the next deploy must not repeat the update");

    update(&mut cluster, "db", 5);
    change(&mut cluster, &FIRST, ProjectChange::ServicesRemove(vec!["db".into(), "dump".into()]));
    assert_eq!(remembered(&cluster), Some(digest(5)));
}

#[test]
fn an_upgrade_forgets_a_pull_that_a_service_of_a_script_has_overtaken() {
    let mut cluster = Cluster::new(1);
    cluster.state.feature_level = Some(14);
    deploy(&mut cluster, "", 1);
    pull(&mut cluster, 2);
    deploy(&mut cluster, "", 3);
    assert_eq!(remembered(&cluster), Some(digest(2)));
    cluster.apply(Command::FeatureLevelRaise(15));
    assert_eq!((cluster.state.feature_level, remembered(&cluster)), (Some(15), None));
}

#[test]
fn a_rolled_back_image_is_known_until_a_service_gets_it_again() {
    for level in [14, 15] {
        let mut cluster = Cluster::new(1);
        cluster.state.feature_level = Some(level);
        let rolled_back =
            |cluster: &Cluster| cluster.state.rolled_back_image(cluster.service("db"));
        deploy(&mut cluster, "", 1);
        update(&mut cluster, "db", 2);
        assert_eq!(rolled_back(&cluster), None);
        run(&mut cluster, Command::ServiceRollback("db".into()));
        assert_eq!(rolled_back(&cluster), Some(digest(2)));
        deploy(&mut cluster, "", 1);
        assert_eq!(rolled_back(&cluster), (level == 15).then_some(digest(2)));
        update(&mut cluster, "db", 2);
        assert_eq!(rolled_back(&cluster), None);
    }
}

#[test]
fn only_a_policy_in_a_compose_file_stops_automatic_updates() {
    let mut cluster = Cluster::new(1);
    for (scope, is_kept) in [
        ("", false),
        ("pull-missing *", false),
        ("implied-policy postgres\npull-missing postgres", false),
        ("pull-never postgres", true),
        ("pull-always *\npull-missing postgres", true),
        // The files of this deploy may lack the service.
        ("only dump", true),
        ("", false),
    ] {
        deploy(&mut cluster, scope, 1);
        assert_eq!(cluster.state.policy_keeps_image(cluster.service("db")), is_kept, "{scope}");
    }
}
