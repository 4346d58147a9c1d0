//! Builds images on this machine with a builder: Docker, Podman or Buildah.
//!
//! A `BuildRecipe` describes the build of one image. Its `bases` are the builds of other services
//! whose images its Dockerfile uses, as in `FROM`.

mod access;
mod buildah_cache;
pub mod used_images;

use crate::{
    folder::{
        modules::{BuildFlags, Draft},
        private_files::reaches_image,
        sources::{Listings, Sources, copied_paths, unread_env_files},
    },
    terminal::{message::Failure, out::Out, text::plain},
};
use disco_compose::{images_of_dockerfile, plain_path, steps_of_dockerfile};
use disco_os::digest::{Digest, Hasher, digest_of};
use disco_pki::random_bytes;
use disco_spec::{BuildSpec, BuildValue};
use std::{
    collections::{BTreeMap, BTreeSet},
    env::{self, consts::ARCH, temp_dir},
    fs,
    io::{self, ErrorKind, Write as _, stderr},
    os::{fd::AsFd as _, unix::fs::DirBuilderExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

const PROGRAMS: [&str; 3] = ["docker", "podman", "buildah"];

/// A program that can build an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Builder(&'static str);

impl Builder {
    pub const BUILDAH: Builder = Builder("buildah");

    pub fn is_installed() -> bool {
        env::split_paths(&env::var_os("PATH").unwrap_or_default())
            .any(|folder| PROGRAMS.iter().any(|name| folder.join(name).is_file()))
    }

    /// Returns the first of Docker, Podman and Buildah that works on this machine.
    ///
    /// # Errors
    /// None of them is installed and working.
    pub async fn find() -> Result<Builder, Failure> {
        let mut failure =
            Failure::negative("none of docker, podman and buildah works on this machine");
        for program in PROGRAMS {
            // `docker version` fails without a daemon.
            match smol::unblock(move || {
                Command::new(program).arg("version").stdin(Stdio::null()).output()
            })
            .await
            {
                Ok(output) if output.status.success() => return Ok(Builder(program)),
                Ok(output) => {
                    failure = failure.because(format!(
                        "{program}: {}",
                        String::from_utf8_lossy(&output.stderr).trim()
                    ))
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => failure = failure.because(format!("{program}: {error}")),
            }
        }
        Err(failure
            .hint("install or start one of them, or use an image archive: `image: \"./app.tar\"`"))
    }

    /// Whether this builder can export an image as an OCI layout folder, skipping the layers whose
    /// files already exist there. That is far faster than `docker save`, but needs Docker with
    /// buildx and the containerd image store.
    ///
    /// Finding that out takes a slow call of `docker info`. Pass `did_last_time` to skip that call
    /// if the previous build has exported a layout.
    pub async fn can_export_oci_layout(self, did_last_time: bool) -> bool {
        if self.0 != "docker" || env::var("DOCKER_BUILDKIT").is_ok_and(|is_on| is_on != "1") {
            return false;
        }
        if did_last_time {
            return true;
        }
        let mut info = Command::new(self.0);
        let docker_info =
            "{{.DriverStatus}}{{range .ClientInfo.Plugins}}{{if not .Err}} {{.Name}}{{end}}{{end}}";
        info.args(["info", "--format", docker_info]).stdin(Stdio::null());
        smol::unblock(move || info.output()).await.is_ok_and(|output| {
            let docker_info = String::from_utf8_lossy(&output.stdout);
            docker_info.contains("io.containerd.snapshotter") && docker_info.contains(" buildx")
        })
    }
}

/// An image in a builder's store, or in a folder.
pub struct BuiltImage {
    builder: Builder,
    pub id: String,
    /// A temporary tag for `docker save`, removed when this value is dropped. With the containerd
    /// image store, Docker cannot find the image by the id that the build has reported.
    tag: Option<String>,
    /// The folder to which the image was exported as an OCI layout, without the layers that the
    /// cluster has. It is deleted when this value is dropped.
    pub layout: Option<PathBuf>,
}

impl BuiltImage {
    /// The command that writes the image to standard output.
    pub fn save(&self) -> Command {
        let mut command = Command::new(self.builder.0);
        match self.builder.0 {
            "buildah" => command.args(["push", "-q", &self.id, "docker-archive:/dev/stdout"]),
            _ => command.args(["save", self.tag.as_ref().unwrap_or(&self.id)]),
        };
        command
    }
}

impl Drop for BuiltImage {
    fn drop(&mut self) {
        if let Some(tag) = &self.tag {
            let _ = Command::new(self.builder.0).args(["rmi", "--no-prune", tag]).output();
        }
        if let Some(layout) = &self.layout {
            let _ = fs::remove_dir_all(layout);
        }
    }
}

/// A build, with what it needs from this machine.
#[derive(Clone)]
pub struct BuildRecipe<'a> {
    /// The name of the image.
    pub name: &'a str,
    pub build: BuildSpec,
    /// The project folder.
    pub folder: &'a Path,
    pub draft: &'a Draft,
    pub listings: &'a Listings,
    pub flags: BuildFlags,
    /// The CPU architectures to build for, as Rust names them (`x86_64`); at least one. A name is
    /// empty if the cluster runs an earlier release that does not report its architecture.
    pub architectures: Vec<String>,
    /// The builds of other services that this one needs, in the order in which to run them.
    pub bases: Vec<BuildRecipe<'a>>,
    /// For a base image, the tag by which other Dockerfiles refer to it. Otherwise `None`.
    pub tag: Option<String>,
    /// Limits the main context to the files that match these patterns; see `narrowed`. Empty means
    /// the whole context.
    pub context_patterns: Vec<String>,
    /// The env files that a node does not get, because no step reads them; see `narrowed`.
    pub withheld_files: Vec<PathBuf>,
}

impl<'a> BuildRecipe<'a> {
    /// Returns this build with its context limited to the files that the Dockerfile copies, if
    /// those can be determined, and in any case without the env files that it does not read. Used
    /// for builds on a node.
    pub fn narrowed(&self) -> Self {
        // The node caches each partial context under the name of its Dockerfile, so the Dockerfile
        // must be a file.
        let can_cache = self.listings.are_stored() && self.build.inline.is_none();
        let folder = if can_cache { self.context() } else { None };
        let part = folder.and_then(|folder| copied_paths(&folder, &self.dockerfile_text()?));
        let mut narrow = BuildRecipe { context_patterns: part.unwrap_or_default(), ..self.clone() };

        // Builds that share a context share its upload, so withhold only what none of them reads.
        let contexts = Vec::from_iter(self.bases.iter().chain([self]).flat_map(Self::env_files));
        let mut withheld =
            BTreeSet::from_iter(contexts.iter().flat_map(|(_, unread)| unread).cloned());
        withheld.retain(|file| {
            contexts
                .iter()
                .all(|(folder, unread)| !file.starts_with(folder) || unread.contains(file))
        });
        narrow.set_withheld_files(&Vec::from_iter(withheld));
        narrow
    }

    /// Returns each local context with the env files that the build does not read from it. They are
    /// looked for at the top of the context, and in the project folder.
    fn env_files(&self) -> Vec<(PathBuf, Vec<PathBuf>)> {
        let main = self.context().map(|folder| (None, folder));
        let others = self.build.contexts.iter().filter(|(_, it)| !BuildSpec::is_address(it));
        let others = others.map(|(name, path)| (Some(name.as_str()), self.folder.join(path)));
        let dockerfile = self.dockerfile_text();
        let with_unread = |(name, context): (Option<&str>, PathBuf)| {
            let (context, project) = (plain_path(&context), plain_path(self.folder));
            let mut unread = Vec::new();
            if let Some(dockerfile) = &dockerfile {
                for folder in [&context, &project] {
                    unread.extend(unread_env_files(folder, &context, name, dockerfile));
                }
            }
            (context, unread)
        };
        main.into_iter().chain(others).map(with_unread).collect()
    }

    fn set_withheld_files(&mut self, files: &[PathBuf]) {
        self.withheld_files = files.to_vec();
        self.bases.iter_mut().for_each(|base| base.withheld_files = files.to_vec());
    }

    /// Whether the build lacks a part of its contexts; see `narrowed`.
    pub fn is_narrow(&self) -> bool {
        !self.context_patterns.is_empty() || !self.withheld_files.is_empty()
    }

    /// Undoes `narrowed`.
    pub fn widen(&mut self) {
        self.context_patterns.clear();
        self.set_withheld_files(&[]);
    }

    /// Fills in `bases`: the builds of other services whose images this build uses, as in `FROM`.
    ///
    /// # Errors
    /// The builds depend on each other in a cycle.
    pub fn with_bases(mut self) -> Result<Self, Failure> {
        let mut bases = Vec::new();
        self.find_bases(&mut Vec::new(), &mut bases)?;
        Ok(BuildRecipe { bases, ..self })
    }

    /// Adds to `bases` the builds of other services that this image is based on, dependencies
    /// first. If there are any, also turns off `pull` for this build. `chain` holds the services
    /// being visited, to detect cycles.
    fn find_bases(
        &mut self,
        chain: &mut Vec<&'a str>,
        bases: &mut Vec<Self>,
    ) -> Result<(), Failure> {
        for name in self.named_images() {
            // Find the service in the project's Compose files whose `build` produces this image.
            let Some(producer) = self.draft.modules.builder_of(&name) else { continue };
            // Read that service's `build` section. Skip the service if it has no valid one.
            let Some(Ok((_, build))) = producer.build.as_ref().map(BuildSpec::read) else {
                continue;
            };
            let mut base = BuildRecipe {
                name: &producer.service,
                build,
                flags: self.draft.requested_build.unwrap_or_default(),
                tag: Some(producer.tag()),
                ..self.clone()
            };

            let is_pulled_instead = self.draft.scope.registry_images.contains_key(base.name);
            if is_pulled_instead {
                continue;
            }
            // Skip a service whose Dockerfile uses the very image that it produces, as with `image:
            // nginx` and `FROM nginx`. There, `nginx` means the registry's image.
            let is_own_output =
                |name: &String| self.draft.modules.builder_of(name) == Some(producer);
            if base.named_images().iter().any(is_own_output) {
                continue;
            }

            // A registry has at best an older version of the locally built base. So turn off both
            // the Compose file's `pull` option and the command's `--pull` flag.
            self.build.pull = false;
            self.flags.pull = false;

            if chain.contains(&base.name) {
                let cycle = chain.join(" and ");
                return Err(self
                    .build_failure()
                    .because(format!("{cycle} are built FROM each other")));
            }
            if bases.iter().all(|listed| listed.name != base.name) {
                chain.push(base.name);
                base.find_bases(chain, bases)?;
                chain.pop();
                bases.push(base);
            }
        }
        Ok(())
    }

    /// The build arguments whose values this machine knows.
    fn arguments(&self) -> BTreeMap<String, String> {
        let argument = |(name, value): (&String, &BuildValue)| match value {
            BuildValue::Text(text) => Some((name.clone(), text.clone())),
            BuildValue::Variable(variable) => Some((name.clone(), self.variable(variable)?)),
            BuildValue::File(_) | BuildValue::Secret(_) => None,
        };
        self.build.args.iter().filter_map(argument).collect()
    }

    /// Returns the names of the images that the build uses, from its Dockerfile and from its
    /// `docker-image://` contexts. A name whose variables cannot be expanded is returned as `""`.
    fn named_images(&self) -> Vec<String> {
        let text = self.dockerfile_text().unwrap_or_default();
        let mut names = Vec::new();
        for architecture in &self.architectures {
            let mut arguments = platform_arguments(architecture);
            arguments.extend(self.arguments());
            names.extend(images_of_dockerfile(&text, &arguments));
        }

        // An additional context overrides the image of the same name.
        names.retain(|name| !self.build.contexts.contains_key(name));
        let contexts = self.build.contexts.values();
        names.extend(
            contexts.filter_map(|location| Some(location.strip_prefix("docker-image://")?.into())),
        );
        names
    }

    /// Prints a warning for each file with secrets that the Dockerfile of this build, or of one of
    /// its base images, would copy into the image. The warning names the ignore file that can
    /// exclude it.
    pub fn warn_of_private_files(&self, out: Out) {
        for base in &self.bases {
            base.warn_of_private_files(out);
        }
        let steps =
            steps_of_dockerfile(&self.dockerfile_text().unwrap_or_default(), &self.arguments());

        for (context, sources) in self.local_context_names().zip(self.sources()) {
            let ignore_file = sources.ignore_file();
            let ignore_file =
                ignore_file.strip_prefix(self.folder).unwrap_or(ignore_file).display();
            // The build itself reports a folder that cannot be read.
            let Ok(listing) = self.listings.of(&sources) else { continue };
            for file in listing.private_files() {
                if reaches_image(&steps, self.build.target.as_deref(), context, &file) {
                    out.say(plain(&format!(
                        "warning: the build of {} copies {file} into the image, where its secrets \
                         are plain text: add the line `{file}` to {ignore_file}",
                        self.name
                    )));
                }
            }
        }
    }

    /// Returns the Dockerfile's text, if it is available locally.
    fn dockerfile_text(&self) -> Option<String> {
        let path = || self.dockerfile().filter(|path| path.is_file());
        self.build.inline.clone().or_else(|| fs::read_to_string(path()?).ok())
    }

    /// Returns the name of each local build context, in the order of [`Self::sources`]. The main
    /// context has no name, and appears as `None`.
    fn local_context_names(&self) -> impl Iterator<Item = Option<&str>> {
        let main = self.context().is_some().then_some(None);
        let named =
            self.build.contexts.iter().filter(|(_, location)| !BuildSpec::is_address(location));
        main.into_iter().chain(named.map(|(name, _)| Some(name.as_str())))
    }

    /// Whether the build, or that of a base, pulls images, reads a remote context or ignores the
    /// cache. Unchanged local files then say nothing about the result.
    pub fn has_remote_inputs(&self) -> bool {
        self.bases.iter().chain([self]).any(|BuildRecipe { build, flags, .. }| {
            build.pull
                || flags.pull
                || flags.no_cache
                || build.contexts.values().any(|place| BuildSpec::is_address(place))
        })
    }

    /// Hashes the files and variables that go into the image. Returns `None` if only a build can
    /// tell whether the image changes. The images that the build uses, as in `FROM`, are compared
    /// separately, in `used_images`.
    ///
    /// # Errors
    /// A file is missing or cannot be read.
    pub fn fingerprint(&self) -> io::Result<Option<String>> {
        self.fingerprint_without(&[])
    }

    /// Hashes the build's inputs, so that the caller can tell whether the image must be rebuilt.
    /// Files at the absolute paths in `left_out` are ignored, but the Dockerfile is always
    /// included. Returns `None` for a remote context or a build without cache, because only
    /// building shows their result.
    pub fn fingerprint_without(&self, left_out: &[PathBuf]) -> io::Result<Option<String>> {
        if self.build.no_cache || BuildSpec::is_address(&self.build.context) {
            return Ok(None);
        }

        // The build's options need no hashing: changed options give the image a new name, which
        // causes a build anyway. Secrets are ignored, as in the builders' caches.
        let mut hasher = Hasher::default();
        hasher.update(self.architectures.concat().as_bytes());
        hasher.update(self.context_patterns.join(" ").as_bytes());
        // The options of a base do not affect this image's name, so hash them with its inputs.
        for base in &self.bases {
            let Some(base_hash) = base.fingerprint_without(left_out)? else { return Ok(None) };
            hasher.update(format!("{base_hash} {:?}", base.build).as_bytes());
        }
        for sources in self.sources() {
            self.listings.of(&sources)?.hash(&mut hasher, left_out)?;
        }
        // `.dockerignore` may leave out the Dockerfile.
        if let Some(path) = self.dockerfile().filter(|path| path.is_file()) {
            hasher.update(Digest::of_file(&path)?.as_str().as_bytes());
        }
        // The options only name the variable or file that a build argument comes from, so hash its
        // value.
        for value in self.build.args.values() {
            if let BuildValue::Variable(name) = value {
                hasher.update(format!("{:?}", self.variable(name)).as_bytes());
            } else if let BuildValue::File(path) = value {
                hasher.update(Digest::of_file(&self.folder.join(path))?.as_str().as_bytes());
            }
        }
        Ok(Some(hasher.finish().as_str().to_owned()))
    }

    /// Adds `.disco` and Disco's scripts to the ignore files of the build contexts where necessary,
    /// so that no image gets them. This edits files in the context, so call it before taking the
    /// fingerprint and before [`Self::run`].
    ///
    /// # Errors
    /// An ignore file cannot be changed.
    pub fn hide_keys(&self, out: Out) -> Result<(), Failure> {
        for sources in self.bases.iter().chain([self]).flat_map(Self::sources) {
            let changed = sources.hide_keys(self.listings);
            for ignore_file in changed.map_err(|error| self.build_failure().caused_by(&error))? {
                out.say(format!(
                    "added .disco to {}, so that no image gets the cluster's keys",
                    ignore_file.display()
                ));
            }
            let changed = sources.hide_scripts(self.listings);
            for ignore_file in changed.map_err(|error| self.build_failure().caused_by(&error))? {
                out.say(format!(
                    "updated {}, so that an image gets Disco's scripts only if a COPY names them",
                    ignore_file.display()
                ));
            }
        }
        Ok(())
    }

    /// Builds the base images and then the image itself. The builder's output goes to standard
    /// error.
    ///
    /// With `known_layers`, the image is exported as an OCI layout folder that omits the layers
    /// with these hexadecimal digests. Otherwise it stays in the builder's store.
    ///
    /// # Errors
    /// The build fails.
    pub async fn run(
        &self,
        builder: Builder,
        architecture: &str,
        known_layers: Option<&[String]>,
    ) -> Result<BuiltImage, Failure> {
        for base in &self.bases {
            base.run_alone(builder, architecture, None).await?;
        }
        self.run_alone(builder, architecture, known_layers).await
    }

    /// Runs the builder once, for this image without its base images. With `known_layers`, tries to
    /// export the image as an OCI layout folder that omits the layers with these hexadecimal
    /// digests.
    async fn run_alone(
        &self,
        builder: Builder,
        architecture: &str,
        known_layers: Option<&[String]>,
    ) -> Result<BuiltImage, Failure> {
        let failed = |error: io::Error| self.build_failure().caused_by(&error);
        // Builds that share a context may name different scripts.
        for sources in self.sources() {
            sources.hide_scripts(self.listings).map_err(failed)?;
        }
        let unique_name = format!("disco-image-{}", hex::encode(random_bytes::<8>()));
        // The builder writes the image's id into this new file.
        let id_file = temp_dir().join(&unique_name);
        let mut tags = Vec::from_iter(self.tag.clone());
        let layout = known_layers.and_then(|_| new_layout(&format!("{unique_name}.oci")));
        let mut image = BuiltImage { builder, id: String::new(), tag: None, layout };
        if builder.0 == "docker" && tags.is_empty() && image.layout.is_none() {
            // Give the image two tags: a unique one for `docker save`, which is removed afterwards,
            // and a lasting one. Docker deletes an image with its last tag, but the next build
            // needs it as a cache.
            let BuildSpec { context, dockerfile, target, .. } = &self.build;
            let build_identity =
                format!("{:?}", (self.folder, context, dockerfile, target, architecture));
            let cache_tag =
                format!("disco-build:{}", &digest_of(build_identity.as_bytes()).hex()[..12]);
            tags = vec![unique_name.clone(), cache_tag];
            image.tag = Some(unique_name);
        }

        let mut command = self.command(builder, architecture, &id_file, &tags)?;
        let mut placeholders: Vec<PathBuf> = Vec::new();
        if let (Some(layout), Some(known_layers)) = (&image.layout, known_layers) {
            command.arg(format!("--output=type=oci,tar=false,dest={}", layout.display()));

            // Docker skips a layer if a file of its name exists, so an empty placeholder is enough.
            let blobs = layout.join("blobs/sha256");
            placeholders.extend(known_layers.iter().map(|hex| blobs.join(hex)));
            fs::create_dir_all(blobs).map_err(failed)?;
            placeholders.iter().try_for_each(|path| fs::write(path, "")).map_err(failed)?;
        }

        command
            .stdin(Stdio::piped())
            .stdout(stderr().as_fd().try_clone_to_owned().map_err(failed)?);
        let inline = self.build.inline.clone().unwrap_or_default();

        // Turn off the cache of Buildah and Podman where it could return a stale step.
        if self.misleads_buildah() {
            command.env("BUILDAH_LAYERS", "false");
        }
        let build = move || {
            let mut child = command.spawn()?;

            // Pass an inline Dockerfile on standard input. A write error is ignored: a builder that
            // does not read it has failed, and prints the reason itself.
            let _ = child.stdin.take().expect("the stream is a pipe").write_all(inline.as_bytes());
            child.wait()
        };
        let status = smol::unblock(build).await.map_err(failed)?;
        let id = fs::read_to_string(&id_file);
        let _ = fs::remove_file(&id_file);
        if !status.success() {
            let failure =
                self.build_failure().because(format!("`{} build` failed with {status}", builder.0));
            let needs_plugin = builder.0 == "docker" && self.needs_buildkit();
            return Err(if needs_plugin {
                failure.hint("`secrets`, `ssh` and `contexts` need Docker's plugin buildx")
            } else {
                failure
            });
        }

        // Remove the placeholders that are still empty.
        for path in placeholders {
            if path.metadata().is_ok_and(|metadata| metadata.len() == 0) {
                fs::remove_file(path).map_err(failed)?;
            }
        }
        image.id = id.map_err(failed)?.trim().to_owned();
        Ok(image)
    }

    /// Returns the command that makes `builder` build this image for `architecture`, name it with
    /// `tags`, and write its id to `id_file`.
    ///
    /// # Errors
    /// A variable is not set, or the build uses a secret that only the cluster has.
    pub fn command(
        &self,
        builder: Builder,
        architecture: &str,
        id_file: &Path,
        tags: &[String],
    ) -> Result<Command, Failure> {
        let build = &self.build;
        // `builder.0` is the program's name, like `docker`.
        let mut command = Command::new(builder.0);
        command.current_dir(self.folder).arg("build").arg("--iidfile").arg(id_file);
        // Make Podman and Buildah use Docker's image format, which keeps `HEALTHCHECK`, and make
        // Buildah cache layers. Use variables instead of flags, because the program `docker` may
        // really be Podman, and the real Docker ignores them.
        command.env("BUILDAH_FORMAT", "docker").env("BUILDAH_LAYERS", "true");
        // An attestation has the time in it, so each build would give a new image.
        command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
        command.envs(self.needs_buildkit().then_some(("DOCKER_BUILDKIT", "1")));

        let mut flags: Vec<(&str, String)> = Vec::new();
        flags.extend(docker_name_of(architecture).map(|it| ("platform", format!("linux/{it}"))));
        match (&build.inline, &build.dockerfile) {
            (Some(_), _) => flags.push(("file", "-".into())),
            (None, Some(file)) => flags.push((
                "file",
                self.dockerfile().map_or_else(|| file.clone(), |path| path.display().to_string()),
            )),
            (None, None) => {}
        }
        flags.extend(tags.iter().map(|tag| ("tag", tag.clone())));
        flags.extend(build.target.clone().map(|target| ("target", target)));
        flags.extend(build.network.clone().map(|network| ("network", network)));
        flags.extend(build.ssh.iter().map(|agent| ("ssh", agent.clone())));
        flags.extend(
            build.hosts.iter().map(|(name, address)| ("add-host", format!("{name}:{address}"))),
        );
        flags.extend(
            build
                .contexts
                .iter()
                .map(|(name, location)| ("build-context", format!("{name}={location}"))),
        );

        let private_env = self.add_arguments_and_secrets(&mut flags)?;
        command
            .envs(private_env)
            .args(flags.into_iter().map(|(flag, value)| format!("--{flag}={value}")));
        command.args((build.pull || self.flags.pull).then_some("--pull"));
        command.args((build.no_cache || self.flags.no_cache).then_some("--no-cache"));
        command.arg(self.context().unwrap_or_else(|| build.context.clone().into()));
        Ok(command)
    }

    /// Adds the `build-arg` and `secret` flags to `flags`, and returns environment variables to set
    /// for the builder.
    ///
    /// Values from the user's environment may be private, and every user of a machine can read a
    /// command line. So their flags name only a variable, and the returned map has the value.
    fn add_arguments_and_secrets(
        &self,
        flags: &mut Vec<(&str, String)>,
    ) -> Result<BTreeMap<String, String>, Failure> {
        let build = &self.build;
        let mut private_env = BTreeMap::new();
        for (name, value) in &build.args {
            let argument = match value {
                // Exception: setting a variable like `PATH` would change how the builder itself
                // runs. Such an argument goes on the command line, unless the builder inherits that
                // very value anyway.
                BuildValue::Variable(variable) => match self.value_of(variable)? {
                    value
                        if steers_builders(name)
                            && env::var(name).ok().as_ref() != Some(&value) =>
                    {
                        format!("{name}={value}")
                    }
                    value => {
                        private_env.insert(name.clone(), value);
                        name.clone()
                    }
                },
                // These are literal text from the build's options. No file or secret is read here.
                BuildValue::Text(text) | BuildValue::File(text) | BuildValue::Secret(text) => {
                    format!("{name}={text}")
                }
            };
            flags.push(("build-arg", argument));
        }
        for (number, (name, value)) in build.secrets.iter().enumerate() {
            let source = match value {
                BuildValue::Variable(variable) => {
                    private_env
                        .insert(format!("DISCO_BUILD_SECRET_{number}"), self.value_of(variable)?);
                    format!("env=DISCO_BUILD_SECRET_{number}")
                }
                BuildValue::File(path) | BuildValue::Text(path) => format!("src={path}"),
                BuildValue::Secret(_) => {
                    return Err(self
                        .build_failure()
                        .because("a build on your machine cannot use the cluster's secrets"));
                }
            };
            flags.push(("secret", format!("id={name},{source}")));
        }
        Ok(private_env)
    }

    pub fn build_failure(&self) -> Failure {
        Failure::negative(format!("cannot build the image {}", self.name))
    }

    fn needs_buildkit(&self) -> bool {
        !(self.build.secrets.is_empty()
            && self.build.ssh.is_empty()
            && self.build.contexts.is_empty())
    }

    /// Returns the value of a variable that a build argument or a build secret refers to.
    ///
    /// # Errors
    /// Neither the project's modules nor this process's environment set the variable.
    pub fn value_of(&self, variable: &str) -> Result<String, Failure> {
        self.variable(variable).ok_or_else(|| {
            self.build_failure().because(format!("the variable {variable} is not set"))
        })
    }

    fn variable(&self, name: &str) -> Option<String> {
        self.draft.modules.build_values.get(name).cloned().or_else(|| env::var(name).ok())
    }

    /// Returns the folder of the build context, or `None` for a remote context.
    pub fn context(&self) -> Option<PathBuf> {
        (!BuildSpec::is_address(&self.build.context))
            .then(|| self.folder.join(&self.build.context).components().collect())
    }

    /// Returns the Dockerfile's path, or `None` if the Dockerfile is inline or remote.
    pub fn dockerfile(&self) -> Option<PathBuf> {
        if self.build.inline.is_some() {
            return None;
        }
        let folder = self.context()?;
        let usual = || {
            ["Dockerfile", "dockerfile", "Containerfile"]
                .into_iter()
                .find(|name| folder.join(name).exists())
        };
        Some(folder.join(self.build.dockerfile.as_deref().or_else(usual).unwrap_or("Dockerfile")))
    }

    /// Returns the build contexts that are local folders, the main context first.
    pub fn sources(&self) -> Vec<Sources> {
        let main = self.context().map(|folder| {
            Sources::new(&folder, self.build.dockerfile.as_deref().unwrap_or("Dockerfile"))
                .only(&self.context_patterns)
        });
        let others = self.build.contexts.values().filter(|place| !BuildSpec::is_address(place));
        main.into_iter()
            .chain(others.map(|place| Sources::new(&self.folder.join(place), "Dockerfile")))
            .zip(self.local_context_names())
            .map(|(it, name)| it.without_scripts(self.folder, name, || self.dockerfile_text()))
            .map(|sources| sources.without(&self.withheld_files))
            .collect()
    }
}

/// Converts Rust's name of a CPU architecture to Docker's.
fn docker_name_of(architecture: &str) -> Option<&'static str> {
    match architecture {
        "x86_64" => Some("amd64"),
        "aarch64" => Some("arm64"),
        _ => None,
    }
}

/// Returns the arguments that builders predefine for a build for `architecture`, like `TARGETARCH`.
fn platform_arguments(architecture: &str) -> BTreeMap<String, String> {
    let native = docker_name_of(ARCH).unwrap_or(ARCH);
    let target = docker_name_of(architecture).unwrap_or(native);
    let mut arguments = BTreeMap::new();
    for (prefix, name) in [("BUILD", native), ("TARGET", target)] {
        arguments.insert(format!("{prefix}PLATFORM"), format!("linux/{name}"));
        arguments.insert(format!("{prefix}OS"), "linux".into());
        arguments.insert(format!("{prefix}ARCH"), name.into());
    }
    arguments
}

/// Creates a private temporary folder called `name`, into which Docker can export an OCI layout.
/// Returns `None` if that fails, or if the path is relative or has a comma or a quote, which
/// Docker's `--output` flag would misread.
fn new_layout(name: &str) -> Option<PathBuf> {
    // /tmp is often in memory, and the first build writes all layers.
    let folder = env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from).join(name);
    let fits_in_flag = folder.is_absolute() && !folder.to_str()?.contains([',', '"']);
    (fits_in_flag && fs::DirBuilder::new().mode(0o700).create(&folder).is_ok()).then_some(folder)
}

/// Whether an environment variable of this name would change how the builder itself behaves. A
/// build argument with such a name must be passed on the command line instead.
///
/// Returns false for credentials like `GIT_TOKEN`. They must stay in the environment, because other
/// users can read a command line.
fn steers_builders(name: &str) -> bool {
    const NAMES: [&str; 8] = [
        "PATH",
        "HOME",
        "TMPDIR",
        "BASH_ENV",
        "GODEBUG",
        "GCONV_PATH",
        "REGISTRY_AUTH_FILE",
        "EXPERIMENTAL_BUILDKIT_SOURCE_POLICY",
    ];
    const BEGINNINGS: [&str; 14] = [
        "LD_",
        "XDG_",
        "DOCKER_",
        "BUILDKIT_",
        "BUILDX_",
        "BUILDAH_",
        "PODMAN_",
        "CONTAINER_",
        "CONTAINERS_",
        "_CONTAINERS_",
        "STORAGE_",
        "SSL_",
        "SSH_",
        "GIT_",
    ];
    let is_credential =
        ["TOKEN", "PASSWORD", "SECRET", "_KEY"].iter().any(|suffix| name.ends_with(suffix));
    NAMES.contains(&name)
        || name.starts_with("BASH_FUNC_")
        || (!is_credential && BEGINNINGS.iter().any(|prefix| name.starts_with(prefix)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    pub(super) fn with_recipe<T>(
        options: &Value,
        is_written: bool,
        look: impl FnOnce(&BuildRecipe) -> T,
    ) -> T {
        let top = tempfile::tempdir().unwrap();
        for file in ["app/web/Dockerfile", "app/.disco/admin.key", "other/Dockerfile"] {
            let path = top.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, "")).unwrap();
        }
        let mut draft = Draft::default();
        let modules = &mut draft.modules;
        modules.texts.extend(is_written.then(|| ("cluster.js".into(), options.to_string())));
        modules.build_values.insert("private".into(), "hunter2".into());
        let (name, build) = BuildSpec::read(options).unwrap();
        look(&BuildRecipe {
            name: &name,
            build,
            folder: &top.path().join("app"),
            draft: &draft,
            listings: &Listings::default(),
            flags: BuildFlags::default(),
            architectures: vec![ARCH.into()],
            bases: Vec::new(),
            tag: None,
            context_patterns: Vec::new(),
            withheld_files: Vec::new(),
        })
    }

    #[test]
    fn a_node_gets_an_env_file_only_if_a_step_reads_it() {
        for (steps, is_sent) in [
            ("RUN true", false),
            ("COPY web/Dockerfile .", false),
            ("COPY [\"web\", \"/web\"]", false),
            ("COPY --parents web/$NAME /", false),
            ("COPY <<E /a\nb\nE", false),
            ("COPY --from=base . .", false),
            ("RUN --mount=source=web,target=/w --mount=type=cache,target=/c make", false),
            ("COPY . .", true),
            ("ADD [\"web\", \".env\", \"/\"]", true),
            ("COPY .en* /", true),
            ("COPY $NAME /", true),
            ("COPY web/.. /", true),
            ("RUN echo $((1 <<2))\nCOPY .env /", true),
            ("RUN --mount=target=/s make", true),
            ("RUN --mount=type=bind,source=.env,target=/e make", true),
            ("ONBUILD COPY . .", true),
            ("COPY --from=more .env /", true),
        ] {
            let inline = format!("FROM a\n{steps}");
            with_recipe(
                &json!({ "inline": inline, "contexts": { "more": "." } }),
                true,
                |recipe| {
                    fs::write(recipe.folder.join(".env"), "KEY=1").unwrap();
                    let has_env = |recipe: &BuildRecipe| {
                        let sources = recipe.sources();
                        let mut listings = sources.iter().map(|it| recipe.listings.of(it).unwrap());
                        listings.any(|listing| listing.private_files().count() > 0)
                    };
                    let mut narrow = recipe.narrowed();
                    assert_eq!(has_env(&narrow), is_sent, "{steps}");
                    narrow.widen();
                    assert!(has_env(&narrow), "a base image's ONBUILD step may need it");
                },
            );
        }
    }

    #[test]
    fn the_builder_gets_all_options_and_no_secret_in_its_command_line() {
        let private = json!({ "env": "private" });
        let options = json!({ "context": "web", "dockerfile": "a", "target": "live", "args": { "V": "7", "GIT_TOKEN": private },
            "secrets": { "a": private, "b": { "file": "b.txt" } }, "cache": false });
        with_recipe(&options, true, |recipe| {
            let command =
                recipe.command(Builder::BUILDAH, "aarch64", Path::new("id"), &[]).unwrap();
            let line =
                command.get_args().map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
            let expected = "build --iidfile id --platform=linux/arm64 --file=./web/a \
                            --target=live --build-arg=GIT_TOKEN --build-arg=V=7 \
                            --secret=id=a,env=DISCO_BUILD_SECRET_0 --secret=id=b,src=b.txt \
                            --no-cache ./web";
            assert_eq!(line.replace(recipe.folder.to_str().unwrap(), "."), expected);
            for (name, value) in [
                ("GIT_TOKEN", "hunter2"),
                ("DISCO_BUILD_SECRET_0", "hunter2"),
                ("BUILDAH_FORMAT", "docker"),
                ("BUILDAH_LAYERS", "true"),
            ] {
                assert!(
                    command.get_envs().any(|set| set == (name.as_ref(), Some(value.as_ref()))),
                    "{name}"
                );
            }
        });
        with_recipe(&json!({ "args": { "LD_PRELOAD": private } }), true, |recipe| {
            assert!(
                recipe
                    .command(Builder("docker"), "", Path::new("id"), &[])
                    .unwrap()
                    .get_envs()
                    .all(|(name, _)| name != "LD_PRELOAD")
            );
        });
    }

    #[test]
    fn buildah_keeps_its_cache_only_where_it_sees_each_change() {
        for (steps, misleads) in [
            ("RUN --mount=target=/s make", true),
            ("RUN --mount=type=bind,from=a,dst=/s make", true),
            ("RUN --mount=type=bind,source=link,dst=/s make", true),
            ("RUN --mount=type=bind,source=Dockerfile,dst=/s make", false),
            ("RUN --mount=dst=/s,type=cache make", false),
            ("arg V\nENV A=1 \\\n# why\n  B=$V", true),
            ("ARG V\nFROM a\nUSER ${V}", true),
            ("ARG V\nRUN make \\\n  $V", false),
            ("ENV PATH=/app:$PATH", false),
            ("ONBUILD ARG V", true),
        ] {
            with_recipe(&json!("web"), true, |recipe| {
                std::os::unix::fs::symlink("Dockerfile", recipe.folder.join("web/link")).unwrap();
                fs::write(recipe.dockerfile().unwrap(), format!("ARG TAG\nFROM a:$TAG\n{steps}"))
                    .unwrap();
                assert_eq!(recipe.misleads_buildah(), misleads, "{steps}");
            });
        }
        for options in [
            json!("https://example.org/app.git"),
            json!({ "context": "web", "args": { "V": "7" } }),
        ] {
            with_recipe(&options, true, |recipe| assert!(recipe.misleads_buildah(), "{options}"));
        }
    }

    #[test]
    fn a_build_gets_no_keys_and_only_what_the_modules_name() {
        let check = |options: &Value, is_written| {
            with_recipe(options, is_written, |recipe| {
                recipe.check().map_err(|failure| failure.in_one_line())
            })
        };
        assert_eq!(check(&json!("web"), false), Ok(Vec::new()));
        for options in [
            json!(".disco"),
            json!({ "context": "web", "dockerfile": "../.disco/admin.key" }),
            json!({ "secrets": { "a": { "file": ".disco/admin.key" } } }),
            json!({ "contexts": { "a": "web/../.disco" } }),
            json!({ "ssh": ["a=web,.disco/admin.key"] }),
        ] {
            assert!(
                check(&options, true).unwrap_err().contains("holds the keys of a cluster"),
                "{options}"
            );
        }
        for (options, named) in [
            (json!("../other"), "/other"),
            (json!({ "args": { "A": { "env": "B" } } }), "the variable B"),
        ] {
            assert!(
                matches!(&check(&options, true).unwrap()[..], [one] if one.ends_with(named)),
                "{options}"
            );
            assert!(
                check(&options, false).unwrap_err().contains("the modules do not name it"),
                "{options}"
            );
        }
    }
}
