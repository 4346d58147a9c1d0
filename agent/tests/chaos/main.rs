//! The chaos test: five real daemons are cut off, stopped, killed and slowed down, and their disks
//! are filled.
//!
//! `cargo test --test chaos -- [--rounds N] [--minutes M] [--seed N] [--managers 3|5] [--play
//! WORDS]` With three managers, the other two nodes are workers, and one of these workers is
//! promoted when a manager is lost. With five managers, which is the default, the test first runs
//! fixed scenarios, called plays (`plays.rs`). In both cases it then runs rounds of random faults,
//! which are chosen from the seed. After each round, every acknowledged write must exist, the
//! managers' states must be equal, and the cluster must be healthy in time. The same seed gives the
//! same order of faults, but not the same timing.

mod cluster;
mod faults;
mod ground;
mod plays;
mod rng;
mod rounds;
mod wire;
mod writers;

use cluster::Cluster;
use faults::Plan;
use ground::Ground;
use rng::Rng;
use rounds::Summary;
use std::{
    process::ExitCode,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};
use writers::Writers;

pub const NODES: usize = 5;
const ROUNDS_DEFAULT: u64 = 3;

#[derive(Default)]
struct Args {
    rounds: Option<u64>,
    minutes: Option<u64>,
    seed: Option<u64>,
    managers: Option<u64>,
    play: Option<String>,
}

fn main() -> ExitCode {
    let args = match parse(std::env::args().skip(1)) {
        Ok(args) => args,
        Err(why) => {
            eprintln!("error: {why}");
            return ExitCode::from(2);
        }
    };
    if let Some(code) = ground::enter() {
        return code;
    }
    let seed = args.seed.unwrap_or_else(|| {
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |since| since.as_secs())
    });
    println!("seed {seed}");
    let managers = args.managers.map_or(NODES, |managers| managers as usize);
    let mut cluster = Cluster::form(Ground::prepare(), managers);
    let writers = Writers::start(&cluster);
    let played = if managers == NODES {
        plays::run(&mut cluster, &writers, args.play.as_deref())
    } else {
        Ok(())
    };
    match played.and_then(|()| random(&args, seed, &mut cluster, &writers)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => {
            for node in 0..NODES {
                let log = cluster.log(node);
                let lines: Vec<&str> = log.lines().collect();
                eprintln!(
                    "---- the end of the log of {}:\n{}",
                    Cluster::name(node),
                    lines[lines.len().saturating_sub(20)..].join("\n")
                );
            }
            eprintln!("error: {why}");
            let length = args.rounds.map_or(String::new(), |rounds| format!(" --rounds {rounds}"));
            eprintln!(
                "seed {seed}: cargo test --workspace --test chaos -- --seed {seed} --managers \
                 {managers}{length}"
            );
            ExitCode::FAILURE
        }
    }
}

fn random(args: &Args, seed: u64, cluster: &mut Cluster, writers: &Writers) -> Result<(), String> {
    let until = args.minutes.map(|minutes| Instant::now() + Duration::from_secs(minutes * 60));
    let rounds = match (args.rounds, until) {
        (Some(rounds), _) => rounds,
        (None, Some(_)) => u64::MAX,
        // With `--play` alone, run only that play and no random rounds.
        (None, None) => {
            if args.play.is_some() {
                0
            } else {
                ROUNDS_DEFAULT
            }
        }
    };
    let mut rng = Rng(seed);
    let mut summary = Summary::new();
    for round in 1..=rounds {
        if until.is_some_and(|until| Instant::now() >= until) {
            break;
        }
        let plan = Plan::draw(&mut rng, cluster.managers());
        let (whom, seen) = rounds::play(&plan, cluster, writers)
            .map_err(|why| format!("round {round}, {plan}: {why}"))?;
        println!(
            "round {round}: {plan}: {whom}; {} writes, longest pause {:.2?}, healthy after {:.2?}",
            seen.told.acknowledged, seen.told.pause, seen.healthy_after
        );
        summary.add(&plan, cluster.managers(), &seen);
    }
    if summary.rounds() > 0 {
        summary.print();
    }
    Ok(())
}

fn parse(mut words: impl Iterator<Item = String>) -> Result<Args, String> {
    let mut args = Args::default();
    while let Some(word) = words.next() {
        let mut value = || words.next().ok_or_else(|| format!("{word} needs a value"));
        let number =
            |text: String| text.parse::<u64>().map_err(|_| format!("`{text}` is not a number"));
        match word.as_str() {
            "--rounds" => args.rounds = Some(number(value()?)?),
            "--minutes" => args.minutes = Some(number(value()?)?),
            "--seed" => args.seed = Some(number(value()?)?),
            "--managers" => match number(value()?)? {
                managers @ (3 | 5) => args.managers = Some(managers),
                other => return Err(format!("--managers must be 3 or 5, not {other}")),
            },
            "--play" => args.play = Some(value()?),
            // Options that `cargo test` passes to every test program.
            "--nocapture" | "--test-threads=1" | "--quiet" => {}
            _ => return Err(format!("unknown argument `{word}`")),
        }
    }
    Ok(args)
}
