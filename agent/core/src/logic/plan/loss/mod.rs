//! What the loss of a node would cost, and what keeps services from surviving it.

pub(super) mod forecast;
pub(super) mod obstacles;
mod rehearsal;

use disco_model::services::service::ServiceSpec;
use std::collections::BTreeSet;

/// The services that this one cannot work without, also through further services.
fn dependencies<'a>(
    spec: &'a ServiceSpec,
    spec_of: impl Fn(&str) -> Option<&'a ServiceSpec>,
) -> BTreeSet<&'a str> {
    let mut open = vec![spec];
    let mut found = BTreeSet::new();
    while let Some(spec) = open.pop() {
        for name in spec.awaited().chain(spec.linked()).chain(spec.auth_services()) {
            if found.insert(name) {
                open.extend(spec_of(name));
            }
        }
    }
    found
}
