//! Tests memprof itself: memprof measures programs of a known size, and must find out which of them
//! exceed a budget.

use memprof::{Budget, Budgets, Measured, Sampler, verdict::Breach};
use std::{
    io::{BufRead, BufReader},
    process::{Child, Command, Stdio},
    time::Duration,
};

/// A process that runs `memprof touch BYTES`. It is killed when the test ends.
struct Program(Child);

impl Program {
    fn touching(bytes: u64) -> Program {
        let mut command = Command::new(env!("CARGO_BIN_EXE_memprof"));
        let child = command
            .args(["touch", &bytes.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut program = Program(child.expect("memprof was built beside this test"));
        let mut line = String::new();
        let output = program.0.stdout.as_mut().expect("piped above");
        BufReader::new(output).read_line(&mut line).expect("memprof writes to its pipe");
        assert_eq!(line, "ready\n");
        program
    }

    fn measured(&self) -> Measured {
        let sampler = Sampler::start(self.0.id());
        sampler.wait_for(Duration::from_secs(10), |_| true).expect("the program waits for us");
        Measured::of(&sampler.finish())
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn verdict(measured: &Measured) -> Vec<Breach> {
    Budget::of_footprint(10_000_000).breaches("idle-leader", measured)
}

#[test]
fn eleven_megabytes_exceed_the_budget_and_the_message_names_both_figures() {
    let measured = Program::touching(11_000_000).measured();
    assert!(measured.footprint > 11_000_000, "{measured:?}");
    let breaches = verdict(&measured);
    let footprint =
        breaches.iter().find(|breach| breach.what == "footprint").expect("11 MB is over 10 MB");
    assert!(footprint.to_string().ends_with("the budget is 10.000 MB"), "{footprint}");
    assert!(footprint.measured.starts_with("1"), "{footprint}");
}

#[test]
fn the_budget_of_an_idle_leader_limits_each_of_its_figures() {
    let budget = Budgets::shipped().of("idle-leader").expect("the file has this budget");
    let exceeded = |bytes| -> Vec<&str> {
        let breaches = budget.breaches("idle-leader", &Program::touching(bytes).measured());
        breaches.iter().map(|breach| breach.what).collect()
    };
    assert!(!exceeded(1).contains(&"unreclaimable memory"));
    assert!(exceeded(2_500_000).contains(&"unreclaimable memory"));
    assert_eq!(exceeded(11_000_000), ["footprint", "unreclaimable memory", "sum of RSS"]);
}

#[test]
fn the_measurement_distinguishes_one_megabyte_from_eleven() {
    let small = Program::touching(1_000_000).measured();
    let large = Program::touching(11_000_000).measured();
    assert!(verdict(&small).is_empty(), "{:?}", verdict(&small));
    let more = large.anonymous - small.anonymous;
    assert!(
        (9_900_000..=10_100_000).contains(&more),
        "expected a difference of ten million bytes, but measured {more}"
    );
    // 100 MB need 200 kB of page tables, and the program's code does not count. With less memory,
    // the few tables that depend on the random addresses would hide the difference.
    let huge = Program::touching(101_000_000).measured();
    let kernel = |measured: &Measured| measured.unreclaimable - measured.anonymous;
    assert!((150_000..250_000).contains(&(kernel(&huge) - kernel(&small))), "{small:?} {huge:?}");
    assert!(small.unreclaimable < small.footprint, "{small:?}");
}

#[test]
fn a_process_that_has_died_does_not_pass_as_a_small_one() {
    let mut program = Program::touching(1);
    let pid = program.0.id();
    program.0.kill().expect("this test started the process");
    program.0.wait().expect("this test started the process");
    assert!(!verdict(&Measured::of(&Sampler::start(pid).finish())).is_empty());
}
