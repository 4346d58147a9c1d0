//! What a build on a node gets from this machine, in the form that `scripts/builder/disco-build`
//! describes.

use super::builder::{BuildRecipe, Builder};
use crate::{
    folder::{
        files::read_whole,
        sources::Sources,
        tar::{END, Header, Kind},
    },
    terminal::message::Failure,
};
use disco_model::projects::builds::{CACHE, given_file, secret_path};
use disco_script::{BuildSpec, BuildValue};
use flate2::{Compression, write::GzEncoder};
use std::{
    io::{self, Write},
    path::Path,
};

/// Where the node keeps the given files, in memory.
const GIVEN: &str = "/run/build";
/// An earlier `disco-build` would skip the bases, and look for their names in a registry.
const NEEDS_BASES: &str = "[ -e /run/build/id ] || { echo 'the builder image is too old for FROM \
    with the image of another service: run `disco image rm disco-builder`' >&2; exit 1; }\n";
const GIVEN_BYTES_MAX: u64 = 1 << 20;

pub struct BuildInput {
    given: Vec<u8>,
    sources: Vec<Sources>,
    /// See `BuildOrder::secrets`.
    pub secrets: Vec<String>,
}

impl BuildInput {
    /// # Errors
    /// A file or a variable is missing.
    pub fn of(recipe: &BuildRecipe, architecture: &str) -> Result<BuildInput, Failure> {
        let mut input = BuildInput { given: Vec::new(), sources: Vec::new(), secrets: Vec::new() };
        for (number, base) in recipe.bases.iter().enumerate() {
            input.add(base, architecture, &format!("base{number:04}-"))?;
        }
        input.add(recipe, architecture, "")?;
        input.given.push(b'\n');
        Ok(input)
    }

    /// Adds one build. The names of its files begin with `prefix`.
    fn add(
        &mut self,
        recipe: &BuildRecipe,
        architecture: &str,
        prefix: &str,
    ) -> Result<(), Failure> {
        let read = |path: &Path| {
            read_whole(path, GIVEN_BYTES_MAX)
                .map_err(|error| recipe.cannot().because(format!("{}: {error}", path.display())))
        };
        let mut given = Vec::new();
        let secrets = &mut self.secrets;
        let mut give = |kind: &str, content: Vec<u8>| {
            let name = format!("{prefix}{kind}.{}", given.len());
            given.push(given_file(&name, &content));
            format!("{GIVEN}/{name}")
        };
        // The same build, with the paths that the node has.
        let mut build = BuildSpec { network: None, ..recipe.build.clone() };
        let text = build
            .inline
            .take()
            .map(|text| Ok(text.into_bytes()))
            .or_else(|| recipe.dockerfile().map(|path| read(&path)));
        build.dockerfile =
            text.transpose()?.map(|text| give("Dockerfile", text)).or(build.dockerfile);
        let folders = [&mut build.context]
            .into_iter()
            .chain(build.contexts.values_mut())
            .filter(|place| !BuildSpec::is_address(place));
        for (place, number) in folders.zip(self.sources.len()..) {
            *place = format!("{CACHE}/work/{number}");
        }
        for value in build.secrets.values_mut() {
            *value = BuildValue::File(match &*value {
                BuildValue::Variable(name) => give("secret", recipe.value_of(name)?.into_bytes()),
                BuildValue::File(path) | BuildValue::Text(path) => {
                    give("secret", read(&recipe.folder.join(path))?)
                }
                BuildValue::Secret(name) => {
                    secrets.push(name.clone());
                    secret_path(secrets.len() - 1)
                }
            });
        }
        for agent in &mut build.ssh {
            let Some((name, files)) = agent.split_once('=') else { continue };
            let keys =
                files.split(',').map(|path| Ok(give("key", read(&recipe.folder.join(path))?)));
            *agent = format!("{name}={}", keys.collect::<Result<Vec<_>, Failure>>()?.join(","));
        }
        let command = BuildRecipe { build, ..recipe.clone() }.command(
            Builder::BUILDAH,
            architecture,
            &Path::new(GIVEN).join("id"),
            recipe.tag.as_slice(),
        )?;
        // The folder has nothing left to ignore, and Buildah might choose another list.
        let ignore =
            recipe.context().map(|_| format!("--ignorefile={}", give("ignore", Vec::new())));
        let variables = command.get_envs().map(|(name, value)| {
            format!("{}={}", name.display(), value.unwrap_or_default().display())
        });
        let words = ignore
            .into_iter()
            .chain(command.get_args().skip(1).map(|word| word.display().to_string()));
        let check = if recipe.bases.is_empty() { "" } else { NEEDS_BASES };
        let line = format!("{check}exec env{} \"$@\"{}\n", quoted(variables), quoted(words));
        given.push(given_file(&format!("{prefix}command"), line.as_bytes()));
        self.given.extend(given.concat());
        self.sources.extend(recipe.sources());
        Ok(())
    }

    /// # Errors
    /// A file cannot be read, or `to` is closed.
    pub fn write(&self, mut to: impl Write) -> io::Result<()> {
        to.write_all(&self.given)?;
        let mut archive = GzEncoder::new(to, Compression::fast());
        for (number, sources) in self.sources.iter().enumerate() {
            sources.pack(Path::new(&number.to_string()), &mut archive)?;
        }
        Header { name: b"complete", kind: Kind::Folder, mode: 0o755, owner: (0, 0), modified: 0 }
            .write(&mut archive)?;
        archive.write_all(&END)?;
        archive.finish()?.flush()
    }
}

/// The words for a shell, each after a space.
fn quoted(words: impl Iterator<Item = String>) -> String {
    words.map(|word| format!(" '{}'", word.replace('\'', r"'\''"))).collect()
}
