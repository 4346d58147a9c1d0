//! Where the image of a service comes from: `image`, `build` and `pull_policy`.

use super::{Service, StackContext, build, full_name};
use crate::yaml::Entry;
use disco_model::projects::scope::PullPolicy;
use serde_json::Value as Json;
use std::collections::BTreeMap;

/// Describes a service's image, for the commands that pull or build it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ServiceImage {
    /// The service's project-wide name, like `blog-web`.
    pub service: String,
    /// The Compose field `image`.
    pub name: Option<String>,
    /// The converted option `build`. `None` if the service has no `build` field of its own, even if
    /// it uses an image that another service builds.
    pub build: Option<Json>,
    pub policy: Option<PullPolicy>,
    /// Whether `pull_policy` prefers a registry's image to the build.
    pub prefers_registry_image: bool,
    /// Whether `pull_policy` is `always`, or counts as that.
    pub is_always_pulled: bool,
    /// Whether `pull_policy` is `build`.
    pub is_always_built: bool,
}

impl ServiceImage {
    /// Returns the name that Compose gives to the built image: `image`, or else the service's
    /// project-wide name in lower case.
    pub fn tag(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.service.to_ascii_lowercase())
    }
}

/// Converts the Compose fields `image`, `build` and `pull_policy`. The resulting Disco service gets
/// the option `build` if its image is built, and otherwise the option `image`.
///
/// `service.get` reads a Compose field, and `service.set` writes to `service.options`, the result.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    let name = service.get("image").map(|node| node.string()).transpose()?;
    // In Compose, `worker` can say `image: app` to use the image that `web` builds under that name.
    // So `build::of` finds the service's own `build` field, or else that of such another service.
    match (build::of(service), &name) {
        (Some(node), _) => build::read(service, node)?,
        (None, Some(name)) => service.set("image", name.clone()),
        (None, None) => {
            let message = format!("the service `{}` has neither `image` nor `build`", service.name);
            return Err(service.place.error(message));
        }
    }
    // Separately from the options, keep a summary for the commands that pull or build images.
    service.image = summary(service, name)?;
    Ok(())
}

/// Describes the image of `service` for the commands that decide whether to pull or build it.
/// `name` is the Compose field `image`. Call this after the option `build` has been set.
fn summary(service: &Service, name: Option<String>) -> Result<ServiceImage, String> {
    // `policy` says when to pull. `prefers_registry` says to try pulling before building.
    let Pulling { policy, prefers_registry } = pull_policy(service)?;
    // A name with spaces, control characters or non-ASCII characters cannot be pulled or tagged.
    let name = name.filter(|name| name.chars().all(|c| c.is_ascii_graphic()));
    // `service.get` reads the Compose file. `service.options` is the converted result, which also
    // has `build` if the service only uses an image that another service builds.
    let has_own_build = service.get("build").is_some();
    Ok(ServiceImage {
        service: full_name(service.shared.stack, service.name),
        build: if has_own_build { service.options.get("build").cloned() } else { None },
        prefers_registry_image: prefers_registry && name.is_some(),
        is_always_pulled: prefers_registry && policy.is_none(),
        // `pull_policy: build` rebuilds the image even if it exists.
        is_always_built: service
            .get("pull_policy")
            .is_some_and(|node| node.string().is_ok_and(|word| word == "build")),
        name,
        policy,
    })
}

/// Returns the image of a service whose profile is inactive, and the private values that its build
/// needs, or `None` if the service is invalid. Such a service often exists only to build a base
/// image for the others.
pub(crate) fn of_inactive(
    context: &StackContext,
    entry: &Entry,
) -> Option<(ServiceImage, BTreeMap<String, String>)> {
    let mut service = Service::new(context, entry).ok()?;
    read(&mut service).ok()?;
    Some((service.image, service.build_values))
}

/// What a `pull_policy` means for Disco.
struct Pulling {
    /// Restricts pulling. Without a restriction, the cluster decides whether a deploy asks the
    /// registry for the tag.
    policy: Option<PullPolicy>,
    /// Whether a registry's image is preferred to a build.
    prefers_registry: bool,
}

impl Pulling {
    const DEFAULT: Pulling = Pulling { policy: None, prefers_registry: false };
    const ALWAYS: Pulling = Pulling { policy: None, prefers_registry: true };
    const IF_MISSING: Pulling =
        Pulling { policy: Some(PullPolicy::Missing), prefers_registry: true };
    const NEVER: Pulling = Pulling { policy: Some(PullPolicy::Never), prefers_registry: false };
}

/// Parses the service's `pull_policy`. An unknown value causes only a warning.
fn pull_policy(service: &Service) -> Result<Pulling, String> {
    let Some(node) = service.get("pull_policy") else { return Ok(Pulling::DEFAULT) };
    let word = node.string()?;
    Ok(match word.as_str() {
        "always" => Pulling::ALWAYS,
        "missing" | "if_not_present" => Pulling::IF_MISSING,
        "never" => Pulling::NEVER,
        // `build` does not restrict pulling. It only says to build rather than use a registry.
        "build" | "" => Pulling::DEFAULT,
        _ if ["daily", "weekly", "refresh"].contains(&&*word) || word.starts_with("every_") => {
            let warning = format!("`pull_policy: {word}` of `{}` counts as `always`", service.name);
            service.shared.notes.warn(&node.place, warning);
            Pulling::ALWAYS
        }
        _ => {
            let valid_values = "always, missing, never or build";
            let warning = format!("`pull_policy: {word}` has no effect: write {valid_values}");
            service.shared.notes.warn(&node.place, warning);
            Pulling::DEFAULT
        }
    })
}
