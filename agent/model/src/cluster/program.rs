//! Which program a node runs: the installed program, or a newer one from an upgrade.
//!
//! A new program runs on trial first. `disco` has to confirm it within a time limit. If its process
//! exits before that, for any reason, the next start runs the previous program again. Programs are
//! named by their SHA-256, in lower-case hex digits.

use alloc::string::{String, ToString};
use minicbor::{Decode, Encode};

/// The feature level of 0.4.0. This release needs it of the cluster, each node and each runner.
pub const FEATURE_LEVEL_MIN: u32 = 14;
/// How to upgrade what is older than `FEATURE_LEVEL_MIN`.
pub const HOW_TO_UPGRADE: &str = "from 0.2.0 or 0.3.0, first upgrade the nodes and their runners to \
    0.4.0 with that release's `disco`, and finish that upgrade; or stop the nodes, install this \
    release's daemon and runner, reboot, and run `disco upgrade --finish` \
    (docs/reference/upgrades.md)";

/// What a node stores about its programs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct InstalledPrograms {
    /// The program that the machine's service manager starts.
    #[n(0)]
    pub installed: String,
    /// A confirmed program from an upgrade, which runs instead of the installed one.
    #[n(1)]
    pub chosen: Option<String>,
    /// The program that ran before the last upgrade.
    #[n(2)]
    pub before: Option<String>,
    #[n(3)]
    pub trial: Option<UpgradeTrial>,
    /// The last program that was tried and not confirmed.
    #[n(4)]
    pub failed_trial: Option<FailedTrial>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UpgradeTrial {
    #[n(0)]
    pub program: String,
    /// The process exits after this many seconds, unless the program has been confirmed by then.
    #[n(1)]
    pub within_s: u32,
    #[n(2)]
    pub begun: bool,
    /// The newest feature level that the previous program understands.
    #[n(3)]
    pub previous_level: u32,
    /// True if the program on trial is the one from before the last upgrade, because the
    /// administrator asked to return to it.
    #[n(4)]
    pub returns: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct FailedTrial {
    #[n(0)]
    pub program: String,
    #[n(1)]
    pub reason: String,
}

/// The program to run when the node starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartupProgram {
    pub program: String,
    /// Set if the program is on trial. The process must exit after this many seconds, unless the
    /// program is confirmed by then.
    pub within_s: Option<u32>,
}

impl InstalledPrograms {
    /// Records the SHA-256 `digest` of the program that the machine's service manager starts now.
    ///
    /// A new digest means that an administrator has replaced that program by hand. The replacement
    /// then takes precedence over any upgrade, so the records of upgrades are cleared. The program
    /// that ran until now is remembered in `before`, so that it stays on disk.
    pub fn installed_is(&mut self, digest: &str) {
        if self.installed != digest {
            let before = Some(self.confirmed_program())
                .filter(|running_digest| !running_digest.is_empty() && *running_digest != digest)
                .map(ToString::to_string);
            *self = InstalledPrograms {
                installed: digest.to_string(),
                before,
                ..InstalledPrograms::default()
            };
        }
    }

    /// The program that runs when none is on trial.
    pub fn confirmed_program(&self) -> &str {
        self.chosen.as_ref().unwrap_or(&self.installed)
    }

    /// Returns the program that the node must start now.
    ///
    /// After an upgrade, the new program gets a single start on trial, during which it must be
    /// confirmed. If a trial has begun and is still unconfirmed at the next start, it has failed,
    /// and the last confirmed program runs again. The caller must store `self` durably before it
    /// starts the program, or a crashing program would be tried again and again.
    pub fn next_start(&mut self) -> StartupProgram {
        match &mut self.trial {
            Some(trial) if !trial.begun => {
                trial.begun = true;
                StartupProgram { program: trial.program.clone(), within_s: Some(trial.within_s) }
            }
            Some(_) => {
                self.fail_trial("the new binary stopped before the upgrade was confirmed");
                StartupProgram { program: self.confirmed_program().to_string(), within_s: None }
            }
            None => {
                StartupProgram { program: self.confirmed_program().to_string(), within_s: None }
            }
        }
    }

    /// Makes the next start run `program` on trial: the node goes back to the current program
    /// unless the new one is confirmed within `within_s` seconds.
    ///
    /// `previous_level` is the feature level of the current program. `returns` is true if this is a
    /// rollback to the program from before the last upgrade.
    pub fn try_next(&mut self, program: &str, within_s: u32, previous_level: u32, returns: bool) {
        self.failed_trial = None;
        self.trial = Some(UpgradeTrial {
            program: program.to_string(),
            within_s,
            begun: false,
            previous_level,
            returns,
        });
    }

    /// Confirms that the program on trial works, so that every later start runs it. If the trial
    /// was a rollback, `before` is cleared. Otherwise a second rollback would start the newer
    /// program again.
    pub fn confirm(&mut self) {
        if let Some(trial) = self.trial.take() {
            self.before =
                if trial.returns { None } else { Some(self.confirmed_program().to_string()) };
            self.chosen = Some(trial.program).filter(|program| *program != self.installed);
        }
    }

    /// Records that the trial has failed.
    pub fn fail_trial(&mut self, reason: &str) {
        if let Some(trial) = self.trial.take() {
            self.failed_trial =
                Some(FailedTrial { program: trial.program, reason: reason.to_string() });
        }
    }

    /// Whether the node may still have to start this program: it is the installed or the chosen
    /// one, the one on trial, or the one to which a rollback returns.
    pub fn needs(&self, program: &str) -> bool {
        let trial = self.trial.as_ref().map(|trial| &trial.program);
        [Some(&self.installed), self.chosen.as_ref(), self.before.as_ref(), trial]
            .into_iter()
            .flatten()
            .any(|known| known == program)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn programs() -> InstalledPrograms {
        let mut programs = InstalledPrograms::default();
        programs.installed_is("one");
        programs
    }

    fn start(program: &str, within_s: Option<u32>) -> StartupProgram {
        StartupProgram { program: program.into(), within_s }
    }

    #[test]
    fn a_program_that_is_not_confirmed_is_started_once() {
        let mut programs = programs();
        programs.try_next("two", 90, 6, false);
        assert_eq!(programs.next_start(), start("two", Some(90)));
        // It does not matter how the process ended.
        assert_eq!(programs.next_start(), start("one", None));
        assert_eq!(programs.next_start(), start("one", None));
        assert_eq!(
            programs.failed_trial.as_ref().map(|returned| returned.program.as_str()),
            Some("two")
        );
    }

    #[test]
    fn a_confirmed_program_stays_and_the_one_before_can_come_back() {
        let mut programs = programs();
        let steps = [
            ("two", false, Some("one")),
            ("three", false, Some("two")),
            ("two", true, None),
            ("three", false, Some("two")),
            ("two", false, Some("three")),
            ("one", false, Some("two")),
        ];
        for (next, returns, before) in steps {
            programs.try_next(next, 90, 6, returns);
            assert_eq!(programs.next_start(), start(next, Some(90)));
            programs.confirm();
            assert_eq!(programs.next_start(), start(next, None));
            assert_eq!(programs.before.as_deref(), before);
            assert!(
                programs.needs(next)
                    && before.is_none_or(|before| programs.needs(before))
                    && programs.needs("one")
            );
        }
        assert_eq!(programs.chosen, None, "the installed program should run again");
        assert!(!programs.needs("three"));
    }

    #[test]
    fn a_newly_installed_program_replaces_the_chosen_one() {
        let mut programs = programs();
        programs.try_next("two", 90, 6, false);
        programs.next_start();
        programs.confirm();
        programs.installed_is("one");
        assert_eq!(programs.confirmed_program(), "two");
        programs.installed_is("newer");
        assert_eq!(programs.next_start(), start("newer", None));
        assert_eq!(
            programs.before.as_deref(),
            Some("two"),
            "`one` may be unable to read the log that `two` has written"
        );
    }
}
