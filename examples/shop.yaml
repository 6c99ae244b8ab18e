# A small shop that runs as native processes, without a container engine. It has a web server that waits for its data
# store, zero-downtime updates, and a nightly job.
#
#     swarmctl stack plan -c examples/shop.yaml shop
#     swarmctl stack deploy -c examples/shop.yaml shop
#     curl 127.0.0.1:8080/greeting
#
# To use containers, replace `x-driver: process` and `command` with `image`.
x-server: &server
  x-driver: process
  command: ["sh", "-c", "cd $$SWARMBUS_CONFIGS_DIR && exec python3 -m http.server --bind $$LISTEN_HOST {{.Task.Port}}"]
  configs: [greeting]
  healthcheck:
    test: python3 -c 'import os, urllib.request as r; r.urlopen("http://127.0.0.1:" + os.environ["PORT"])'
    interval: 2s
    start_interval: 500ms
    start_period: 10s

services:
  front:
    <<: *server
    ports:
      - target: 80
        published: 8080
        x-ingress: {drain: 5s}
    depends_on:
      store: {condition: service_healthy}
    deploy:
      replicas: 3
      update_config: {order: start-first, failure_action: rollback, monitor: 3s}
      placement:
        preferences: [{spread: node.labels.zone}]
  store:
    <<: *server
    deploy:
      resources:
        reservations: {memory: 32m}
  nightly:
    x-driver: process
    command: ["sh", "-c", "echo the books are closed"]
    deploy:
      mode: replicated-job
      x-schedule: {cron: "30 2 * * *", time_zone: Europe/Berlin}

configs:
  greeting:
    content: |
      Good day, ${USER:-friend}.
