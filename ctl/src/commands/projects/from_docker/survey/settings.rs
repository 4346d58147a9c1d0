//! Compares the variables and the command of a service with those of its Docker container, before a
//! Compose stack moves from Docker to the cluster, or back to Docker.
//!
//! A mismatch goes into `differences`, and blocks the move until the user accepts it. Mere
//! information goes into `lines`, the plan that the user confirms.

use super::{COMPOSE_CREATE_HINT, Options, Survey, file_of};
use crate::{
    cluster::taken_over::{list, mounts},
    commands::projects::from_docker::inventory::{Container, Origin, text, variables},
};
use serde_json::Value;
use std::collections::BTreeSet;

impl<'a> Survey<'a> {
    /// Reports the environment variables and the secret or config files that differ between the
    /// service `name` and its `container`, without showing their values. `image` supplies the
    /// default variables.
    pub(super) fn compare_variables(
        &mut self,
        name: &str,
        options: &Options,
        container: &Container,
        image: &Value,
    ) {
        // When the stack moves back to Docker, tell the user which secrets may have changed since
        // the container was created.
        self.list_possibly_outdated_secrets(name, options, container);

        // Work out the service's environment: the image's defaults, overridden by the option `env`.
        let in_container = variables(&container.json);
        let mut in_service = variables(image);
        for (variable, value) in options.get("env").and_then(Value::as_object).into_iter().flatten()
        {
            match self.resolve_text_or_secret(value) {
                Some(value) => in_service.insert(variable, value),
                // This secret is stored only in the cluster and cannot be read, so treat it as
                // equal.
                None if self.is_known_only_to_cluster(value) => in_service.insert(
                    variable,
                    in_container.get(variable.as_str()).copied().unwrap_or_default(),
                ),
                // There is no value, so the variable counts as unset.
                None => in_service.remove(variable.as_str()),
            };
        }
        let unset_variables = list(options.get("unset_env"));
        in_service.retain(|variable, _| unset_variables.iter().all(|unset| unset != variable));

        let names: BTreeSet<&str> = in_service.keys().chain(in_container.keys()).copied().collect();
        let mut differing = Vec::from_iter(names);
        differing.retain(|variable| in_service.get(variable) != in_container.get(variable));

        // Docker provides secrets and configs as bind mounts of single files. Compare each with the
        // content that the service has at the same path (`file_of`).
        for (target, origin) in self.docker.mounts(container) {
            if let Origin::BindMount(host_path) = origin
                && let Some(file) = file_of(options, target)
                && self.differs_from_host_file(file, host_path)
            {
                differing.push(target);
            }
        }

        if !differing.is_empty() {
            let differing = differing.join(", ");
            let container = container.name();
            let is_moving_back = self.deployed_if_moving_back().is_some();
            let difference = if is_moving_back {
                format!(
                    "{container} has other values than {name}: {differing}; {COMPOSE_CREATE_HINT}"
                )
            } else {
                format!("{name} would get other values than {container}: {differing}")
            };
            self.differences.add("variables", difference);
        }
    }

    /// Returns whether a service's secret or config `file` differs from the file at `host_path` on
    /// Docker's machine, by their SHA-256 digests. Returns false if they cannot be compared.
    fn differs_from_host_file(&self, file: &Value, host_path: &str) -> bool {
        let Some(host_digest) = self.docker.digests.get(host_path) else { return false };
        if self.is_known_only_to_cluster(file) {
            return false;
        }
        match self.resolve_text_or_secret(file) {
            Some(bytes) => hex::encode(disco_pki::sha256(bytes)) != *host_digest,
            None => true,
        }
    }

    /// Tells the user which of the service's secrets may have an outdated value in its Docker
    /// `container`. Does nothing unless the stack is moving back to Docker.
    fn list_possibly_outdated_secrets(
        &mut self,
        name: &str,
        options: &Options,
        container: &Container,
    ) {
        let Some(deployed) = self.deployed_if_moving_back() else { return };
        // Assume that the container's values were current when it was created, or when the
        // stack moved to the cluster, whichever was later.
        let since_ms = container.created_ms().max(deployed.moved_ms);

        // Collect every value that can refer to a secret, with a label for the message: the
        // variable's name, the file's path, or the option's name. A file may be given as an object,
        // whose value is then in the field `content`.
        let mut values = Vec::new();
        for option in ["env", "files"] {
            let entries = options.get(option).and_then(Value::as_object).into_iter().flatten();
            values.extend(
                entries.map(|(key, entry)| (key.as_str(), entry.get("content").unwrap_or(entry))),
            );
        }
        for option in ["entrypoint", "command"] {
            values.extend(list(options.get(option)).iter().map(|word| (option, word)));
        }

        for (usage, value) in values {
            let Some(secret) = value["secret"].as_str() else { continue };
            // `set_by_hand_ms` has the time at which `disco secret set` last changed each secret.
            let outcome = if deployed.set_by_hand_ms.get(secret).is_some_and(|ms| *ms > since_ms) {
                "goes back to Docker's OLDER value, from before `disco secret set`"
            } else if self.is_known_only_to_cluster(value) {
                // The user's project folder lacks the value, so there is nothing to compare with.
                "gets Docker's value, which may be older; this folder lacks the current one"
            } else {
                continue;
            };
            self.lines.insert((format!("{usage} of {name}"), outcome.into()));
        }
    }

    /// Reports if the service `name` and its `container` differ in their command, their user, or
    /// their write access to mounts. For example, the container may have been created with a second
    /// Compose file that Disco was not given.
    ///
    /// `image` is the image's `docker inspect` output, which supplies the defaults. If it is null,
    /// nothing is reported.
    pub(super) fn compare_process(
        &mut self,
        name: &str,
        options: &Options,
        container: &Container,
        image: &Value,
    ) {
        let (container_config, image_config) = (&container.json["Config"], &image["Config"]);
        let mut differing = Vec::new();
        if self.has_different_command(options, container_config, image_config) {
            differing.push("command");
        }
        let service_user = text(options.get("user").unwrap_or(&image_config["User"]));
        if service_user != text(&container_config["User"]) {
            differing.push("user");
        }
        if mounts(options).any(|mount| mount.is_writable && !container.may_write(mount.target)) {
            differing.push("right to write");
        }

        if !differing.is_empty() && !image.is_null() {
            let differing = differing.join(" and ");
            let files = container.label("project.config_files");
            let container = container.name();
            let is_moving_back = self.deployed_if_moving_back().is_some();
            let difference = if is_moving_back {
                format!("{container} has another {differing} than {name}; {COMPOSE_CREATE_HINT}")
            } else {
                format!(
                    "{name} would have another {differing} than {container}; name all of \
                     Compose's files with -f: {files}"
                )
            };
            self.differences.add("services", difference);
        }
    }

    /// Returns whether a service with these `options` would run another command line than its
    /// container. Returns false if a word of it is a secret that only the cluster has.
    ///
    /// Entrypoint and command are compared as one list, because they may be split differently: a
    /// service can have secrets only in its command, so an entrypoint's secret arguments are put
    /// there.
    fn has_different_command(
        &self,
        options: &Options,
        container_config: &Value,
        image_config: &Value,
    ) -> bool {
        let (entrypoint, command) = (options.get("entrypoint"), options.get("command"));
        if list(entrypoint)
            .iter()
            .chain(list(command))
            .any(|word| self.is_known_only_to_cluster(word))
        {
            return false;
        }

        // As in Docker, overriding the entrypoint also discards the image's default command.
        let default_command = if entrypoint.is_some() { None } else { image_config.get("Cmd") };
        let in_service = self.command_line(
            entrypoint.or(image_config.get("Entrypoint")),
            command.or(default_command),
        );
        let in_container =
            self.command_line(container_config.get("Entrypoint"), container_config.get("Cmd"));
        in_service != in_container
    }

    /// Returns the non-empty words of `entrypoint` followed by those of `command`, with references
    /// to secrets replaced by their values.
    fn command_line(&self, entrypoint: Option<&Value>, command: Option<&Value>) -> Vec<Vec<u8>> {
        let words = list(entrypoint).iter().chain(list(command));
        let words = words
            .filter_map(|word| self.resolve_text_or_secret(word))
            .filter(|word| !word.is_empty());
        words.map(<[u8]>::to_vec).collect()
    }

    /// Returns the bytes of `value`, which is a text or a reference to a secret. Returns `None` if
    /// this folder lacks the secret's value.
    fn resolve_text_or_secret<'v>(&self, value: &'v Value) -> Option<&'v [u8]>
    where
        'a: 'v,
    {
        let secret = || Some(self.stack.secrets.get(value["secret"].as_str()?)?.as_slice());
        value.as_str().map(str::as_bytes).or_else(secret)
    }

    /// Returns whether the stack is moving back to Docker and this folder lacks `value`, such as a
    /// secret that only the cluster has. Such a value cannot be compared.
    fn is_known_only_to_cluster(&self, value: &Value) -> bool {
        self.deployed_if_moving_back().is_some() && self.resolve_text_or_secret(value).is_none()
    }
}
