//! The deterministic simulator: it runs the production `Replica` in a simulated world with faults
//! of all kinds.
//!
//! Usage: `cargo test --test sim -- [--seed N] [--seeds N] [--start N] [--hours H] [--threads N]
//! [--trace] [--verbose] [--mutants [--budget SECONDS]] [--mutant NAME] [--mix NAME] [--play NAME]
//! [--nodes N] [--devices N]`
//!
//! The scripted scenarios ("plays") in `tests/raft_scripts` run first. Then one random history runs
//! for each seed. If a history fails, the last line of the output is the command that reproduces
//! the failure. For `cargo test NAME` and nextest, each play is a test `plays::NAME`, and the
//! histories together are the test `histories`.
//!
//! A *history* is one run of the simulator with one seed. A *mutant* is a deliberate bug that the
//! checkers must find (`mutants.rs`).

mod checkers;
mod cluster;
mod counts;
mod devices;
mod epilogue;
mod gauntlet;
mod history;
mod libtest;
mod linear;
mod machines;
mod mutants;
mod network;
mod options;
mod plays;
mod projects;
mod rng;
mod runner;
mod services;
mod trace;
mod volumes;
mod workload;
mod world;

use counts::Count;
use libtest::Selection;
use mutants::Mutant;
use runner::{Results, Run, text_of};
use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    process::ExitCode,
    time::{Duration, Instant},
};
use trace::Lines;
use world::{Origin, World};

/// Seeds that have failed in the past. They run first, as regression tests.
const SEEDS_TXT: &str = include_str!("seeds.txt");
const SEEDS_DEFAULT: u64 = 40;
/// The name of the test that consists of all random histories.
const HISTORIES: &str = "histories";
const THREADS_DEFAULT: usize = 2;
/// A run of at least this many histories is called a *whole run*. Every kind of fault must happen
/// in it.
const SEEDS_OF_A_WHOLE_RUN: usize = 1_000;
/// If a rare event did not happen in a whole run, further runs of this length follow.
const SEEDS_OF_A_FURTHER_RUN: u64 = 50;
const FURTHER_RUNS_MAX: usize = 80;
const EVENTS_A_HISTORY_MIN: u64 = 500;
/// The time limit for one mutant. On an idle machine, a few seconds are enough.
const BUDGET_DEFAULT_S: u64 = 200;

struct Args {
    run: Run,
    seed: Option<u64>,
    trace: bool,
    play: Option<String>,
    nodes: Option<u32>,
    devices: Option<u32>,
    mutants: bool,
    budget: Duration,
    selection: Selection,
}

fn main() -> ExitCode {
    let args = match parse(std::env::args().skip(1)) {
        Ok(args) => args,
        Err(why) => {
            eprintln!("error: {why}");
            return ExitCode::from(2);
        }
    };
    let tests = selected_tests(&args.selection);
    if args.selection.only_lists {
        for name in tests {
            println!("{name}: test");
        }
        return ExitCode::SUCCESS;
    }
    if tests.is_empty() {
        println!("running 0 tests");
        return ExitCode::SUCCESS;
    }
    linear::check_the_checker();
    if let Some(nodes) = args.nodes {
        cluster::large_cluster::play(nodes, args.seed.unwrap_or(1));
        return ExitCode::SUCCESS;
    }
    if let Some(devices) = args.devices {
        cluster::fleet::play(devices, args.seed.unwrap_or(1));
        println!("1 passed, 0 failed");
        return ExitCode::SUCCESS;
    }
    runner::listen_to_panics();
    if args.mutants {
        return run_mutants(&args);
    }
    if let (Some(seed), true) = (args.seed, args.trace) {
        return trace(Origin { seed, ..args.run.origin });
    }
    let began = Instant::now();
    let (plays, failed_plays) = perform_plays(&args);
    let results = run_until_whole(&args);
    if results.histories() > 0 {
        report(&results, began);
    }
    let missing = if is_whole(&args, &results) { missing(&results) } else { Vec::new() };
    missing.iter().for_each(|missing| println!("error: {missing}"));
    for (seed, why) in results.failures.iter().take(20) {
        println!("seed {seed}: {}", why.lines().next().unwrap_or_default());
    }
    let origin = |seed: u64| Origin { seed, ..args.run.origin };
    if let Some((seed, why)) = results.failures.first() {
        println!("\nseed {seed}, the last events:\n{}", runner::last_lines(origin(*seed)));
        println!("{why}");
    }
    let failed = results.failures.len() + failed_plays.len();
    println!("{} passed, {failed} failed", results.passed + plays - failed_plays.len());
    if let Some((seed, _)) = results.failures.first() {
        println!("{}", replay(origin(*seed)));
    } else if let Some(name) = failed_plays.first() {
        println!(
            "play {name}: cargo test --workspace --locked --test sim -- --trace --play {name}"
        );
    }
    if failed == 0 && missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse(mut words: impl Iterator<Item = String>) -> Result<Args, String> {
    let origin = Origin { seed: 0, mix: None, mutant: None };
    let run = Run {
        origin,
        listed: Vec::new(),
        start: 1,
        seeds: SEEDS_DEFAULT,
        until: None,
        first_failure: false,
        threads: THREADS_DEFAULT,
        verbose: false,
    };
    let budget = Duration::from_secs(BUDGET_DEFAULT_S);
    let mut args = Args {
        run,
        seed: None,
        trace: false,
        play: None,
        nodes: None,
        devices: None,
        mutants: false,
        budget,
        selection: Selection::default(),
    };
    let mut has_own_options = false;
    while let Some(word) = words.next() {
        let mut number =
            || words.next().and_then(|n| n.parse().ok()).ok_or(format!("{word} needs a number"));
        match word.as_str() {
            "--seed" => args.seed = Some(number()?),
            "--seeds" => args.run.seeds = number()?,
            "--start" => args.run.start = number()?,
            "--threads" => args.run.threads = number()?.max(1) as usize,
            "--budget" => args.budget = Duration::from_secs(number()?),
            "--hours" => {
                let hours: f64 =
                    words.next().and_then(|n| n.parse().ok()).ok_or("--hours needs a number")?;
                args.run.until = Some(Instant::now() + Duration::from_secs_f64(hours * 3600.0));
                args.run.seeds = u64::from(u32::MAX);
            }
            "--trace" => args.trace = true,
            "--verbose" => args.run.verbose = true,
            "--mutants" => args.mutants = true,
            "--mix" => args.run.origin.mix = Some(mutant(words.next())?),
            "--mutant" => {
                let mutant = mutant(words.next())?;
                (args.run.origin.mutant, args.run.origin.mix) = (Some(mutant), Some(mutant));
            }
            "--nodes" => args.nodes = Some(number()? as u32),
            "--devices" => args.devices = Some(number()? as u32),
            "--play" => args.play = Some(play(words.next())?),
            other => {
                args.selection.parse(other, &mut words)?;
                continue;
            }
        }
        has_own_options = true;
    }
    // Otherwise a slip like `--trace 171` would run nothing, and pass.
    if has_own_options && let Some(word) = args.selection.filters.first() {
        return Err(format!("unknown argument `{word}`"));
    }
    if let Some(seed) = args.seed {
        (args.run.start, args.run.seeds) = (seed, 1);
    } else if args.play.is_some() || !args.selection.includes(HISTORIES) {
        args.run.seeds = 0;
    } else if args.run.origin.mix.is_none() {
        args.run.listed = seeds_txt().collect();
    }
    Ok(args)
}

fn test_of_play(name: &str) -> String {
    format!("plays::{name}")
}

fn selected_tests(selection: &Selection) -> Vec<String> {
    let plays = plays::PLAYS.iter().map(|(name, _)| test_of_play(name));
    plays.chain([HISTORIES.to_owned()]).filter(|name| selection.includes(name)).collect()
}

fn play(name: Option<String>) -> Result<String, String> {
    let name = name.unwrap_or_default();
    let names: Vec<&str> = plays::PLAYS.iter().map(|(name, _)| *name).collect();
    if name != "all" && !names.contains(&name.as_str()) {
        return Err(format!("no play `{name}`: there are {}", names.join(", ")));
    }
    Ok(name)
}

fn mutant(name: Option<String>) -> Result<Mutant, String> {
    let name = name.unwrap_or_default();
    let names: Vec<&str> = Mutant::ALL.iter().map(|(_, name)| *name).collect();
    Mutant::named(&name).ok_or(format!("no mutant `{name}`: there are {}", names.join(", ")))
}

/// The seeds in `seeds.txt`. Each line begins with a seed; the reason for its failure follows.
fn seeds_txt() -> impl Iterator<Item = u64> {
    SEEDS_TXT.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok())
}

/// Whether the run is long enough that every fault must have happened in it.
fn is_whole(args: &Args, results: &Results) -> bool {
    results.histories() >= SEEDS_OF_A_WHOLE_RUN && args.run.origin.mix.is_none()
}

/// Runs the histories. If a rare event did not happen in a whole run, runs further histories until
/// the event has happened.
fn run_until_whole(args: &Args) -> Results {
    let mut results = runner::run(&args.run);
    let mut start = args.run.start + args.run.seeds;
    for _ in 0..FURTHER_RUNS_MAX {
        if !is_whole(args, &results) || missing(&results).is_empty() {
            break;
        }
        let further =
            Run { listed: Vec::new(), start, seeds: SEEDS_OF_A_FURTHER_RUN, ..args.run.clone() };
        results.merge(runner::run(&further));
        start += further.seeds;
    }
    results
}

/// The reasons why a long run tested too little: faults that never happened, or too few events in
/// each history.
fn missing(results: &Results) -> Vec<String> {
    let mut missing: Vec<String> =
        results.counts.zeroes().into_iter().map(|zero| format!("never happened: {zero}")).collect();
    let events = results.counts.of(Count::Events) / results.histories().max(1) as u64;
    if events < EVENTS_A_HISTORY_MIN {
        missing.push(format!(
            "{events} events per history on average, but at least {EVENTS_A_HISTORY_MIN} are \
             needed"
        ));
    }
    if results.failures.is_empty() { missing } else { Vec::new() }
}

/// Returns how many plays ran, and the names of those that failed.
fn perform_plays(args: &Args) -> (usize, Vec<&'static str>) {
    let all = args.seed.is_none() && args.play.is_none() && args.run.origin.mix.is_none();
    let is_wanted = |name: &str| match args.play.as_deref() {
        Some(wanted) => wanted == name || wanted == "all",
        None => all && args.selection.includes(&test_of_play(name)),
    };
    let mut performed = 0;
    let mut failed = Vec::new();
    for (name, text) in plays::PLAYS.iter().filter(|(name, _)| is_wanted(name)) {
        let lines = if args.trace { Lines::Printed } else { Lines::Off };
        performed += 1;
        match catch_unwind(AssertUnwindSafe(|| plays::perform(text, 1, lines))) {
            Ok(_) => println!("play {name} ... ok"),
            Err(panic) => {
                println!("play {name} ... FAILED: {}", text_of(&*panic));
                failed.push(*name);
            }
        }
    }
    (performed, failed)
}

fn report(results: &Results, began: Instant) {
    let seconds = began.elapsed().as_secs_f64();
    let histories = results.histories();
    println!(
        "{histories} histories in {seconds:.1} s ({:.0} a second)",
        histories as f64 / seconds
    );
    println!(
        "{:.0} events per history on average",
        results.counts.of(Count::Events) as f64 / results.passed.max(1) as f64
    );
    for (count, text) in Count::ALL {
        println!("{:>12} {text}", results.counts.of(*count));
    }
}

fn run_mutants(args: &Args) -> ExitCode {
    match gauntlet::run(args.run.threads, args.budget) {
        Ok(caught) => {
            println!("{caught} mutants caught");
            ExitCode::SUCCESS
        }
        Err(survivors) => {
            println!("error: survived: {}", survivors.join(", "));
            println!("cargo test --workspace --locked --test sim -- --mutant {}", survivors[0]);
            ExitCode::FAILURE
        }
    }
}

fn trace(origin: Origin) -> ExitCode {
    let mut world = World::new(origin, Lines::Printed);
    println!("seed {}: {:?}", origin.seed, world.options);
    let result = catch_unwind(AssertUnwindSafe(|| history::play_in(&mut world)))
        .map_err(|panic| text_of(&*panic));
    println!("seed {}: {result:?}, trace {:016x}", origin.seed, world.trace.hash);
    println!("{}", replay(origin));
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// The last line of a failure report: the command that reproduces the failure.
fn replay(origin: Origin) -> String {
    let mutant =
        origin.mutant.map(|mutant| format!(" --mutant {}", mutant.name())).unwrap_or_default();
    let mix = match origin.mix {
        Some(mix) if mutant.is_empty() => format!(" --mix {}", mix.name()),
        _ => String::new(),
    };
    let seed = origin.seed;
    format!(
        "seed {seed}: cargo test --workspace --locked --test sim -- --seed {seed} \
         --trace{mutant}{mix}"
    )
}
