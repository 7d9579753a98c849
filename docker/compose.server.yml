# The bootstrap server of a run: it archives the run, relays for nodes behind NAT, and serves the web page.
# `atoll host --service compose` writes a file that needs no setup. With this one and a run on local files, copy those
# next to run.toml, readable by user 10001, and add --share-data and /etc/atoll/NAME to `command`.
#
#   ATOLL_RUN=/srv/run ATOLL_HOST=run.example.org docker compose -f docker/compose.server.yml up -d --build
#   docker compose -f docker/compose.server.yml exec bootstrap cat /state/invitation
#
# The second command prints what volunteers join with. In a private run, send it like a password.
#
# Set these in the environment or in the file docker/.env, which later commands read too:
#   ATOLL_RUN            absolute path of the folder with the signed run.toml and its run.files; keep your key elsewhere
#   ATOLL_HOST           the server's public DNS name or IPv4 address
# These are optional:
#   ATOLL_HOST_KIND      dns4 for a name (the default), or ip4 for an address
#   ATOLL_PORT           the public TCP port (default: 31337)
#   ATOLL_ARCHIVE_SIZE   disk space for old checkpoints and averages (default: 20GB)
#   ATOLL_HTTP_PUBLISH   host address and port of the web page (default: 127.0.0.1:8080)
#   PIP_INDEX_URL, PIP_EXTRA_INDEX_URL, PIP_FIND_LINKS, TORCH_INDEX_URL   build arguments of the image
name: atoll-server

services:
  # Only the organiser can read run.files, so root copies the run for the server's unprivileged user.
  copy-run:
    image: atoll:local
    pull_policy: never
    user: root
    network_mode: none
    read_only: true
    entrypoint:
      - sh
      - -ec
      - |
        mkdir -p /state/run/run.files
        cp /etc/atoll/run.toml /state/run
        if [ -d /etc/atoll/run.files ]; then cp -RLup /etc/atoll/run.files /state/run; fi
        chown -R atoll:atoll /state/run
    volumes: &volumes
      # This volume holds the identity in the published address, and the archive. `down --volumes` deletes both.
      - state:/state
      - type: bind
        source: ${ATOLL_RUN:?set ATOLL_RUN to the folder that holds run.toml}
        target: /etc/atoll
        read_only: true
        bind:
          create_host_path: false

  bootstrap:
    depends_on:
      copy-run: {condition: service_completed_successfully}
    image: atoll:local
    build:
      context: ..
      dockerfile: docker/Dockerfile
      args:
        PIP_INDEX_URL: ${PIP_INDEX_URL:-}
        PIP_EXTRA_INDEX_URL: ${PIP_EXTRA_INDEX_URL:-}
        PIP_FIND_LINKS: ${PIP_FIND_LINKS:-}
        TORCH_INDEX_URL: ${TORCH_INDEX_URL:-}
    command: [bootstrap, --archive, --relay, --http, "0.0.0.0:8080"]
    restart: unless-stopped
    init: true
    stop_grace_period: 30s
    read_only: true
    tmpfs:
      - /tmp:size=64m,mode=1777
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ulimits:
      nofile: 65536
    logging:
      driver: local
    environment:
      ATOLL_MANIFEST: /state/run/run.toml
      ATOLL_ADDRESS_FILE: /state/invitation
      ATOLL_LISTEN: /ip4/0.0.0.0/tcp/31337
      ATOLL_ANNOUNCE: /${ATOLL_HOST_KIND:-dns4}/${ATOLL_HOST:?set ATOLL_HOST to the public name of this server}/tcp/${ATOLL_PORT:-31337}
      ATOLL_ARCHIVE_SIZE: ${ATOLL_ARCHIVE_SIZE:-20GB}
    volumes: *volumes
    ports:
      - "${ATOLL_PORT:-31337}:31337"
      - "${ATOLL_HTTP_PUBLISH:-127.0.0.1:8080}:8080"
    healthcheck:
      test: [CMD, atoll-entrypoint, probe, 127.0.0.1, "31337", --written, /state/address, --fresh, /state/events.jsonl]
      interval: 30s
      timeout: 10s
      start_period: 120s
      retries: 3

volumes:
  state:
