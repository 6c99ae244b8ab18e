# A guestbook application: a website, a worker, a nightly report, and a migration, with a secret and a database. Run
# `printf anything | swarmctl secret create guestbook-key`, and then run `swarmctl deploy` in this directory.
name: guestbook
services:
  migrate:
    x-driver: process
    build: .
    command: python3 migrate.py
    volumes: [data:/data]
    deploy: {mode: replicated-job, restart_policy: {condition: none}}
  web:
    x-driver: process
    build: .
    command: python3 web.py
    ports: ["8080:80"]
    secrets: [guestbook-key]
    environment: {KEY: '{{secret "guestbook-key"}}'}
    volumes: [data:/data]
    depends_on: {migrate: {condition: service_completed_successfully}}
    healthcheck: {test: [TCP, "80"], interval: 2s, start_period: 60s}
    deploy: {update_config: {failure_action: rollback, monitor: 3s}}
  worker:
    x-driver: process
    build: .
    command: python3 worker.py
    volumes: [data:/data]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {update_config: {monitor: 3s}}
  nightly:
    x-driver: process
    build: .
    command: python3 report.py
    volumes: [data:/data]
    deploy: {mode: replicated-job, x-schedule: "30 2 * * *"}
volumes:
  data:
secrets:
  guestbook-key: {external: true}
