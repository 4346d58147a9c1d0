//! Tests how a user recovers a `hosts` cluster after its project folder was lost, or after its
//! machines got new addresses.

use crate::hosts::lab::{Lab, SOON};
use std::fs;
use testkit::{
    input::{PASSPHRASE, with_line},
    wait::wait_until,
};

#[test]
fn a_cluster_whose_folder_is_lost_is_taken_over_and_its_nodes_follow_the_list_to_new_addresses() {
    let lab = Lab::new(&[&[], &[]]);
    lab.ok(&["bootstrap", "--yes"]);
    lab.ok(&["kv", "set", "kept", "yes"]);
    let cluster = lab.project.status().expect("the cluster answers")["cluster"]["id"]
        .as_str()
        .expect("it has an id")
        .to_owned();

    // Delete `.disco/`, so that the folder has only the files that a user keeps in version control.
    // Now `disco bootstrap --yes` must refuse to take over the cluster unless `--take-over` names
    // it. Otherwise a script could take over a cluster by mistake.
    fs::remove_dir_all(lab.project.path().join(".disco")).expect("the folder existed");
    lab.project.write("cluster.js", "export function configure() {}");
    let advice = String::from_utf8_lossy(&lab.disco(&["doctor"]).stdout).into_owned();
    assert!(advice.contains("disco connect") && !advice.contains("disco destroy"), "{advice}");
    let command = format!("disco bootstrap --yes --take-over {cluster}");
    let words = lab.refused(&["bootstrap", "--yes"]);
    assert!(
        words.contains("are nodes of another cluster, `home`") && words.contains(&command),
        "{words}"
    );
    let words = lab.refused(&["bootstrap", "--yes", "--take-over", "0000000000000007"]);
    assert!(words.contains(&command), "{words}");
    let words = lab.refused(&["bootstrap", "--take-over", &cluster]);
    assert!(words.contains("--take-over needs --yes too"), "{words}");
    let words = lab.refused(&["status"]);
    assert!(words.contains("there is no cluster in"), "a refusal must leave no trace: {words}");
    let words = lab.ok(&["bootstrap", "--yes", "--take-over", &cluster]);
    assert!(
        words.contains("the cluster keeps its services") && !words.contains("installed"),
        "{words}"
    );
    lab.are_nodes(2);
    assert_eq!(lab.project.ok(&["kv", "get", "kept"]), "yes\n", "the cluster must be the same");
    let admins: serde_json::Value =
        serde_json::from_str(&lab.project.ok(&["ca", "ls", "--json"])).expect("the list is JSON");
    assert_eq!(admins.as_array().map(Vec::len), Some(2), "{admins}");
    let status = lab.project.status().expect("the cluster answers");
    assert!(status["services"].as_array().is_some_and(|services| services.len() == 1), "{status}");

    // First, one machine gets a new address. Then both machines get new addresses while the cluster
    // is stopped.
    let ids = |lab: &Lab| {
        let nodes = lab.project.status().expect("the cluster answers")["nodes"]
            .as_array()
            .cloned()
            .expect("the status lists nodes");
        let mut ids: Vec<String> = nodes.iter().map(|node| node["id"].to_string()).collect();
        ids.sort();
        ids
    };
    let before = ids(&lab);
    for moved in [vec![(2, "12")], vec![(1, "21"), (2, "22")]] {
        for (number, last) in &moved {
            lab.change_address(*number, last);
        }
        if moved.len() == 2 {
            (1..=2).for_each(|number| {
                drop(lab.machine_ok(&["run", &format!("m{number}"), "systemctl", "stop", "disco"]))
            });
        }
        let words = lab.ok(&["bootstrap", "--yes"]);
        assert_eq!(words.matches("its node has moved here from").count(), moved.len(), "{words}");
        assert!(
            !words.contains("cannot log in"),
            "`disco` must not try the former addresses: {words}"
        );
        let mut listed: Vec<String> =
            (1..=2).map(|number| format!("{}:5080", lab.listed(number))).collect();
        listed.sort();
        wait_until(
            SOON,
            "the nodes at their new addresses",
            || lab.nodes("ready") == listed,
            || lab.tell(),
        );
        assert_eq!(ids(&lab), before, "the nodes must be the same");
    }
    lab.ok(&["destroy", "--yes"]);
    (1..=2).for_each(|number| lab.is_clean(number));
}

#[test]
fn a_backup_is_restored_only_onto_hosts_without_a_node() {
    let lab = Lab::new(&[&[]]);
    lab.ok(&["bootstrap", "--yes"]);
    lab.ok(&["kv", "set", "kept", "yes"]);
    let file = lab.folder.path().join("home.age");
    let disco = lab.project.path().join(".disco");
    let aside = lab.project.path().join("aside");
    let file = file.to_str().expect("the path is text");
    with_line(lab.command(&["backup", file]), PASSPHRASE).expect("the cluster makes a backup");
    let restore = || with_line(lab.command(&["restore", file, "--yes"]), PASSPHRASE);
    fs::rename(&disco, &aside).expect("the folder exists");
    let drill = with_line(lab.command(&["restore", "--drill", file, "--yes"]), PASSPHRASE);
    assert!(drill.is_err_and(|said| said.contains("belongs to the cluster that made this backup")));
    let said =
        restore().expect_err("the restore must fail while the host has a node of the old cluster");
    assert!(said.contains("must not run twice"), "{said}");
    lab.ok(&["destroy", "--yes"]);
    fs::rename(&aside, &disco).expect("the folder exists");
    lab.are_nodes(1);

    // The folder outlives its only server.
    let copied = std::process::Command::new("cp").arg("-a").args([&disco, &aside]).status();
    assert!(copied.is_ok_and(|status| status.success()));
    lab.ok(&["destroy", "--yes"]);
    fs::rename(&aside, &disco).expect("the folder exists");
    for command in [&["status"][..], &["bootstrap", "--yes"], &["recover"]] {
        let said = lab.refused(command);
        assert!(said.contains("`disco restore"), "{said}");
    }
    fs::remove_dir_all(&disco).expect("the folder exists");
    restore().expect("the host is free");
    assert_eq!(lab.project.ok(&["kv", "get", "kept"]), "yes\n");
    lab.ok(&["destroy", "--yes"]);
}
