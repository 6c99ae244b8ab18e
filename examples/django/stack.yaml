# A Django site with PostgreSQL, a migration, static files, a worker, and a nightly job.
#
#     openssl rand -hex 32 | swarmctl secret create django-key
#     swarmctl env set ALLOWED_HOSTS=10.0.0.5
#     swarmctl deploy
name: notes

x-app: &app
  x-driver: process
  build: .
  depends_on: [db] # sets DATABASE_URL, PGHOST, PGPASSWORD, and the other PG variables
  secrets: [django-key]
  environment:
    SECRET_KEY: '{{secret "django-key"}}'

services:
  db:
    x-database: postgres:18

  release:
    <<: *app
    command: python manage.py migrate --no-input
    deploy: {mode: replicated-job, restart_policy: {condition: none}}

  web:
    <<: *app
    command: sh -c 'exec gunicorn mysite.wsgi --threads 4 --bind $$LISTEN_HOST:$$PORT'
    ports: ["8000:80"]
    healthcheck: {test: [TCP, "80"], interval: 2s, start_period: 60s}
    deploy: {replicas: 2, update_config: {order: start-first, failure_action: rollback}}

  worker:
    <<: *app
    command: python manage.py count_words
    deploy: {update_config: {failure_action: rollback}}

  nightly:
    <<: *app
    command: python manage.py delete_old_notes
    deploy: {mode: replicated-job, x-schedule: "30 2 * * *"}

secrets:
  django-key: {external: true}
