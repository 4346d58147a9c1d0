//! Tests that root does not follow symbolic or hard links that the daemon's Unix user has placed in
//! the node's data folder.
//!
//! A compromised daemon can create anything in that folder. `disco` and the user-data scripts also
//! work in that folder, with root's privileges. The test creates links to `/etc/theirs`, which
//! belongs to root, and checks that neither `disco` nor the scripts change anything there.

use crate::on_aws::{
    SOON,
    cloud::{Cloud, Project},
};
use std::fs;

/// Creates the folder `/etc/theirs`, owned by root, with one file in it. That file has the same
/// name as the executable that a node keeps in its `artifacts` folder.
const VICTIM: &str = "digest=$(ls /var/lib/disco/artifacts); mkdir -p /etc/theirs; echo secret \
                      >/etc/theirs/$digest; chmod 700 /etc/theirs; chmod 600 /etc/theirs/$digest";
/// Prints the owner and mode of `/etc/theirs` and of its file, the file's digest, and the number of
/// files.
const LOOK: &str =
    "cd /etc/theirs && stat -c '%U:%G %a' . * && sha256sum <$(ls | head -n 1) && ls -A | wc -l";

const FOLDER: &str = "as_node 'rm -rf artifacts; ln -s /etc/theirs artifacts'";
const FILE: &str = "as_node 'rm -rf artifacts; mkdir artifacts'; as_node \"ln -s \
                    /etc/theirs/$digest artifacts/$digest\"";
/// The test makes this link as root, because most kernels let users hard-link only their own files
/// (`fs.protected_hardlinks`).
const HARD_LINK: &str = "as_node 'rm -rf artifacts; mkdir artifacts'; ln /etc/theirs/$digest \
                         /var/lib/disco/artifacts/$digest";
const COMES_AND_GOES: &str = "as_node 'while [ ! -e over ]; do rm -rf artifacts; mkdir artifacts; \
                              rm -rf artifacts; ln -s /etc/theirs artifacts; done' >/dev/null \
                              2>&1 </dev/null &";

/// Pairs of commands that create links. The first command of a pair attacks `disco` on the first
/// node. The second command attacks the user-data script on the second node.
const PLANTED: [[&str; 2]; 3] = [[FOLDER, FOLDER], [FILE, HARD_LINK], [HARD_LINK, COMES_AND_GOES]];

/// Runs the user-data script again, but only if the test's metadata service is configured.
/// Otherwise the script would send requests to the address of the real service, outside this test.
const USER_DATA: &str =
    "if [ -z \"$AWS_EC2_METADATA_SERVICE_ENDPOINT\" ]; then echo 'no metadata service'; exit 1; fi
    sh /var/lib/cloud/instance/scripts/part-001 2>&1; echo \"exit $?\"";

fn plant(cloud: &Cloud, instance: &str, how: &str) {
    let as_node = "as_node() { setpriv --reuid=disco --regid=disco --init-groups sh -c \"cd \
                   /var/lib/disco; $1\"; }";
    cloud.prints(instance, &format!("{as_node}; digest=$(ls /etc/theirs); {how}"));
}

#[test]
fn root_follows_no_link_that_the_nodes_user_put_into_the_nodes_folder() {
    let cloud = Cloud::start();
    let project = Project::new(&cloud);
    project.write("client.js", &project.read("client.js").replace("scale(3)", "scale(2)"));
    project.ok(&["bootstrap", "--yes"]);
    let notes: serde_json::Value =
        serde_json::from_str(&project.read(".disco/aws.json")).expect("the file is JSON");
    let first = notes["first"].as_str().expect("the instance was launched").to_owned();
    let launched = project
        .instances()
        .into_iter()
        .map(|instance| instance.id)
        .find(|id| *id != first)
        .expect("the cluster has two instances");
    let before =
        [&first, &launched].map(|instance| cloud.prints(instance, &format!("{VICTIM}; {LOOK}")));
    assert!(
        before
            .iter()
            .all(|seen| seen.starts_with("root:root 700\nroot:root 600\n")
                && seen.ends_with("\n1\n")),
        "{before:?}"
    );

    for [for_disco, for_user_data] in PLANTED {
        // Delete the certificate in the project folder, so that `disco bootstrap` has to log in to
        // the first node over SSH again.
        plant(&cloud, &first, for_disco);
        fs::remove_file(project.disco_folder().join("admin.crt")).expect("the certificate existed");
        project.ok(&["bootstrap", "--yes"]);
        plant(&cloud, &launched, for_user_data);
        let told = cloud.prints(&launched, USER_DATA);
        plant(&cloud, &launched, "as_node 'touch over'");
        let after = [&first, &launched].map(|instance| cloud.prints(instance, LOOK));
        assert_eq!(after, before, "{for_disco}\n{for_user_data}\n{told}");
        assert!(told.ends_with("exit 0\n"), "{for_user_data}: {told}");
    }
    project.ok(&["bootstrap", "--yes"]);
    project.until("both nodes are ready", SOON, || project.ready() == 2);
    project.ok(&["destroy", "--yes"]);
}
