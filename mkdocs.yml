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

# Redirects at paths that released versions print, and the design notes.
not_in_nav: |
  /disasters.md
  /dns-drivers.md
  /drivers.md
  /install.md
  /secret-drivers.md
  /internals/design/

nav:
  - Overview: index.md
  - Get started:
      - get-started/install.md
      - get-started/quickstart.md
      - get-started/deploy-from-source.md
      - get-started/team-cluster.md
  - How-to guides:
      - guides/migrate-from-docker-swarm.md
      - guides/build.md
      - guides/applications.md
      - guides/deployments.md
      - guides/rolling-updates.md
      - guides/autoscaling.md
      - guides/secrets.md
      - guides/volumes.md
      - guides/jobs.md
      - guides/placement.md
      - guides/images.md
      - guides/databases.md
      - guides/django.md
      - guides/ci-cd.md
      - guides/python-workflows.md
      - guides/service-discovery.md
      - guides/https.md
      - guides/reverse-proxy.md
      - guides/http-options.md
      - guides/protect-services.md
      - guides/http2.md
      - guides/nodes.md
      - guides/upgrade.md
      - guides/backup-restore.md
      - guides/monitoring.md
      - guides/logs.md
      - guides/access-control.md
      - guides/quotas.md
      - guides/rotate-credentials.md
  - Troubleshooting:
      - troubleshooting/services.md
      - troubleshooting/nodes.md
      - troubleshooting/disaster-recovery.md
      - troubleshooting/errors.md
  - Concepts:
      - concepts/architecture.md
      - concepts/load-balancing.md
      - concepts/networking.md
      - concepts/drivers.md
      - concepts/security.md
      - concepts/reliability.md
      - concepts/performance.md
      - concepts/comparison.md
  - Reference:
      - reference/swarmctl.md
      - reference/cli-conventions.md
      - reference/supervisor.md
      - reference/settings.md
      - reference/application-types.md
      - reference/compose-file.md
      - reference/port-options.md
      - reference/task-environment.md
      - reference/docker-compatibility.md
      - reference/ports.md
      - reference/limits.md
      - reference/roles.md
      - reference/metrics.md
      - reference/metrics-history.md
      - reference/drivers.md
      - reference/driver-protocols.md
      - reference/python-client.md
      - reference/glossary.md
  - Contributing:
      - internals/README.md
      - internals/writing-a-driver.md
      - internals/protocol.md
      - internals/conformance.md
      - internals/measurements.md
