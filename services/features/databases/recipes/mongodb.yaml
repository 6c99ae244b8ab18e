# A single MongoDB server for the application APP.
#
# On each node, install bubblewrap, and mongodb-org from https://www.mongodb.com/docs/manual/installation/.
# Don't start the package's own service.
#
# Start the server, and give the application its address. If the code reads another variable, set that one.
#
#     password=$(openssl rand -hex 16)
#     printf %s "$password" | swarmctl secret create APP-mongodb-password - && {
#       swarmctl db recipe mongodb APP | swarmctl stack deploy -c - APP-mongodb
#       swarmctl env set APP "MONGODB_URI=mongodb://app:$password@127.0.0.1:27017/app"
#     }
#
# The server has no backups until you add them. It stops during each one:
#
#     swarmctl volume backup APP-mongodb_data --to NODE:/srv/backup --schedule '0 3 * * *' --stop
#
# For a second server in the cluster, save this file, and change the published port here and in the URL.
services:
  db:
    x-driver: process
    command: [sh, -ec, ". $$SWARMBUS_CONFIGS_DIR/start.sh"]
    user: mongodb
    configs: [start.sh]
    secrets: [APP-mongodb-password]
    volumes: ["data:/data"]
    ports:
      - {target: 27017, published: 27017, x-ingress: {address: 127.0.0.1}}
    healthcheck:
      test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/$$PORT"]
      interval: 10s
      start_period: 2m
      start_interval: 1s
    stop_grace_period: 2m
    deploy:
      update_config: {order: stop-first, failure_action: pause}

volumes:
  data:

configs:
  start.sh:
    content: |
      umask 077
      if [ ! -e /data/main ]; then
          rm -rf /data/new # left by an interrupted initialization
          mkdir /data/new
          # Until the user exists, the server has only a socket that no other task can reach.
          mongod --dbpath /data/new --bind_ip /tmp/setup.sock --quiet &
          HOME=/tmp mongosh --quiet 'mongodb://%2Ftmp%2Fsetup.sock/app?serverSelectionTimeoutMS=90000' --eval '
              const pwd = fs.readFileSync(process.env.SWARMBUS_SECRETS_DIR + "/APP-mongodb-password", "utf8").trim();
              db.createUser({user: "app", pwd, roles: ["readWrite", "dbAdmin"]})'
          kill $$!
          wait $$!
          mv /data/new /data/main
      fi
      exec mongod --dbpath /data/main --bind_ip 127.0.0.1 --port $$PORT --auth --quiet

secrets:
  APP-mongodb-password: {external: true}
