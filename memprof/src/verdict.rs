//! Compares a measurement with its budget. A budget limits how much memory a node takes, how much
//! of that the kernel cannot take back, and how much it grows when work is repeated.
//!
//! The limits are in `budgets.toml` and not in code, so that any change to them is easy to spot.
//! Other programs on the machine affect times, CPU shares and medians, but have little effect on
//! memory. So only memory can make a test fail.

use crate::sampler::Measured;
use serde::Deserialize;
use std::{collections::BTreeMap, fmt};

/// The highest budget allowed for a lasting state of a node, such as `idle-leader`, in bytes. The
/// sum of RSS must stay within it too.
const STATE_MAX: u64 = 10_000_000;
/// The highest budget allowed for a short peak, in bytes.
const PEAK_MAX: u64 = 18_000_000;
/// The maximum growth of anonymous memory when work is repeated, in bytes. More growth than this is
/// treated as a leak.
const GROWTH_MAX: u64 = 262_144;
/// A budget should be about a megabyte above the measured value. If the difference is larger than
/// this constant, `memprof` suggests lowering the budget.
const LOOSE: u64 = 2_000_000;

/// The limits of one state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget {
    /// The most that the node's processes may take together, in bytes.
    pub footprint_max: u64,
    /// The most that the kernel may be unable to take back from them, in bytes.
    pub unreclaimable_max: Option<u64>,
    /// The most that their resident sets may add up to, in bytes.
    pub rss_sum_max: Option<u64>,
    /// Whether the budget is for a short peak. If so, the daemon's peak RSS is checked too, because
    /// that figure also covers the time between samples.
    pub is_peak: bool,
}

/// One limit that a measurement exceeded.
#[derive(Clone, Debug, PartialEq)]
pub struct Breach {
    /// The measured state.
    pub phase: String,
    /// The figure that was too large.
    pub what: &'static str,
    /// The measured value, with its unit.
    pub measured: String,
    /// The limit, with its unit.
    pub allowed: String,
}

impl fmt::Display for Breach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {} is {}, the budget is {}",
            self.phase, self.what, self.measured, self.allowed
        )
    }
}

impl Budget {
    /// A budget that limits only the footprint, in bytes, and the growth.
    pub const fn of_footprint(footprint_max: u64) -> Budget {
        Budget { footprint_max, unreclaimable_max: None, rss_sum_max: None, is_peak: false }
    }

    /// The limits that `measured` exceeded; empty if it stayed within the budget.
    ///
    /// A measurement without samples counts as a breach: otherwise a process that has died would
    /// pass as a small one.
    pub fn breaches(&self, phase: &str, measured: &Measured) -> Vec<Breach> {
        let breach = |what, measured: String, allowed: String| Breach {
            phase: phase.to_owned(),
            what,
            measured,
            allowed,
        };
        if measured.samples == 0 {
            return vec![breach("number of samples", "0".to_owned(), "at least 1".to_owned())];
        }
        // scripts/order/profile makes the code of each process private, with its breakpoints.
        if std::env::var_os("DISCO_NO_BUDGETS").is_some() {
            return Vec::new();
        }
        let limits = [
            ("footprint", self.counted(measured), Some(self.footprint_max)),
            ("unreclaimable memory", measured.unreclaimable, self.unreclaimable_max),
            ("sum of RSS", measured.rss_sum, self.rss_sum_max),
            ("growth", measured.growth, Some(GROWTH_MAX)),
        ];
        let mut breaches = Vec::new();
        for (what, bytes, max) in limits {
            if let Some(max) = max
                && bytes > max
            {
                breaches.push(breach(what, megabytes(bytes), megabytes(max)));
            }
        }
        breaches
    }

    /// Reports a budget far above `largest`, the highest value measured in this phase.
    pub fn note(&self, phase: &str, largest: u64) -> Option<String> {
        let most = megabytes(largest);
        let budget = megabytes(self.footprint_max);
        let note = || {
            format!(
                "{phase} used at most {most}, but its budget is {budget}; lower the budget in \
                 budgets.toml"
            )
        };
        (largest + LOOSE < self.footprint_max).then(note)
    }

    /// The figure that is compared with the budget.
    pub fn counted(&self, measured: &Measured) -> u64 {
        if self.is_peak { measured.footprint.max(measured.peak) } else { measured.footprint }
    }
}

/// Formats bytes as megabytes, with three decimal places so that small differences remain visible.
pub fn megabytes(bytes: u64) -> String {
    format!("{:.3} MB", bytes as f64 / 1e6)
}

/// All limits.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Budgets {
    /// By phase. This memory holds no code, so it hardly depends on the architecture.
    unreclaimable: BTreeMap<String, u64>,
    /// By architecture, named as in `std::env::consts::ARCH`.
    #[serde(flatten)]
    footprints: BTreeMap<String, Lines>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Lines {
    states: BTreeMap<String, u64>,
    peaks: BTreeMap<String, u64>,
}

/// Why the budgets cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BudgetError {
    /// The file cannot be parsed.
    #[error("cannot parse the budgets")]
    Parse(#[from] toml::de::Error),
    /// There is no budget for this state. This must be an error, because otherwise the state would
    /// always pass.
    #[error("budgets.toml has no budget for `{0}`")]
    Missing(String),
    /// A budget is above the promised maximum.
    #[error("the budget of `{state}` is {}, but at most {} is allowed", megabytes(*bytes), megabytes(*max))]
    TooMuch {
        /// Architecture and name.
        state: String,
        /// The budget in the file.
        bytes: u64,
        /// The most that is promised.
        max: u64,
    },
}

impl Budgets {
    /// The budgets that are built into the program.
    pub fn shipped() -> Budgets {
        Budgets::parse(include_str!("../budgets.toml")).expect("a test parses budgets.toml")
    }

    /// Reads the text of a budget file.
    ///
    /// # Errors
    /// The text has an unknown field, a value of the wrong type, or a budget above the promised
    /// maximum.
    pub fn parse(text: &str) -> Result<Budgets, BudgetError> {
        let budgets: Budgets = toml::from_str(text)?;
        for (architecture, lines) in &budgets.footprints {
            for (all, max) in [(&lines.states, STATE_MAX), (&lines.peaks, PEAK_MAX)] {
                if let Some((name, bytes)) = all.iter().find(|(_, bytes)| **bytes > max) {
                    return Err(BudgetError::TooMuch {
                        state: format!("{architecture}.{name}"),
                        bytes: *bytes,
                        max,
                    });
                }
            }
        }
        Ok(budgets)
    }

    /// The budget of one state on this machine's architecture.
    ///
    /// # Errors
    /// [`BudgetError::Missing`] if there is none.
    pub fn of(&self, phase: &str) -> Result<Budget, BudgetError> {
        self.on(std::env::consts::ARCH, phase)
    }

    /// The budget of one state on one architecture.
    ///
    /// # Errors
    /// [`BudgetError::Missing`] if there is none.
    pub fn on(&self, architecture: &str, phase: &str) -> Result<Budget, BudgetError> {
        let missing = || BudgetError::Missing(format!("{architecture}.{phase}"));
        let lines = self.footprints.get(architecture).ok_or_else(missing)?;
        let unreclaimable_max = self.unreclaimable.get(phase).copied();
        if let Some(&footprint_max) = lines.peaks.get(phase) {
            return Ok(Budget {
                footprint_max,
                unreclaimable_max,
                rss_sum_max: None,
                is_peak: true,
            });
        }
        let footprint_max = *lines.states.get(phase).ok_or_else(missing)?;
        if unreclaimable_max.is_none() {
            return Err(BudgetError::Missing(format!("unreclaimable.{phase}")));
        }
        Ok(Budget {
            footprint_max,
            unreclaimable_max,
            rss_sum_max: Some(STATE_MAX),
            is_peak: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATE: Budget = Budget::of_footprint(10_000_000);

    fn measured(footprint: u64) -> Measured {
        Measured { samples: 3, footprint, peak: 10_500_000, ..Measured::default() }
    }

    #[test]
    fn an_exceeded_budget_is_reported_with_both_numbers() {
        let breaches = STATE.breaches("idle-leader", &measured(11_262_000));
        assert_eq!(
            breaches[0].to_string(),
            "idle-leader: footprint is 11.262 MB, the budget is 10.000 MB"
        );
        assert!(STATE.breaches("idle-leader", &measured(10_000_000)).is_empty());
    }

    #[test]
    fn memory_used_between_two_samples_counts_only_for_peaks() {
        let peak = Budget { is_peak: true, ..STATE };
        assert_eq!(
            (STATE.counted(&measured(9_000_000)), peak.counted(&measured(9_000_000))),
            (9_000_000, 10_500_000)
        );
    }

    #[test]
    fn a_peak_fails_at_its_budget() {
        let peak = Budget { footprint_max: 10_500_000, is_peak: true, ..STATE };
        assert_eq!(peak.breaches("p", &measured(10_500_000)), []);
        assert_eq!(
            peak.breaches("p", &measured(10_600_000))[0].to_string(),
            "p: footprint is 10.600 MB, the budget is 10.500 MB"
        );
    }

    #[test]
    fn growth_is_a_failure_but_slowness_is_not() {
        let grown = Measured { growth: GROWTH_MAX + 1, ..measured(1) };
        assert_eq!(STATE.breaches("deploys", &grown)[0].what, "growth");
        let slow = Measured {
            seconds: 1e6,
            threads: 1_000,
            cpu_percent: 100.0,
            wakeups_per_second: 1e6,
            ..measured(1)
        };
        assert_eq!(STATE.breaches("idle-leader", &slow), []);
    }

    #[test]
    fn a_budget_far_above_the_measured_value_gets_a_note() {
        assert_eq!(STATE.note("deploys", 8_000_000), None);
        let note = STATE.note("deploys", 7_900_000).expect("more than two megabytes");
        assert!(note.contains("7.900 MB") && note.contains("10.000 MB"), "{note}");
    }

    #[test]
    fn a_measurement_without_samples_is_a_failure() {
        assert_eq!(STATE.breaches("idle-leader", &Measured::default()).len(), 1);
    }

    #[test]
    fn the_shipped_budgets_hold_every_phase_and_none_is_above_the_promise() {
        let budgets = Budgets::shipped();
        for architecture in ["x86_64", "aarch64"] {
            for phase in crate::scenarios::PHASES {
                assert!(
                    budgets.on(architecture, phase).is_ok(),
                    "{phase} has no budget on {architecture}"
                );
            }
        }
        assert!(matches!(budgets.of("nowhere"), Err(BudgetError::Missing(_))));
        let file = |states: &str, peaks: &str| {
            Budgets::parse(&format!("[unreclaimable]\n[x.states]\n{states}\n[x.peaks]\n{peaks}\n"))
        };
        let only_footprints = file("a = 10_000_000", "b = 18_000_000").expect("both are allowed");
        assert!(only_footprints.on("x", "b").is_ok());
        assert!(matches!(only_footprints.on("x", "a"), Err(BudgetError::Missing(_))));
        assert!(matches!(
            file("a = 10_000_001", ""),
            Err(BudgetError::TooMuch { max: STATE_MAX, .. })
        ));
        assert!(matches!(
            file("", "b = 18_000_001"),
            Err(BudgetError::TooMuch { max: PEAK_MAX, .. })
        ));
        assert!(matches!(file("a = \"much\"", ""), Err(BudgetError::Parse(_))));
    }
}
