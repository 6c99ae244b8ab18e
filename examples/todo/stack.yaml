# The smallest application with a managed database. The README and docs/guides/databases.md deploy it.
name: todo
services:
  db:
    x-database: postgres:18
  web:
    x-driver: process
    build: .
    command: sh -c 'exec gunicorn app:app --preload --threads 4 --bind $$LISTEN_HOST:$$PORT'
    ports: ["8080:80"]
    depends_on: [db] # sets DATABASE_URL
    healthcheck: {test: [TCP, "80"], interval: 2s, start_period: 60s}
    deploy: {update_config: {order: start-first}}
