//! Shows concerns, asks their questions, and remembers what the caller has agreed to.

use super::{
    concern::{Answer, Caller, Concern, Guard, Level, Message},
    plan::Line,
    question::with_reasons,
};
use crate::{
    render::plan::lines,
    terminal::{
        message::Failure,
        names,
        out::Out,
        prompt::ask,
        text::{Paint, plain},
    },
};
use disco_model::projects::plan_line::PlannedChange;

pub struct Consent {
    caller: Caller,
    out: Out,
    settled: Vec<Concern>,
}

impl Consent {
    pub fn new(caller: Caller, out: Out) -> Consent {
        Consent { caller, out, settled: Vec::new() }
    }

    /// Fails with the first concern that this caller cannot accept, neither at a prompt nor with
    /// `--yes`.
    pub fn check(&self, concerns: &[Concern]) -> Result<(), Failure> {
        match concerns.iter().find(|concern| concern.answer(self.caller) == Answer::Refused) {
            Some(Concern { message: Message::Failure(failure), .. }) => Err(failure.clone()),
            Some(concern) => Err(Failure::negative(concern.message.text())),
            None => Ok(()),
        }
    }

    /// Prints the remarks and warnings that the caller has not already accepted.
    pub fn warn<'a>(&self, concerns: impl IntoIterator<Item = &'a Concern>) {
        for concern in concerns.into_iter().filter(|concern| !self.covers(concern)) {
            let text = plain(&concern.message.text());
            match concern.message {
                Message::Remark(_) => self.out.say(text),
                Message::Warning(_) | Message::Failure(_) => {
                    self.out.say(format!("warning: {}", names::shown(&text)))
                }
                Message::Line(_) | Message::Implied(_) | Message::Question(_) => {}
            }
        }
    }

    /// Shows the concerns, and returns whether the caller accepts all of them. `question` is the
    /// shared prompt for the concerns that have no question of their own.
    pub async fn settle(
        &mut self,
        concerns: Vec<Concern>,
        question: &str,
    ) -> Result<bool, Failure> {
        self.check(&concerns)?;

        let changes = concerns.iter().filter_map(|concern| match &concern.message {
            Message::Line(line) => Some(line.clone()),
            _ => None,
        });
        self.warn(concerns.iter().filter(|concern| concern.level == Level::Note));
        lines(&Vec::from_iter(changes), Paint::stderr())
            .lines()
            .for_each(|line| self.out.say(line));

        // A warning that needs an answer becomes part of the question.
        let mut reasons = Vec::new();
        for concern in concerns.iter().filter(|it| it.level > Level::Note && !self.covers(it)) {
            match &concern.message {
                Message::Warning(text) if concern.answer(self.caller) == Answer::Ask => {
                    reasons.push(text.clone())
                }
                _ => self.warn([concern]),
            }
        }
        let question = &with_reasons(&reasons, question);

        for concern in concerns.iter().filter(|it| matches!(it.message, Message::Question(_))) {
            if !self.accepts(concern).await? {
                return Ok(false);
            }
        }

        // The strictest remaining concern decides whether to prompt.
        let open = concerns.iter().filter(|concern| !self.covers(concern));
        let answer = open.map(|concern| concern.answer(self.caller)).max();
        let agrees = self.ask(answer.unwrap_or(Answer::NotNeeded), question).await?;
        if agrees {
            self.settled.extend(concerns);
        }
        Ok(agrees)
    }

    /// Asks the question of one concern.
    pub async fn accepts(&mut self, concern: &Concern) -> Result<bool, Failure> {
        let agrees = self.covers(concern)
            || self
                .ask(concern.answer(self.caller), &names::shown(&concern.message.text()))
                .await?;
        if agrees {
            self.settled.push(concern.clone());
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

    pub fn allows_build(&self) -> bool {
        self.caller.says_yes() || self.has_settled(Guard::NodeBuild)
    }

    /// Whether the caller has already accepted this concern, in an earlier plan against the same
    /// project state.
    pub(super) fn covers(&self, concern: &Concern) -> bool {
        // This warning's text includes the version's age, so it differs between plans.
        let is_unseen = concern.guard == Guard::UnseenVersion;
        self.settled.contains(concern)
            || is_unseen && self.has_settled(concern.guard)
            || concern.guard == Guard::Update
                && self.has_settled(Guard::NodeBuild)
                && self.differs_only_by_image(concern)
    }

    fn has_settled(&self, guard: Guard) -> bool {
        self.settled.iter().any(|known| known.guard == guard)
    }

    fn differs_only_by_image(&self, concern: &Concern) -> bool {
        let without_image = |concern: &Concern| {
            let Message::Line(line) = &concern.message else { return None };
            match Line::read(line).change? {
                PlannedChange::ServiceAdded { service, replicas, .. } => {
                    Some((service, vec![replicas]))
                }
                PlannedChange::ServiceChanged { service, options, changes, .. } => {
                    let others = options.iter().zip(changes).filter(|(name, _)| *name != "image");
                    Some((service, others.map(|(_, text)| text).collect()))
                }
                _ => None,
            }
        };
        let Some(rest) = without_image(concern) else { return false };
        rest.1.is_empty() || self.settled.iter().filter_map(without_image).any(|it| it == rest)
    }
}
