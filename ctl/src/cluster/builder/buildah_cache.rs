//! Recognizes the Dockerfiles for which the layer cache of Buildah and Podman cannot be trusted.

use super::BuildRecipe;
use disco_compose::dockerfile_syntax::Dockerfile;

impl BuildRecipe<'_> {
    /// Whether the layer cache of Buildah and Podman could wrongly reuse a step of this Dockerfile.
    /// That cache identifies a step by its text before variables are expanded, and misses changes
    /// in some mounted files. Returns true if the Dockerfile cannot be read.
    ///
    /// Builds on a node do not need this: there, the Dockerfile is rewritten to get correct cache
    /// keys.
    pub(super) fn misleads_buildah(&self) -> bool {
        let Some(text) = self.dockerfile_text() else {
            return true;
        };
        let steps = Dockerfile::parse(&text).instructions;

        // Look for a variable in a step after an ARG. RUN is safe, because its cache key includes
        // the values of the arguments.
        let in_stages = steps.iter().skip_while(|step| step.verb != "FROM");
        let expands_arguments = in_stages.skip_while(|step| step.verb != "ARG").any(|step| {
            step.to_string().contains('$') && !matches!(step.verb.as_str(), "RUN" | "FROM")
        });

        // ONBUILD steps may expand variables too, and those of a base image are not visible here.
        // A build argument that the Dockerfile never mentions may be meant for such a step.
        let is_mentioned = |name: &String| steps.iter().any(|step| step.operands.contains(name));
        let may_run_onbuild_steps = steps.iter().any(|step| step.verb == "ONBUILD")
            || !self.build.args.keys().all(is_mentioned);

        let flags = steps.iter().flat_map(|step| &step.flags);
        let mut mounts = flags.filter_map(|flag| flag.strip_prefix("--mount="));
        expands_arguments
            || may_run_onbuild_steps
            || mounts.any(|options| self.cache_may_miss_mounted_changes(options))
    }

    /// Whether Buildah's cache may fail to notice changed files behind a `--mount` with these
    /// `options`. The cache is reliable only for a mount with an explicit type, whose source is a
    /// plain path in the local build context.
    fn cache_may_miss_mounted_changes(&self, options: &str) -> bool {
        if !options.contains("type=") || options.contains("from=") {
            return true;
        }
        let source = options.split(',').find_map(|option| {
            option.strip_prefix("source=").or_else(|| option.strip_prefix("src="))
        });
        let Some(source) = source else { return false };
        if source.contains('$') {
            return true;
        }
        let Some(context_folder) = self.context() else { return true };
        context_folder.join(source.trim_matches(['/', '"'])).is_symlink()
    }
}
