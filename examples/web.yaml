# Three web servers that run as native processes, without a container engine:
#
#     swarmctl stack deploy -c examples/web.yaml web
#     curl 127.0.0.1:8080
#
# `x-driver: process` runs the command directly on the host. Each task gets its own address and port, in the
# variables LISTEN_HOST and PORT. Published port 8080 on every node routes to all tasks.
services:
  web:
    x-driver: process
    command: ["sh", "-c", "exec python3 -m http.server --bind $$LISTEN_HOST $$PORT"]
    ports:
      - "8080:80"
    deploy:
      replicas: 3
