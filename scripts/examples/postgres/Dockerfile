FROM debian:12-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends postgresql-15 patroni python3-etcd etcd-server haproxy \
    && rm -rf /var/lib/apt/lists/*
