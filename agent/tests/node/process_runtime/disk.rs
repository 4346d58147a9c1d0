//! Tests what happens to tasks and their output when the log disk hangs.

use crate::process_runtime::rig::{Ground, Rig, fresh_node, order};
use disco_model::services::task::TaskEvent;
use disco_os::syscall;
use disco_runner::task_logs::lines::LineFilter;
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

/// A separate file system, which the test can freeze.
struct Disk(PathBuf);

impl Disk {
    fn mount(image: &Path, at: &Path) -> Disk {
        File::create(image).and_then(|file| file.set_len(64 << 20)).expect("the disk works");
        fs::create_dir_all(at).expect("the disk works");
        run("mkfs.ext4", &["-q".as_ref(), image]);
        run("mount", &["-o".as_ref(), "loop".as_ref(), image, at]);
        Disk(at.to_owned())
    }

    fn freeze(&self, on: bool) {
        run("fsfreeze", &[if on { "-f" } else { "-u" }.as_ref(), &self.0]);
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Ignore an error: unless the test has failed, the file system is already unfrozen.
        let _ = Command::new("fsfreeze").arg("-u").arg(&self.0).output();
        // Use a lazy umount(8), because the process that writes the logs may still be running.
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

fn run(program: &str, arguments: &[&Path]) {
    let output =
        Command::new(program).args(arguments).env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
}

/// A Perl script that writes a line of 1000 bytes every millisecond for seven seconds. Then it
/// prints a summary line once a second. The summary has three numbers: how many lines were written,
/// how many milliseconds the longest write took, and how many summaries have been printed.
const WRITER: &str = r#"
use POSIX; $| = 1;
my $ticks = POSIX::sysconf(POSIX::_SC_CLK_TCK);
sub now { return (POSIX::times())[0] / $ticks }
my ($begin, $longest, $lines) = (now, 0, 0);
while (now() - $begin < 7) {
    my $before = now;
    syswrite STDOUT, sprintf("%-999d\n", $lines++);
    $longest = now() - $before if now() - $before > $longest;
    select undef, undef, undef, 0.001;
}
for my $times (1 .. 1000) {
    sleep 1;
    printf "wrote %d, longest %d, %d\n", $lines, $longest * 1000, $times;
}
"#;

/// How long the disk hangs.
const FROZEN: Duration = Duration::from_secs(5);

#[test]
fn a_hanging_disk_stops_no_task_and_lost_output_is_counted() {
    if syscall::effective_uid() != 0 {
        return testkit::not_run("only root can freeze a disk");
    }
    if !Path::new("/dev/loop-control").exists() {
        return testkit::not_run("this machine has no loop devices");
    }
    let folder = Ground::new();
    let disk = Disk::mount(&folder.path().join("image"), &folder.path().join("logs"));
    testkit::daemon::block_on(async |spawner| {
        let rig = Rig::open(folder.path(), fresh_node(), &spawner);
        rig.found().await;
        rig.start(order(1, &["perl", "-e", WRITER])).await;
        rig.line(1, |line| line.starts_with("100 "));
        disk.freeze(true);
        async_io::Timer::after(FROZEN).await;
        disk.freeze(false);
        let last = rig.line(1, |line| line.starts_with("wrote "));
        let numbers: Vec<usize> =
            last.split([' ', ',']).filter_map(|word| word.parse().ok()).collect();
        let [wrote, longest_ms, times] = numbers[..] else { panic!("{last}") };
        // The runtime begins to discard output after 400 ms. The limit below is much higher, to
        // leave a margin for a busy machine.
        assert!(longest_ms < FROZEN.as_millis() as usize * 3 / 4, "{last}");
        let lines = rig.lines(LineFilter { service: "web".into(), ..LineFilter::default() }).await;
        let text: Vec<String> =
            lines.iter().map(|line| String::from_utf8_lossy(&line.text).into_owned()).collect();
        let missing: usize = text
            .iter()
            .filter_map(|line| {
                line.strip_prefix("disco: ")?.split(' ').next()?.parse::<usize>().ok()
            })
            .sum();
        let present = text
            .iter()
            .filter(|line| line.starts_with(|first: char| first.is_ascii_digit()))
            .count();
        assert!(
            missing > 100,
            "too few lines were reported lost ({missing}), given that the pipe holds only 64"
        );
        // If the disk is still slow, earlier summary lines may have been discarded too.
        assert_eq!(present + missing, wrote + times - 1, "{last}");
        match rig.event().await {
            (1, TaskEvent::OutputLost { lines, .. }) => {
                assert!(lines > 0 && lines <= missing as u64, "{lines} of {missing}")
            }
            other => panic!("expected a report of lost output, got {other:?}"),
        }
        rig.stop(1, 9, 0).await;
    });
}
