//! Tests the forecast of a node's loss, and the options for all volumes at once.

use crate::{
    support::cluster::{Cluster, container},
    volumes::{copies::complete, placement::with},
};
use disco_core::logic::{
    plan::{self, PlanInput},
    raft::Membership,
    state::CommandOutcome,
};
use disco_model::{
    base::ids::{MemberId, NodeId},
    cluster::loss::{LossForecast, VolumeOutcome},
    command::Command,
    projects::{project::ProjectName, script::Declaration},
    volumes::{
        backup_options::{BackupOptions, NIGHTLY, VolumeBackupOptions},
        lease::Lease,
        volume::VolumeChange,
    },
};

const AFTER_MS: u64 = 60_000;

/// `web` needs `db` and `cache`. `restored`: the names that get `on_loss`.
fn shop(restored: &[&str]) -> Declaration {
    let mut web = container("a", 2);
    web.links = Some(["db", "cache"].map(|name| (name.to_owned(), name.to_owned())).into());
    let services =
        [("web", web), ("db", with("a", &["rows", "wal"])), ("cache", with("a", &["keys"]))];
    let how = VolumeBackupOptions { restore_after_ms: Some(AFTER_MS), ..NIGHTLY.clone() };
    let volumes = restored.iter().map(|name| (name.to_string(), how.clone())).collect();
    Declaration {
        services: services.map(|(name, spec)| (name.to_owned(), spec)).into(),
        backups: Some(Box::new(BackupOptions { volumes, ..BackupOptions::default() })),
        ..Declaration::default()
    }
}

fn completed(declaration: Declaration, project: &ProjectName) -> Declaration {
    let mut declaration = declaration.with_full_names(project);
    declaration.apply_volume_defaults(project);
    declaration
}

/// The shop has begun on n1, and the cluster has grown to this many managers.
fn grown(restored: &[&str], nodes: u64) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.apply(Command::ModulesPut([("cluster.js".to_owned(), "shop".to_owned())].into()));
    let version = cluster.state.script.version;
    let declaration = Box::new(completed(shop(restored), &ProjectName::FIRST));
    assert_eq!(cluster.apply(Command::Declare { version, declaration }), CommandOutcome::Done);
    cluster.settle();
    for id in 2..=nodes {
        cluster.add(id);
        cluster.state.nodes.get_mut(&NodeId(id)).expect("it was added").member = Some(MemberId(id));
    }
    cluster.advance(0);
    cluster
}

fn back_up(cluster: &mut Cluster) {
    for name in ["rows", "wal", "keys"] {
        let node = Some(NodeId(2));
        let backup = VolumeChange::Copy { name: name.into(), node, is_automatic: false };
        cluster.apply(Command::Volume(backup));
        while !complete(cluster).is_empty() {}
    }
}

fn without(cluster: &Cluster, node: u64) -> LossForecast {
    let voters = cluster.state.nodes.servers_and_devices().filter_map(|node| node.member).collect();
    let membership = &Membership { voters, learners: vec![], outgoing: vec![], pending: false };
    let mut all = cluster.with_plan_input(|input| {
        plan::forecasts(&PlanInput { membership, ..*input }, Some(NodeId(node)))
    });
    all.remove(0)
}

/// For `cache`, `db` and `web`.
fn back_after_ms(forecast: &LossForecast) -> Vec<Option<u64>> {
    forecast.services.iter().map(|outage| outage.back_after_ms).collect()
}

#[test]
fn a_site_is_down_without_the_node_that_has_its_database() {
    let mut cluster = grown(&[], 3);
    assert!(without(&cluster, 1).volumes.iter().all(|one| one.restore_on.is_err()));
    back_up(&mut cluster);
    cluster.advance(6 * 3_600_000);
    let forecast = without(&cluster, 1);
    assert_eq!(back_after_ms(&forecast), [None; 3]);
    assert_eq!(forecast.services[2].needs.as_deref(), Some("db"));
    for volume in &forecast.volumes {
        assert_eq!((volume.outcome, &volume.restore_on), (VolumeOutcome::Stays, &Ok(NodeId(3))));
        assert_eq!(volume.backup_age_ms.map(|ms| ms / 3_600_000), Some(6));
    }
    assert!(without(&cluster, 3).services.is_empty());
}

#[test]
fn the_loss_of_a_zone_takes_the_backups_in_it_too() {
    for (neighbour, expected) in [(2, None), (3, Some(AFTER_MS))] {
        // The volumes are on node 1, and their backups on node 2.
        let mut cluster = grown(&["*"], 5);
        back_up(&mut cluster);
        for id in [1, neighbour] {
            let node = cluster.state.nodes.get_mut(&NodeId(id)).expect("it was added");
            node.labels.insert("zone".into(), "a".into());
        }
        let voters =
            cluster.state.nodes.servers_and_devices().filter_map(|node| node.member).collect();
        let membership = &Membership { voters, learners: vec![], outgoing: vec![], pending: false };
        let all = cluster
            .with_plan_input(|input| plan::forecasts(&PlanInput { membership, ..*input }, None));
        let zone = all.into_iter().find_map(|node| node.zone).expect("two nodes share a zone");
        assert!(zone.forecast.keeps_majority);
        assert_eq!(back_after_ms(&zone.forecast), [expected; 3], "with node {neighbour}");
    }
}

#[test]
fn a_failover_needs_the_option_on_all_volumes_their_backups_and_a_majority() {
    let back = Some(AFTER_MS);
    for (restored, nodes, has_backups, expected) in [
        ("*", 3, true, [back; 3]),
        ("db:*", 3, true, [None, back, None]),
        ("rows", 3, true, [None; 3]),
        ("*", 3, false, [None; 3]),
        ("*", 2, true, [None; 3]),
    ] {
        let mut cluster = grown(&[restored], nodes);
        if has_backups {
            back_up(&mut cluster);
        }
        let forecast = without(&cluster, 1);
        assert_eq!(back_after_ms(&forecast), expected, "{restored}: {forecast:?}");
    }
}

#[test]
fn leases_lapse_without_a_majority_even_on_the_remaining_node() {
    assert_eq!(back_after_ms(&without(&grown(&["*"], 2), 2)), [None; 3]);
    assert!(without(&grown(&[], 2), 2).services.is_empty());
}

#[test]
fn a_folder_that_only_one_node_has_is_named_until_it_is_copied() {
    let mut cluster = grown(&[], 3);
    cluster.files = vec![(1, "/geoip")];
    let mut spec = with("a", &["/geoip"]);
    spec.container.as_mut().expect("it has one").mounts[0].read_only = true;
    cluster.run("maps", spec.clone());
    assert!(
        without(&cluster, 1).services[2].reason.as_ref().is_some_and(|it| it.contains("/geoip"))
    );

    let mut declared = completed(shop(&["*"]), &ProjectName::FIRST);
    spec.links = declared.services["web"].links.clone();
    declared.services.insert("maps".into(), spec);
    let warnings = cluster
        .with_plan_input(|input| plan::failover_warnings(input, &ProjectName::FIRST, &declared));
    assert!(warnings.concat().contains("copy /geoip"), "{warnings:?}");

    cluster.files.push((2, "/geoip"));
    cluster.advance(3_600_000);
    cluster.plan();
    let unmeasured = without(&cluster, 1).services.remove(2);
    assert!(unmeasured.reason.is_some_and(|why| why.contains("the copy of /geoip on n2")));

    cluster.plan();
    let measured = without(&cluster, 1).services.remove(2);
    assert_eq!((measured.back_after_ms, measured.reason), (Some(10_000), None));
}

#[test]
fn a_plan_names_all_obstacles_of_a_failover_at_once() {
    let warnings = |restored: &[&str]| {
        let declared = completed(shop(restored), &ProjectName::FIRST);
        grown(&[], 1)
            .with_plan_input(|input| plan::failover_warnings(input, &ProjectName::FIRST, &declared))
            .join("\n")
    };
    let text = warnings(&["rows"]);
    for part in ["three managers", "keys has neither", "wal has neither", "rows has no backup"] {
        assert!(text.contains(part), "{text}");
    }
    assert_eq!(warnings(&[]), "");
}

#[test]
fn the_options_of_a_volume_take_precedence_over_those_for_all() {
    let mut declaration = shop(&["*"]);
    let options = declaration.backups.as_mut().expect("it has some");
    let hourly = VolumeBackupOptions { every_ms: Some(3_600_000), ..NIGHTLY.clone() };
    options.volumes.insert("rows".into(), hourly);
    options.without_failover = Some(vec!["keys".into()]);
    let declared = completed(declaration, &ProjectName::parse("blog").expect("it is valid"));
    let options = declared.backups.expect("it has some");
    let all = options.volumes.iter().map(|(name, how)| (&**name, how.every_ms, how.lease_ms()));
    let after = Some(AFTER_MS);
    assert_eq!(
        Vec::from_iter(all),
        [("blog/rows", Some(3_600_000), after), ("blog/wal", NIGHTLY.every_ms, after)]
    );
    let leases = Vec::from_iter(declared.services.values().map(Lease::for_spec));
    assert_eq!((leases, options.without_failover), (vec![None, Some(Lease(AFTER_MS)), None], None));
}

#[test]
fn a_volume_that_asks_for_backups_inherits_only_a_more_frequent_schedule() {
    // Returns the time between two backups of `rows`, `wal` and `keys`.
    let schedules = |every_ms, asking: &str| {
        let mut declaration = shop(&[asking]);
        let options = declaration.backups.as_mut().expect("it has some");
        options.volumes.insert("*".into(), VolumeBackupOptions { every_ms, ..NIGHTLY.clone() });
        options.with_default_backup = Some(vec![asking.into()]);
        let declared = completed(declaration, &ProjectName::parse("blog").expect("it is valid"));
        let options = declared.backups.expect("it has some");
        assert_eq!(options.with_default_backup, None);
        ["blog/rows", "blog/wal", "blog/keys"].map(|volume| options.for_volume(volume).every_ms)
    };
    let (nightly, hourly) = (NIGHTLY.every_ms, Some(3_600_000));
    assert_eq!(schedules(None, "rows"), [nightly, None, None]);
    assert_eq!(schedules(None, "db:*"), [nightly, nightly, None]);
    assert_eq!(schedules(hourly, "rows"), [hourly; 3]);
    let weekly = Some(7 * 86_400_000);
    assert_eq!(schedules(weekly, "rows"), [nightly, weekly, weekly]);
}
