//! All that a move asks of Docker, through its own client.

use super::{
    host::{Host, free_bytes, quoted},
    inventory::{Container, HELPER, Inventory, PathContent},
};
use crate::{cluster::taken_over::FormerContainer, terminal::message::Failure};
use disco_model::volumes::local_files::PLACEHOLDERS;
use proto::v1;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

/// Prints four lists. An object may vanish between two calls, which then still print the others.
const INSPECT: &str = r#"docker version >/dev/null
[ "$(docker info -f '{{.Name}}')" = "$(uname -n)" ] || { echo 'this Docker runs on another machine than the node' >&2; exit 1; }
for list in 'container ls -a' 'volume ls' 'image ls -a' 'network ls'; do
    all=$(docker $list -q)
    if [ -n "$all" ]; then docker ${list%% *} inspect $all || true; else echo '[]'; fi
done"#;

/// Defines `tools OPTIONS…`, which runs `$script` in an empty container with the machine's own
/// programs. So it needs no image and no root, and sees the owners that the stack's containers see.
const TOOLS: &str = r#"docker rm -f $name >/dev/null 2>&1 || true
docker rmi $name >/dev/null 2>&1 || true
work=$(mktemp -d)
trap 'rm -r "$work"; docker rmi $name >/dev/null 2>&1 || true' EXIT
head -c 1024 /dev/zero | docker import - $name >/dev/null
tools() {
    for folder in /usr /bin /lib /lib64; do [ ! -d $folder ] || set -- "$@" -v $folder:$folder:ro; done
    docker run --rm --name $name --network none --log-driver none --security-opt label=disable "$@" $name /bin/sh -ec "$script"
}"#;
const TAR: &str = "tar --numeric-owner --xattrs '--xattrs-include=*'";

pub async fn inventory(host: &Host, stopped: &[FormerContainer]) -> Result<Inventory, Failure> {
    let json = host.run("ask Docker", INSPECT).await.map_err(|failure| {
        failure.hint(format!("`docker ps` must work on the machine of node {}", host.node.name))
    })?;
    let mut lists = serde_json::Deserializer::from_str(&json).into_iter::<Vec<Value>>();
    let mut next = || {
        let list = lists.next().and_then(Result::ok);
        list.ok_or_else(|| Failure::error("cannot read the output of `docker inspect`"))
    };
    Ok(Inventory {
        containers: next()?.into_iter().map(|json| Container::new(json, stopped)).collect(),
        volumes: next()?,
        images: next()?,
        networks: next()?,
        ..Inventory::default()
    })
}

/// Whether the firewall keeps some visitors from Docker's containers. Only root can tell.
pub async fn has_own_rules(host: &Host) -> Result<bool, Failure> {
    let script = "PATH=$PATH:/usr/sbin; iptables -S DOCKER-USER 2>/dev/null || true";
    let rules = host.run("look at the firewall", script).await?;
    let mut targets = rules.lines().filter_map(|rule| Some(rule.rsplit_once(" -j ")?.1));
    Ok(targets.any(|target| !["RETURN", "ACCEPT"].contains(&target)))
}

/// The SHA-256 of each file that can be read.
pub async fn digests(host: &Host, files: &[&str]) -> Result<BTreeMap<String, String>, Failure> {
    let files: Vec<String> = files.iter().map(|file| quoted(file)).collect();
    let script = format!("sha256sum /dev/null {} || true", files.join(" "));
    let sums = host.run("compare the files of secrets", &script).await?;
    let pairs = sums.lines().filter_map(|line| line.split_once("  "));
    Ok(pairs.map(|(sum, file)| (file.into(), sum.into())).collect())
}

/// What the machine has at these paths. One that cannot be read counts as having files.
pub async fn paths(
    host: &Host,
    paths: &BTreeSet<&str>,
) -> Result<BTreeMap<String, PathContent>, Failure> {
    let words = Vec::from_iter(paths.iter().map(|path| quoted(path))).join(" ");
    let others = PLACEHOLDERS.map(|name| format!("! -name {name}")).join(" ");
    let script = format!(
        r#"for path in {words}; do
            above=$path; while [ ! -e "$above" ]; do above=$(dirname "$above"); done
            if [ ! -e "$path" ] && [ -x "$above" ]; then echo missing
            elif [ ! -d "$path" ]; then echo file
            elif [ "$(find "$path/" -mindepth 1 -maxdepth 1 {others} -print -quit 2>&1)" ]; then echo folder
            else echo empty; fi
        done"#
    );
    let said = host.run("look at the bind mounts", &script).await?;
    let content = |word| match word {
        "missing" => PathContent::Missing,
        "empty" => PathContent::EmptyFolder,
        "file" => PathContent::File,
        _ => PathContent::Folder,
    };
    Ok(paths.iter().map(|path| (*path).to_owned()).zip(said.lines().map(content)).collect())
}

/// The machine's sockets without a peer, each after the name of its table.
pub async fn sockets(host: &Host) -> Result<String, Failure> {
    let script = "cd /proc/net; grep -s ':0000 ' tcp tcp6 udp udp6 || true";
    host.run("look at the open ports", script).await
}

/// The bytes in each volume, and the free bytes on the disk of the first.
pub async fn sizes(host: &Host, volumes: &[&str]) -> Result<(Vec<u64>, u64), Failure> {
    if volumes.is_empty() {
        return Ok((Vec::new(), u64::MAX));
    }
    let mut options = String::new();
    let mut inside = format!("{TAR} --version >/dev/null\n");
    for (at, volume) in volumes.iter().enumerate() {
        options += &format!(" -v {}:/{at}:ro", quoted(volume));
        // Files vanish while their service runs.
        inside += &format!("du -sk /{at} 2>/dev/null || true\n");
    }
    let script = with_tools(host, &(inside + "df -Pk /0"), &format!("tools{options}"));
    let said = host.run("measure Docker's volumes", &script).await?;
    let size = |line: &str| Some(line.split_once('\t')?.0.parse::<u64>().ok()? << 10);
    let sizes: Option<Vec<u64>> = said.lines().take(volumes.len()).map(size).collect();
    Ok((sizes.ok_or_else(|| Failure::error("`du` names no size"))?, free_bytes(&said)?))
}

pub async fn push_image(host: &Host, id: &str, name: &str) -> Result<(), Failure> {
    let save = format!("docker save {}", quoted(id));
    host.transfer(&format!("copy the image {name}"), ["image", name, "", &save]).await
}

/// Makes the volume with this full name. `from`: a volume of Docker; without one, it is empty.
pub async fn copy_out(
    host: &Host,
    from: Option<&str>,
    name: &str,
    replaces: bool,
) -> Result<(), Failure> {
    // A pipe of our own, because Docker drops the end of an output whose reader is slow.
    let pack = |volume: &str| {
        let call = format!(
            "docker volume inspect {volume} >/dev/null; mkfifo -m 666 \"$work/pipe\"
            {{ cat || {{ docker kill $name >&2; exit 1; }}; }} <\"$work/pipe\" &
            tools -v {volume}:/0:ro -v \"$work/pipe\":/pipe >&2 3>\"$work/pipe\"; wait $!",
            volume = quoted(volume)
        );
        with_tools(host, &format!("{TAR} -C /0 -b 128 -cf /pipe ."), &call)
    };
    let script = from.map_or("head -c 1024 /dev/zero".into(), pack);
    let work = if replaces { "replace" } else { "fill" };
    host.transfer(&format!("fill volume {name}"), [work, name, &host.node.id, &script]).await
}

/// Copies a volume of Docker, a folder or a file into a new volume.
pub async fn save(host: &Host, volume: &str, copy: &str) -> Result<(), Failure> {
    let call = format!("tools -v {}:/0:ro -v {}:/1", quoted(volume), quoted(copy));
    let inside = "from=/0; [ ! -d /0 ] || from=/0/.; cp -a --reflink=auto $from /1; sync -f /1";
    let script = with_tools(host, inside, &call);
    host.run(&format!("save Docker's volume {volume}"), &script).await.map(drop)
}

/// Replaces the files in a volume of Docker or in a folder, or the content of a file.
pub async fn copy_back(host: &Host, from: &v1::Volume, volume: &str) -> Result<(), Failure> {
    let unpack = format!(
        "if [ -d /0 ]; then find /0 -mindepth 1 -delete; {TAR} -C /0 -xpf -
        else mkdir /new; {TAR} -C /new -xpf -; cp -a /new/{file} /0; fi
        sync -f /0",
        file = quoted(volume.rsplit('/').next().unwrap_or(volume))
    );
    let script = with_tools(host, &unpack, &format!("tools -i -v {}:/0", quoted(volume)));
    let words = ["read", &from.name, &from.number.to_string(), &script];
    host.transfer(&format!("fill Docker's volume {volume}"), words).await
}

/// Stops the containers for good, the last group first.
pub async fn stop(host: &Host, groups: &[Vec<&Container>]) -> Result<(), Failure> {
    let mut script = String::new();
    for verb in ["update --restart=no", "stop"] {
        for group in groups.iter().rev() {
            let ids: Vec<String> = group.iter().map(|it| quoted(&it.former.id)).collect();
            script += &format!("docker {verb} {}\n", ids.join(" "));
        }
    }
    host.run("stop Docker's containers", &script).await.map(drop)
}

/// Undoes [`stop`]. One container that fails does not hold the others back.
pub async fn start(host: &Host, containers: &[FormerContainer]) -> Result<(), Failure> {
    // The node may need a moment to let go of a port.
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

/// `call` uses `tools`, which then runs `inside`.
fn with_tools(host: &Host, inside: &str, call: &str) -> String {
    let name = quoted(&format!("{HELPER}{}", host.node.id));
    format!("name={name} script={}\n{TOOLS}\n{call}", quoted(inside))
}
