//! Samples of services' specs, one for each feature level that has added fields. See `samples.rs`.

use super::samples::texts;
use disco_model::{
    base::{address_range::AddressRange, digest::Digest},
    network::{
        network_options::{NetworkMode, NetworkOptions},
        public::{PublicName, PublicRoute, PublicSpec},
        route_options::{ForwardAuth, RouteOptions, TaskProtocol},
    },
    projects::deploy::{DeploySource, PreviewOptions},
    services::{
        container::{
            ContainerSpec, Image, ImageVolumes, LocalFiles, LocationInVolume, Mount, MountContent,
            MountSource, OverwriteConsent, PackedContent, TextOrSecret,
        },
        container_options::{
            BindOption, ContainerOptions, FilePermissions, LifecycleHook, SwapLimit, Ulimit,
        },
        health::{HealthCheck, HealthSpec, HttpCheck, WaitCondition},
        schedule::{ClockChange, DeclaredZone, Schedule},
        service::{
            PortSpec, Replicas, Reservation, RestartPolicy, RestartSpec, ServiceSpec, UpdateSpec,
        },
    },
    volumes::local_part::DeviceConflict,
};
use std::collections::BTreeMap;

/// A spec that fills every field.
pub fn full_spec() -> ServiceSpec {
    let surroundings = ContainerOptions {
        unset_env: None,
        network: Some(NetworkOptions {
            mode: Some(NetworkMode::Off),
            dns: vec!["192.0.2.53".into()],
            dns_search: vec!["example.org".into()],
            dns_options: vec!["ndots:2".into()],
            domain: Some("example.org".into()),
            mtu: Some(1400),
            internal: true,
        }),
        compose: true,
        sysctls: texts("net.core.somaxconn"),
        limits: [("core".into(), Ulimit { soft: Some(1), hard: Some(2) })].into(),
        tmpfs: texts("/run"),
        tty: true,
        keys: Some(disco_model::projects::key_socket::KeyAccess::Write),
        stdin_open: true,
        groups: vec!["video".into()],
        no_new_privileges: true,
        unconfined: true,
        binds: None,
        device_paths: None,
        post_start: None,
        docker_api: None,
        hairpin: None,
        other_writers: None,
        swap: None,
        oom_score_adj: None,
        ipv4_addresses: None,
        ipv6: None,
        files: [("/a".into(), FilePermissions { uid: 1, gid: 2, mode: 0o400, adapt: true })].into(),
    };
    let mut container = ContainerSpec {
        extra_options: Some(surroundings.into()),
        image_volumes: Some(ImageVolumes::At(vec!["/data".into()])),
        volumes_from: Some(vec![disco_model::services::container::VolumesFrom::parse("db:ro")]),
        shared_folders: Some(vec!["/mnt/tv".into()]),
        ..container()
    };
    let share = disco_model::volumes::nfs::NfsShare {
        source: "nas:/photos".into(),
        options: "vers=3".into(),
    };
    container.mounts.push(Mount::new(MountSource::Nfs(share), "/photos".into(), true));
    for mount in &mut container.mounts {
        mount.initial_content =
            Some(if mount.read_only { MountContent::Nothing } else { MountContent::FromImage });
        if let MountSource::Local(files) = &mut mount.source {
            let digest = Some(Digest::new([6; 32]));
            let part = LocationInVolume {
                root: "./".into(),
                subpath: "rows".into(),
                is_file: true,
                first_layer: digest,
                overwrite: Some(OverwriteConsent { id: 1, newest_volume: 2, on_devices: None }),
                is_from_restart: None,
            };
            (files.fingerprint, files.location_in_volume) = (digest, Some(part.into()));
        }
    }
    let reserve = Some(Reservation { memory: Some(1 << 10), cpus_milli: Some(100) });
    let mut schedule = Box::new(schedule());
    schedule
        .zone
        .iter_mut()
        .for_each(|zone| zone.listed = Some(vec![ClockChange { minute: 1, ahead: 60 }]));
    ServiceSpec {
        container: Some(container.into()),
        schedule: Some(schedule),
        reserve,
        logs: Some(Box::new(disco_model::services::log_drain::LogDrain {
            to: TextOrSecret::Text("https://logs.test".into()),
            headers: [("authorization".into(), vec![TextOrSecret::Secret("db".into())])].into(),
            tag: Some("web".into()),
            facility: Some("local0".into()),
            root: Some("PEM".into()),
            requests: None,
        })),
        migration_command: Some(vec!["migrate".into()]),
        restart_with: Some(vec!["db".into()]),
        spread_zones: Some(true),
        deploy: Some(Box::default()),
        public: Some(routed().into()),
        sleep_ms: Some(900_000),
        builds_on: Some(disco_model::base::ids::NodeId(1)),
        docker: Some(Box::new(disco_model::services::docker::DockerTarget {
            container: "pg".into(),
            node: Some("n1".into()),
        })),
        networks: Some([("back".into(), vec!["web".into()])].into()),
        ports: vec![PortSpec {
            port: 80,
            public: Some(8080),
            udp: false,
            at: Some("127.0.0.1".into()),
            scope: None,
        }],
        ..spec_of_level_7()
    }
}

/// `full_spec`, and the fields of feature level 9.
pub fn spec_of_level_9() -> ServiceSpec {
    let mut spec = ServiceSpec { on_volunteers: Some(true), ..full_spec() };
    for around in spec.container.iter_mut().flat_map(|container| &mut container.extra_options) {
        (around.binds, around.device_paths) =
            (Some([("/data".into(), BindOption::ALL.into())].into()), Some(texts("/dev/zero")));
        around.hairpin = Some(true);
        (around.post_start, around.docker_api) = (
            Some(vec![LifecycleHook { command: vec!["true".into()], user: Some("root".into()) }]),
            Some(true),
        );
    }
    spec.ports[0].scope = Some(disco_model::services::service::PortScope::Host);
    (spec.update.shares_data, spec.update.written_rollback) = (Some(true), Some(true));
    spec.health.iter_mut().for_each(|health| health.headers = Some(texts("host")));
    spec.log_bytes_max = Some(1 << 20);
    let secret = Some("db".to_owned());
    let previews =
        PreviewOptions { password: secret.clone(), certificate: secret, ..Default::default() };
    spec.deploy = Some(Box::new(DeploySource {
        tag: Some("v*".into()),
        public: Some("example.org".into()),
        previews: Some(previews.into()),
        preview: Some(Box::default()),
        ..DeploySource::default()
    }));
    spec.logs.iter_mut().for_each(|logs| logs.requests = Some(true));
    let routes = spec.public.iter_mut().flat_map(|public| public.routes.iter_mut().flatten());
    routes.for_each(|route| route.options.upload_bytes_max = Some(1 << 20));
    spec
}

pub fn spec_of_level_10() -> ServiceSpec {
    let mut spec = ServiceSpec { declares_sigterm: Some(true), ..spec_of_level_9() };
    let source = spec.deploy.as_mut().expect("it deploys");
    source.build_args = Some(vec!["NPM_TOKEN".into()]);
    source.share = Some(vec!["/srv/media".into()]);
    let container = spec.container.as_mut().expect("it has an image");
    for mount in &mut container.mounts {
        mount.subpath = Some("logs".into());
        mount.tmpfs = Some("size=1m".into());
    }
    container.extra_options.get_or_insert_default().unset_env = Some(vec!["DEBUG".into()]);
    container.extra_options.get_or_insert_default().other_writers = Some(true);
    spec
}

pub fn spec_of_level_11() -> ServiceSpec {
    let mut spec = spec_of_level_10();
    spec.update.written_start_first = Some(true);
    spec.placement = Some(Box::new(disco_model::volumes::ties::Placement {
        node: Some("n1".into()),
        on_each_node: vec!["/mnt".into()],
        at_most_one: true,
    }));
    let options = spec.container_options_mut().expect("it has options");
    options.swap = Some(SwapLimit::Unlimited);
    options.oom_score_adj = Some(-500);
    spec
}

pub fn spec_of_level_12() -> ServiceSpec {
    let mut spec = spec_of_level_11();
    let address = std::net::Ipv4Addr::new(172, 20, 0, 2).into();
    let options = spec.container_options_mut().expect("it has options");
    options.ipv4_addresses = Some([("back".into(), address)].into());
    spec
}

pub fn spec_of_level_13() -> ServiceSpec {
    let mut spec = spec_of_level_12();
    for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
        if let MountSource::Local(files) = &mut mount.source {
            files.location_in_volume.iter_mut().for_each(|part| part.is_from_restart = Some(true));
        }
    }
    let routes = spec.public.iter_mut().flat_map(|public| public.routes.iter_mut().flatten());
    routes.for_each(|route| route.options.ignores_errors = Some(true));
    spec
}

pub fn spec_of_level_14() -> ServiceSpec {
    let mut spec = spec_of_level_13();
    spec.restart.is_auto = Some(true);
    spec.omits_addresses = Some(true);
    let routes = spec.public.iter_mut().flat_map(|public| public.routes.iter_mut().flatten());
    routes.for_each(|route| route.options.is_prefix = Some(true));
    spec.container_options_mut().expect("it has options").ipv6 = Some(true);
    spec.update.written_default_deadline = Some(true);
    spec.update.only = Some("ring=test".into());
    for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
        if let MountSource::Local(files) = &mut mount.source {
            files.overwrite = Some(OverwriteConsent { id: 1, newest_volume: 2, on_devices: None });
        }
    }
    spec
}

pub fn spec_of_level_15() -> ServiceSpec {
    let mut spec = spec_of_level_14();
    spec.update.monitor_ms = Some(5_000);
    for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
        if let MountSource::Local(files) = &mut mount.source {
            let on_devices = Some([DeviceConflict::new("shop12", 3)].into());
            files.overwrite = Some(OverwriteConsent { id: 1, newest_volume: 2, on_devices });
            if let Some(location) = &mut files.location_in_volume {
                location.overwrite.clone_from(&files.overwrite);
            }
        }
    }
    spec
}

/// A spec that fills every field up to feature level 7.
pub fn spec_of_level_7() -> ServiceSpec {
    ServiceSpec {
        on_volunteers: None,
        placement: None,
        networks: None,
        command: vec!["/bin/web".into()],
        cwd: Some("/srv".into()),
        logs: None,
        log_bytes_max: None,
        omits_addresses: None,
        user: Some("web".into()),
        stop_signal: 2,
        declares_sigterm: None,
        stop_timeout_ms: 5_000,
        env: texts("MODE"),
        replicas: Replicas::Count(1),
        ports: vec![PortSpec { port: 80, public: Some(8080), udp: false, at: None, scope: None }],
        memory: Some(1 << 20),
        cpus_milli: Some(500),
        labels: texts("zone"),
        avoid: vec!["db".into()],
        restart: RestartSpec {
            policy: RestartPolicy::Always,
            backoff_ms: 500,
            max: Some(3),
            is_auto: None,
        },
        grace_ms: 1_000,
        update: UpdateSpec {
            start_first: true,
            parallel: 1,
            rollback: true,
            deadline_ms: 60_000,
            ..UpdateSpec::default()
        },
        container: Some(Box::new(container())),
        env_secrets: Some(texts("PASSWORD")),
        health: Some(health(HealthCheck::Http(HttpCheck { port: 80, path: "/up".into() }))),
        after: Some(BTreeMap::from([("db".into(), WaitCondition::Healthy)])),
        links: Some(texts("db")),
        external: Some("10.0.0.9:5432".into()),
        docker: None,
        command_secrets: Some(BTreeMap::from([(0, "db".into())])),
        schedule: Some(Box::new(schedule())),
        public: Some(Box::new(public())),
        migration_command: None,
        reserve: None,
        restart_with: None,
        deploy: None,
        spread_zones: None,
        sleep_ms: None,
        builds_on: None,
    }
}

fn local_files() -> MountSource {
    let packed = Some(PackedContent { image: Digest::new([8; 32]), layer: Digest::new([9; 32]) });
    MountSource::Local(LocalFiles {
        path: "./rows".into(),
        packed,
        volume: Some("rows".into()),
        fingerprint: None,
        location_in_volume: None,
        overwrite: None,
    })
}

pub fn health(check: HealthCheck) -> HealthSpec {
    HealthSpec {
        check: Some(check),
        every_ms: Some(5_000),
        timeout_ms: Some(1_000),
        failures: Some(2),
        grace_ms: Some(60_000),
        headers: None,
    }
}

fn public() -> PublicSpec {
    let names = vec![PublicName { host: "example.org".into(), path: "/api".into() }];
    PublicSpec {
        names,
        password: Some("db".into()),
        timeout_ms: Some(5_000),
        certificate: Some("db".into()),
        routes: None,
        if_exposed: false,
        inherited: Vec::new(),
    }
}

pub fn ranges() -> Vec<AddressRange> {
    AddressRange::parse("192.0.2.0/24").into_iter().collect()
}

fn routed() -> PublicSpec {
    let options = RouteOptions {
        strip: true,
        upload_bytes_max: None,
        ignores_errors: None,
        is_prefix: None,
        protocol: TaskProtocol::H2c,
        sticky: Some("task".into()),
        compress: true,
        request_headers: vec![("x-a".into(), "1".into())],
        response_headers: vec![("server".into(), "web".into())],
        allow: ranges(),
        deny: ranges(),
        auth: Some(ForwardAuth {
            service: "web".into(),
            port: 80,
            path: "/check".into(),
            headers: vec!["x-user".into()],
        }),
        down_page: Some("<p>Back soon".into()),
    };
    let PublicSpec { names, password, timeout_ms, .. } = public();
    let route = PublicRoute {
        names,
        port: Some(80),
        redirect: PublicName::parse("example.net").ok(),
        password,
        timeout_ms,
        options,
    };
    PublicSpec { routes: Some(vec![route]), ..public() }
}

fn schedule() -> Schedule {
    let zone = DeclaredZone {
        name: "Europe/Berlin".into(),
        rule: "CET-1CEST,M3.5.0,M10.5.0/3".into(),
        listed: None,
    };
    Schedule { cron: "0 3 * * *".into(), zone: Some(zone), overlap: true }
}

pub fn container() -> ContainerSpec {
    ContainerSpec {
        image: Image { name: "postgres:16".into(), digest: Some(Digest::new([7; 32])) },
        entrypoint: Some(vec!["/entry".into()]),
        mounts: vec![
            Mount {
                source: MountSource::Volume("data".into()),
                path: "/data".into(),
                read_only: false,
                initial_content: None,
                subpath: None,
                tmpfs: None,
            },
            Mount {
                source: MountSource::Node("/mnt".into()),
                path: "/mnt".into(),
                read_only: true,
                initial_content: None,
                subpath: None,
                tmpfs: None,
            },
            Mount {
                source: local_files(),
                path: "/rows".into(),
                read_only: false,
                initial_content: None,
                subpath: None,
                tmpfs: None,
            },
        ],
        tmpfs: vec!["/run".into()],
        shm_bytes: Some(1 << 20),
        read_only: true,
        hostname: Some("db".into()),
        init: true,
        host_network: true,
        host_pids: true,
        capabilities_added: vec!["NET_ADMIN".into()],
        capabilities_dropped: vec!["ALL".into()],
        privileged: true,
        devices: vec!["/dev/fuse".into()],
        hosts: texts("registry"),
        pids_max: Some(100),
        files_max: Some(1024),
        lease_ms: Some(60_000),
        extra_options: None,
        image_volumes: None,
        volumes_from: None,
        shared_folders: None,
        files: BTreeMap::from([
            ("/a".into(), TextOrSecret::Text("a".into())),
            ("/b".into(), TextOrSecret::Secret("db".into())),
        ]),
    }
}

/// A spec of feature level 2: all fields that have been added since are `None`.
pub fn spec(replicas: Replicas, policy: RestartPolicy) -> ServiceSpec {
    let full = ServiceSpec {
        container: None,
        env_secrets: None,
        health: None,
        after: None,
        links: None,
        external: None,
        command_secrets: None,
        schedule: None,
        public: None,
        ..spec_of_level_7()
    };
    ServiceSpec { replicas, restart: RestartSpec { policy, ..full.restart }, ..full }
}
