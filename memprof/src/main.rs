//! `memprof`: runs a real cluster in the situations that `budgets.toml` lists, and compares the
//! memory of its processes with the budgets.

use lexopt::prelude::*;
use memprof::{
    Budgets,
    load::Identity,
    sampler::Process,
    scenarios::{self, Outcome, Scenario},
    trend::{self, Run},
    verdict::{BudgetError, megabytes},
};
use std::{
    collections::BTreeMap,
    error::Error,
    fs,
    io::Read,
    path::{Path, PathBuf},
    process::{self, ExitCode},
    time::Duration,
};

const HELP: &str = "\
memprof: measures how much memory Disco takes

  memprof --bin-dir DIR [--scenario NAME]... [--json] [--record FILE]
      Runs scenarios with DIR/disco and DIR/discod, and compares the memory with the budgets.
      Default: idle, executor, load, leader-changes, tasks, nine, launches, provider, snapshot, script, hooks, deploys, joins,
      requests, copies, visitors. Also available: everyday, commands and many-services (need root and a static busybox),
      containers (needs root, and DISCO_IMAGE=FILE with an image's archive;
      `scripts/tools images` makes some), capped (needs control groups v2).
      --json prints the measurements as JSON to standard output.
      --record FILE appends the measurements to FILE, one JSON line per run.
      Exit code 0: all processes stayed within their budgets; 1: one exceeded its budget, or a scenario failed;
      2: wrong usage or another error.
  memprof scenarios
      Prints the names of the default scenarios.
  memprof starts --bin-dir DIR [--image FILE] [--count N]
      Starts a task N times (default: 20) on an idle cluster, and prints the median, 90th percentile and maximum of the time from
      the request until the task runs. With --image, the task is a container of the image in this archive.
  memprof puts HOST:PORT [--admin DIR]
      Measures write throughput with 32 clients for ten seconds. Prints three numbers: writes per second, median latency
      and 99th percentile latency in ms. With --admin, HOST:PORT is a Disco node, and DIR has its ca.crt, admin.crt and
      admin.key. Without --admin, it is an etcd member.
  memprof streams serve | flood | call | hold HOST:PORT
      Measures plain TCP connections. `serve` is the server. `flood` sends as much as possible for three seconds and prints
      the number of bytes. `call` opens connections for three seconds and prints their number. `hold` opens 500 connections,
      prints `ready` and waits until standard input is closed. `scripts/bench proxy` uses this.
  memprof sum PID...
      Prints two figures in MB for these processes together: their PSS, and what the kernel cannot take back.
  memprof trend FILE [--svg FILE]
      Draws the recorded measurements in the terminal. With --svg, also writes them to a file as a picture.
  memprof touch BYTES
      Allocates BYTES of memory, prints `ready` and waits until standard input is closed. The tests of memprof use this.
";

const STARTS_COUNT: usize = 20;
const STARTS_MAX: usize = 1000;
const PUTS_DURATION: Duration = Duration::from_secs(10);
const STREAMS_DURATION: Duration = Duration::from_secs(3);
const STREAMS_HELD: usize = 500;

struct Options {
    bin_dir: PathBuf,
    scenarios: Vec<&'static Scenario>,
    json: bool,
    record: Option<PathBuf>,
}

enum Command {
    Help,
    Scenarios,
    Starts { bin_dir: PathBuf, image: Option<PathBuf>, count: usize },
    Puts { address: String, admin: Option<PathBuf> },
    Streams { action: String, address: String },
    Sum(Vec<u32>),
    Touch(usize),
    Trend { file: PathBuf, svg: Option<PathBuf> },
    Run(Options),
}

fn main() -> ExitCode {
    // `Ok(false)` means exit code 1.
    let succeeded = match parse() {
        Ok(Command::Help) => {
            print!("{HELP}");
            Ok(true)
        }
        Ok(Command::Scenarios) => {
            default_scenarios().iter().for_each(|scenario| println!("{}", scenario.name));
            Ok(true)
        }
        Ok(Command::Sum(pids)) => sum(&pids),
        Ok(Command::Touch(bytes)) => touch(bytes),
        Ok(Command::Starts { bin_dir, image, count }) => starts(&bin_dir, image.as_deref(), count),
        Ok(Command::Puts { address, admin }) => puts(&address, admin.as_deref()),
        Ok(Command::Streams { action, address }) => streams(&action, &address),
        Ok(Command::Trend { file, svg }) => draw(&file, svg.as_deref()),
        Ok(Command::Run(options)) => run(&options),
        Err(error) => {
            print_error(&*error);
            eprintln!("hint: memprof --help");
            return ExitCode::from(2);
        }
    };
    match succeeded {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            print_error(&*error);
            ExitCode::from(2)
        }
    }
}

fn parse() -> Result<Command, Box<dyn Error>> {
    let mut parser = lexopt::Parser::from_env();
    let mut bin_dir = None;
    let mut chosen = Vec::new();
    let mut only_starts = false;
    let mut image = None;
    let mut count = STARTS_COUNT;
    let mut json = false;
    let mut record = None;
    let mut trend = None;
    let mut svg = None;
    let mut puts = None;
    let mut admin = None;
    while let Some(arg) = parser.next()? {
        match arg {
            Short('h') | Long("help") => return Ok(Command::Help),
            Value(word) if word == "touch" => return Ok(Command::Touch(parser.value()?.parse()?)),
            Value(word) if word == "sum" => {
                let pids = parser.values()?.map(|pid| pid.parse());
                return Ok(Command::Sum(pids.collect::<Result<_, _>>()?));
            }
            Value(word) if word == "streams" => {
                return Ok(Command::Streams {
                    action: parser.value()?.string()?,
                    address: parser.value()?.string()?,
                });
            }
            Value(word) if word == "scenarios" => return Ok(Command::Scenarios),
            Value(word) if word == "starts" => only_starts = true,
            Long("image") if only_starts => image = Some(PathBuf::from(parser.value()?)),
            Long("count") if only_starts => count = parser.value()?.parse()?,
            Value(word) if word == "puts" => puts = Some(parser.value()?.string()?),
            Long("admin") if puts.is_some() => admin = Some(PathBuf::from(parser.value()?)),
            Value(word) if word == "trend" => trend = Some(PathBuf::from(parser.value()?)),
            Long("svg") if trend.is_some() => svg = Some(PathBuf::from(parser.value()?)),
            Long("record") => record = Some(PathBuf::from(parser.value()?)),
            Long("bin-dir") => bin_dir = Some(PathBuf::from(parser.value()?)),
            Long("json") => json = true,
            Long("scenario") => chosen.push(scenario(&parser.value()?.string()?)?),
            other => return Err(other.unexpected().into()),
        }
    }
    if let Some(file) = trend {
        return Ok(Command::Trend { file, svg });
    }
    if let Some(address) = puts {
        return Ok(Command::Puts { address, admin });
    }
    if chosen.is_empty() {
        chosen = default_scenarios().iter().collect();
    }
    let bin_dir = bin_dir.ok_or("`--bin-dir` is missing")?;
    if only_starts {
        if !(1..=STARTS_MAX).contains(&count) {
            return Err(format!("`--count` must be from 1 to {STARTS_MAX}, not {count}").into());
        }
        return Ok(Command::Starts { bin_dir, image, count });
    }
    Ok(Command::Run(Options { bin_dir, scenarios: chosen, json, record }))
}

fn default_scenarios() -> &'static [Scenario] {
    &scenarios::ALL[..scenarios::DEFAULT_COUNT]
}

fn scenario(name: &str) -> Result<&'static Scenario, String> {
    let found = scenarios::ALL.iter().find(|scenario| scenario.name == name);
    found.ok_or_else(|| format!("there is no scenario `{name}`"))
}

fn starts(bin_dir: &Path, image: Option<&Path>, count: usize) -> Result<bool, Box<dyn Error>> {
    let took = memprof::starts::measure(bin_dir, image, count)?;
    let at = |share: f64| took[((took.len() - 1) as f64 * share).round() as usize];
    println!(
        "{count} starts, request to running: {:.1} ms median, {:.1} ms for 90 %, {:.1} ms at most",
        at(0.5),
        at(0.9),
        at(1.0)
    );
    Ok(true)
}

fn puts(address: &str, admin: Option<&Path>) -> Result<bool, Box<dyn Error>> {
    let report = match admin {
        Some(dir) => {
            let read = |name| fs::read(dir.join(name));
            let identity = Identity {
                ca: read("ca.crt")?,
                certificate: read("admin.crt")?,
                key: read("admin.key")?,
            };
            memprof::puts::disco(address, &identity, PUTS_DURATION)?
        }
        None => memprof::puts::etcd(address, PUTS_DURATION),
    };
    if let Some(error) = &report.error {
        eprintln!("memprof: {} writes failed, for example: {error}", report.refused);
    }
    let [median, p99, _] = report.latency_ms;
    println!("{:.0} {median:.1} {p99:.1}", report.rate());
    Ok(report.refused == 0)
}

fn sum(pids: &[u32]) -> Result<bool, Box<dyn Error>> {
    // One of them may have ended meanwhile.
    let processes: Vec<Process> = pids.iter().filter_map(|pid| Process::read(*pid).ok()).collect();
    let total = |of: fn(&Process) -> u64| processes.iter().map(of).sum::<u64>() as f64 / 1e6;
    println!("{:.1} {:.1}", total(|one| one.pss), total(|one| one.unreclaimable));
    Ok(!processes.is_empty())
}

fn streams(action: &str, address: &str) -> Result<bool, Box<dyn Error>> {
    match action {
        "serve" => memprof::streams::serve(&std::net::TcpListener::bind(address)?)?,
        "flood" => println!("{}", memprof::streams::flood(address, STREAMS_DURATION)?),
        "call" => println!("{}", memprof::streams::call(address, STREAMS_DURATION)?),
        "hold" => {
            let held = memprof::streams::hold(address, STREAMS_HELD)?;
            println!("ready");
            std::io::stdin().read_to_end(&mut Vec::new())?;
            drop(held);
        }
        other => return Err(format!("`memprof streams` does not know `{other}`").into()),
    }
    Ok(true)
}

/// Returns `true` if every scenario succeeded and all processes stayed within their budgets.
fn run(options: &Options) -> Result<bool, Box<dyn Error>> {
    let budgets = Budgets::shipped();
    let (mut passed, mut failed) = (0, 0);
    let mut all = Vec::new();
    for scenario in &options.scenarios {
        eprintln!("memprof: {} …", scenario.name);
        match scenario.run(&options.bin_dir) {
            Ok(outcomes) => {
                for outcome in &outcomes {
                    let breaches =
                        budgets.of(outcome.phase)?.breaches(outcome.phase, &outcome.measured);
                    show(outcome, breaches.is_empty());
                    for breach in &breaches {
                        eprintln!("error: {} ({breach})", outcome.who);
                    }
                    if breaches.is_empty() { passed += 1 } else { failed += 1 }
                }
                for note in budget_notes(&budgets, &outcomes)? {
                    eprintln!("note: {note}");
                }
                all.extend(outcomes);
            }
            Err(error) => {
                failed += 1;
                print_error(&error);
            }
        }
    }
    if let Some(record) = &options.record {
        Run::of(&discod_version(&options.bin_dir)?, &all).append(record)?;
    }
    if options.json {
        println!("{}", serde_json::to_string_pretty(&all)?);
    } else {
        println!("memprof: {passed} measurements within budget, {failed} failures");
    }
    Ok(failed == 0)
}

/// Messages about budgets far above what was measured.
fn budget_notes(budgets: &Budgets, outcomes: &[Outcome]) -> Result<Vec<String>, BudgetError> {
    let mut largest: BTreeMap<&str, u64> = BTreeMap::new();
    for outcome in outcomes {
        let most = largest.entry(outcome.phase).or_default();
        *most = budgets.of(outcome.phase)?.counted(&outcome.measured).max(*most);
    }
    let note = |(phase, most)| Ok(budgets.of(phase)?.note(phase, most));
    largest.into_iter().map(note).filter_map(Result::transpose).collect()
}

fn show(outcome: &Outcome, within_budget: bool) {
    let measured = &outcome.measured;
    eprintln!(
        "{} {:22} {:6} footprint {} (median {}), unreclaimable {}, sum of RSS {}, anonymous {} \
         (median {}), peak {}, {} threads, {:.2} % CPU, {:.0} wake-ups/s, {} samples{}{}{}",
        if within_budget { "ok  " } else { "FAIL" },
        outcome.phase,
        outcome.who,
        megabytes(measured.footprint),
        megabytes(measured.footprint_median),
        megabytes(measured.unreclaimable),
        megabytes(measured.rss_sum),
        megabytes(measured.anonymous),
        megabytes(measured.anonymous_median),
        megabytes(measured.peak),
        measured.threads,
        measured.cpu_percent,
        measured.wakeups_per_second,
        measured.samples,
        if measured.growth > 0 {
            format!(", grown by {}", megabytes(measured.growth))
        } else {
            String::new()
        },
        if outcome.note.is_empty() { "" } else { "; " },
        outcome.note,
    );
}

/// The version that the measured program prints.
fn discod_version(bin_dir: &Path) -> Result<String, Box<dyn Error>> {
    let output = process::Command::new(bin_dir.join("discod")).arg("--version").output()?;
    let output = String::from_utf8(output.stdout)?;
    let version = output.trim().strip_prefix("discod ");
    Ok(version
        .ok_or_else(|| {
            format!("`discod --version` printed `{}`, expected `discod VERSION`", output.trim())
        })?
        .to_owned())
}

fn draw(file: &Path, svg: Option<&Path>) -> Result<bool, Box<dyn Error>> {
    let runs = trend::parse(&fs::read_to_string(file)?)?;
    print!("{}", trend::terminal(&runs));
    if let Some(path) = svg {
        fs::write(path, trend::svg(&runs))?;
    }
    Ok(true)
}

fn touch(bytes: usize) -> Result<bool, Box<dyn Error>> {
    let memory = vec![1u8; bytes];
    println!("ready");
    std::io::stdin().read_to_end(&mut Vec::new())?;
    // Read the memory at the end, so that the compiler cannot remove the allocation.
    Ok(memory.iter().all(|byte| *byte == 1))
}

fn print_error(error: &dyn Error) {
    eprintln!("error: {error}");
    let mut cause = error.source();
    while let Some(error) = cause {
        eprintln!("  caused by: {error}");
        cause = error.source();
    }
}
