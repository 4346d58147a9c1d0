#!/bin/sh
# Makes what each history begins with: an SSH key, the folder `shop` with its git remote `shop.git`, and the folder `homelab`.
set -e
mkdir -p "$HOME/.ssh" shop/conf shop/src homelab/dash homelab/mosquitto homelab/data/files homelab/data/vault
ssh-keygen -qt ed25519 -N '' -f "$HOME/.ssh/id_ed25519"
git config --global user.name Ann
git config --global user.email ann@example.org
git config --global init.defaultBranch main

cat >shop/compose.yaml <<'END'
name: shop
x-app: &app
  build: ./src
  environment:
    DATABASE_URL: postgres://shop:${DB_PASSWORD}@db/shop
    LOG_LEVEL: ${LOG_LEVEL}
    API_KEY: ${API_KEY}
volumes: { pg: {}, uploads: {} }
services:
  db:
    image: postgres:17.1
    restart: unless-stopped
    environment: { POSTGRES_PASSWORD: "${DB_PASSWORD}" }
    volumes: ["pg:/var/lib/postgresql/data"]
    healthcheck: { test: pg_isready, interval: 2s, retries: 30 }
  redis:
    image: redis:7.2
    restart: unless-stopped
  migrate:
    <<: *app
    command: python manage.py migrate
    depends_on: { db: { condition: service_healthy } }
  app:
    <<: *app
    restart: unless-stopped
    volumes: ["uploads:/uploads"]
    depends_on: { migrate: { condition: service_completed_successfully } }
  worker:
    <<: *app
    restart: unless-stopped
    depends_on: [redis]
  nginx:
    image: nginx:1.27
    restart: unless-stopped
    ports: ["80:80"]
    volumes: ["./conf:/etc/nginx/conf.d:ro"]
    depends_on: [app]
END
printf 'DB_PASSWORD=9f41c7e2b0d6\nLOG_LEVEL=info\nAPI_KEY=first-key\n' >shop/.env
printf 'FROM python:3.13-slim\nCOPY . /app\n' >shop/src/Dockerfile
echo '# the shop' >shop/src/app.py
echo 'server { listen 80; }' >shop/conf/default.conf
echo .env >shop/.gitignore

git init -q --bare shop.git
git init -q shop
git -C shop add -A
git -C shop commit -qm 'Start the shop'
git -C shop remote add origin "$PWD/shop.git"
git -C shop push -qu origin main

cat >homelab/compose.yaml <<'END'
services:
  dash:
    image: example/dash:latest
    restart: unless-stopped
    environment: { TZ: UTC }
    ports: ["8082:80"]
    volumes: ["./dash:/config"]
  files:
    image: example/files:latest
    restart: unless-stopped
    environment: { TZ: UTC }
    ports: ["8091:80"]
    volumes: ["./data/files:/srv"]
  vault:
    image: example/vault:latest
    restart: unless-stopped
    ports: ["127.0.0.1:8092:80"]
    volumes: ["./data/vault:/data"]
  mqtt:
    image: eclipse-mosquitto:2
    restart: unless-stopped
    ports: ["1883:80"]
    volumes: ["./mosquitto:/mosquitto/config"]
END
echo 'title: Home' >homelab/dash/settings.yaml
echo 'listener 1883' >homelab/mosquitto/mosquitto.conf
