//! Holds the images of services with data while the leader still runs release 0.4.0. That leader
//! follows every tag, and only reports those that have moved.

use crate::{folder::modules::Draft, review::guards, terminal::out::Out};
use disco_model::{
    projects::scope::PullPolicy,
    services::{container::Image, image::is_database},
};
use proto::v1;

/// Makes `draft` keep the images of the tags that `reply` reports as moved, unless somebody has
/// asked for them. Returns whether `draft` has changed, and so needs a new plan.
pub(super) fn hold(draft: &mut Draft, reply: &v1::PlanReply, out: Out) -> bool {
    let mut has_changed = false;
    for (service, tag) in &reply.moved_tags {
        let scope = &mut draft.scope;
        let policy = scope.pull_policy(tag);
        let login = format!("registry/{}", Image { name: tag.clone(), digest: None }.registry());
        let is_private_app =
            draft.modules.known.cluster.by_hand.contains_key(&login) && !is_database(tag);
        if matches!(policy, Some(PullPolicy::Always | PullPolicy::Never))
            || scope.always_pulled.contains(service)
            || is_private_app
            || scope.pull_policies.insert(tag.clone(), PullPolicy::Never) == Some(PullPolicy::Never)
        {
            continue;
        }
        if policy.is_none() {
            scope.implied_policies.insert(tag.clone());
            out.say(guards::held_image(tag, service));
        }
        has_changed = true;
    }
    has_changed
}
