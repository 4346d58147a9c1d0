// The machines; client.js and cluster.js both use this list. `host_key` is the content of /etc/ssh/ssh_host_ed25519_key.pub: read it from
// the machine's console. Without `host_key`, the machine must be in known_hosts: `disco` never accepts an unknown host key.
export const hosts = [
  { address: "10.0.0.11", user: "admin", host_key: "ssh-ed25519 AAAA…" },
  { address: "10.0.0.12", user: "admin", host_key: "ssh-ed25519 AAAA…" },
  { address: "10.0.0.13", user: "admin", host_key: "ssh-ed25519 AAAA…" },
];
