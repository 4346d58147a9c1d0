//! Versions that concern only some services, what projects share, and `disco run` with a
//! declaration of its own.

use crate::{
    support::cluster::{Cluster, spec},
    volumes::placement::with,
};
use disco_core::logic::state::CommandOutcome;
use disco_model::{
    base::digest::Digest,
    command::{Command, ProjectChange},
    projects::{
        change::RunRequest,
        permissions::Permissions,
        project::ProjectName,
        scope::MODULE,
        script::Declaration,
        version::{ProjectVersion, StackSecret},
    },
    services::{
        container::{ContainerSpec, Image},
        service::{ServiceSpec, detached_name},
        task::TaskState,
    },
};

const FIRST: ProjectName = ProjectName::FIRST;

pub(super) fn change(cluster: &mut Cluster, project: &ProjectName, change: ProjectChange) {
    assert_eq!(cluster.apply(Command::within(project.clone(), change)), CommandOutcome::Done);
}

/// Does what the leader does when the script of the current version has declared these services.
fn load(cluster: &mut Cluster, project: &ProjectName, services: &[(&str, ServiceSpec)]) {
    let set = cluster
        .state
        .script_of(project)
        .and_then(|script| script.current())
        .expect("it is stored")
        .clone();
    let mut declared = Declaration {
        services: services.iter().map(|(name, spec)| ((*name).into(), spec.clone())).collect(),
        ..Default::default()
    };
    set.scope().retain_selected(&mut declared.services);
    let mut declared = declared.with_full_names(project);
    cluster.state.complete_version(project, &set, set.permissions, &mut declared);
    change(
        cluster,
        project,
        ProjectChange::Declare { version: set.version, declaration: declared.into() },
    );
    cluster.settle();
}

pub(super) fn apply(
    cluster: &mut Cluster,
    project: &ProjectName,
    scope: &str,
    version: ProjectVersion,
    services: &[(&str, ServiceSpec)],
) {
    let files =
        [("cluster.js".into(), cluster.index.to_string()), (MODULE.into(), scope.into())].into();
    change(cluster, project, ProjectChange::Apply(Box::new(ProjectVersion { files, ..version })));
    load(cluster, project, services);
}

fn secret(cluster: &Cluster, name: &str) -> Option<Vec<u8>> {
    cluster
        .state
        .secrets
        .iter()
        .flatten()
        .find(|(key, _)| key.name == name)
        .map(|(_, record)| record.sealed.clone())
}

fn password(value: u8) -> ProjectVersion {
    ProjectVersion {
        secrets: Some(
            [(
                "s-pw".into(),
                StackSecret {
                    stack: "s".into(),
                    value: vec![value].into(),
                    composition: None,
                    plain_text: None,
                },
            )]
            .into(),
        ),
        ..ProjectVersion::default()
    }
}

#[test]
fn other_services_stay_as_they_are_and_come_back_with_a_rollback() {
    let all = |program| {
        [
            ("web", spec(program, 1)),
            (
                "db",
                ServiceSpec {
                    env_secrets: Some([("PW".into(), "s-pw".into())].into()),
                    ..spec(program, 1)
                },
            ),
        ]
    };
    let programs =
        |cluster: &Cluster| ["web", "db"].map(|name| cluster.service(name).spec().command.concat());
    let mut cluster = Cluster::new(1);
    apply(&mut cluster, &FIRST, "", password(1), &all("a"));
    change(&mut cluster, &FIRST, ProjectChange::ServicesStop(vec!["db".into()]));
    let without_secrets = ProjectVersion { secrets: Some([].into()), ..ProjectVersion::default() };
    apply(
        &mut cluster,
        &FIRST,
        "only web",
        without_secrets,
        &[&all("b")[..], &[("new", spec("b", 1))]].concat(),
    );
    assert_eq!(programs(&cluster), ["b", "a"]);
    assert!(
        cluster.service("db").manual_stop.is_some() && !cluster.state.services.contains_key("new")
    );

    apply(&mut cluster, &FIRST, "", password(2), &all("c"));
    change(&mut cluster, &FIRST, ProjectChange::ReturnTo(2));
    load(&mut cluster, &FIRST, &all("b"));
    assert_eq!(programs(&cluster), ["b", "a"]);
    assert_eq!(secret(&cluster, "s-pw"), Some(vec![1]));

    apply(&mut cluster, &FIRST, "stay db", ProjectVersion::default(), &all("d")[..1]);
    assert_eq!(programs(&cluster), ["d", "a"]);
}

#[test]
fn an_external_volume_or_network_is_shared_only_with_the_permission_and_never_replaces_an_own_volume()
 {
    let member =
        ServiceSpec { networks: Some([("proxy".into(), vec![])].into()), ..with("a", &["media"]) };
    let mut cluster = Cluster::new(1);
    let mut found = |project: &str, scope: &str, permissions| {
        apply(
            &mut cluster,
            &ProjectName::parse(project).expect("a name"),
            scope,
            ProjectVersion { permissions, ..ProjectVersion::default() },
            &[("web", member.clone())],
        );
        let spec = cluster.service(&format!("{project}/web")).spec();
        spec.stateful_mounts().chain(spec.network_names()).collect::<Vec<_>>().join(" ")
    };
    let shared = "network proxy\nvolume media";
    assert_eq!(found("b", shared, None), "b/media proxy");
    assert_eq!(found("c", shared, None), "b/media proxy");
    assert_eq!(found("d", shared, Permissions::parse("projects")), "b/media proxy");
    assert_eq!(found("a", shared, Some(Permissions::default())), "a/media a/proxy");
    assert_eq!(found("a", shared, None), "a/media proxy", "its own volume has its data");
    assert_eq!(
        found("c", shared, None),
        "b/media proxy",
        "a second volume of that name changes nothing"
    );
    assert_eq!(found("e", shared, None), "e/media proxy", "it must not guess between two volumes");
}

#[test]
fn a_run_leaves_its_service_alone_and_takes_its_secrets_with_it() {
    let mut cluster = Cluster::new(1);
    cluster.run("web", spec("old", 1));
    let tasks = cluster.tasks("web");
    let new =
        ServiceSpec { env_secrets: Some([("PW".into(), "run-1".into())].into()), ..spec("new", 1) };
    let run = || {
        ProjectChange::Run(Box::new(RunRequest {
            service: "web".into(),
            spec: new.clone(),
            secrets: [("run-1".into(), vec![1].into())].into(),
            has_ports: false,
            is_detached: None,
        }))
    };
    change(&mut cluster, &FIRST, run());
    let single = format!("web~{}", cluster.index);
    cluster.settle();
    assert_eq!(
        (cluster.service(&single).spec().command.concat(), cluster.tasks("web")),
        ("new".into(), tasks)
    );
    assert!(
        matches!(cluster.apply(Command::within(FIRST, run())), CommandOutcome::Refused { .. }),
        "a run must replace no secret"
    );
    assert_eq!(cluster.apply(Command::ServiceRemove(single)), CommandOutcome::Done);
    assert!(secret(&cluster, "run-1").is_none());
}

#[test]
fn a_tag_keeps_its_digest_until_all_its_services_run_that() {
    let digest = |byte| Digest::new([byte; 32]);
    let at = |byte| {
        let mut container =
            ContainerSpec::new(Image { name: "app".into(), digest: Some(digest(byte)) });
        container.extra_options.get_or_insert_default().compose = true;
        ServiceSpec { container: Some(container.into()), ..spec("app", 1) }
    };
    let pull = |byte| ProjectChange::ImagesPulled([("app".into(), digest(byte))].into());
    let down = || ProjectChange::ServicesRemove(vec!["web".into(), "worker".into()]);
    let kept = |cluster: &Cluster| cluster.state.kept_tags(&FIRST).remove("app");
    let up = |cluster: &mut Cluster, scope, byte| {
        apply(
            cluster,
            &FIRST,
            scope,
            Default::default(),
            &[("web", at(byte)), ("worker", at(byte))],
        );
        kept(cluster)
    };
    let mut cluster = Cluster::new(1);
    assert_eq!(up(&mut cluster, "", 1), None);
    change(&mut cluster, &FIRST, pull(2));
    assert_eq!(up(&mut cluster, "", 1), Some(digest(2)), "an apply that keeps its images");
    assert_eq!(up(&mut cluster, "only web", 2), Some(digest(2)));
    assert_eq!(up(&mut cluster, "", 2), None);
    change(&mut cluster, &FIRST, down());
    assert_eq!(kept(&cluster), Some(digest(2)));
    assert_eq!(up(&mut cluster, "", 2), None);
    change(&mut cluster, &FIRST, pull(3));
    change(&mut cluster, &FIRST, down());
    assert_eq!(kept(&cluster), Some(digest(3)));
}

#[test]
fn a_detached_run_that_cannot_start_stays_until_it_is_stopped() {
    let mut cluster = Cluster::new(1);
    let run = RunRequest {
        service: "web".into(),
        spec: spec("web", 1),
        secrets: Default::default(),
        has_ports: false,
        is_detached: Some(true),
    };
    change(&mut cluster, &FIRST, ProjectChange::Run(run.into()));
    let name = detached_name("web", cluster.index);
    cluster.plan();
    assert_eq!(cluster.service(&name).spec().stop_timeout_ms, spec("web", 1).stop_timeout_ms);
    let task = cluster.newest(&name).number;
    cluster.report_change(task, |seen| (seen.state, seen.pid) = (TaskState::Failed, 0));
    assert!(!cluster.plan().contains(&Command::ServiceRemove(name.clone())));
    let condition = cluster.state.condition(cluster.service(&name));
    assert!(condition.blocking_cause().is_some(), "{condition:?}");
    change(&mut cluster, &FIRST, ProjectChange::ServicesStop(vec![name]));
    assert!(cluster.state.services.is_empty());
}

#[test]
fn a_detached_run_waits_for_the_feature_level_of_its_options() {
    let level = |omits_addresses| {
        let run = RunRequest {
            service: "web".into(),
            spec: disco_model::services::service::ServiceSpec { omits_addresses, ..spec("web", 1) },
            secrets: Default::default(),
            has_ports: false,
            is_detached: Some(true),
        };
        Command::Project { project: FIRST, change: ProjectChange::Run(run.into()) }.feature_level()
    };
    assert_eq!([None, Some(true)].map(level), [10, 14]);
}
