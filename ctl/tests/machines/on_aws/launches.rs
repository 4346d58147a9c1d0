//! Tests the leader's launches in the test cloud: their kind, and how much memory they take. For
//! that, the leader runs the release build. `memprof/budgets.toml` has the limit. DISCO_BIN must
//! name the folder of the release build: `scripts/test machines` sets it.

use crate::on_aws::cloud::{Cloud, Project};
use memprof::{Budgets, Measured, Sampler};
use std::{fs, path::Path, time::Instant};

#[test]
fn a_leader_that_launches_three_machines_stays_within_its_budget() {
    assert!(
        std::env::var_os("DISCO_BIN").is_some_and(|folder| !folder.is_empty()),
        "DISCO_BIN must name the folder of the release build"
    );
    let cloud = Cloud::start();
    let project = Project::new(&cloud);
    project.write("client.js", &project.read("client.js").replace("scale(3)", "scale(1)"));
    project.ok(&["bootstrap", "--yes"]);
    let leader = Sampler::start(daemon(&cloud));
    project.ok(&["scale", "4"]);
    let measured = Measured::of(&leader.finish());
    println!(
        "launching-machines: footprint {:.1} MB at most, median {:.1}, peak {:.1}; {} samples",
        mega(measured.footprint),
        mega(measured.footprint_median),
        mega(measured.peak),
        measured.samples
    );
    assert_eq!((project.ready(), project.resource_counts()[0]), (4, 4));
    let budgets = Budgets::shipped();
    let breaches = budgets
        .of("launching-machines")
        .expect("the file has this budget")
        .breaches("launching-machines", &measured);
    assert!(breaches.is_empty(), "{breaches:?}");
    project.ok(&["destroy", "--yes"]);
}

fn mega(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

/// Returns the process id of the daemon on the cluster's only machine. The function compares the
/// whole command line, to tell the daemon apart from its script executor, which runs the same
/// program.
fn daemon(cloud: &Cloud) -> u32 {
    // Other tests have machines too, each with its own namespace for process ids.
    let machine = cloud.prints(&cloud.instances()[0].id, "readlink /proc/self/ns/pid");
    let installed = |pid: &u32| {
        let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        words == b"/usr/local/bin/discod\0--config\0/etc/disco/disco.toml\0"
            && fs::read_link(format!("/proc/{pid}/ns/pid"))
                .is_ok_and(|is| is == Path::new(machine.trim()))
    };
    let all = fs::read_dir(Path::new("/proc")).expect("proc(5)").flatten();
    let found: Vec<u32> = all
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(installed)
        .collect();
    assert_eq!(found.len(), 1, "a machine must run one daemon: {found:?}");
    found[0]
}

#[test]
fn a_machine_that_boots_slowly_is_bought_only_once() {
    let cloud = Cloud::start();
    let project = Project::new(&cloud);
    project.write("client.js", &project.read("client.js").replace("scale(3)", "scale(1)"));
    project.ok(&["bootstrap", "--yes"]);

    // Longer than `replace_after`, and than the command's usual wait without progress.
    cloud.order("POST", "/settings", r#"{"boot_seconds": 140}"#);
    let began = Instant::now();
    let said = project.ok(&["scale", "2"]);
    assert!(began.elapsed().as_secs() >= 140 && said.contains("to boot and join"), "{said}");
    assert_eq!((project.ready(), cloud.seen("TerminateInstances").len()), (2, 0));
    project.ok(&["destroy", "--yes"]);
}

#[test]
fn the_only_machine_is_replaced_by_one_of_another_type() {
    let cloud = Cloud::start();
    let project = Project::new(&cloud);
    project.write("client.js", &project.read("client.js").replace("scale(3)", "scale(1)"));
    project.ok(&["bootstrap", "--yes"]);
    project.write(
        "client.js",
        &project
            .read("client.js")
            .replace(".micro\"", ".small\", disk: \"12GiB\", cpu_credits: \"standard\""),
    );
    project.ok(&["bootstrap", "--yes"]);
    project.ok(&["instance", "replace", "--yes"]);
    let types: Vec<String> =
        project.instances().into_iter().map(|instance| instance.instance_type).collect();
    assert!(matches!(&types[..], [kind] if kind.ends_with(".small")), "{types:?}");
    let has_mode = |launch: &serde_json::Value| {
        launch["form"].to_string().contains("CreditSpecification.CpuCredits=standard")
    };
    let launches = cloud.seen("RunInstances");
    assert!(!has_mode(&launches[0]) && launches.last().is_some_and(has_mode), "{launches:?}");
    assert_eq!(project.ready(), 1);
    project.ok(&["destroy", "--yes"]);
}
