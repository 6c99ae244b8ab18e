# Starts PostgreSQL on /data, and creates the `app` database if it doesn't exist.
umask 077
if [ ! -e /data/main ]; then
    PATH=$(ls -d /usr/lib/postgresql/*/bin | sort -V | tail -n 1):$PATH
    rm -rf /data/new # left by an interrupted initialization
    initdb --pgdata=/data/new --username=app --pwfile="$SWARMBUS_SECRETS_DIR/postgres-password" \
        --encoding=UTF8 --data-checksums --auth-local=trust --auth-host=scram-sha-256
    echo "create database app" | postgres --single -D /data/new postgres
    mv /data/new /data/main
fi
exec "/usr/lib/postgresql/$(cat /data/main/PG_VERSION)/bin/postgres" -D /data/main -k /tmp
