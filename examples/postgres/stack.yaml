# A single PostgreSQL server in a container. Its volume is pinned to the first node, and later tasks run there too.
#
#     openssl rand -hex 16 | swarmctl secret create postgres-password
#     swarmctl stack deploy -c examples/postgres/stack.yaml shop
#     swarmctl exec shop_db psql -c 'select 1'
#
# No port is published. Services in the same stack connect to `db`. Define your services in a separate file, and deploy
# both files together: swarmctl stack deploy -c examples/postgres/stack.yaml -c shop.yaml shop
services:
  db:
    image: postgres:17
    environment:
      POSTGRES_USER: app
      POSTGRES_DB: app
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres-password
      PGUSER: app
      PGDATABASE: app
    secrets: [postgres-password]
    volumes: ["postgres-data:/var/lib/postgresql/data"]
    shm_size: 256m
    healthcheck:
      # Use TCP, because the image's temporary setup server also responds on the Unix socket.
      test: [CMD, pg_isready, -h, 127.0.0.1]
      interval: 10s
      start_period: 2m
      start_interval: 1s
    # SIGINT closes connections immediately and shuts down cleanly. After a kill, PostgreSQL would need crash recovery.
    stop_signal: SIGINT
    stop_grace_period: 2m
    deploy:
      update_config: {order: stop-first, failure_action: pause}

volumes:
  postgres-data:

secrets:
  postgres-password: {external: true}
