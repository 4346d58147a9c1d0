//! Generates the shell scripts, the configuration and the systemd units that turn a machine into a
//! node. The scripts run as root, over SSH or at the first boot of a cloud machine.
//!
//! Root never works below [`DATA_DIR`], because the daemon's user could put a link to /etc there.
//! The scripts use [`AS_NODE`] to act as that user, and keep root's files in root's own folders.

use disco_model::base::ids::ClusterId;
use disco_os::digest::Digest;
use std::net::IpAddr;

pub use toml::Table;

pub const USER: &str = "disco";
pub const DATA_DIR: &str = "/var/lib/disco";
/// The runner's folder, which has the volumes and the files of containers.
pub const RUNNER_FOLDER: &str = "/var/lib/disco-runner";
pub const PROGRAM: &str = "/usr/local/bin/discod";
/// A new program, already checked, which [`setup`] moves to [`PROGRAM`].
pub const PROGRAM_NEW: &str = "/usr/local/bin/.discod.new";
pub const CONFIG: &str = "/etc/disco/disco.toml";
/// A new configuration, which [`setup`] moves to [`CONFIG`].
pub const CONFIG_NEW: &str = "/etc/disco/.disco.toml.new";
pub const UNIT_FOLDER: &str = "/etc/systemd/system";
/// The systemd unit's name.
pub const UNIT: &str = "disco.service";
/// The unit of the runner, which starts the tasks.
pub const RUNNER_UNIT: &str = "disco-runner.service";
/// The folder in which a new program for the runner is placed before the runner switches to it.
pub const RUNNER_NEW: &str = "/usr/local/lib/disco/new";

/// The file that marks a machine as a device. It lets the runner take its program from the daemon.
pub const DEVICE_MARK: &str = "/etc/disco/device";
/// The file in the data dir that has a device's join token, until the device has joined.
pub const ENROLMENT_TOKEN: &str = "enrolment-token";
/// The file in the data dir in which the daemon tells a waiting `discod install` how far it is.
pub const ENROLMENT_PROGRESS: &str = "enrolment-progress";

/// A prefix for commands in root's shell. It makes the command run as the node's user (setpriv(1),
/// util-linux).
pub const AS_NODE: &str = "setpriv --reuid=disco --regid=disco --init-groups";

/// Stores a program for machines of another architecture. This is a script for `sh -c`. Run it with
/// the prefix [`AS_NODE`], with the program's SHA-256 as `$1` and the program on stdin. The script
/// contains no single quotes, so it can be wrapped in single quotes.
pub const KEEP_PROGRAM: &str = r#"set -eu
umask 077
cd /var/lib/disco
[ -d artifacts ] && [ ! -L artifacts ] || rm -f artifacts
mkdir -p artifacts
new=artifacts/.$1.new.$$
trap "rm -f $new" EXIT
cat >$new
[ "$(sha256sum $new | cut -d" " -f1)" = "$1" ] || { echo "the received program differs from the sent one" >&2; exit 1; }
mv -fT $new artifacts/$1
"#;

/// `/etc/systemd/system/disco.service`.
///
/// The daemon has no privileges beyond access to its own files. The runner, which has a unit of its
/// own, starts the tasks.
///
/// The boot waits until the daemon reports that it has started (`Type=notify`). The daemon does that
/// once it listens, or as soon as it has to wait for a cluster to admit it. The watchdog begins only
/// then, so checking a large store on a slow disk may take any time.
///
/// If the daemon hangs, systemd kills it after `WatchdogSec` and starts it again; its tasks
/// continue. Systemd uses SIGKILL, because the usual SIGABRT would leave a core dump with the
/// cluster's keys in it.
pub(crate) const UNIT_TEXT: &str = "\
[Unit]
Description=Disco node
After=network-online.target disco-runner.service
Wants=network-online.target disco-runner.service
StartLimitIntervalSec=0

[Service]
Type=notify
Environment=DISCO_RUNNER=/run/disco/runner.sock
ExecStart=/usr/local/bin/discod --config /etc/disco/disco.toml
ExecReload=/bin/kill -HUP $MAINPID
User=disco
Group=disco
Restart=always
RestartSec=1
TimeoutStartSec=infinity
WatchdogSec=60
WatchdogSignal=SIGKILL
KillMode=process
OOMPolicy=continue
OOMScoreAdjust=-500
LimitNOFILE=65536
TasksMax=infinity
UMask=0077
NoNewPrivileges=yes
CapabilityBoundingSet=
ProtectSystem=strict
ReadWritePaths=/var/lib/disco /tmp /var/tmp
# For backups on a second disk. The daemon can write only where the user disco may.
ReadWritePaths=-/mnt -/media
# An upgrade puts its program there, also if /var is mounted with noexec.
ExecPaths=/var/lib/disco
ProtectHome=yes
ProtectKernelTunables=yes
ProtectKernelModules=yes
ProtectKernelLogs=yes
ProtectClock=yes
ProtectHostname=yes
LockPersonality=yes
RestrictRealtime=yes
RestrictSUIDSGID=yes

[Install]
WantedBy=multi-user.target
";

/// `/etc/systemd/system/disco-runner.service`.
///
/// Tasks inherit the settings of this unit. So it has no settings that restrict processes, like
/// `ProtectSystem` or `NoNewPrivileges`.
///
/// When systemd restarts the runner, the tasks keep running (`KillMode`). At a shutdown, the runner
/// stops the tasks while the network is still there (`After`), and each task gets the grace period
/// that it has declared (`TimeoutStopSec`). The unit must not refer to `disco-tasks.scope`, the
/// systemd scope of the tasks. Systemd would then keep that scope loaded after it has stopped, and
/// refuse to create it again.
///
/// `ExecStartPre` adds routing rules that prevent the services' Unix users from reaching the
/// cloud's metadata service, which hands out the machine's credentials. The unit starts even if
/// this line fails, for example because the program `ip` is missing. Outside a cloud, such a
/// failure does no harm. The rules are marked `protocol kernel`, because systemd-networkd deletes
/// foreign rules unless they have this mark. Port 53 is exempt: at Google and Oracle, the machine's
/// name server has the metadata service's address.
pub(crate) const RUNNER_UNIT_TEXT: &str = "\
[Unit]
Description=Tasks of the Disco node
After=network.target remote-fs.target
StartLimitIntervalSec=0

[Service]
ExecStartPre=-/bin/sh -c 'for f in \"-4 169.254.169.254\" \"-6 fd00:ec2::254\" \"-6 fe80::a9fe:a9fe\"; do set -- $f; ip $1 rule add pref 5080 to $2 uidrange 70000-99999 prohibit protocol kernel; done 2>/dev/null'
ExecStartPre=-/bin/sh -c 'ip rule add pref 5079 to 169.254.169.254 dport 53 uidrange 70000-99999 lookup main protocol kernel 2>/dev/null'
ExecStart=/usr/local/lib/disco/discod runner --folder /var/lib/disco-runner --logs /var/lib/disco/logs --user disco --socket /run/disco/runner.sock
Restart=always
RestartSec=0.1
TimeoutStopSec=infinity
KillMode=process
OOMPolicy=continue
OOMScoreAdjust=-900
LimitNOFILE=65536:1048576
TasksMax=infinity
UMask=0077

[Install]
WantedBy=multi-user.target
";

/// The setup script, for a POSIX shell. Its output is meant for the user, and its exit code says
/// whether the setup succeeded.
///
/// The caller first puts the program at [`PROGRAM_NEW`] and the configuration at [`CONFIG_NEW`]
/// (owned by root, mode 0600), and then runs this script as root. The script checks which steps are
/// already done, so it is safe to interrupt it anywhere and run it again.
pub fn setup() -> String {
    [BEGINNING, RUNNING_SYSTEM, &files(), START].concat()
}

/// Returns the script of [`setup`] for a device. It also gives the daemon the join `token`, if there
/// is one. The token must have been checked, because it becomes a part of the script.
///
/// With `is_card`, the script prepares the system in its working directory, and starts nothing.
pub fn device_setup(token: Option<&str>, is_card: bool) -> String {
    let as_node = "cd ./var/lib/disco && umask 077 && setpriv --reuid=$user --regid=$group \
                   --clear-groups sh -ec";
    let mut device = String::new();
    if !is_card {
        // The daemon tells the installer in this file whether it has joined. The earlier daemon must
        // not write there.
        device += &format!(
            "systemctl stop {UNIT} >/dev/null 2>&1 || true\n({as_node} ': >{ENROLMENT_PROGRESS}')\n"
        );
    }
    if let Some(token) = token {
        let file = ENROLMENT_TOKEN;
        device += &format!(
            "({as_node} 'cat >{file}.new; sync {file}.new; mv -f {file}.new {file}') <<'END'\n\
             {token}\nEND\n"
        );
    }
    let (system, end) = if is_card { (CARD, ENABLE_ON_CARD) } else { (RUNNING_SYSTEM, START) };
    // A device starts its tasks without a network, so its daemon does not wait for one.
    let files = files().replace("network-online.target ", "");
    [BEGINNING, system, &files, &device, end].concat()
}

fn files() -> String {
    FILES.replace("@UNIT@", UNIT_TEXT).replace("@RUNNER_UNIT@", RUNNER_UNIT_TEXT)
}

const BEGINNING: &str = r#"set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
fail() { echo "$*" >&2; exit 1; }
[ "$(id -u)" = 0 ] || fail 'this script must run as root'
# own_user HOME FLAGS: adds the user, unless it has a home.
own_user() {
case $1 in
    /var/lib/disco) ;;
    '~disco') shift; useradd "$@" --system --user-group --home-dir /var/lib/disco --no-create-home --shell /usr/sbin/nologin disco ;;
    *) fail "this machine has another user \`disco\`: its home is $1, not /var/lib/disco" ;;
esac
}
"#;

const RUNNING_SYSTEM: &str = r#"[ -d /run/systemd/system ] || fail 'systemd does not run on this machine'
cd /
# A shell leaves ~NAME as it is if there is no such user.
home=~disco
own_user "$home"
user=disco group=disco sbin=/usr/local/sbin
"#;

/// Like [`RUNNING_SYSTEM`], for a system that is only mounted, and has user ids of its own.
const CARD: &str = r#"umask 022
field() { awk -F: -v n=$1 '$1 == "disco" { print $n }' ./etc/passwd; }
home=$(field 6)
[ -n "$home" ] || home='~disco'
own_user "$home" --prefix "$PWD"
user=$(field 3) group=$(field 4) sbin=../sbin
mkdir -p ./etc/systemd/system/multi-user.target.wants
"#;

/// Puts the files in place, below the working directory.
const FILES: &str = r#"mkdir -p ./etc/disco ./var/lib/disco
chown 0:$group ./etc/disco && chmod 750 ./etc/disco
chown $user:$group ./var/lib/disco && chmod 700 ./var/lib/disco
changed=
if [ -f ./usr/local/bin/.discod.new ]; then
    chown 0:0 ./usr/local/bin/.discod.new && chmod 755 ./usr/local/bin/.discod.new
    sync ./usr/local/bin/.discod.new
    mv -f ./usr/local/bin/.discod.new ./usr/local/bin/discod
    changed=yes
fi
[ -x ./usr/local/bin/discod ] || fail 'there is no /usr/local/bin/discod'
# The runner has a program of its own, because `disco upgrade` replaces it without touching the installed one.
lib=./usr/local/lib/disco
if [ -n "$changed" ] || [ ! -x $lib/discod ]; then
    # SELinux labels what is below sbin as programs, also in a relabel, and what is below lib as libraries.
    if [ -L $lib ] || [ ! -e $lib ]; then
        mkdir -p -m 755 ./usr/local/lib ./usr/local/sbin ./usr/local/sbin/disco-runner
        ln -sfn $sbin/disco-runner $lib
    fi
    chmod 755 $lib
    ln -f ./usr/local/bin/discod $lib/.new 2>/dev/null || cp -f ./usr/local/bin/discod $lib/.new
    chcon -t bin_t $lib/.new 2>/dev/null || true
    mv -f $lib/.new $lib/discod
fi
if [ -f ./etc/disco/.disco.toml.new ]; then
    chown 0:$group ./etc/disco/.disco.toml.new && chmod 640 ./etc/disco/.disco.toml.new
    sync ./etc/disco/.disco.toml.new
    mv -f ./etc/disco/.disco.toml.new ./etc/disco/disco.toml
    changed=yes
fi
[ -f ./etc/disco/disco.toml ] || fail 'there is no /etc/disco/disco.toml'
# put_unit NAME: writes the unit from stdin.
put_unit() {
    unit=./etc/systemd/system/$1
    cat >$unit.new
    if cmp -s $unit.new $unit; then
        rm -f $unit.new
    else
        chmod 644 $unit.new
        mv -f $unit.new $unit
        changed=yes
    fi
}
put_unit disco-runner.service <<'END_OF_UNIT'
@RUNNER_UNIT@END_OF_UNIT
put_unit disco.service <<'END_OF_UNIT'
@UNIT@END_OF_UNIT
"#;

const START: &str = r#"systemctl daemon-reload
# An earlier release has started these tasks, inside the daemon's unit and with its rights. The new unit could not start beside them.
if [ -d /var/lib/disco/tasks ]; then
    systemctl stop disco.service
    setpriv --reuid=disco --regid=disco --init-groups /usr/local/bin/discod runner --end /var/lib/disco/tasks || echo 'some tasks of the earlier release still run' >&2
fi
systemctl enable disco-runner.service >/dev/null 2>&1
systemctl enable disco.service >/dev/null 2>&1
# Tasks continue while their runner restarts.
if [ -n "$changed" ]; then systemctl --no-block restart disco-runner.service; else systemctl --no-block start disco-runner.service; fi
# Do not wait for the restart: joining may take longer than the SSH connection stays open.
if [ -n "$changed" ]; then systemctl --no-block restart disco.service; else systemctl --no-block start disco.service; fi
"#;

const ENABLE_ON_CARD: &str = r#"for unit in disco-runner.service disco.service; do
    ln -sfn /etc/systemd/system/$unit ./etc/systemd/system/multi-user.target.wants/$unit
done
sync -f ./etc ./usr/local/bin ./var/lib/disco
"#;

/// Wraps the user's own setup `script` for root's shell, so that it is not run again on a machine
/// once it has succeeded.
///
/// The output goes to a log file, because a process that the script leaves behind would keep an SSH
/// session open. `umask 077` makes that log private. The script itself gets the usual `umask 022`.
pub fn once(script: &str) -> String {
    // Choose a here-document delimiter that does not occur in the script.
    let delimiter = (0..=script.len())
        .map(|number| format!("END_OF_SETUP_{number}"))
        .find(|delimiter| !script.contains(delimiter))
        .unwrap_or_default();

    format!(
        r#"if [ ! -e /etc/disco/setup.done ]; then
mkdir -p -m 750 /etc/disco /var/log
cat >/etc/disco/setup <<'{delimiter}'
{script}
{delimiter}
chmod 700 /etc/disco/setup
umask 077
(umask 022; cd /; HOME=~root /etc/disco/setup) </dev/null >/var/log/disco-setup.log 2>&1 ||
    {{ code=$?; tail /var/log/disco-setup.log; echo "setup ended with exit code $code; see /var/log/disco-setup.log"; exit 1; }} >&2
mv /etc/disco/setup /etc/disco/setup.done
fi
"#
    )
}

/// Sets labels in the text of a configuration, and returns the new text. A value of `None` removes
/// the label.
///
/// # Errors
/// The text is not TOML.
pub fn labelled<'a>(
    text: &str,
    labels: impl Iterator<Item = (&'a str, Option<&'a str>)>,
) -> Result<String, toml::de::Error> {
    let mut table: toml::Table = text.parse()?;
    let mut merged_labels =
        table.get("labels").and_then(toml::Value::as_table).cloned().unwrap_or_default();
    for (key, value) in labels {
        match value {
            Some(value) => merged_labels.insert(key.into(), value.into()),
            None => merged_labels.remove(key),
        };
    }
    table.insert("labels".into(), merged_labels.into());
    Ok(table.to_string())
}

/// Returns a script for root that upgrades the runner to the `discod` whose SHA-256 is `program`,
/// while the tasks keep running. If root has no copy of that program, the script changes nothing
/// and prints `MISSING`. In that case, put the program into `RUNNER_NEW`, named `discod`, and run
/// the script again.
///
/// If root of a server has no copy of the program yet, the digest must come from the administrator
/// and not from a node. Otherwise a compromised node could make root run any program.
pub fn renewal(program: &Digest) -> String {
    RENEWAL.replace("@SHA256@", program.as_str())
}

/// Returns a command for root that prints up to `bytes_max` of the program `sha256` that the daemon
/// has stored. Root must not trust that file, so the command reads it as the node's user.
pub fn print_daemons_program(sha256: &str, bytes_max: u64) -> String {
    format!(
        "timeout 120 {AS_NODE} cat {DATA_DIR}/programs/{sha256}/discod </dev/null | head -c \
         {bytes_max}"
    )
}

/// What the script of [`renewal`] prints if root has no copy of the program.
pub const MISSING: &str = "missing";

const RENEWAL: &str = r#"set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
cd /usr/local/lib/disco
is() { [ -f $1/discod ] && echo "@SHA256@  $1/discod" | sha256sum -c >/dev/null 2>&1; }
from=
for folder in . new before; do
    if is $folder; then from=$folder; break; fi
done
[ -n "$from" ] || { echo missing; exit 0; }
chmod 755 $from $from/discod
# Releases up to 0.3.0 made a folder here, and no link. SELinux labels its files as libraries, which systemd may not run as a service.
[ -L $PWD ] || semanage fcontext -a -t bin_t "$PWD(/.*)?" >/dev/null 2>&1 || true
chcon -t bin_t $from/discod 2>/dev/null || true
# If this fails, the runner continues with its program, and also starts with it the next time.
$PWD/$from/discod runner --renew /run/disco/runner.sock
[ $from != . ] || exit 0
mkdir -p before
ln -f discod .old
mv -f $from/discod discod
mv -f .old before/discod
"#;

/// A script for root that removes the node with its tasks, its data, the units and the Unix user
/// `disco`. If that user's home folder is not ours, Disco did not create the user, so the script
/// leaves the user and its processes alone.
pub const REMOVAL: &str = r#"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
systemctl disable disco.service >/dev/null 2>&1
systemctl stop disco.service >/dev/null 2>&1
systemctl disable disco-runner.service >/dev/null 2>&1
systemctl stop disco-runner.service >/dev/null 2>&1
[ ! -d /var/lib/disco-runner ] || /usr/local/bin/discod runner --end /var/lib/disco-runner
systemctl stop disco-tasks.scope >/dev/null 2>&1
for family in -4 -6 -6; do ip $family rule del pref 5080 2>/dev/null; done
ip rule del pref 5079 2>/dev/null
ours() { home=~disco; [ "$home" = /var/lib/disco ]; }
# An earlier release ran the tasks as this user, and its unit left them running.
if ours; then
    own() { for status in /proc/[0-9]*/status; do
        [ "$(sed -n 's/^Uid:[^0-9]*\([0-9]*\).*/\1/p' "$status" 2>/dev/null)" != "$(id -u disco)" ] || basename "${status%/status}"
    done; }
    for signal in TERM TERM KILL; do
        left=$(own)
        [ -n "$left" ] || break
        kill -$signal $left 2>/dev/null
        for _ in 1 2 3 4 5 6 7 8 9 10; do [ -n "$(own)" ] || break; sleep 0.2; done
    done
fi
rm -f /etc/systemd/system/disco.service /etc/systemd/system/disco.service.new /usr/local/bin/discod /usr/local/bin/.discod.new
rm -f /etc/systemd/system/disco-runner.service /etc/systemd/system/disco-runner.service.new
rm -f /usr/local/bin/.discod.new.part.*
systemctl daemon-reload >/dev/null 2>&1
# Remove the deepest control groups first. A group in which a process runs stays.
find /sys/fs/cgroup -depth -type d -path '*/disco.service/*' -exec rmdir {} \; 2>/dev/null
# From here on, the folder belongs to root: remaining processes of the user can put nothing there any more.
[ ! -d /var/lib/disco ] || chown root:root /var/lib/disco
# The node's `volumes_device` keeps its file system, without the volumes. After a restart of the machine it may not be mounted.
volumes=/var/lib/disco-runner/volumes
if [ -f $volumes.device ] && { mountpoint -q $volumes || mount -U "$(cat $volumes.device)" $volumes; }; then
    rm -rf $volumes/*
    umount -l $volumes
fi
[ -L /usr/local/lib/disco ] || semanage fcontext -d '/usr/local/lib/disco(/.*)?' >/dev/null 2>&1
rm -rf /etc/disco /var/lib/disco /var/lib/disco-runner /run/disco /usr/local/lib/disco /usr/local/sbin/disco-runner
! ours || userdel disco >/dev/null 2>&1
[ ! -e /usr/local/bin/discod ] && [ ! -e /var/lib/disco ]
"#;

/// How a newly installed node gets into a cluster.
#[derive(Debug, Clone)]
pub enum JoinMethod<'a> {
    /// The node creates a new cluster.
    Originate,
    /// The node joins with this token, through one of the nodes at the addresses `seeds`.
    Join { seeds: &'a [String], token: &'a str },
}

/// The configuration of a node that has a machine of its own.
#[derive(Debug, Clone)]
pub struct NodeConfig<'a> {
    pub name: &'a str,
    /// The provider's id of the machine; empty if the cluster does not manage machines.
    pub instance: &'a str,
    /// `host:port` that other nodes use.
    pub address: &'a str,
    pub cluster: ClusterId,
    pub cluster_name: &'a str,
    pub beginning: JoinMethod<'a>,
    /// The section `[provider]`.
    pub provider: toml::Table,
}

impl NodeConfig<'_> {
    /// Renders the configuration as the text of `disco.toml`.
    pub fn text(&self) -> String {
        let mut table = toml::Table::new();
        let cluster = self.cluster.to_string();
        for (key, value) in [
            ("data_dir", DATA_DIR),
            ("name", self.name),
            ("advertise", self.address),
            ("cluster_id", &cluster),
            ("cluster_name", self.cluster_name),
        ] {
            table.insert(key.into(), value.into());
        }

        if !self.instance.is_empty() {
            table.insert("instance".into(), self.instance.into());
        }
        // Nodes at 127.0.0.2 and 127.0.0.3 share one host, so neither may listen on all addresses.
        if is_loopback(self.address) {
            table.insert("listen".into(), self.address.into());
        }

        match &self.beginning {
            // The first node creates ("originates") the cluster. All others join it.
            JoinMethod::Originate => {
                table.insert("originate".into(), true.into());
            }
            JoinMethod::Join { seeds, token } => {
                table.insert("seeds".into(), seeds.to_vec().into());
                table.insert("token".into(), (*token).into());
            }
        }
        if !self.provider.is_empty() {
            table.insert("provider".into(), self.provider.clone().into());
        }
        table.to_string()
    }
}

/// Changes a node's configuration after its machine's address has changed. `seeds` says where to
/// look for the other managers if they have moved too. If `seeds` is empty, the node keeps its
/// current seeds.
///
/// # Errors
/// `text` is not TOML.
pub fn moved(text: &str, address: &str, seeds: &[String]) -> Result<String, toml::de::Error> {
    let mut table: toml::Table = text.parse()?;
    let old_address = table.insert("advertise".into(), address.into());
    // A node that listens only on its old IP address would be unreachable at a new one. If the new
    // address is a host name, keep `listen`, because the name may resolve to the old IP address.
    let is_ip_address = host(address).parse::<IpAddr>().is_ok();
    let was_bound_to_old_address =
        old_address.is_some() && table.get("listen") == old_address.as_ref();
    if is_ip_address && was_bound_to_old_address {
        // Without `listen`, the node listens on all addresses. A node at a loopback address must
        // stay private to its machine, so it is bound again.
        table.remove("listen");
        if is_loopback(address) {
            table.insert("listen".into(), address.into());
        }
    }

    if !seeds.is_empty() {
        table.insert("seeds".into(), seeds.to_vec().into());
    }
    Ok(table.to_string())
}

/// Whether `host:port` is a loopback address.
fn is_loopback(address: &str) -> bool {
    host(address).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The folder with the runner's program. Only root may write there, because root runs this
    /// program.
    const RUNNER_PROGRAMS: &str = "/usr/local/lib/disco";
    use disco_model::services::service::{USER_INGRESS, USER_SHARED};

    fn digest() -> Digest {
        Digest::parse(&"ab".repeat(32)).expect("64 digits")
    }

    fn config<'a>(address: &'a str, beginning: JoinMethod<'a>) -> toml::Table {
        let provider = [("kind".to_owned(), "hosts".into())].into_iter().collect();
        let config = NodeConfig {
            name: "n1",
            instance: "i-1",
            address,
            cluster: ClusterId(7),
            cluster_name: "lab",
            beginning,
            provider,
        };
        config.text().parse().expect("the config is TOML")
    }

    #[test]
    fn a_configuration_contains_the_address_and_how_the_node_gets_into_a_cluster() {
        let first = config("10.0.0.1:5080", JoinMethod::Originate);
        assert_eq!(first["originate"].as_bool(), Some(true));
        assert_eq!(first["advertise"].as_str(), Some("10.0.0.1:5080"));
        assert_eq!(first["cluster_id"].as_str(), Some("0000000000000007"));
        assert!(!first.contains_key("listen") && !first.contains_key("token"), "{first}");
        let seeds = ["10.0.0.1:5080".to_owned()];
        let second =
            config("127.9.0.2:5080", JoinMethod::Join { seeds: &seeds, token: "DISCO1-a-b" });
        assert_eq!(second["listen"].as_str(), Some("127.9.0.2:5080"));
        assert_eq!(second["seeds"].as_array().map(Vec::len), Some(1));
        assert!(
            second["token"].as_str() == Some("DISCO1-a-b") && !second.contains_key("originate"),
            "{second}"
        );
        assert_eq!(second["provider"]["kind"].as_str(), Some("hosts"));
    }

    #[test]
    fn a_moved_node_has_its_new_address_and_keeps_its_other_settings() {
        let changed = |text: &str, address: &str, seeds: &[String]| -> toml::Table {
            moved(text, address, seeds)
                .expect("the text is TOML")
                .parse()
                .expect("the result is TOML")
        };
        let text = "name = \"n1\"\nadvertise = \"127.9.0.2:5080\"\nlisten = \
                    \"127.9.0.2:5080\"\n[provider]\nkind = \"hosts\"";
        let here = changed(text, "127.9.0.3:5080", &[]);
        assert_eq!(
            (here["advertise"].as_str(), here["listen"].as_str()),
            (Some("127.9.0.3:5080"), Some("127.9.0.3:5080"))
        );
        assert!(
            here["provider"]["kind"].as_str() == Some("hosts") && !here.contains_key("seeds"),
            "{here}"
        );
        let there = changed(text, "[fd00::3]:5080", &["[fd00::4]:5080".into()]);
        assert!(
            !there.contains_key("listen") && there["seeds"].as_array().map(Vec::len) == Some(1),
            "{there}"
        );
        assert_eq!(
            changed(text, "pi.example:5080", &[])["listen"].as_str(),
            Some("127.9.0.2:5080")
        );
        let everywhere = changed(
            "advertise = \"10.0.0.1:5080\"\nlisten = \"0.0.0.0:5080\"",
            "10.0.0.2:5080",
            &[],
        );
        assert_eq!(everywhere["listen"].as_str(), Some("0.0.0.0:5080"));
        assert!(moved("name = ", "10.0.0.2:5080", &[]).is_err());
    }

    #[test]
    fn the_script_and_the_unit_name_the_same_places() {
        let script = setup();
        for place in [
            USER,
            DATA_DIR,
            PROGRAM,
            PROGRAM_NEW,
            CONFIG,
            CONFIG_NEW,
            UNIT,
            UNIT_TEXT,
            RUNNER_UNIT,
            RUNNER_UNIT_TEXT,
        ] {
            assert!(script.contains(place), "{place}");
        }
        for place in [PROGRAM, CONFIG, DATA_DIR] {
            assert!(UNIT_TEXT.contains(place), "{place}");
        }
        let users = format!("uidrange {USER_SHARED}-{} ", USER_INGRESS);
        for place in [RUNNER_PROGRAMS, DATA_DIR, RUNNER_FOLDER, &users] {
            assert!(RUNNER_UNIT_TEXT.contains(place), "{place}");
        }
        let renewal = renewal(&digest());
        for place in [RUNNER_PROGRAMS, "in . new before", MISSING, digest().as_str()] {
            assert!(renewal.contains(place), "{place}");
        }
        assert_eq!(RUNNER_NEW, format!("{RUNNER_PROGRAMS}/new"));
    }

    #[test]
    fn a_shell_understands_the_scripts() {
        assert!(!KEEP_PROGRAM.contains('\''), "the script must be safe to put in single quotes");
        let devices = [true, false].map(|is_card| device_setup(Some("DISCO1-a-b"), is_card));
        let others = [setup(), renewal(&digest()), REMOVAL.to_owned(), KEEP_PROGRAM.to_owned()];
        for script in others.into_iter().chain(devices) {
            let shell = std::process::Command::new("sh")
                .arg("-n")
                .stdin(std::process::Stdio::piped())
                .spawn();
            let mut shell = shell.expect("sh starts");
            std::io::Write::write_all(
                &mut shell.stdin.take().expect("the stream is a pipe"),
                script.as_bytes(),
            )
            .expect("the process reads its input");
            assert!(shell.wait().expect("the shell exits").success());
        }
    }
}
