//! The mounts that a container gets without declaring them: the `VOLUME`s of its image, and those of `volumes_from`.
//!
//! An image names the folders that hold its data. Docker keeps them through updates, so users of databases often declare no volume at all.

use super::{
    codec,
    container::{ContainerSpec, Filling, ImageVolumes, Mount, MountSource, contains},
    health::Milestone,
    limits::NAME_BYTES_MAX,
    service::ServiceSpec,
};
use alloc::{borrow::ToOwned, collections::BTreeMap, format, string::String, vec::Vec};

/// The container gets these folders from the kernel.
const OF_KERNEL: [&str; 3] = ["/dev", "/proc", "/sys"];

/// Those of an image's `VOLUME`s that are neither at nor below a mount, a tmpfs or another of them. Docker puts a nameless volume even
/// below a named one, which hides the data from the user's volume.
pub fn uncovered(declared: &[String], container: &ContainerSpec) -> Vec<String> {
    let plain = |path: &String| path.split('/').filter(|part| !matches!(*part, "" | ".")).map(|part| format!("/{part}")).collect();
    let mut paths: Vec<String> = declared.iter().filter(|path| !path.split('/').any(|part| part == "..")).map(plain).collect();
    paths.sort();
    let mut found: Vec<String> = Vec::new();
    for path in paths {
        let mounted = container.mounts.iter().map(|mount| &mount.path).chain(&container.tmpfs).chain(container.files.keys());
        if !path.is_empty() && !mounted.chain(&found).map(String::as_str).chain(OF_KERNEL).any(|outer| contains(outer, &path)) {
            found.push(path);
        }
    }
    found
}

/// The `VOLUME`s of the image that have no volume, so that an update loses their files.
pub fn unkept(container: &ContainerSpec) -> Vec<String> {
    match &container.image_volumes {
        Some(ImageVolumes::At(paths)) => uncovered(paths, container),
        _ => Vec::new(),
    }
}

/// The volume for `/var/www/html` of the service `web` is `web--var-www-html`. The two dashes keep it apart from names that people choose.
pub fn volume_name(service: &str, path: &str) -> String {
    let name = format!("{service}-{}", path.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
    if name.len() <= NAME_BYTES_MAX && path.chars().all(|c| c.is_ascii_alphanumeric() || c == '/') {
        return name;
    }
    // Another path could give the same letters.
    let digest = codec::fingerprint(format!("{service}:{path}").as_bytes()) as u32;
    format!("{}-{digest:08x}", &name[..name.len().min(NAME_BYTES_MAX - 9)])
}

/// Adds these mounts to the services of one declaration. Only a service with one permanent task gets volumes for its image.
///
/// # Errors
/// `volumes_from` names no container, or leads in a circle.
pub fn add(services: &mut BTreeMap<&str, &mut ServiceSpec>) -> Result<(), String> {
    let mut open: Vec<&str> = services.keys().copied().collect();
    while !open.is_empty() {
        let is_ready = |name: &&str| sources(services[name]).iter().all(|(source, _)| !open.contains(&source.as_str()));
        let at = open.iter().position(is_ready).ok_or_else(|| format!("service `{}`: `volumes_from` leads in a circle", open[0]))?;
        let name = open.remove(at);
        let (mut borrowed, mut after) = (Vec::new(), Vec::new());
        for (source, read_only) in sources(services[name]) {
            let missing = || format!("service `{name}`: `volumes_from` names `{source}`, which is no service with an image");
            let other = services.get(source.as_str()).and_then(|spec| spec.container.as_ref()).ok_or_else(missing)?;
            let borrow = |mount: &Mount| Mount {
                read_only: read_only || mount.read_only,
                filling: mount.filling.filter(|filling| *filling == Filling::Nothing),
                ..mount.clone()
            };
            borrowed.extend(other.mounts.iter().map(borrow));
            // A new volume gets its files from the first container that starts.
            after.extend(services[source.as_str()].schedule.is_none().then_some(source));
        }
        let spec = services.get_mut(name).expect("the name is a key");
        for source in after {
            spec.after.get_or_insert_default().entry(source).or_insert(Milestone::Started);
        }
        let keeps = spec.has_one_task() && spec.schedule.is_none();
        let Some(container) = &mut spec.container else { continue };
        // As in Docker, the container's own mounts win, and then those of the last source.
        for mount in borrowed.into_iter().rev() {
            if !container.mounts.iter().any(|own| own.path == mount.path) {
                container.mounts.push(mount);
            }
        }
        for path in unkept(container).into_iter().filter(|_| keeps) {
            let source = MountSource::Volume(volume_name(name, &path));
            container.mounts.push(Mount { source, path, read_only: false, filling: Some(Filling::Task) });
        }
    }
    Ok(())
}

/// The services of `volumes_from`, and whether their mounts become read-only.
fn sources(spec: &ServiceSpec) -> Vec<(String, bool)> {
    let written = spec.container.iter().flat_map(|container| container.volumes_from.iter().flatten());
    written.map(|text| (text.split(':').next().unwrap_or_default().to_owned(), text.ends_with(":ro"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{container::Image, service::Replicas};
    use alloc::string::ToString;

    fn texts(words: &str) -> Vec<String> {
        words.split_whitespace().map(String::from).collect()
    }

    fn spec(volumes: &str, mounted: &str, from: &str, copies: u32) -> ServiceSpec {
        let mut container = ContainerSpec::new(Image { name: "box".into(), digest: None });
        container.image_volumes = Some(ImageVolumes::At(texts(volumes)));
        container.volumes_from = Some(texts(from));
        container.mounts = texts(mounted).into_iter().map(|path| Mount::new(MountSource::Volume("own".into()), path, false)).collect();
        ServiceSpec { container: Some(container.into()), replicas: Replicas::Count(copies), ..ServiceSpec::default() }
    }

    /// The mounts of the service `a`.
    fn mounts(mut a: ServiceSpec, mut b: ServiceSpec) -> Result<String, String> {
        add(&mut BTreeMap::from([("a", &mut a), ("b", &mut b)]))?;
        Ok(a.container.expect("it has one").mounts.iter().map(Mount::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_volume_of_the_image_that_nothing_covers_becomes_a_volume() {
        for (a, expected) in [
            (spec("/data/ data/inner /sys/fs/cgroup / /a/../b", "", "", 1), "a--data:/data"),
            (spec("/store/data /store2", "/store", "", 1), "own:/store a--store2:/store2"),
            (spec("/www", "/www/uploads", "", 1), "own:/www/uploads a--www:/www"),
            (spec("/data", "", "", 2), ""),
            (spec("/www /logs", "", "b:ro", 1), "b--www:/www:ro a--logs:/logs"),
        ] {
            assert_eq!(mounts(a, spec("/www", "", "", 1)).as_deref(), Ok(expected));
        }
        assert!(mounts(spec("", "", "b", 1), spec("", "", "a", 1)).is_err_and(|why| why.contains("circle")));
        assert!(mounts(spec("", "", "c", 1), spec("", "", "", 1)).is_err_and(|why| why.contains("`c`")));
    }

    #[test]
    fn different_paths_get_different_names() {
        assert_eq!(volume_name("web", "/var/www/html"), "web--var-www-html");
        assert_ne!(volume_name("web", "/a/b"), volume_name("web", "/a-b"));
        let long = ["x", "y"].map(|end| volume_name(&"s".repeat(NAME_BYTES_MAX), &format!("/{end}")));
        assert!(long[0] != long[1] && long[0].len() == NAME_BYTES_MAX);
    }
}
