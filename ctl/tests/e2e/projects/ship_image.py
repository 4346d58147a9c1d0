"""The programs in the builder image work in a task."""

import platform

from rig.scene import says
from rig.shipyard import BASE, LOGIN, Ship


def the_builder_image_clones_and_builds(s: Ship) -> None:
    forge, repo = s.cluster.forge, s.repo()
    repo.push({"Dockerfile": f"FROM {BASE}\nCOPY --link Dockerfile /\nRUN <<EOF\necho built $((6 * 7))\nEOF\n"})
    archive = s.cluster.work / f"builder/disco-builder-{platform.machine()}.tar"
    s.cluster.disco(s.folder, "image", "push", "tools", stdin=archive.read_bytes())
    s.files({"in/git.pem": forge.ca.read_text(), "in/registry/ca.crt": forge.registry_ca.read_text(), "in/key": forge.key})
    s.apply("""cluster.service("tools", { image: "tools", replicas: 0, capabilities: { add: ["SYS_ADMIN"] },
        volumes: ["./in:/in:ro", "store:/var/lib/containers"] });""")
    script = f"""disco --version; cp /in/key /key; chmod 600 /key
        git -c http.sslCAInfo=/in/git.pem clone --recurse-submodules {repo.https.replace("//", f"//{LOGIN}@")} /https
        git -c core.sshCommand='ssh -i /key -o StrictHostKeyChecking=accept-new' clone {repo.ssh} /ssh
        for clone in /https /ssh; do
            git -C $clone submodule update --init
            buildah build --cert-dir /in/registry --ulimit nofile=$(ulimit -n) --ulimit nproc=4096 -t app $clone
        done"""
    said = s.disco("run", "tools", "--", "sh", "-ec", script)
    says(said, "built 42", "Using cache")


SOAK = [the_builder_image_clones_and_builds]
