"""`docker run` lines in the forms that the instructions of public apps use, and what two containers must have in common."""

from __future__ import annotations

from typing import Any

# IMAGE stands for the image. Each line is given to a shell, in a folder with `app.env`, `app.conf` and `data/`.
LINES = [
    "docker run -d --restart=always -p 3001:3001 -v kuma:/app/data --name kuma IMAGE",
    "docker run --name some-db -e POSTGRES_PASSWORD=secret -d IMAGE",
    "docker run -d --name db -e PGDATA=/pg/data -v /srv/custom/mount:/pg IMAGE",
    "docker run --name cache -d IMAGE serve --save 60 1 --loglevel warning",
    "docker run --name site -v $(pwd)/data:/usr/share/html:ro -d -p 8080:80 IMAGE",
    'docker run --name conf -v "$PWD/app.conf":/etc/app.conf:ro -d IMAGE',
    "docker run -d --name=media -e PUID=1000 -e PGID=1000 -e TZ=Etc/UTC -p 8096:8096 -p 7359:7359/udp --restart unless-stopped IMAGE",
    "docker run -it --rm --name flows -p 5678:5678 -v flows_data:/home/ann/.flows IMAGE",
    "sudo docker run -d --name home --restart=unless-stopped -e TZ=Europe/Berlin -v /srv/home:/config --network=host IMAGE",
    "docker run -d --name vault --env DOMAIN='https://vault.example.org' --volume /srv/vw/:/data/ --publish 127.0.0.1:8000:80 IMAGE",
    "docker run -d -p 3000:3000 --name=graphs --user 1000 --volume ${PWD}/data:/var/lib/graphs IMAGE",
    "docker run -dp 127.0.0.1:3000:3000 --mount type=volume,src=todo-db,target=/etc/todos IMAGE",
    'docker run -dp 3000:3000 -w /app --mount type=bind,src="$(pwd)/data",target=/app IMAGE sh -c "true && serve"',
    "docker run --detach --hostname git.example.org --publish 2222:22 --name git --restart always --shm-size 256m IMAGE",
    "docker run -d --name vpn --cap-add=NET_ADMIN --cap-add SYS_MODULE --sysctl=net.ipv4.conf.all.src_valid_mark=1 -p 5182:5182/udp IMAGE",
    "docker run -d --name dns -p 5353:53/tcp -p 5353:53/udp --dns=192.0.2.1 --dns-search example.org --hostname pi.hole IMAGE",
    "docker run -d -p 3000:8080 --add-host=ai.example.org:192.0.2.7 -v web-ui:/app/backend/data --name web-ui --restart always IMAGE",
    "docker run --name search --net elastic -p 9200:9200 -it -m 1GB -e discovery.type=single-node IMAGE",
    "docker run -d --name columns --ulimit nofile=1000:2000 --cpus=0.5 --pids-limit 200 IMAGE",
    "docker run -d --env-file app.env --name mail IMAGE",
    "docker run -d --name wiki -e 'HASH=$2y$10$abc' -e \"GREETING=hello, world\" -e EMPTY= -e FROM_SHELL IMAGE",
    "docker run -d --read-only --tmpfs /tmp --cap-drop ALL --security-opt no-new-privileges -u 1000:50 --name locked IMAGE",
    "docker run -d --init --stop-timeout 3 --stop-signal SIGKILL --log-driver json-file --log-opt max-size=10m --name agent IMAGE",
    "docker run -d --health-cmd='get 127.0.0.1 || exit 1' --health-interval=2s --health-retries=5 --name checked IMAGE",
    "docker run -d --entrypoint /bin/sh --name script IMAGE -c 'echo $HOME; serve'",
    "docker container run -d -l traefik.enable=false --label com.example.note --expose 9000 --name routed IMAGE",
    "docker run -d --device /dev/zero:/dev/video0 --group-add 44 --platform linux/amd64 --pull=always --name camera IMAGE",
    "docker run -itd -p8081:8080 -v /scratch --mount type=tmpfs,destination=/cache,tmpfs-size=1048576 --restart on-failure:3 IMAGE",
    "docker run -d --name blog --link some-db:mysql IMAGE",
    "docker run -d -P --name any-port IMAGE",
]
REFUSED = ("--link", "-P")
# What a program sees, without what differs on purpose (docs/reference/compose.md).
PROBE = r"""
env | grep -v '^\(DISCO_\|HOSTNAME=\|TERM=\|SHLVL=\)' | sort; id; pwd
for pid in /proc/[0-9]*; do tr '\0' ' ' <$pid/cmdline | grep '^/bin/sh /bin/serve'; done | sort -u
hostname | grep -F .; grep example.org /etc/hosts | tr -s '\t ' ' ' | grep ^192; grep -o 'search.*example.org' /etc/resolv.conf
grep NoNewPrivs /proc/self/status; echo $((0x$(grep CapBnd /proc/self/status | cut -f2) & ~(1 << 27)))
[ $(ulimit -n) != 1000 ] || ulimit -Hn
cat /proc/sys/net/ipv4/conf/all/src_valid_mark; df -k /dev/shm /cache | awk '{ print $2 }'; ls /dev/video0
for place in / /tmp /app /app/data /pg /usr/share/html /etc/app.conf /home/ann/.flows /config /data /var/lib/graphs /etc/todos /scratch; do
    [ ! -e $place ] || echo $place $(can touch $place) $(cat $place/given /etc/app.conf)
done
""".strip()


def settings(inspected: Any) -> dict[str, Any]:
    """Of `docker inspect`, without what Compose adds or spells in another way."""
    config, host = inspected["Config"], inspected["HostConfig"]
    found = {name: config.get(name) for name in ("Cmd", "Entrypoint", "User", "WorkingDir", "Tty", "OpenStdin", "Healthcheck")}
    found |= {name: config.get(name) for name in ("StopSignal", "StopTimeout", "Image")}
    other = {"Binds", "Mounts", "AutoRemove", "NetworkMode", "ConsoleSize"}
    found |= {name: value for name, value in host.items() if name not in other}
    found["CapAdd"] = sorted(name.removeprefix("CAP_") for name in host["CapAdd"] or [])
    found["ExposedPorts"] = sorted(port.removesuffix("/tcp") for port in config.get("ExposedPorts") or [])
    found["Env"] = sorted(config["Env"] or [])
    found["Hostname"] = config["Hostname"] if "." in config["Hostname"] else ""
    found["Labels"] = {name: value for name, value in config["Labels"].items() if not name.startswith("com.docker.compose")}
    found["Networks"] = [name for name in inspected["NetworkSettings"]["Networks"] if name != "bridge" and not name.endswith("_default")]
    mounts = [(it["Destination"], it["RW"], it.get("Name") or it["Source"].rstrip("/")) for it in inspected["Mounts"]]
    found["Mounts"] = sorted((target.rstrip("/"), writes, "" if len(source) == 64 else source) for target, writes, source in mounts)
    return {name: value for name, value in found.items() if value}
