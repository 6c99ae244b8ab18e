# A Redis queue, and workers that scale with its length. See docs/guides/autoscaling.md. Nodes need redis-server.
# This Redis has no password and saves nothing. For a real one, see examples/redis.
services:
  redis:
    x-driver: process
    command: [redis-server, --port, "{{.Task.Port}}", --bind, 127.0.0.1, --save, ""]
    ports: [{target: 6379, published: 6390, x-ingress: {address: 127.0.0.1}}]
    healthcheck: {test: redis-cli -p $$PORT ping}
    deploy:
      x-metrics:
        jobs: redis-cli -p $$PORT eval "return redis.call('llen', 'waiting') + redis.call('llen', 'active')" 0
  worker:
    x-driver: process
    command: [sh, -c, exec python3 $$SWARMBUS_CONFIGS_DIR/worker.py]
    configs: [worker.py]
    environment: {REDIS_PORT: "6390"}
    depends_on: {redis: {condition: service_healthy}}
    stop_grace_period: 1m
    deploy:
      x-autoscale: {min: 0, max: 4, target: {redis.jobs: 5}, scale_down_delay: 10s}

configs:
  worker.py: {file: worker.py}
