//! Tests that a daemon keeps its log file small. The daemon must do this itself, because no other
//! program rotates the file.
//!
//! The log goes to stderr, which all tests in one process share. So each test starts this program
//! again as a child process, with `LOG_FILE_CHILD` set, and the child writes the log.

use agent::daemon::process::telemetry;
use disco_model::base::limits::LOG_FILE_BYTES_MAX;
use std::{
    env, fs,
    fs::OpenOptions,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

const CHILD: &str = "LOG_FILE_CHILD";
/// The environment variable that holds the text for the child to append to each line.
const FILLER: &str = "LOG_FILE_FILLER";
const LINES: usize = 300;

/// The child process, which writes the log.
fn child() {
    telemetry::start(telemetry::LogFilter::default());
    for n in 1..=LINES {
        log::info!("line {n} of {LINES}{}", env::var(FILLER).unwrap_or_default());
        log::debug!("not wanted");
    }
}

#[test]
fn a_log_file_keeps_its_newest_lines_and_stays_small() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let path = folder.path().join("discod.log");
    let old = "an old line of some length, to fill the file\n"
        .repeat(LOG_FILE_BYTES_MAX as usize / 45 + 100);
    fs::write(&path, &old).expect("writable");
    let log = OpenOptions::new().append(true).open(&path).expect("this test made the file");
    let program = env::current_exe().expect("a test knows the path of its program");
    let status = Command::new(program)
        .args([
            testkit::test_name!(a_log_without_a_reader_blocks_nothing),
            "--exact",
            "--nocapture",
        ])
        .env(CHILD, "1")
        .stdout(Stdio::null())
        .stderr(log)
        .status();
    assert!(status.expect("the test program starts again").success());

    let kept = fs::read_to_string(&path).expect("readable");
    assert!((kept.len() as u64) < LOG_FILE_BYTES_MAX / 4, "{} bytes", kept.len());
    assert!(kept.starts_with("an old line"), "the file must begin with a complete line");
    let new: Vec<&str> = kept
        .lines()
        .filter_map(|line| line.split_once(concat!(" INFO  ", module_path!(), ": ")))
        .map(|(_, text)| text)
        .collect();
    assert_eq!(new.len(), LINES, "a new line is missing");
    assert_eq!(new.last().copied(), Some("line 300 of 300"));
}

#[test]
fn a_log_without_a_reader_blocks_nothing() {
    if env::var_os(CHILD).is_some() {
        return child();
    }
    let program = env::current_exe().expect("a test knows the path of its program");
    // The child writes more than a pipe holds, and nothing reads the pipe.
    let mut command = Command::new(program);
    command
        .args([
            testkit::test_name!(a_log_without_a_reader_blocks_nothing),
            "--exact",
            "--nocapture",
        ])
        .env(CHILD, "1")
        .env(FILLER, "x".repeat(1000));
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the test program starts again");
    let begun = Instant::now();
    let ended = loop {
        match child.try_wait().expect("this test started the process") {
            None if begun.elapsed() < Duration::from_secs(60) => {
                std::thread::park_timeout(Duration::from_millis(20))
            }
            ended => break ended,
        }
    };
    let _ = child.kill();
    assert!(ended.expect("the process must not wait for a reader").success());
}
