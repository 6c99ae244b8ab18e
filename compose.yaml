# A local cluster of three managers and two workers, each in its own container. Services can publish ports 8080-8089.
#
#     docker compose up -d --build                  (or docker-compose, 1.29 or newer)
#     docker compose exec manager1 swarmctl node ls
#     docker compose up -d --scale worker=5
#     docker compose down -v
#
# The nodes join automatically. manager1 writes the join tokens to two volumes, one for managers and one for workers, so
# that tasks on workers can't read the manager token. SWARM_BASE selects the base image. SWARM_PUBLISH selects the ports
# of manager1 that are published on this host (default: 127.0.0.1:8080-8089:8080-8089). The containers have no container
# engine, so services run as native processes (`--driver process`, or `x-driver: process` in a stack file).
x-node: &node
  image: ${SWARM_IMAGE:-swarmbus}
  restart: unless-stopped
  stop_grace_period: 30s
  init: true
  environment: &environment
    # An unprivileged container can't create sandboxes, so the tasks of a node can read one another's volumes.
    SWARMBUS_ALLOW_UNSANDBOXED: "true"

services:
  manager1:
    <<: *node
    build:
      context: .
      args:
        BASE: ${SWARM_BASE:-python:3.15-slim}
    hostname: manager1
    command: first --advertise-remote-api manager1:4242
    ports:
      - "${SWARM_PUBLISH:-127.0.0.1:8080-8089:8080-8089}"
    environment:
      <<: *environment
      SWARM_WORKER_TOKENS: /run/swarmbus-worker-tokens
    volumes:
      - manager-tokens:/run/swarmbus-tokens
      - worker-tokens:/run/swarmbus-worker-tokens
      - manager1:/var/lib/swarmbus
  manager2:
    <<: *node
    hostname: manager2
    command: manager --advertise-remote-api manager2:4242
    depends_on:
      - manager1
    volumes:
      - manager-tokens:/run/swarmbus-tokens:ro
      - manager2:/var/lib/swarmbus
  manager3:
    <<: *node
    hostname: manager3
    command: manager --advertise-remote-api manager3:4242
    depends_on:
      - manager1
    volumes:
      - manager-tokens:/run/swarmbus-tokens:ro
      - manager3:/var/lib/swarmbus
  worker:
    <<: *node
    command: worker
    depends_on:
      - manager1
    scale: 2
    environment:
      <<: *environment
      SWARM_STATES: /var/lib/swarmbus-workers
    volumes:
      - workers:/var/lib/swarmbus-workers
      - worker-tokens:/run/swarmbus-tokens:ro

volumes:
  manager-tokens:
  worker-tokens:
  manager1:
  manager2:
  manager3:
  workers:
