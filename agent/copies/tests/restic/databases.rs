//! Tests copies of a database under load. A copy is always consistent if the writer is paused for
//! it. Without a pause, a copy may be corrupt.

use super::{SECRET, folder, options};
use disco_copies::{FolderStorage, copy, create, restore};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs,
    io::{self, BufRead, BufReader},
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

/// A Python script that keeps changing random rows. The small cache makes SQLite write pages before
/// the transaction ends, so the database file is usually inconsistent without its journal.
const WRITER: &str = r"
import os, random, sqlite3, sys
base = sqlite3.connect(sys.argv[1], isolation_level=None)
base.execute('pragma synchronous=off'); base.execute('pragma cache_size=-200')
base.execute('create table t(id integer primary key, a, b blob)'); base.execute('create index i on t(a)')
for n in range(10**9):
    base.execute('begin')
    for _ in range(200):
        base.execute('insert or replace into t values(?,?,?)', (random.randrange(8000), random.random(), os.urandom(700)))
    base.execute('commit')
    if n == 100: print('ready', flush=True)
";

const CHECKER: &str = r"
import sqlite3, sys
try: print(sqlite3.connect(sys.argv[1]).execute('pragma integrity_check').fetchone()[0])
except sqlite3.DatabaseError as error: print(error)
";

struct Writer(Child);

impl Drop for Writer {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("it is our process");
    }
}

impl Writer {
    fn start(base: &Path) -> Writer {
        let mut python = Command::new("python3");
        let mut child = python
            .args(["-c", WRITER])
            .arg(base)
            .stdout(Stdio::piped())
            .spawn()
            .expect("this test needs python3");
        let mut line = String::new();
        BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("a line");
        assert_eq!(line, "ready\n");
        Writer(child)
    }

    fn pause(&self, pause: bool) -> io::Result<()> {
        let pid = Pid::from_child(&self.0);
        kill_process(pid, if pause { Signal::STOP } else { Signal::CONT })?;
        let until = Instant::now() + Duration::from_secs(20);
        while pause && !fs::read_to_string(format!("/proc/{}/stat", self.0.id()))?.contains(") T ")
        {
            assert!(Instant::now() < until, "the writer did not stop in time");
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

#[test]
fn a_database_under_load_is_sound_in_copies_that_were_made_in_a_pause() {
    let around = folder();
    let data = around.path().join("data");
    let repository = around.path().join("repository");
    fs::create_dir(&data).and_then(|()| fs::create_dir(&repository)).expect("folders");
    let mut place = FolderStorage(repository);
    create(&mut place, &SECRET).expect("a repository");
    let mut writer = Writer::start(&data.join("base"));

    // Makes a copy and returns what SQLite says about it.
    let mut attempt = |round: u64, pauses: bool| {
        let mut pause = |pause| {
            if pauses {
                writer.pause(pause)?;
            }
            if !pause {
                return Ok(());
            }
            // The names of these files sort between the database and its journal. So the copy reads
            // the journal some time after the database.
            for n in 0..if pauses { 2 } else { 20 } {
                fs::write(
                    data.join(format!("base-{n}")),
                    super::noise(1000 * round + n, 1_000_000),
                )?;
            }
            Ok(())
        };
        let copied =
            copy(&mut place, &SECRET, &[("data", &data)], &options(around.path()), &mut pause)
                .expect("a copy");
        let into = around.path().join("restored");
        restore(&mut place, &SECRET, &copied.snapshot, "data", &into).expect("a restored folder");
        let output = Command::new("python3")
            .args(["-c", CHECKER])
            .arg(into.join("base"))
            .output()
            .expect("python3 is there");
        fs::remove_dir_all(into).expect("it was restored");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    let started = Instant::now();
    let rounds = testkit::chance::rounds(5) as u64;
    for round in 0..rounds {
        assert_eq!(attempt(round, true), "ok", "round {round}");
    }
    let paused = started.elapsed();
    // At least one copy made without a pause must be broken. Otherwise the loop above does not
    // prove that the pause helps.
    let broken = (1..=40)
        .find(|round| attempt(rounds + round, false) != "ok")
        .expect("one of 40 unpaused copies should be corrupt");
    assert!(
        writer.0.try_wait().is_ok_and(|ended| ended.is_none()),
        "the writer should still be running"
    );
    println!(
        "{rounds} copies in {paused:?}; copy {broken} without a pause was broken, after {:?}",
        started.elapsed()
    );
}
