//! Runs the simulator with each mutant. The checkers must find each mutant within a time limit. The
//! seed that reveals a mutant must pass when the mutant is turned off.
//!
//! A *mutant* is a deliberate bug that the checkers must find (`mutants.rs`).

use crate::{
    mutants::Mutant,
    runner::{self, Run},
    world::Origin,
};
use std::time::{Duration, Instant};

/// # Errors
/// The names of the mutants that were not found.
pub fn run(threads: usize, budget: Duration) -> Result<usize, Vec<&'static str>> {
    let mut survivors = Vec::new();
    for (mutant, name) in Mutant::ALL.iter().copied() {
        let began = Instant::now();
        let mut caught = None;
        let mut histories = 0;
        while caught.is_none() && began.elapsed() < budget {
            let results = runner::run(&Run {
                origin: Origin { seed: 0, mix: Some(mutant), mutant: Some(mutant) },
                listed: Vec::new(),
                start: 1 + histories,
                seeds: u64::from(u32::MAX),
                until: Some(began + budget),
                first_failure: true,
                threads,
                verbose: false,
            });
            histories += results.histories() as u64;
            // If a seed also fails without the mutant, its failure does not show that the checkers
            // found the mutant.
            caught = results.failures.into_iter().find(|(seed, _)| {
                runner::play(Origin { seed: *seed, mix: Some(mutant), mutant: None }).is_ok()
            });
        }
        let seconds = began.elapsed().as_secs_f64();
        match caught {
            Some((seed, why)) => {
                let why =
                    why.lines().next().unwrap_or_default().chars().take(160).collect::<String>();
                println!(
                    "mutant {name} ... caught by seed {seed} ({histories} histories, {seconds:.1} \
                     s): {why}"
                );
            }
            None => {
                println!("mutant {name} ... SURVIVED {histories} histories, {seconds:.1} s");
                survivors.push(name);
            }
        }
    }
    if survivors.is_empty() { Ok(Mutant::ALL.len()) } else { Err(survivors) }
}
