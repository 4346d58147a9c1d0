//! Finds out whether the local images that a build uses have changed since the last build.
//!
//! `FROM company-base` may name an image that exists only in the local builder (Docker, Podman or
//! Buildah). Rebuilding that image changes no file of the project. So each build records the ids of
//! such images, and a later command compares them with the builder's current ids. No registry is
//! asked.

use super::{BuildRecipe, Builder, PROGRAMS};
use crate::terminal::out::Out;
use disco_model::services::image::full_name;
use proto::with_timeout;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    process::{Child, Command, Stdio},
    time::Duration,
};

/// How long a builder may take to list ids. Docker Desktop may first have to wake its machine.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// The images that a build has used from its builder's store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedImages {
    /// The builder's program. Each builder has its own store, so only its ids are comparable.
    builder: String,
    /// The id for each name. Images that were not in the store have no entry.
    ids: BTreeMap<String, String>,
    /// The names of the images that the build has first built from the sources of other services.
    bases: BTreeSet<String>,
}

impl UsedImages {
    /// Updates this record with the new ids of shared base images that another build has just
    /// rebuilt. `before` and `after` are the images that the other build used, at its start and
    /// end.
    ///
    /// Each build first builds its bases, and without a cache gives them new ids. If that counted
    /// as a change, two images with a common base would cause each other's rebuild for ever.
    pub fn follow_bases(&mut self, before: &UsedImages, after: &UsedImages) {
        for (base, new_id) in after.ids.iter().filter(|(name, _)| after.bases.contains(*name)) {
            let old_id = before.ids.get(base);
            for (name, id) in self.ids.iter_mut().filter(|(name, _)| self.bases.contains(*name)) {
                if full_name(name) == full_name(base) && old_id.is_none_or(|old_id| old_id == id) {
                    id.clone_from(new_id);
                }
            }
        }
    }
}

/// Looks up the ids of local images. Caches the answers, because services often share a base image.
#[derive(Default)]
pub struct ImageLookup {
    /// The id by builder and image name. `None`: the store has no such image.
    cache: BTreeMap<(&'static str, String), Option<String>>,
    /// Whether a builder has failed to answer in time. No builder is asked again then.
    has_timed_out: bool,
}

impl ImageLookup {
    /// Whether the local images that `recipe` uses still have the ids that its last build recorded
    /// in `used`. Returns `Some(true)` if so, `Some(false)` if one has changed, and `None` if only
    /// a new build can tell.
    ///
    /// A missing image or builder counts as unchanged, because this machine then has nothing newer
    /// to build from.
    pub async fn are_unchanged(
        &mut self,
        recipe: &BuildRecipe<'_>,
        used: Option<&UsedImages>,
        out: Out,
    ) -> Option<bool> {
        // There is no record, because release 0.2.0 wrote none. The answer is then "unchanged" if
        // no builder works or no local image is used, and otherwise unknown.
        let Some(used) = used else {
            let Some(builder) = self.working_builder(out).await else { return Some(true) };
            let uses_local_image = !self.current_ids(recipe, builder, out).await.ids.is_empty();
            if uses_local_image || recipe.has_unexpandable_image_name() {
                return None;
            }
            return Some(true);
        };

        // Each builder has its own ids, so ask the one that made the last build. If the record
        // names none of the supported `PROGRAMS`, the answer is unknown.
        let program = PROGRAMS.into_iter().find(|program| *program == used.builder)?;
        let current = self.current_ids(recipe, Builder(program), out).await;
        if current.ids.iter().any(|(name, id)| used.ids.get(name) != Some(id)) {
            return Some(false);
        }
        // A name that only the builder can expand, like `app:${TAG%.*}`, could not be compared
        // above. The answer is then unknown, unless no builder works, which counts as unchanged.
        if recipe.has_unexpandable_image_name() && self.working_builder(out).await.is_some() {
            return None;
        }
        Some(true)
    }

    /// Returns the ids that the builder's local store now has for the images that the build
    /// `recipe` uses, as in `FROM`. Images that the store lacks get no id.
    pub async fn current_ids(
        &mut self,
        recipe: &BuildRecipe<'_>,
        builder: Builder,
        out: Out,
    ) -> UsedImages {
        // Names that always mean the same content, like those with a digest, are left out.
        let names = recipe.changeable_images();
        let Builder(program) = builder;
        let key = |name: &String| (program, name.clone());
        let uncached = Vec::from_iter(names.iter().filter(|it| !self.cache.contains_key(&key(it))));
        if !uncached.is_empty() && !self.has_timed_out {
            match image_ids(builder, &uncached).await {
                Some(ids) => self.cache.extend(uncached.into_iter().map(key).zip(ids)),
                None => self.note_timeout(out),
            }
        }

        let with_id = |name: &String| match self.cache.get(&key(name)) {
            Some(Some(id)) => Some((name.clone(), id.clone())),
            // The store lacks the image, or the builder has not answered.
            Some(None) | None => None,
        };
        let ids = names.iter().filter_map(with_id).collect();
        // Some of the images belong to other services, and are rebuilt as part of this build.
        let bases = names.into_iter().filter(|name| recipe.builds_base(name)).collect();
        UsedImages { builder: program.into(), ids, bases }
    }

    /// Returns the images that a finished build has used. `before` is the result of
    /// [`Self::current_ids`] at the start of that build.
    pub async fn after_build(
        &mut self,
        recipe: &BuildRecipe<'_>,
        builder: Builder,
        before: &UsedImages,
        out: Out,
    ) -> UsedImages {
        // Clear the cached ids, because the build may have pulled or tagged images.
        *self = ImageLookup::default();
        let mut used = self.current_ids(recipe, builder, out).await;

        // A build with `pull` fetches newer images itself, so the current ids are those that it
        // used. The same goes for `recipe.bases`: the builds of other services' images that this
        // Dockerfile uses, which ran as a part of this build.
        let mut all_builds = recipe.bases.iter().chain([recipe]);
        let has_pulled = all_builds.any(|it| it.build.pull || it.flags.pull);
        if has_pulled {
            return used;
        }

        // Otherwise, an id can differ because somebody else rebuilt that image during the build.
        // Record the id from before the build, so that the next comparison notices the change.
        for (name, old_id) in &before.ids {
            // `before.bases` names the images of those other services. Their new ids are right.
            let is_made_by_this_build = before.bases.contains(name);
            if !is_made_by_this_build {
                used.ids.insert(name.clone(), old_id.clone());
            }
        }
        used
    }

    async fn working_builder(&mut self, out: Out) -> Option<Builder> {
        if self.has_timed_out {
            return None;
        }
        let found = with_timeout(ANSWER_TIMEOUT, Builder::find()).await;
        if found.is_none() {
            self.note_timeout(out);
        }
        found?.ok()
    }

    fn note_timeout(&mut self, out: Out) {
        self.has_timed_out = true;
        out.say(
            "warning: the builder on this machine does not answer, so a rebuilt base image is not \
             noticed; restart the builder, and repeat the command",
        );
    }
}

impl BuildRecipe<'_> {
    /// The names of the images that this build and its bases use, without those that always mean
    /// the same content.
    fn changeable_images(&self) -> BTreeSet<String> {
        let names = self.bases.iter().chain([self]).flat_map(Self::named_images);
        names.filter(|name| !name.is_empty() && name != "scratch" && !name.contains('@')).collect()
    }

    /// Whether the name of an image has a form that only the builder can expand, like `${TAG%.*}`.
    fn has_unexpandable_image_name(&self) -> bool {
        self.bases.iter().chain([self]).flat_map(Self::named_images).any(|name| name.is_empty())
    }

    /// Whether this build first builds the image `name` from the sources of another service.
    fn builds_base(&self, name: &str) -> bool {
        let mut tags = self.bases.iter().filter_map(|base| base.tag.as_deref());
        tags.any(|tag| full_name(tag) == full_name(name))
    }
}

/// Returns the id of each image, in the order of `names`, or `None` after a timeout. An image has
/// no id if it is missing, or if the builder does not work.
async fn image_ids(builder: Builder, names: &[&String]) -> Option<Vec<Option<String>>> {
    // One call with several names would not say which of them are missing. So start a call for each
    // name, all at the same time.
    let mut calls = Vec::from_iter(names.iter().map(|name| inspect(builder, name).ok()));
    let pipes = Vec::from_iter(calls.iter_mut().map(|call| call.as_mut()?.stdout.take()));
    let read = move || Vec::from_iter(pipes.into_iter().map(|pipe| io::read_to_string(pipe?).ok()));

    let Some(outputs) = with_timeout(ANSWER_TIMEOUT, smol::unblock(read)).await else {
        for mut call in calls.into_iter().flatten() {
            let _ = call.kill().and_then(|()| call.wait());
        }
        return None;
    };
    let id_of = |(call, output): (Option<Child>, Option<String>)| {
        let has_succeeded = call?.wait().ok()?.success();
        let id = output?.trim().to_owned();
        (has_succeeded && !id.is_empty()).then_some(id)
    };
    Some(calls.into_iter().zip(outputs).map(id_of).collect())
}

/// Starts the command that prints the id of a local image.
fn inspect(builder: Builder, name: &str) -> io::Result<Child> {
    let mut command = Command::new(builder.0);
    if builder == Builder::BUILDAH {
        command.args(["inspect", "--type=image", "--format", "{{.FromImageID}}"]);
    } else {
        command.args(["image", "inspect", "--format", "{{.Id}}"]);
    }
    command.args(["--", name]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    command.spawn()
}

#[cfg(test)]
mod tests {
    use super::{super::tests::with_recipe, *};
    use serde_json::json;

    #[test]
    fn each_way_to_name_an_image_counts() {
        let text = "ARG BASE=default\nARG TAG=1\nFROM $BASE:$TAG AS first\nFROM tools:$TARGETARCH\n\
                    FROM pinned@sha256:12\nFROM replaced\nFROM scratch\nCOPY --from=first / /\n\
                    COPY --from=1 / /\nCOPY --from=assets / /\nCOPY --from=folder / /\n\
                    RUN --mount=type=bind,from=mounted,target=/m true";
        let contexts = json!({ "replaced": "docker-image://context", "folder": "web" });
        let options = json!({ "inline": text, "args": { "BASE": "given" }, "contexts": contexts });
        with_recipe(&options, true, |recipe| {
            let architectures = vec!["aarch64".into(), "x86_64".into()];
            let recipe = BuildRecipe { architectures, ..recipe.clone() };
            assert_eq!(
                Vec::from_iter(recipe.changeable_images()),
                ["assets", "context", "given:1", "mounted", "tools:amd64", "tools:arm64"]
            );
            assert!(!recipe.has_unexpandable_image_name());
        });
        with_recipe(&json!({ "inline": "ARG V=1.2\nFROM base:${V%.*}" }), true, |recipe| {
            assert!(recipe.has_unexpandable_image_name());
        });
    }
}
