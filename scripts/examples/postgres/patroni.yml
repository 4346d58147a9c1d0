scope: db
etcd3:
  hosts: etcd1:2379,etcd2:2379,etcd3:2379
restapi:
  listen: 0.0.0.0:8008

# Counts only at the first start. Later, use `patronictl edit-config`.
bootstrap:
  initdb: [data-checksums, encoding: UTF8, locale: C.UTF-8]
  dcs:
    # A commit returns when a standby has it, and only that standby may take over. Without a standby, commits wait.
    synchronous_mode: true
    synchronous_mode_strict: true
    ttl: 25
    loop_wait: 3
    retry_timeout: 10
    postgresql:
      use_pg_rewind: true
      parameters:
        wal_keep_size: 512MB
        # A lost standby must not fill the primary's disk.
        max_slot_wal_keep_size: 4GB

postgresql:
  listen: 0.0.0.0:5432
  data_dir: /data/postgres
  bin_dir: /usr/lib/postgresql/15/bin
  pgpass: /tmp/pgpass
  parameters:
    unix_socket_directories: /tmp
  pg_hba:
    - host all all all scram-sha-256
    - host replication replicator all scram-sha-256
