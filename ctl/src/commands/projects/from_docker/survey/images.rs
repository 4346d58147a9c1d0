//! Works out which image a service has after its Compose stack has moved from Docker to the
//! cluster, or back to Docker.
//!
//! `lines` describes the plan to the user, and is only informative. A risk goes into `differences`,
//! and blocks the move until the user accepts it with `--accept images`.

use super::{Options, Survey};
use crate::{
    cluster::taken_over::{TakenService, list, mounts, tag_of},
    commands::projects::from_docker::{
        deployed::Deployed,
        inventory::{Container, text},
    },
};
use disco_core::logic::state::FROM_DOCKER_REGISTRY;
use disco_model::services::image;
use serde_json::Value;

impl<'a> Survey<'a> {
    /// Makes the service `name` keep the exact image of its `container`, so that the move does not
    /// also update it. Without a container, uses Docker's image with the tag from the Compose file.
    ///
    /// The choice is stored in `service`, the service's entry in the record of the move. Returns
    /// the image's `docker inspect` output, or null if Docker lacks it.
    pub(super) fn add_image(
        &mut self,
        name: &str,
        container: Option<&Container>,
        service: &mut TakenService,
    ) -> &'a Value {
        // Find the image's tag: the container's, or else the one in the Compose file.
        let declared = tag_of(self.stack, name);
        let docker_tag =
            container.map(|existing| text(&existing.json["Config"]["Image"])).or(declared);
        // Without any tag, try the service's name. Drop a digest like `@sha256:…`.
        let without_digest = docker_tag.unwrap_or(name).split('@').next().unwrap_or_default();
        let docker_tag = image::full_name(without_digest);
        let docker_image = self.docker.images.iter().find(|image| match container {
            Some(container) => image["Id"] == container.json["Image"],
            None => list(image.get("RepoTags")).iter().any(|tag| *tag == docker_tag),
        });
        let subject = format!("image of {name}");
        let Some(image) = docker_image else {
            if container.is_some() {
                self.differences.add("images", format!("Docker no longer has the {subject}"));
            }
            self.lines.insert((subject, "is not in Docker, so it is pulled or built".into()));
            return &Value::Null;
        };
        // The image is copied to the cluster under a new name that includes its id.
        let name_and_tag = docker_tag.rsplit('/').next().unwrap_or(&docker_tag);
        let copied_image_name = copied_image_prefix(&image["Id"]) + name_and_tag;
        let until = if declared.is_some() { "`disco pull`" } else { "the next `up` builds it" };
        self.lines.insert((subject, format!("stays Docker's {docker_tag} until {until}")));
        self.images.insert(copied_image_name.clone(), image);

        // Later deploys use the copied image for as long as the Compose file has the tag
        // `stands_for`.
        service.image = Some(copied_image_name);
        service.stands_for = declared.map(str::to_owned);
        image
    }

    /// For a move back to Docker, compares the container's image with that of the deployed service
    /// `name`, and tells the user if they differ. If the service may have data, the user must also
    /// accept that, because an older program may be unable to read newer data.
    ///
    /// Returns the `docker inspect` output of the container's image, or null if Docker lacks it.
    pub(super) fn compare_image(
        &mut self,
        name: &str,
        options: &Options,
        container: &Container,
        deployed: &Deployed,
    ) -> &'a Value {
        let id = &container.json["Image"];
        let image =
            self.docker.images.iter().find(|item| item["Id"] == *id).unwrap_or(&Value::Null);

        // This is the name of the service's image in the cluster, or `None` if the service builds
        // it.
        let cluster_tag = tag_of(self.stack, name);

        // Compare digests rather than tags, because Docker may have pulled the tag again. Try the
        // image's registry digests, and its id.
        let mut digests = list(image.get("RepoDigests")).iter().chain([id]).map(text);
        let has_same_digest = deployed.service(name).is_some_and(|service| {
            digests.any(|digest| digest.rsplit('@').next() == Some(&service.image_digest))
        });

        // An image that was copied from Docker has Docker's id in its name.
        let is_copy_of_dockers_image =
            cluster_tag.is_some_and(|tag| tag.starts_with(&copied_image_prefix(id)));
        if has_same_digest || is_copy_of_dockers_image {
            return image;
        }

        let in_docker = format!("{} ({})", text(&container.json["Config"]["Image"]), short_id(id));
        let outcome = if container.created_ms() <= deployed.moved_ms {
            format!("goes back to Docker's OLDER {in_docker}, from before the move")
        } else {
            format!("becomes Docker's {in_docker}, which may be older")
        };
        self.lines.insert((format!("image of {name}"), outcome));

        let has_data = mounts(options).any(|mount| mount.is_writable)
            || image["Config"]["Volumes"].as_object().is_some_and(|all| !all.is_empty());
        if has_data {
            let in_cluster = cluster_tag.unwrap_or("a build");
            let difference = format!(
                "{} has the image {in_docker}, which may not read the data of {in_cluster}",
                container.name()
            );
            self.differences.add("images", difference);
        }
        image
    }
}

/// Returns the prefix of the name under which the cluster stores an image from Docker.
fn copied_image_prefix(id: &Value) -> String {
    format!("{FROM_DOCKER_REGISTRY}/{}/", short_id(id))
}

fn short_id(id: &Value) -> String {
    text(id).trim_start_matches("sha256:").chars().take(12).collect()
}
