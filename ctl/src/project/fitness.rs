//! Checks whether a machine meets the requirements for a node. The facts come from an SSH login,
//! from the machine's node, or from the local machine.

use super::intent::Finding;
use crate::terminal::{message::Failure, text::plain};
use disco_model::{
    base::units::{rough_duration, size},
    cluster::node::ENABLE_MEMORY,
    services::service::USER_INGRESS,
};
use disco_os::machine;
use std::ops::RangeInclusive;

/// The oldest Linux that runs containers.
const KERNEL_MIN: (u32, u32) = (5, 12);
const DISK_FREE_MIN: u64 = 1 << 30;
const MEMORY_FREE_MIN: u64 = 64 << 20;
/// A machine with at most this much memory is advised to add swap. A larger one gets that advice
/// only if less than a tenth of its memory is free, or if it has run out.
const SMALL_MEMORY: u64 = 2 << 30;
/// The same limit as the cluster has for its nodes.
const CLOCK_OFF_MAX_MS: u64 = 10_000;

/// The code of the finding that a machine lacks the cgroup memory controller. It is the only
/// finding that a bootstrap shows for the provider `local`.
pub const MEMORY_CONTROLLER: &str = "memory_controller";

/// A shell script that prints what [`MachineFacts::parse`] reads. It needs no privileges.
pub const PROBE: &str = r#"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
echo "kernel=$(uname -r)"
echo "seconds=$(date +%s)"
[ ! -f /sys/fs/cgroup/cgroup.controllers ] || echo "controllers=$(cat /sys/fs/cgroup/cgroup.controllers)"
[ -d /var/lib/disco ] && data=/var/lib/disco || data=/var/lib
df -Pk $data 2>/dev/null | { read -r _; read -r _ _ _ free _; echo "disk_kib=$free"; }
sed -n 's/^MemAvailable: *\([0-9]*\).*/memory_kib=\1/p' /proc/meminfo
sed -n 's/^MemTotal: *\([0-9]*\).*/total_kib=\1/p; s/^SwapTotal: *\([0-9]*\).*/swap_kib=\1/p' /proc/meminfo
[ ! -f /proc/self/uid_map ] || cat /proc/self/uid_map | while read -r _ _ count; do echo "user_ids=$count"; done
[ -d /run/systemd/system ] || echo missing=systemd
for tool in useradd setpriv sha256sum; do command -v $tool >/dev/null || echo "missing=$tool"; done
"#;

/// What is known about a machine. Sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MachineFacts {
    /// The kernel's version. If it is empty, both the kernel and the `controllers` are unknown.
    pub kernel: String,
    /// The available cgroup v2 controllers. `None` if the machine does not use cgroup v2.
    pub controllers: Option<String>,
    pub disk_free: Option<u64>,
    pub memory_free: Option<u64>,
    pub memory: Option<u64>,
    pub swap: Option<u64>,
    /// How many user ids it has. An unprivileged system container usually has 65,536.
    pub user_ids: Option<u64>,
    /// Whether the machine's node reports the problem `node_out_of_memory`.
    pub has_run_out: bool,
    /// How far its clock is ahead of this machine's clock.
    pub ahead_ms: i64,
    /// What the installation needs and does not find.
    pub missing: Vec<String>,
}

impl MachineFacts {
    pub fn of_this_machine() -> MachineFacts {
        let memory_free = Some(machine::memory_available()).filter(|bytes| *bytes > 0);
        MachineFacts {
            kernel: machine::kernel(),
            controllers: machine::controllers(),
            memory_free,
            ..MachineFacts::default()
        }
    }

    /// Parses the `key=value` lines that the script [`PROBE`] has printed on a machine.
    /// `probe_window_ms` is this machine's time before and after the script ran, with which the
    /// other machine's clock is compared.
    pub fn parse(output: &str, probe_window_ms: &RangeInclusive<u64>) -> MachineFacts {
        let mut facts = MachineFacts::default();
        for (key, value) in output.lines().filter_map(|line| line.split_once('=')) {
            let scaled_by = |unit: u64| value.parse::<u64>().ok()?.checked_mul(unit);
            match key {
                "kernel" => facts.kernel = value.into(),
                "controllers" => facts.controllers = Some(value.into()),
                // The machine's clock, as Unix time.
                "seconds" => {
                    facts.ahead_ms =
                        scaled_by(1000).map_or(0, |wall_ms| ahead_ms(wall_ms, probe_window_ms))
                }
                "disk_kib" => facts.disk_free = scaled_by(1024),
                "memory_kib" => facts.memory_free = scaled_by(1024),
                "total_kib" => facts.memory = scaled_by(1024),
                "swap_kib" => facts.swap = scaled_by(1024),
                // There is one line for each range of user ids that the machine may use.
                "user_ids" => {
                    let total = facts.user_ids.unwrap_or(0);
                    facts.user_ids = value.parse().ok().map(|count| total.saturating_add(count));
                }
                // Something that a node needs and the machine lacks, such as a program.
                "missing" => facts.missing.push(value.into()),
                _ => {}
            }
        }
        facts
    }

    /// Recommends a swap file for a machine that is short of memory and has no swap, if there is
    /// enough disk space.
    pub fn swap_advice(&self, name: &str) -> Option<Finding> {
        let memory = self.memory?;
        let is_short =
            self.has_run_out || memory <= SMALL_MEMORY || self.memory_free? < memory / 10;
        if self.swap? > 0 || !is_short {
            return None;
        }

        // Choose the largest size that fits on the disk and is at most twice the memory.
        let spare_disk = self.disk_free?.saturating_sub(DISK_FREE_MIN);
        let mib = [2048u64, 1024, 512, 256]
            .into_iter()
            .find(|mib| mib << 20 <= spare_disk.min(memory.saturating_mul(2)))?;
        let message = format!(
            "{name} has {} of memory and no swap, so a build or a short peak can get a task killed",
            size(memory)
        );
        let remedy = format!(
            "run this there as root: `fallocate -l {mib}M /swapfile && chmod 600 /swapfile && \
             mkswap /swapfile && swapon /swapfile && echo '/swapfile none swap sw 0 0' >>/etc/fstab`"
        );
        Some(Finding::warning("no_swap", Failure::negative(plain(&message)).hint(remedy)))
    }

    /// Returns a finding for each requirement that the machine does not meet. `name` identifies the
    /// machine in messages, for example `host 10.0.0.1`.
    pub fn findings(&self, name: &str) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut warn = |code, message: String, remedy: &str| {
            findings.push(Finding::warning(code, Failure::negative(plain(&message)).hint(remedy)))
        };
        self.check_kernel(name, &mut warn);
        self.check_resources_and_clock(name, &mut warn);
        if !self.missing.is_empty() {
            let failure =
                Failure::negative(plain(&format!("{name} lacks {}", self.missing.join(", "))));
            findings.push(Finding::stop(
                "host_lacks",
                failure.hint("a node needs a running systemd, util-linux, coreutils and useradd"),
            ));
        }
        findings
    }

    /// Checks the kernel's version and its cgroups. Calls `warn` with a code, a message and a
    /// remedy for each problem.
    fn check_kernel(&self, name: &str, mut warn: impl FnMut(&'static str, String, &str)) {
        let mut version_parts = self
            .kernel
            .split(|c: char| !c.is_ascii_digit())
            .map(|number| number.parse::<u32>().ok());
        if version_parts
            .next()
            .flatten()
            .zip(version_parts.next().flatten())
            .is_some_and(|version| version < KERNEL_MIN)
        {
            let remedy = format!("install Linux {}.{} or later", KERNEL_MIN.0, KERNEL_MIN.1);
            warn(
                "kernel_old",
                format!("{name} has Linux {}, which is too old for containers", self.kernel),
                &remedy,
            );
        }

        let lacks = |controller| {
            self.controllers.as_ref().is_some_and(|controllers| {
                !controllers.split_whitespace().any(|listed| listed == controller)
            })
        };
        if self.controllers.is_none() && !self.kernel.is_empty() {
            let remedy =
                "add `systemd.unified_cgroup_hierarchy=1` to the kernel's command line, and reboot";
            warn(
                "cgroup_v1",
                format!(
                    "{name} does not use cgroup v2, so `memory` and `cpus` are not enforced there"
                ),
                remedy,
            );
        }
        if lacks("memory") {
            warn(
                MEMORY_CONTROLLER,
                format!("{name} has no memory controller, so `memory` is not enforced there"),
                ENABLE_MEMORY,
            );
        }
        if lacks("cpu") {
            let remedy = "use a kernel with CONFIG_CFS_BANDWIDTH, and remove `cgroup_disable=cpu` \
                          from its command line";
            warn(
                "cpu_controller",
                format!("{name} has no CPU controller, so `cpus` is not enforced there"),
                remedy,
            );
        }
    }

    /// Checks the user ids, the free disk space and memory, and the clock. Calls `warn` with a
    /// code, a message and a remedy for each problem.
    fn check_resources_and_clock(
        &self,
        name: &str,
        mut warn: impl FnMut(&'static str, String, &str),
    ) {
        // The machine may itself be a container, like LXC, with only the user ids `0..count`. The
        // ingress, Disco's reverse proxy, needs the id `USER_INGRESS` (99,999) to be among them.
        if let Some(count) = self.user_ids.filter(|count| *count <= u64::from(USER_INGRESS)) {
            warn(
                "few_user_ids",
                format!("{name} has only {count} user ids, so the ingress runs as root there"),
                "give this system container at least 100000 user and group ids (`lxc.idmap`)",
            );
        }

        if let Some(free) = self.disk_free.filter(|free| *free < DISK_FREE_MIN) {
            let remedy =
                "delete files or enlarge the disk: images, volumes and logs need disk space";
            warn(
                "disk_low",
                format!("{name} has only {} free on the disk for the node's data", size(free)),
                remedy,
            );
        }
        if let Some(free) = self.memory_free.filter(|free| *free < MEMORY_FREE_MIN) {
            warn(
                "memory_low",
                format!("{name} has only {} of memory left", size(free)),
                "run fewer programs there, or add memory",
            );
        }

        if self.ahead_ms.unsigned_abs() >= CLOCK_OFF_MAX_MS {
            let offset = rough_duration(self.ahead_ms.unsigned_abs());
            let direction = if self.ahead_ms > 0 { "ahead of" } else { "behind" };
            let remedy = "run `timedatectl set-ntp true` on the machine whose clock is wrong: \
                          certificates depend on the time";
            warn(
                "clock_differs",
                format!("the clock of {name} is {offset} {direction} this machine's clock"),
                remedy,
            );
        }
    }
}

/// Returns the smallest possible offset of a remote clock, positive if that clock is ahead. The
/// remote clock showed `wall_ms` at some local time within `local_window_ms`.
pub fn ahead_ms(wall_ms: u64, local_window_ms: &RangeInclusive<u64>) -> i64 {
    wall_ms
        .wrapping_sub(wall_ms.max(*local_window_ms.start()).min(*local_window_ms.end()))
        .cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_of_a_machine_has_a_code_and_a_remedy() {
        let fit = "kernel=6.1.0-rpi7\nseconds=1005\ncontrollers=cpuset cpu \
                   memory\ndisk_kib=9000000\nmemory_kib=400000\n";
        let judge = |output: &str| {
            MachineFacts::parse(output, &(1_000_000..=1_020_000)).findings("host pi")
        };
        for harmless in [
            fit,
            "",
            &format!("{fit}kernel=odd\nseconds=x\ndisk_kib=\n"),
            &format!("{fit}kernel=5.12\nseconds=1029\nuser_ids=4294967295\n"),
        ] {
            assert!(judge(harmless).is_empty(), "{harmless}");
        }
        for (output, code, part) in [
            (format!("{fit}kernel=5.4.0-42"), "kernel_old", "5.12 or later"),
            (
                format!("{fit}controllers=cpuset cpu io pids"),
                "memory_controller",
                "cgroup_enable=memory",
            ),
            (format!("{fit}controllers=cpuset memory"), "cpu_controller", "`cpus` is not enforced"),
            (fit.replace("controllers", "other"), "cgroup_v1", "unified_cgroup_hierarchy"),
            (format!("{fit}user_ids=1000\nuser_ids=64536"), "few_user_ids", "only 65536"),
            (format!("{fit}disk_kib=0"), "disk_low", "enlarge"),
            (format!("{fit}memory_kib=20000"), "memory_low", "add memory"),
            (format!("{fit}seconds=400"), "clock_differs", "behind this machine"),
            (format!("{fit}seconds=1031"), "clock_differs", "ahead of this machine"),
            (
                format!("{fit}missing=systemd\nmissing=setpriv"),
                "host_lacks",
                "lacks systemd, setpriv",
            ),
        ] {
            let found = judge(&output);
            assert!(
                matches!(&found[..], [one] if one.code == code && one.line().contains(part) && one.failure.remedy().is_some()),
                "{found:?}"
            );
            assert!(
                include_str!("../../../docs/reference/doctor.md").contains(&format!("`{code}`")),
                "{code}"
            );
        }
    }

    #[test]
    fn swap_is_advised_where_it_would_help() {
        let small = "total_kib=990000\nmemory_kib=800000\nswap_kib=0\ndisk_kib=5000000\n";
        for (change, file) in [
            ("", Some("1024M")),
            ("disk_kib=1700000", Some("512M")),
            ("total_kib=16000000", Some("2048M")),
            ("total_kib=4000000", None),
            ("disk_kib=900000", None),
            ("swap_kib=500000", None),
            ("swap_kib=", None),
        ] {
            let advice =
                MachineFacts::parse(&format!("{small}{change}"), &(0..=0)).swap_advice("n1");
            let remedy = advice.as_ref().and_then(|advice| advice.failure.remedy());
            let size = remedy.and_then(|remedy| remedy.split(' ').find(|word| word.ends_with('M')));
            assert_eq!(size, file, "{change}");
        }
    }

    #[test]
    fn the_script_finds_what_this_process_finds() {
        let before = crate::terminal::out::now_ms();
        let output =
            std::process::Command::new("sh").args(["-c", PROBE]).output().expect("sh runs");
        let probed = MachineFacts::parse(
            &String::from_utf8_lossy(&output.stdout),
            &(before - 1000..=crate::terminal::out::now_ms()),
        );
        let own = MachineFacts::of_this_machine();
        let memory = machine::memory_state();
        assert_eq!((probed.memory, probed.swap), (Some(memory.total), Some(memory.swap_total)));
        assert_eq!(
            (probed.kernel, probed.controllers.as_deref(), probed.ahead_ms),
            (own.kernel, own.controllers.as_deref().map(str::trim), 0)
        );
        assert!(
            output.status.success() && probed.disk_free.is_some() && probed.memory_free.is_some(),
            "{output:?}"
        );
    }
}
