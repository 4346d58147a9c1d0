// PostgreSQL that survives the loss of one of three machines. Patroni chooses the primary, and etcd remembers the choice.

export const project = "postgres";

const members = [1, 2, 3];
const common = { build: ".", networks: ["patroni"] };
const apart = (kind, own) => ({ avoid: members.filter((n) => n !== own).map((n) => kind + n) });

export function configure(cluster) {
  for (const n of members) {
    cluster.service(`etcd${n}`, {
      ...common,
      command: ["etcd"],
      env: {
        ETCD_NAME: `etcd${n}`,
        ETCD_DATA_DIR: "/data/etcd",
        ETCD_INITIAL_CLUSTER: members.map((m) => `etcd${m}=http://etcd${m}:2380`).join(),
        ETCD_INITIAL_ADVERTISE_PEER_URLS: `http://etcd${n}:2380`,
        ETCD_ADVERTISE_CLIENT_URLS: `http://etcd${n}:2379`,
        ETCD_LISTEN_PEER_URLS: "http://0.0.0.0:2380",
        ETCD_LISTEN_CLIENT_URLS: "http://0.0.0.0:2379",
        ETCD_AUTO_COMPACTION_RETENTION: "1h",
        ETCD_UNSUPPORTED_ARCH: "arm64", // etcd 3.4 does not start there without it
      },
      volumes: [`etcd${n}:/data`],
      place: apart("etcd", n),
    });
    // A member that returns with older data would break its promises to the others.
    cluster.volume(`etcd${n}`, { backup: false });

    cluster.service(`pg${n}`, {
      ...common,
      command: ["sh", "-ec", "chown postgres: /data; exec setpriv --reuid postgres --regid postgres --init-groups patroni /etc/patroni.yml"],
      env: {
        HOME: "/data",
        PATRONI_NAME: `pg${n}`,
        PATRONI_POSTGRESQL_CONNECT_ADDRESS: `pg${n}:5432`,
        PATRONI_RESTAPI_CONNECT_ADDRESS: `pg${n}:8008`,
        PATRONI_SUPERUSER_USERNAME: "postgres",
        PATRONI_SUPERUSER_PASSWORD: secret("password"),
        PATRONI_REPLICATION_USERNAME: "replicator",
        PATRONI_REPLICATION_PASSWORD: secret("password"),
        PATRONICTL_CONFIG_FILE: "/etc/patroni.yml",
      },
      volumes: [`pg${n}:/data`, "./patroni.yml:/etc/patroni.yml:ro"],
      place: apart("pg", n),
      init: true,
      // A primary whose Patroni hangs cannot step down, so it must end.
      health: { http: ":8008/liveness", every: "5s", timeout: "5s" },
      stop: { timeout: "1m" },
    });
  }

  // The one name for applications. It leads to the primary.
  cluster.service("db", {
    ...common,
    command: ["haproxy", "-f", "/etc/haproxy.cfg"],
    user: "nobody",
    volumes: ["./haproxy.cfg:/etc/haproxy.cfg:ro"],
    replicas: 2,
    ports: [5432],
    init: true,
  });
}
