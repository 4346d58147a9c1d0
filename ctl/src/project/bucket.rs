//! Makes the bucket that a plan adds, before the cluster gets the script that sends copies there.

use crate::{
    folder::context::Context,
    project::ProviderBackend,
    terminal::{message::Failure, text::plain},
};
use disco_model::projects::plan_line::PlannedChange;
use proto::v1;

pub fn added(changes: &[v1::PlannedChange]) -> Option<String> {
    changes.iter().find_map(|change| match PlannedChange::read(&change.coded.as_ref()?.into()) {
        Some(PlannedChange::BucketAdded { bucket }) => Some(bucket),
        _ => None,
    })
}

/// # Errors
/// AWS refuses, or this is not the cluster's folder.
pub fn make(
    site: &dyn ProviderBackend,
    context: &Context,
    name: &str,
    say: impl Fn(String),
) -> Result<(), Failure> {
    let elsewhere = || {
        Failure::negative(format!("this folder cannot make bucket {}", plain(name)))
            .hint("apply this once in the cluster's folder, which has client.js")
    };
    site.make_bucket(context, name)?.ok_or_else(elsewhere)?.into_iter().for_each(say);
    Ok(())
}
