site_name: swarmbus
site_description: Run and update services on a cluster of Linux hosts, in containers or as native processes
theme:
  name: readthedocs
  highlightjs: false
plugins:
  - search
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

# Pages that only the developer documentation links to.
not_in_nav: |
  /internals/conformance.md
  /internals/protocol.md
  /internals/design/

nav:
  - Overview: index.md
  - Get started:
      - An application on one server:
          - get-started/deploy-from-source.md
          - guides/applications.md
          - guides/git.md
          - guides/migrate-from-heroku.md
      - A cluster for users of Docker Swarm:
          - get-started/team-cluster.md
          - guides/deployments.md
          - guides/migrate-from-docker-swarm.md
      - On your computer:
          - get-started/install.md
          - get-started/quickstart.md
  - How-to guides:
      - Deploy:
          - guides/autoscaling.md
          - guides/secrets.md
          - guides/volumes.md
          - guides/jobs.md
          - guides/placement.md
          - guides/images.md
          - guides/databases.md
          - guides/ci-cd.md
      - Network:
          - guides/service-discovery.md
          - guides/https.md
          - guides/reverse-proxy.md
          - guides/protect-services.md
      - Operate:
          - guides/nodes.md
          - guides/upgrade.md
          - guides/backup-restore.md
          - guides/dashboard.md
          - guides/monitoring.md
          - guides/alerts.md
          - guides/logs.md
          - guides/access-control.md
          - guides/rotate-credentials.md
  - Troubleshooting:
      - troubleshooting/services.md
      - troubleshooting/nodes.md
      - troubleshooting/disaster-recovery.md
      - troubleshooting/errors.md
  - Concepts:
      - concepts/architecture.md
      - concepts/load-balancing.md
      - concepts/drivers.md
      - concepts/security.md
      - concepts/reliability.md
      - concepts/performance.md
      - concepts/comparison.md
  - Reference:
      - Commands and APIs:
          - reference/swarmctl.md
          - reference/cli-conventions.md
          - reference/supervisor.md
          - reference/settings.md
          - reference/python-client.md
          - reference/python-workflows.md
          - reference/docker-compatibility.md
          - reference/glossary.md
      - Applications:
          - reference/application-types.md
          - reference/application-files.md
          - reference/builds.md
          - reference/compose-file.md
          - reference/compose-keys.md
          - reference/releases.md
          - reference/task-environment.md
          - reference/task-isolation.md
          - reference/drivers.md
          - reference/driver-protocols.md
          - reference/volumes.md
          - reference/operations.md
          - reference/databases.md
      - Networking:
          - reference/port-options.md
          - reference/http.md
          - reference/traffic.md
          - reference/networks.md
          - reference/ports.md
          - reference/listeners.md
      - Cluster:
          - reference/nodes.md
          - reference/issues.md
          - reference/metrics.md
          - reference/metrics-history.md
          - reference/roles.md
          - reference/permissions.md
          - reference/quotas.md
          - reference/limits.md
          - reference/versions.md
  - Contributing:
      - internals/README.md
      - internals/development.md
      - internals/writing-a-driver.md
      - internals/testing.md
      - internals/stored-data.md
      - internals/measurements.md
