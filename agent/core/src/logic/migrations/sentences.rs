//! Stores events and refusals in the wording of earlier releases until feature level 9 is allowed.
//!
//! Before feature level 8, these sentences count in the state's digest, so all members must store
//! the same ones. That concerns 69c97c8 and f15b0fb3. The digest of 4d8bea39 (feature level 8)
//! omits sentences, but a replay of its log must still produce the same events.

use crate::logic::{
    levels,
    state::{CommandOutcome, State},
};

/// A part of a sentence, and how these releases word it.
const FORMER: [(&str, &str); 25] = [
    (
        "machines have volumes, and end only after `disco node drain NODE --volumes` has moved \
         them",
        "machines have volumes, and end only after `disco volume rm` has given up their data",
    ),
    (
        "` runs on every node; it has no number of replicas",
        "` runs on every node; it has no number of copies",
    ),
    (
        "` is outside the cluster, so it has no replicas",
        "` is outside the cluster, so it has no copies",
    ),
    (" replicas run", " copies run"),
    (
        " is a bind mount: the cluster backs up only volumes",
        " is a folder of a node: the cluster copies only volumes",
    ),
    (
        " itself is on this node: a backup must be on another one",
        " itself is on this node: a copy must be on another one",
    ),
    (
        "no other node is ready to get a backup of volume ",
        "no other node is ready to get a copy of volume ",
    ),
    ("there are no backups with the number ", "there are no copies with the number "),
    ("this volume has no backup of that time", "this volume has no copy of that time"),
    (
        "the first backup of this volume is not ready yet",
        "the first copy of this volume is not ready yet",
    ),
    ("the backup is on ", "the copy is on "),
    ("; `disco volume rm` puts it into the trash", "; `disco volume rm` gives it up"),
    (", a bind mount, which cannot move", ", a folder of the node, which cannot move"),
    (
        "there are too many backups or volumes in the trash: `disco volume rm NAME.NUMBER` \
         deletes one",
        "there are too many given-up volumes or copies: `disco volume rm NAME.NUMBER` deletes one",
    ),
    (", a bind mount", ", a folder of the node"),
    (" has no backup; `disco volume backup ", " has no copy; `disco volume backup "),
    ("the newest backup of ", "the newest copy of "),
    (
        "there are too many volumes: `disco volume rm NAME.NUMBER` deletes one from the trash",
        "there are too many volumes: `disco volume rm NAME.NUMBER` deletes a given-up one",
    ),
    ("from a backup that is ", "from a copy that is "),
    ("there are too many volumes in the trash", "there are too many given-up volumes"),
    (" (may be newer than its backup)", " (may be newer than its copy)"),
    (" has the newest backup of the volume ", " has the newest copy of the volume "),
    (
        "; `disco node drain NODE --volumes` moves volumes and backups away",
        "; `disco volume rm` gives up a volume and its data",
    ),
    (", which would go into the trash", ", which would be given up"),
    ("no volume in the trash has the number ", "no given-up volume has the number "),
];

/// Frozen: replaying the log can call these methods.
impl State {
    pub(in crate::logic) fn stored_sentence(&self, sentence: &str) -> String {
        if self.allows(levels::USUAL_WORDS) {
            return sentence.to_owned();
        }
        FORMER.iter().fold(sentence.to_owned(), |sentence, (now, then)| sentence.replace(now, then))
    }

    pub(in crate::logic) fn stored_outcome(&self, outcome: &CommandOutcome) -> CommandOutcome {
        let mut outcome = outcome.clone();
        if let CommandOutcome::Refused { why, .. } = &mut outcome {
            *why = self.stored_sentence(why);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sentence_keeps_its_former_words_until_the_upgrade_is_finished() {
        let mut state = State::without_nodes();
        state.feature_level = Some(levels::USUAL_WORDS - 1);
        assert_eq!(state.stored_sentence("2 of 3 replicas run"), "2 of 3 copies run");
        state.feature_level = Some(levels::USUAL_WORDS);
        assert_eq!(state.stored_sentence("2 of 3 replicas run"), "2 of 3 replicas run");
    }
}
