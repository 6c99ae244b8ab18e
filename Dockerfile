# Container image for a swarmbus node. BASE can be any image with Python 3.15 or newer and pip. Dependencies that it
# already contains aren't downloaded.
#
#     docker build -t swarmbus .
#     docker build -t swarmbus --build-arg BASE=registry.example/python:3.15 .
#
# The default tag follows Python and Debian updates. To build from the same files every time, specify a digest:
# BASE=python:3.15-slim@sha256:…
ARG BASE=python:3.15-slim
FROM ${BASE}

# Native processes need bubblewrap, and a container that may create namespaces, unless SWARMBUS_ALLOW_UNSANDBOXED is set.
RUN if command -v apt-get >/dev/null && ! command -v bwrap >/dev/null; then \
        apt-get update && apt-get install -y --no-install-recommends bubblewrap && rm -rf /var/lib/apt/lists/*; \
    fi

WORKDIR /opt/swarmbus
COPY requirements-node.lock ./
RUN python3 -m pip install --no-cache-dir --disable-pip-version-check --root-user-action=ignore \
        --require-hashes --no-deps --requirement requirements-node.lock
COPY services ./swarmbus
# Official Python images have no bytecode for the standard library. Importing compiles the modules that a node uses,
# which every process and command would otherwise compile each time it starts.
RUN python3 -m compileall -q swarmbus \
    && python3 -c 'import swarmbus.cli.supervisor, swarmbus.supervisor.settings_reader, swarmbus.supervisor.shell.run' \
    && python3 -c 'import swarmbus.agent.__main__, swarmbus.dispatcher.__main__, swarmbus.raft.__main__' \
    && python3 -c 'import swarmbus.supervisor.fork_server as template; template.load()'
COPY tools/container-node /usr/local/bin/container-node
RUN printf '#!/bin/sh\nexec python3 -P -m swarmbus.cli.supervisor "$@"\n' > /usr/local/bin/supervisor \
    && printf '#!/bin/sh\nPYTHONPATH=/opt/swarmbus exec python3 -P -m swarmbus.cli.swarmctl "$@"\n' \
        > /usr/local/bin/swarmctl \
    && cd /usr/local/bin \
    && printf '#!/bin/sh\nPYTHONPATH=/opt/swarmbus exec python3 -P -m %s "$@"\n' \
        swarmbus.features.applications.cli.remote_helper > git-remote-swarmbus \
    && chmod 0755 supervisor swarmctl git-remote-swarmbus container-node

ENV PYTHONPATH=/opt/swarmbus \
    PYTHONDONTWRITEBYTECODE=1 \
    SWARM_SOCKET=/var/lib/swarmbus/control.sock
VOLUME /var/lib/swarmbus
EXPOSE 4242 4243 4244
STOPSIGNAL SIGTERM
ENTRYPOINT ["container-node"]
