# A single MariaDB server, which is compatible with MySQL, for the application APP.
#
# On each Debian or Ubuntu node, install the server:
#
#     apt install mariadb-server bubblewrap && systemctl disable --now mariadb
#
# Start it, and give the application its address. If the code reads other variables, set those to the URL's parts.
#
#     password=$(openssl rand -hex 16)
#     printf %s "$password" | swarmctl secret create APP-mysql-password - && {
#       swarmctl db recipe mysql APP | swarmctl stack deploy -c - APP-mysql
#       swarmctl env set APP "DATABASE_URL=mysql://app:$password@127.0.0.1:3306/app"
#     }
#
# The server has no backups until you add them. It stops during each one:
#
#     swarmctl volume backup APP-mysql_data --to NODE:/srv/backup --schedule '0 3 * * *' --stop
#
# For a second server in the cluster, save this file, and change the published port here and in the URL.
services:
  db:
    x-driver: process
    command: [sh, -ec, ". $$SWARMBUS_CONFIGS_DIR/start.sh"]
    user: mysql
    configs: [start.sh]
    secrets: [APP-mysql-password]
    volumes: ["data:/data"]
    ports:
      - {target: 3306, published: 3306, x-ingress: {address: 127.0.0.1}}
    healthcheck:
      test: mariadb-admin --no-defaults --socket=/tmp/mysql.sock ping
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
      PATH=$$PATH:/usr/sbin
      if [ ! -e /data/main ]; then
          rm -rf /data/new # left by an interrupted initialization
          mariadb-install-db --no-defaults --datadir=/data/new --skip-test-db --skip-name-resolve >/dev/null
          mariadbd --no-defaults --datadir=/data/new --bootstrap <<SQL
      flush privileges;
      create database app character set utf8mb4;
      grant all on app.* to app identified by '$$(cat $$SWARMBUS_SECRETS_DIR/APP-mysql-password)';
      SQL
          mv /data/new /data/main
      fi
      exec mariadbd --no-defaults --datadir=/data/main --socket=/tmp/mysql.sock --pid-file=/tmp/mysql.pid \
          --bind-address=127.0.0.1 --port=$$PORT --skip-name-resolve --character-set-server=utf8mb4

secrets:
  APP-mysql-password: {external: true}
