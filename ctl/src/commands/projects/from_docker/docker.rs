//! The Docker operations that are needed to move a Compose stack with its data from Docker to the
//! cluster, or back. They run Docker's command-line client on the `Host`: the machine that has both
//! Docker and a node of the cluster.
//!
//! Files in Docker's volumes are read and written by a temporary helper container.

use super::{
    host::{Host, PIPES, free_bytes},
    inventory::{Container, HELPER, Inventory, PathContent},
};
use crate::{cluster::taken_over::FormerContainer, terminal::message::Failure};
use disco_model::{
    base::{limits::LOCAL_FILES_BYTES_MAX, shell::quoted},
    volumes::local_files::PLACEHOLDERS,
};
use proto::v1;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Defines the shell function `list KIND [-a]`, which lists Docker's objects of one kind and then
/// inspects them. If an object vanishes in between, `inspect` fails but still prints the others.
/// That failure is ignored only if Docker still answers, so that a stopped Docker does not look
/// empty.
const LIST: &str = r#"list() {
    all=$(docker $1 ls $2 -q)
    if [ -n "$all" ]; then docker $1 inspect $all || docker version >/dev/null; else echo '[]'; fi
}"#;
const LIST_ALL: &str = r#"list container -a
[ "$(docker info -f '{{.Name}}')" = "$(uname -n)" ] || { echo 'this Docker runs on another machine than the node' >&2; exit 1; }
list volume; list image -a; list network"#;

/// Defines the shell function `tools OPTIONS…`, which runs `$script` in a helper container. Its
/// image is empty, and the host's programs are mounted into it. So nothing has to be pulled, the
/// user need not be root, and files have the owners that the stack's containers see.
const TOOLS: &str = r#"docker rm -f $name >/dev/null 2>&1 || true
docker rmi $name >/dev/null 2>&1 || true
work=$(mktemp -d -p "$pipes" disco-pipe.XXXXXX)
trap 'rm -r "$work"; docker rmi $name >/dev/null 2>&1 || true' EXIT
head -c 1024 /dev/zero | docker import - $name >/dev/null
tools() {
    for folder in /usr /bin /lib /lib64; do [ ! -d $folder ] || set -- "$@" -v $folder:$folder:ro; done
    docker run --rm --name $name --network none --log-driver none --security-opt label=disable "$@" $name /bin/sh -ec "$script"
}"#;
const TAR: &str = "tar --numeric-owner --xattrs '--xattrs-include=*'";

/// Lists all of Docker's containers, volumes, images and networks. `stopped` has the original state
/// of the containers that a move has already stopped.
pub async fn inventory(host: &Host, stopped: &[FormerContainer]) -> Result<Inventory, Failure> {
    let [containers, volumes, images, networks] = lists(host, LIST_ALL).await?;
    let containers = containers.into_iter().map(|json| Container::new(json, stopped)).collect();
    Ok(Inventory { containers, volumes, images, networks, ..Inventory::default() })
}

/// Lists only Docker's containers. Unlike `inventory`, this is quick enough to run during the
/// stack's downtime.
pub async fn containers(host: &Host) -> Result<Inventory, Failure> {
    let [containers] = lists(host, "list container -a").await?;
    let containers = containers.into_iter().map(|json| Container::new(json, &[])).collect();
    Ok(Inventory { containers, ..Inventory::default() })
}

/// Runs `script`, which calls the shell function `list` `N` times, and returns the `docker inspect`
/// output of each call.
async fn lists<const N: usize>(host: &Host, script: &str) -> Result<[Vec<Value>; N], Failure> {
    let json = host.run("ask Docker", &format!("{LIST}\n{script}")).await.map_err(|failure| {
        failure.hint(format!("`docker ps` must work on the machine of node {}", host.node.name))
    })?;
    let lists = serde_json::Deserializer::from_str(&json).into_iter::<Vec<Value>>();
    let lists: Vec<Vec<Value>> = lists.map_while(Result::ok).collect();
    lists.try_into().map_err(|_| Failure::error("cannot read the output of `docker inspect`"))
}

/// Whether the machine surely has neither Docker nor its data, like the new server after a restore.
pub async fn is_absent(host: &Host) -> bool {
    let script =
        "command -v docker || ls -d /run/docker.sock /var/lib/docker /var/snap/docker || true";
    host.run("look for Docker", script).await.is_ok_and(|traces| traces.is_empty())
}

/// Returns the output of `iptables -S`, which is empty without root.
pub async fn firewall(host: &Host) -> Result<String, Failure> {
    host.run("read the firewall rules", "PATH=$PATH:/usr/sbin; iptables -S 2>/dev/null || true")
        .await
}

/// Returns a digest of the files at `path` on Docker's machine, to check whether they equal the
/// files that Disco uploads from the project folder. It covers names, contents, links and
/// executable bits. The format must match `PackedFiles::listing`, which describes the local side.
///
/// The script hashes a sorted list with a line for each link (`l PATH TARGET`), each executable
/// file (`x PATH`), and each file's checksum. A single file is listed under the name `.`.
pub async fn digest_of_files(host: &Host, path: &str) -> Result<String, Failure> {
    // Return an empty string if the path is missing. Do the same if `du` shows that it is far above
    // the size limit for uploads, because it cannot match then. For a single file, `sed` replaces
    // the name `-`, which `sha256sum` prints for its standard input.
    let script = format!(
        r#"path={}
        [ -e "$path" ] && [ "$(du -sbHl "$path" | cut -f1)" -le {} ] || exit 0
        if [ -d "$path" ]; then
            cd "$path"
            find . -name .disco -prune -o -type l -printf 'l %p %l\n' -o -type f -perm -100 -printf 'x %p\n'
            find . -name .disco -prune -o -type f -exec sha256sum {{}} +
        else
            find -H "$path" -perm -100 -printf 'x .\n'
            sha256sum <"$path" | sed 's/-$/./'
        fi | LC_ALL=C sort | sha256sum | cut -c-64"#,
        quoted(path),
        2 * LOCAL_FILES_BYTES_MAX
    );
    Ok(host.run(&format!("compare {path}"), &script).await?.trim().to_owned())
}

/// Returns those of the bind mounts in `paths` that hold files of Docker's containers, if Docker
/// remaps user ids (`userns-remap`). Disco does not remap them, so its containers would not own
/// these files.
pub async fn paths_with_remapped_owners<'a>(
    host: &Host,
    paths: &[&'a str],
) -> Result<Vec<&'a str>, Failure> {
    const FIND_USERNS_OPTION: &str =
        "docker info -f '{{.SecurityOptions}}' | grep name=userns || true";
    if paths.is_empty() || host.run("ask Docker", FIND_USERNS_OPTION).await?.is_empty() {
        return Ok(Vec::new());
    }

    // Mount the paths at /0, /1, … in a helper container, which prints the index of each one with
    // such files.
    let mut options = String::new();
    let mut helper_script = String::new();
    for (index, path) in paths.iter().enumerate() {
        options += &format!(" -v {}:/{index}:ro", quoted(path));

        // Inside the helper, files of ordinary host users appear to belong to uid 65534. So a file
        // with any other owner belongs to one of Docker's remapped users.
        helper_script +=
            &format!("[ -z \"$(find /{index} ! -uid 65534 -print -quit)\" ] || echo {index}\n");
    }
    let script = in_helper_container(host, &helper_script, &options);
    let output = host.run("check the owners of the bind mounts", &script).await?;
    Ok(output
        .lines()
        .filter_map(|index| paths.get(index.parse::<usize>().ok()?).copied())
        .collect())
}

/// Returns the SHA-256 of each of `files` on the host, keyed by path. Unreadable files are left
/// out.
pub async fn digests(host: &Host, files: &[&str]) -> Result<BTreeMap<String, String>, Failure> {
    let files: Vec<String> = files.iter().map(|file| quoted(file)).collect();
    let script = format!("sha256sum /dev/null {} || true", files.join(" "));
    let sums = host.run("compare the files of secrets", &script).await?;
    let pairs = sums.lines().filter_map(|line| line.split_once("  "));
    Ok(pairs.map(|(sum, file)| (file.into(), sum.into())).collect())
}

/// Finds out whether each of `paths` on the host is missing, a file, or a folder with or without
/// files. Placeholders like `.gitkeep` do not count. A path that cannot be read counts as having
/// files.
pub async fn paths(
    host: &Host,
    paths: &BTreeSet<&str>,
) -> Result<BTreeMap<String, PathContent>, Failure> {
    let quoted_paths = Vec::from_iter(paths.iter().map(|path| quoted(path))).join(" ");
    let not_placeholder = PLACEHOLDERS.map(|name| format!("! -name {name}")).join(" ");

    // `above` is the nearest ancestor that exists. If we may not enter it (`-x`), the path may only
    // be hidden from us, so it is reported as a file rather than as missing.
    let script = format!(
        r#"for path in {quoted_paths}; do
            above=$path; while [ ! -e "$above" ]; do above=$(dirname "$above"); done
            if [ ! -e "$path" ] && [ -x "$above" ]; then echo missing
            elif [ ! -d "$path" ]; then echo file
            elif [ "$(find "$path/" -mindepth 1 -maxdepth 1 {not_placeholder} -print -quit 2>&1)" ]; then echo folder
            else echo empty; fi
        done"#
    );
    let output = host.run("inspect the bind mounts", &script).await?;
    let content = |word| match word {
        "missing" => PathContent::Missing,
        "empty" => PathContent::EmptyFolder,
        "file" => PathContent::File,
        _ => PathContent::Folder,
    };
    Ok(paths.iter().map(|path| (*path).to_owned()).zip(output.lines().map(content)).collect())
}

/// Returns the lines of the host's /proc/net tables for sockets without a peer, which include the
/// listening ones. Each line begins with its table's name, such as `tcp6:`.
pub async fn sockets(host: &Host) -> Result<String, Failure> {
    let script = "cd /proc/net; grep -s ':0000 ' tcp tcp6 udp udp6 || true";
    host.run("list the open ports", script).await
}

/// Returns the size in bytes of each of Docker's `volumes`, and the free bytes on the disk of the
/// first. Without volumes, the free space is `u64::MAX`.
pub async fn sizes(host: &Host, volumes: &[&str]) -> Result<(Vec<u64>, u64), Failure> {
    if volumes.is_empty() {
        return Ok((Vec::new(), u64::MAX));
    }

    // Measure in a helper container with the volumes at /0, /1, …. Also check that its `tar` works,
    // which the copy will need.
    let mut options = String::new();
    let mut helper_script = format!("{TAR} --version >/dev/null\n");
    for (index, volume) in volumes.iter().enumerate() {
        options += &format!(" -v {}:/{index}:ro", quoted(volume));

        // Ignore errors, because files may vanish while their service runs.
        helper_script += &format!("du -sk /{index} 2>/dev/null || true\n");
    }
    let script = in_helper_container(host, &(helper_script + "df -Pk /0"), &options);
    let output = host.run("measure Docker's volumes", &script).await?;
    let size = |line: &str| Some(line.split_once('\t')?.0.parse::<u64>().ok()? << 10);
    let sizes: Option<Vec<u64>> = output.lines().take(volumes.len()).map(size).collect();
    Ok((
        sizes
            .ok_or_else(|| Failure::error("cannot read a volume's size from the output of `du`"))?,
        free_bytes(&output)?,
    ))
}

/// Copies Docker's image `id` into the cluster, under the name `name`.
pub async fn push_image(host: &Host, id: &str, name: &str) -> Result<(), Failure> {
    let save = format!("docker save {}", quoted(id));
    host.transfer(&format!("copy the image {name}"), ["image", name, "", &save]).await.map(drop)
}

/// Creates the cluster's volume with the full name `name`, with the files of Docker's volume
/// `from`, or empty if that is `None`. With `replaces`, the volume exists already and is replaced.
pub async fn copy_out(
    host: &Host,
    from: Option<&str>,
    name: &str,
    replaces: bool,
) -> Result<(), Failure> {
    // 1024 zero bytes are an empty tar archive.
    let script = from.map_or("head -c 1024 /dev/zero".into(), |volume| pack(host, volume));
    let operation = if replaces { "replace" } else { "fill" };
    let arguments = [operation, name, &host.node.id, &script];
    host.transfer(&format!("fill volume {name}"), arguments).await.map(drop)
}

/// Returns a shell script that writes Docker's `volume` to standard output as a tar archive.
fn pack(host: &Host, volume: &str) -> String {
    // Pass the archive through a named pipe, because Docker drops the end of a container's output
    // if the reader is slow.
    let call = format!(
        "docker volume inspect {volume} >/dev/null; mkfifo -m 666 \"$work/pipe\"
        {{ cat || {{ docker kill $name >&2; exit 1; }}; }} <\"$work/pipe\" &
        tools -v {volume}:/0:ro -v \"$work/pipe\":/pipe >&2 3>\"$work/pipe\"; wait $!",
        volume = quoted(volume)
    );
    with_tools(host, &format!("{TAR} -C /0 -b 128 -cf /pipe ."), &call)
}

/// Tests, before any downtime, that Docker's volumes can be copied. It does so by packing an empty
/// volume into a tar stream.
///
/// The stream passes through a named pipe, which must be in a folder that Docker can mount. `PIPES`
/// lists the candidate folders, such as /tmp. The first that works is stored in `host.pipes`.
pub async fn rehearse(host: &mut Host) -> Result<(), Failure> {
    // The test volume needs a name of its own. The name of Disco's helper container will do.
    let volume = helper_name(host);
    let mut first_failure = None;
    for pipe_folder in PIPES {
        // `pack` returns a shell script that writes the volume's archive to standard output. The
        // outer script creates the volume, runs that script, and checks that the archive lists only
        // `./`.
        host.pipes = pipe_folder;
        let script = format!(
            "docker volume create {volume} >/dev/null; trap 'docker volume rm {volume} >/dev/null' EXIT
            [ \"$(sh -ec {} | tar -tf -)\" = ./ ]",
            quoted(&pack(host, &volume))
        );
        match host.run("copy an empty volume of Docker", &script).await {
            Ok(_) => return Ok(()),
            Err(failure) => first_failure = first_failure.or(Some(failure)),
        }
    }
    // No folder works. Report the first error, under the heading "nothing was moved".
    Err(first_failure.expect("there are places for the pipe").inside("nothing was moved"))
}

/// Aborts a transfer left by an interrupted command, which would block the next script.
pub async fn cancel_copy(host: &Host) -> Result<(), Failure> {
    let name = quoted(&helper_name(host));
    let script = format!("docker rm -f {name}; docker rmi {name}; true");
    host.run_at_once("cancel the copy", format!("sh -c {}", quoted(&script))).await.map(drop)
}

/// Returns the size in bytes of the cluster's volume `from` as an archive. That is the space that
/// [`copy_back`] needs, because it fills the holes of sparse files.
pub async fn archive_size(host: &Host, from: &v1::Volume) -> Result<u64, Failure> {
    let arguments = ["read", &from.name, &from.number.to_string(), "wc -c"];
    let output = host.transfer(&format!("read volume {}", from.name), arguments).await?;
    output.trim().parse().map_err(|_| {
        Failure::error("cannot read the volume's size from the output of `wc`")
            .because(output.trim())
    })
}

/// Saves the files of `volume` in Docker's new volume `copy`, before a move back replaces them.
/// `volume` names a volume of Docker, or the path of a folder or a file on the host.
pub async fn save(host: &Host, volume: &str, copy: &str) -> Result<(), Failure> {
    let call = format!("tools -v {}:/0:ro -v {}:/1", quoted(volume), quoted(copy));
    let inside = "from=/0; [ ! -d /0 ] || from=/0/.; cp -a --reflink=auto $from /1; sync -f /1";
    let script = with_tools(host, inside, &call);
    host.run(&format!("save Docker's volume {volume}"), &script).await.map(drop)
}

/// Replaces the contents of `volume` with the files of the cluster's volume `from`. `volume` names
/// a volume of Docker, or the path of a folder or a single file on the host.
pub async fn copy_back(host: &Host, from: &v1::Volume, volume: &str) -> Result<(), Failure> {
    let unpack = format!(
        "if [ -d /0 ]; then find /0 -mindepth 1 -delete; {TAR} -C /0 -xpf -
        else mkdir /new; {TAR} -C /new -xpf -; cp -a /new/{file} /0; fi
        sync -f /0",
        file = quoted(volume.rsplit('/').next().unwrap_or(volume))
    );
    let script = with_tools(host, &unpack, &format!("tools -i -v {}:/0", quoted(volume)));
    let arguments = ["read", &from.name, &from.number.to_string(), &script];
    host.transfer(&format!("fill Docker's volume {volume}"), arguments).await.map(drop)
}

/// Stops the containers, and turns off their restart policies so that Docker does not start them
/// again. `groups` are in start order, and are stopped in reverse.
pub async fn stop(host: &Host, groups: &[Vec<&Container>]) -> Result<(), Failure> {
    let mut script = String::new();
    for verb in ["update --restart=no", "stop"] {
        for group in groups.iter().rev() {
            let ids: Vec<String> =
                group.iter().map(|container| quoted(&container.saved_state.id)).collect();
            script += &format!("docker {verb} {}\n", ids.join(" "));
        }
    }
    host.run("stop Docker's containers", &script).await.map(drop)
}

/// Undoes [`stop`]: restores each container's restart policy, and starts those that are marked as
/// running, in order. If one fails, the others are still started before the error is returned.
pub async fn start(host: &Host, containers: &[FormerContainer]) -> Result<(), Failure> {
    // Retry each start, because the node may need a moment to release a port.
    let mut script = "start() {
        for try in 1 2 3 4 5 6 7 8 9; do docker start $1 2>/dev/null && return; sleep 1; done
        docker start $1
    }
    code=0\n"
        .to_owned();
    for FormerContainer { id, restart, runs, .. } in containers {
        let id = quoted(id);
        script += &format!("docker update --restart={} {id} || code=1\n", quoted(restart));
        if *runs {
            // As with `depends_on`, the next one may need this one to be healthy.
            script += &format!(
                "start {id} || code=1
                for try in $(seq 120); do
                    [ \"$(docker ps -qf id={id} -f health=starting)\" ] || break; sleep 0.5
                done\n"
            );
        }
    }
    host.run("start Docker's containers", &(script + "exit $code")).await.map(drop)
}

/// Builds a host script that runs `script` in a helper container. `docker_options` is a list like
/// ` -v data:/0`, with a leading space.
fn in_helper_container(host: &Host, script: &str, docker_options: &str) -> String {
    with_tools(host, script, &format!("tools{docker_options}"))
}

/// Builds a script that runs `call`. Its `tools` function runs `inside` in a helper container.
fn with_tools(host: &Host, inside: &str, call: &str) -> String {
    let name = quoted(&helper_name(host));
    format!("name={name} pipes={} script={}\n{TOOLS}\n{call}", host.pipes, quoted(inside))
}

fn helper_name(host: &Host) -> String {
    format!("{HELPER}{}", host.node.id)
}
