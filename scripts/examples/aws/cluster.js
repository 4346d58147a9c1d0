// The cluster's leader runs this file. `disco bootstrap` and `disco apply` send it to the cluster.

export async function init() {
  const provider = await AwsProvider.init({ name: "aws" });
  return new Cluster({ name: "example", provider });
}

export function configure(cluster) {
  cluster.service("beat", {
    command: ["sh", "-c", 'while :; do echo "$DISCO_NODE_NAME is here"; sleep 1; done'],
    replicas: 3,
    memory: "16MiB",
  });
}
