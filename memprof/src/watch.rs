//! Measures every real process that a test starts.
//!
//! Programs that are built for tests are large, so the memory limit is high, and a [`Watch`]
//! detects only leaks. A watch also prints one line of measurements, which a developer can compare
//! with the line from an earlier run.

use crate::{
    sampler::{self, INTERVAL, Measured, Sampler},
    verdict::{Breach, Budget, megabytes},
};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
};

/// The budget of a node that was built for tests, without optimization.
/// A node exceeds it only if it leaks.
const BUDGET: Budget = Budget::of_footprint(96_000_000);

/// Samples processes in the background. When dropped, it prints a summary line. If a node exceeded
/// its memory limit and the test has not failed yet, it also panics.
pub struct Watch {
    name: String,
    stop: Option<mpsc::Sender<()>>,
    thread: Option<thread::JoinHandle<Vec<(String, u32, Measured)>>>,
}

enum Subject {
    Process(u32),
    /// The processes of a project folder's instances, found through their `pid` files. This
    /// includes instances that start later.
    Project(PathBuf),
}

impl Watch {
    /// Watches one process tree.
    pub fn process(name: &str, pid: u32) -> Watch {
        Watch::start(name, Subject::Process(pid))
    }

    /// Watches each `local` instance of a project folder (`DIR/.disco/instances/*/pid`), including
    /// instances that start later.
    pub fn project(name: &str, dir: &Path) -> Watch {
        Watch::start(name, Subject::Project(dir.to_owned()))
    }

    /// Ends the watch, prints its summary line, and returns the limits that were exceeded.
    /// Processes that ended before their first sample do not count.
    pub fn finish(mut self) -> Vec<Breach> {
        self.end()
    }

    fn start(name: &str, subject: Subject) -> Watch {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || follow(&subject, &stopped));
        Watch { name: name.to_owned(), stop: Some(stop), thread: Some(thread) }
    }

    fn end(&mut self) -> Vec<Breach> {
        drop(self.stop.take());
        let seen = self.thread.take().and_then(|thread| thread.join().ok()).unwrap_or_default();
        let Some(largest) =
            seen.iter().map(|(_, _, measured)| measured).max_by_key(|measured| measured.footprint)
        else {
            return Vec::new();
        };
        println!(
            "memprof: {}: {} processes; largest: footprint {}, RSS {}, peak {}, {} threads, {:.1} \
             % CPU",
            self.name,
            seen.len(),
            megabytes(largest.footprint),
            megabytes(largest.rss),
            megabytes(largest.peak),
            largest.threads,
            largest.cpu_percent,
        );
        seen.iter()
            .flat_map(|(who, _, measured)| {
                BUDGET.breaches(&format!("{} ({who})", self.name), measured)
            })
            .collect()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let breaches = self.end();
        if !breaches.is_empty() && !thread::panicking() {
            let lines: Vec<String> = breaches.iter().map(Breach::to_string).collect();
            panic!("a process exceeded its memory budget: {}", lines.join("; "));
        }
    }
}

/// Runs `work`, and meanwhile samples each instance of a project folder, including instances that
/// `work` starts. Returns the result of `work`, and the name, process id and measurements of each
/// instance.
///
/// For a process that was already running, `peak` covers only the time since this function was
/// called.
pub(crate) fn during<T>(
    project: &Path,
    work: impl FnOnce() -> T,
) -> (T, Vec<(String, u32, Measured)>) {
    for (_, pid) in instances(project) {
        sampler::forget_peak(pid);
    }
    let (stop, stopped) = mpsc::channel::<()>();
    let subject = Subject::Project(project.to_owned());
    let thread = thread::spawn(move || follow(&subject, &stopped));
    let done = work();
    drop(stop);
    (done, thread.join().expect("sampling does not panic"))
}

fn follow(subject: &Subject, stopped: &mpsc::Receiver<()>) -> Vec<(String, u32, Measured)> {
    let mut samplers: BTreeMap<u32, (String, Sampler)> = BTreeMap::new();
    loop {
        let processes = match subject {
            Subject::Process(pid) => vec![(pid.to_string(), *pid)],
            Subject::Project(dir) => instances(dir),
        };
        for (who, pid) in processes {
            samplers.entry(pid).or_insert_with(|| (who, Sampler::start(pid)));
        }
        if stopped.recv_timeout(INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout) {
            break;
        }
    }
    let measured = samplers
        .into_iter()
        .map(|(pid, (who, sampler))| (who, pid, Measured::of(&sampler.finish())));
    measured.filter(|(_, _, measured)| measured.samples > 0).collect()
}

/// The addresses of a project folder's `local` instances, without ports.
pub fn addresses(project: &Path) -> Vec<String> {
    let address_of = |folder: fs::DirEntry| {
        let record: serde_json::Value =
            serde_json::from_slice(&fs::read(folder.path().join("instance.json")).ok()?).ok()?;
        Some(record["address"].as_str()?.split(':').next()?.to_owned())
    };
    fs::read_dir(project.join(".disco/instances"))
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(address_of)
        .collect()
}

/// The processes of the tasks on these nodes, found by a variable in their environment. This also
/// finds tasks that no node tracks any more.
pub fn tasks_of(addresses: &[String]) -> Vec<u32> {
    let marks: Vec<Vec<u8>> =
        addresses.iter().map(|a| format!("DISCO_ADDRESS={a}").into_bytes()).collect();
    let is_one = |pid: &u32| {
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        environment
            .split(|byte| *byte == 0)
            .any(|variable| marks.iter().any(|mark| mark == variable))
    };
    let running = fs::read_dir("/proc").into_iter().flatten().flatten();
    running.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_one).collect()
}

/// Instances with a `pid` file: name and process id.
pub(crate) fn instances(project: &Path) -> Vec<(String, u32)> {
    let listing = fs::read_dir(project.join(".disco/instances")).into_iter().flatten().flatten();
    let mut found: Vec<(String, u32)> = listing
        .filter_map(|entry| {
            let text = fs::read_to_string(entry.path().join("pid")).ok()?;
            let pid = text.split_ascii_whitespace().next()?.parse().ok()?;
            Some((entry.file_name().into_string().ok()?, pid))
        })
        .collect();
    found.sort();
    found
}
