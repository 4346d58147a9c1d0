//! NFS shares, against the kernel's own server.

use super::{INSTALLED, Node, run, until};
use proto::v1;
use std::{fs, net::TcpListener, path::Path};
use testkit::daemon::ask;

const TOOLS: &str = r#"set -e; n=$DISCO_TOOLS/nfs; export PATH=$n/sbin:$n/usr/sbin:$PATH LD_LIBRARY_PATH=$n/usr/lib/x86_64-linux-gnu"#;
const SERVER: &str = "
ln -s $DISCO_TOOLS/pc/bin/busybox /run/modprobe; echo /run/modprobe >/proc/sys/kernel/modprobe
# Unlike that of kmod, this modprobe fails if several containers need a module at once.
for module in nfsd nfsv3 nfsv4; do /run/modprobe $module; done
mkdir -p /run/export/photos /var/lib/nfs/v4recovery /run/rpcbind; touch /var/lib/nfs/etab /var/lib/nfs/rmtab
echo old >/run/export/photos/old; ln -s nowhere /run/export/photos/link
mountpoint -q /proc/fs/nfsd || mount -t nfsd nfsd /proc/fs/nfsd
id _rpc || echo _rpc:x:990:990::/:/bin/false >>/etc/passwd
rpcbind; exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:/run/export; rpc.mountd
";
const START: &str =
    "rpc.nfsd --grace-time 10 --lease-time 10 2; echo Y >/proc/fs/nfsd/v4_end_grace";
const IMAGE: &str = r#"set -e; mkdir -p /run/image/bin; cd /run/image; cp $DISCO_TOOLS/pc/bin/busybox bin/sh; tar cf layer.tar bin
echo '{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:'$(sha256sum layer.tar | cut -c-64)'"]}}' >config.json
echo '[{"Config":"config.json","Layers":["layer.tar"]}]' >manifest.json; tar cf all.tar *.json layer.tar"#;

pub fn shares() {
    run(&format!("{TOOLS}{SERVER}{START}"));
    push_image(&INSTALLED);
    let share = "{ nfs: '127.0.0.1:/photos', at: '/p' }";
    let version_3 = "{ nfs: 'localhost:/run/export/photos', at: '/p', options: \
                     'vers=3,nolock,noac,noatime', read_only: true }";
    let writer = service(
        "writer",
        share,
        "exec 3>>/p/new; cat /p/old >&3; while echo more >&3; do sync /p/new; sleep 1; done",
    );
    let refused = [
        ("path", "{ nfs: '127.0.0.1:/none', at: '/p' }".into(), "does the server export this path"),
        (
            "option",
            "{ nfs: '127.0.0.1:/photos', at: '/p', options: 'fast' }".into(),
            "the option `fast`",
        ),
        ("link", format!("{share}, '/run/image:/p/link:ro'"), "a link on an NFS share"),
    ];
    let wrong: String =
        refused.iter().map(|(name, volumes, _)| service(name, volumes, "true")).collect();
    let reader = service(
        "reader",
        version_3,
        "until grep more /p/new; do sleep 1; done; ! rm /p/old && test -S /run/disco/keys.sock",
    );
    INSTALLED.configure(&format!("{writer}{reader}{wrong}"));
    wait_for("reader", |task| task.state == "exited");
    for (name, _, why) in refused {
        fails(name, why);
    }
    assert!(!run("cat /proc/$(systemctl show -P MainPID disco-runner)/mounts").contains("photos"));

    run(&format!("{TOOLS}; rpc.nfsd 0"));
    let silent = until("the server's port is free", || TcpListener::bind("127.0.0.1:2049").ok());
    // The writer must stop with unsent data, and another task cannot mount.
    let late = service("late", share, "true");
    INSTALLED.configure(&late);
    wait_for("late", |_| true);
    INSTALLED.configure(&(late + &service("other", "", "true")));
    wait_for("other", |task| task.state == "exited");
    fails("late", "cannot mount the NFS share 127.0.0.1:/photos: no answer");

    drop(silent);
    run(&format!("{TOOLS}; {START}"));
    INSTALLED.configure("");
    until("the folders of all tasks are gone", || {
        run("find /var/lib/disco-runner -maxdepth 2 -name upper").is_empty().then_some(())
    });
    assert_eq!(
        run("cd /run/export/photos; ls; cat old; uniq new"),
        "link\nnew\nold\nold\nold\nmore"
    );
}

/// It has no network, so the mount must use the node's.
fn service(name: &str, volumes: &str, script: &str) -> String {
    let options = "image: 'box', network: 'none', init: true, keys: 'read', restart: 'never', \
                   stop: { timeout: '1s' }";
    format!(
        "cluster.service('{name}', {{ {options}, volumes: [{volumes}], command: ['sh', '-c', \
         '{script}'] }});"
    )
}

fn find(name: &str) -> Option<v1::Service> {
    INSTALLED.status()?.services.into_iter().find(|service| service.name == name)
}

fn wait_for(name: &str, is_wanted: impl Fn(&v1::Task) -> bool) {
    until(name, || find(name)?.tasks.into_iter().find(&is_wanted));
}

fn fails(name: &str, why: &str) {
    until(why, || {
        find(name).filter(|it| {
            it.roll_problem.contains(why)
                || it.tasks.iter().any(|task| task.last_error.contains(why))
        })
    });
}

/// Gives `node` the image `box`, which has only a shell.
pub(super) fn push_image(node: &Node) {
    run(IMAGE);
    let archive = fs::read("/run/image/all.tar").expect("the file was just created");
    let mut pieces = vec![v1::ImagePiece { name: "box".into(), ..Default::default() }];
    pieces.extend(
        archive
            .chunks(16 << 10)
            .map(|data| v1::ImagePiece { data: data.into(), ..Default::default() }),
    );
    let pushed = ask(Path::new(node.socket), async |mut disco| {
        let mut progress = disco.push_image(futures_lite::stream::iter(pieces)).await?.into_inner();
        while progress.message().await?.is_some() {}
        Ok(tonic::Response::new(()))
    });
    pushed.expect("the node takes the image");
}
