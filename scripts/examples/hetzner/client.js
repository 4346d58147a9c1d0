// `disco bootstrap` runs this file on your machine. It makes a cluster at Hetzner Cloud.
// Give the cluster a Hetzner project of its own, and put a token of it with "Read & Write" into the environment variable HCLOUD_TOKEN.

export async function init() {
  const provider = await ScriptProvider.init({
    name: "hetzner",
    module: "./hetzner.js",
    token_variable: "HCLOUD_TOKEN",
    options: {
      location: ["fsn1", "nbg1", "hel1"], // if one has no capacity, the next is tried
      endpoint: ENV.HCLOUD_ENDPOINT, // defaults to Hetzner's own server
    },
  });
  return new Cluster({ name: "example", provider });
}

export async function bootstrap(cluster) {
  if (await cluster.healthy()) {
    console.log(`cluster ${cluster.name} is healthy already`);
  } else {
    // Each step is done only once: if `disco bootstrap` was interrupted, run it again to continue.
    const key = ENV.SSH_KEY ?? "~/.ssh/id_ed25519";
    await cluster.set_key_pair({ private: key, public: `${key}.pub` });
    await cluster.start_instance({ instance_type: "cx23", image: "debian-12" });
    await cluster.ssh_install();
  }
  // From now on, the leader keeps the cluster at three nodes. It launches the other two machines, which install themselves.
  await cluster.scale(3);
}
