//! Lets the user change the instance type or image of a running cluster's future machines, by
//! editing the call of `start_instance()` in the setup script, client.js.
//!
//! Most scripts skip that call if the cluster is healthy. So `disco` finds its arguments with a dry
//! run (`rehearsal`) that pretends that there is no cluster.
//!
//! A script may prompt the user before the call. Then there are several dry runs with different
//! answers, and each may find different arguments.

use crate::{
    project::{Project, options::Options},
    script::rehearsal::{self, MAX_ASSUMED_YES_ANSWERS},
    terminal::{message::Failure, prompt::ask},
};
use serde_json::Value;
use std::cell::{Cell, RefCell};

#[derive(Default)]
pub struct MachineChoice {
    /// `None` unless the cluster existed before this bootstrap, and launches machines.
    options: RefCell<Option<Options>>,
    /// The questions of the real run, with the user's answers.
    answers: RefCell<Vec<(String, bool)>>,
    /// The arguments of `start_instance()` that were last applied to the cluster in this run.
    applied: RefCell<Option<Value>>,
    /// Whether the arguments still have to be looked for.
    is_pending: Cell<bool>,
}

impl MachineChoice {
    /// Starts to track which kind of machines client.js asks for on an existing cluster. Call this
    /// before its `bootstrap()`. A dry run finds the arguments of `start_instance()`; they are
    /// applied at once, unless the script asks the user a question before that call.
    pub async fn begin(&self, project: &mut Project, options: &Options) -> Result<(), Failure> {
        self.options.replace(Some(options.clone()));
        self.is_pending.set(true);
        let request = rehearsal::machine_request(&project.context, &[]).await;
        match (request.choices.first(), &request.question) {
            (Some(args), None) => self.apply(project, args).await,
            _ => Ok(()),
        }
    }

    pub fn record_answer(&self, question: &str, answer: bool) {
        self.answers.borrow_mut().push((question.to_owned(), answer));
    }

    /// Makes the cluster launch future machines as `args`, the arguments of `start_instance()`,
    /// describe. Does nothing unless `begin` was called, or if the same arguments were just
    /// applied.
    pub async fn apply(&self, project: &mut Project, args: &Value) -> Result<(), Failure> {
        let Some(options) = self.options.borrow().clone() else { return Ok(()) };
        self.is_pending.set(false);
        if self.applied.borrow().as_ref() != Some(args) {
            project.backend()?.change_machines(project, &options, args).await?;
            self.applied.replace(Some(args.clone()));
        }
        Ok(())
    }

    /// Applies the arguments of a `start_instance()` call that client.js has skipped in the real
    /// run, so that the cluster launches such machines from now on. If the arguments depend on the
    /// script's questions, the user is asked.
    ///
    /// This is called twice: before the cluster is scaled, and again when the script has ended, in
    /// case it never scaled. Only the first call has an effect.
    pub async fn apply_skipped(&self, project: &mut Project) -> Result<(), Failure> {
        // The provider's options are stored only for an existing cluster that launches machines.
        let Some(options) = self.options.borrow().clone() else { return Ok(()) };
        let is_already_applied = !self.is_pending.replace(false);
        if is_already_applied {
            return Ok(());
        }
        let provider = project.backend()?;
        // Start with the answers that the user has given to the script so far.
        let mut answers = self.answers.borrow().clone();

        // Each round makes dry runs with the known answers, and asks the user the first question
        // that is still open. In case the script asks forever, allow only as many rounds as a dry
        // run allows assumed answers.
        for round in 0..=MAX_ASSUMED_YES_ANSWERS {
            let dry_runs = rehearsal::machine_request(&project.context, &answers).await;
            let possible_arguments = &dry_runs.choices;
            let Some(first_arguments) = possible_arguments.first() else {
                if dry_runs.has_failed {
                    project.progress.line(
                        "warning: changed arguments of start_instance() have no effect unless the \
                         script calls it, because a dry run of client.js does not get that far; a \
                         dry run allows neither `run` nor `fetch`",
                    );
                }
                return Ok(());
            };

            // If no question before the call is unanswered, the arguments are certain.
            let Some(question) = dry_runs.question else {
                return self.apply(project, first_arguments).await;
            };

            // If one possible answer gives the machines that the cluster launches already, assume
            // that the user has not edited them, and do not bother the user with the question.
            let matches_current_machines =
                |args: &&Value| !provider.wants_other_machines(&project.context, &options, args);
            if let Some(current) = possible_arguments.iter().find(matches_current_machines) {
                return self.apply(project, current).await;
            }

            // Every possible answer changes the machines, so the user must decide. Explain once why
            // the script's question appears now.
            if round == 0 {
                project.progress.line(
                    "client.js asks for other machines after a question; your answer decides only \
                     which machines are launched from now on",
                );
            }
            let answer = ask(project.out, project.consent.yes, &question).await?;
            answers.push((question, answer));
        }
        project.progress.line("warning: client.js keeps asking, so new machines stay as they are");
        Ok(())
    }
}
