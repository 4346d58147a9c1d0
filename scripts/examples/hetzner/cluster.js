// The cluster's leader runs this file. `disco bootstrap` and `disco apply` send it to the cluster.

export async function init() {
  const provider = await ScriptProvider.init({ name: "hetzner", module: "./hetzner.js" });
  // With `dns: "provider"`, the cluster points its public names at its nodes, in the DNS zones of the Hetzner project.
  return new Cluster({ name: "example", provider });
}

export function configure(cluster) {
  cluster.service("beat", {
    command: ["sh", "-c", 'while :; do echo "$DISCO_NODE_NAME is here"; sleep 1; done'],
    replicas: 3,
    memory: "16MiB",
  });
}
