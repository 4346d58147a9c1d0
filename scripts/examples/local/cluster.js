// The cluster's leader runs this file. `disco bootstrap` and `disco apply` send it to the cluster.

import { server } from "./server.js";

export async function init() {
  const provider = await LocalProvider.init({ name: "local" });
  return new Cluster({ name: "example", provider });
}

// The services that the cluster runs. After a change, run `disco apply`: it shows the difference, then updates the cluster.
export function configure(cluster) {
  cluster.service("hello", {
    command: ["perl", "-e", server],
    env: { GREETING: "hello" },
    replicas: 3,
    ports: [8080], // only a name: each node passes a free port in the environment variable PORT
    memory: "64MiB",
  });
}
