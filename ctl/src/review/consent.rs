//! Shows a plan to the user, asks for confirmation, and remembers what the user has accepted.
//!
//! The plan arrives as a list of concerns. A `Concern` is one change, warning or question, with a
//! severity; the lowest, `Level::Note`, needs no confirmation. The caller is whoever runs the
//! command: a user at a terminal or a script, with or without `--yes`.

use super::{
    concern::{Answer, Caller, Concern, Guard, Level, Message},
    plan::Line,
    question::with_reasons,
};
use crate::{
    render::plan::lines,
    terminal::{
        message::Failure,
        out::Out,
        prompt::ask,
        text::{Paint, plain},
    },
};
use disco_model::projects::plan_line::PlannedChange;

pub struct Consent {
    caller: Caller,
    out: Out,
    /// The concerns that the caller has accepted, so that planning again does not repeat a
    /// question.
    accepted: Vec<Concern>,
}

/// If `concern` adds or changes a service, returns the service's name and the descriptions of all
/// its changes except that of the image. For a new service, that is its number of replicas.
fn changes_besides_image(concern: &Concern) -> Option<(String, Vec<String>)> {
    let Message::Line(plan_line) = &concern.message else { return None };
    match Line::read(plan_line).change? {
        PlannedChange::ServiceAdded { service, replicas, .. } => Some((service, vec![replicas])),
        PlannedChange::ServiceChanged { service, options, changes, .. } => {
            // `options` names the changed options, and `changes` describes each of them.
            let other_changes = options.iter().zip(changes).filter(|(name, _)| *name != "image");
            Some((service, other_changes.map(|(_, description)| description).collect()))
        }
        _ => None,
    }
}

impl Consent {
    pub fn new(caller: Caller, out: Out) -> Consent {
        Consent { caller, out, accepted: Vec::new() }
    }

    /// Fails with the first concern that this caller cannot accept, neither at a prompt nor with
    /// `--yes`.
    pub fn check_not_refused(&self, concerns: &[Concern]) -> Result<(), Failure> {
        match concerns.iter().find(|concern| concern.answer(self.caller) == Answer::Refused) {
            Some(Concern { message: Message::Failure(failure), .. }) => Err(failure.clone()),
            Some(concern) => Err(Failure::negative(concern.message.text())),
            None => Ok(()),
        }
    }

    /// Prints the remarks and warnings that the caller has not already accepted.
    pub fn warn<'a>(&self, concerns: impl IntoIterator<Item = &'a Concern>) {
        for concern in concerns.into_iter().filter(|concern| !self.is_already_accepted(concern)) {
            let text = plain(&concern.message.text());
            match concern.message {
                Message::Remark(_) | Message::Note(_) => self.out.say(text),
                Message::Warning(_) | Message::Failure(_) => {
                    self.out.say(format!("warning: {text}"))
                }
                Message::Line(_) | Message::Implied(_) | Message::Question(_) => {}
            }
        }
    }

    /// Shows a plan's concerns, and returns whether the caller accepts all of them. Accepted
    /// concerns are remembered, so that a command which plans again does not ask twice.
    ///
    /// Most concerns are confirmed together, with the prompt `question`.
    ///
    /// # Errors
    /// One of the concerns forbids the command, or the prompt fails.
    pub async fn confirm_plan(
        &mut self,
        concerns: Vec<Concern>,
        question: &str,
    ) -> Result<bool, Failure> {
        self.check_not_refused(&concerns)?;
        self.print_notes_and_changes(&concerns);
        let warnings_for_prompt = self.print_or_defer_warnings(&concerns);
        let prompt = with_reasons(&warnings_for_prompt, question);

        // Some concerns have a question of their own. Declining any of them declines the plan.
        for concern in &concerns {
            let has_own_question = matches!(concern.message, Message::Question(_));
            if has_own_question && !self.accepts(concern).await? {
                return Ok(false);
            }
        }

        // Confirm the rest together. Depending on their severity and the caller, this needs no
        // prompt, takes `--yes` as the answer, asks the user, or declines for lack of a terminal.
        let agrees = self.ask(self.strictest_answer(&concerns), &prompt).await?;
        if agrees {
            self.accepted.extend(concerns);
        }
        Ok(agrees)
    }

    /// Prints the remarks and warnings that need no confirmation, and then the list of changes.
    fn print_notes_and_changes(&self, concerns: &[Concern]) {
        self.warn(concerns.iter().filter(|concern| concern.level == Level::Note));
        let changes = concerns.iter().filter_map(|concern| match &concern.message {
            Message::Line(line) => Some(line.clone()),
            _ => None,
        });
        for line in lines(&Vec::from_iter(changes), Paint::stderr()).lines() {
            self.out.say(line);
        }
    }

    /// Prints the warnings that are more severe than a note, unless the caller has accepted them.
    /// Those that the user will be asked about are returned instead, to be shown in the prompt.
    fn print_or_defer_warnings(&self, concerns: &[Concern]) -> Vec<String> {
        let mut deferred = Vec::new();
        for concern in concerns {
            if concern.level == Level::Note || self.is_already_accepted(concern) {
                continue;
            }
            let will_prompt = concern.answer(self.caller) == Answer::Ask;
            match &concern.message {
                Message::Warning(text) if will_prompt => deferred.push(text.clone()),
                _ => self.warn([concern]),
            }
        }
        deferred
    }

    /// Returns how to answer the prompt for all `concerns` that are not accepted yet. The strictest
    /// one decides: for example, if any of them requires asking the user, the user is asked.
    fn strictest_answer(&self, concerns: &[Concern]) -> Answer {
        let unaccepted = concerns.iter().filter(|concern| !self.is_already_accepted(concern));
        // `Answer` is ordered from the most lenient to the strictest.
        unaccepted.map(|concern| concern.answer(self.caller)).max().unwrap_or(Answer::NotNeeded)
    }

    /// Returns whether the caller accepts this one concern, and remembers it if so. Asks its
    /// question unless it was accepted before.
    pub async fn accepts(&mut self, concern: &Concern) -> Result<bool, Failure> {
        let agrees = self.is_already_accepted(concern)
            || self.ask(concern.answer(self.caller), &concern.message.text()).await?;
        if agrees {
            self.accepted.push(concern.clone());
        }
        Ok(agrees)
    }

    /// Shows the question, and returns whether the caller agrees. Only `Answer::Ask` waits for a
    /// person. `Yes` (`--yes`) and `No` (no terminal) print the question with their answer.
    async fn ask(&self, answer: Answer, question: &str) -> Result<bool, Failure> {
        match answer {
            Answer::NotNeeded => Ok(true),
            Answer::Refused => Ok(false),
            Answer::Yes | Answer::Ask | Answer::No => {
                ask(self.out, answer == Answer::Yes, question).await
            }
        }
    }

    /// Whether the caller has agreed to build images on a node, with `--yes` or at a prompt.
    pub fn allows_build(&self) -> bool {
        self.caller.says_yes() || self.has_accepted_guard(Guard::NodeBuild)
    }

    /// Returns whether the caller has already accepted this concern, in an earlier plan of the same
    /// command. Allowing a build also accepts the service updates that differ from the earlier plan
    /// only in the built image.
    pub(super) fn is_already_accepted(&self, concern: &Concern) -> bool {
        // The warning about a version that this folder has not seen includes that version's age, so
        // its text differs between plans.
        let is_unseen = concern.guard == Guard::UnseenVersion;
        self.accepted.contains(concern)
            || is_unseen && self.has_accepted_guard(concern.guard)
            || concern.guard == Guard::Update
                && self.has_accepted_guard(Guard::NodeBuild)
                && self.differs_only_by_image(concern)
    }

    fn has_accepted_guard(&self, guard: Guard) -> bool {
        self.accepted.iter().any(|accepted| accepted.guard == guard)
    }

    /// Returns whether `concern` is a change to a service that holds nothing new for the user
    /// except the service's image. Either the image is all that changes, or the user has accepted
    /// the same other changes in an earlier plan.
    fn differs_only_by_image(&self, concern: &Concern) -> bool {
        let Some((service, changes)) = changes_besides_image(concern) else { return false };
        if changes.is_empty() {
            return true;
        }
        let mut accepted_changes = self.accepted.iter().filter_map(changes_besides_image);
        accepted_changes
            .any(|(accepted_service, accepted)| accepted_service == service && accepted == changes)
    }
}
