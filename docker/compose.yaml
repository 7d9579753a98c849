# A complete swarm on one machine: a bootstrap peer and three nodes, running the same commands as on separate machines.
#
#   docker compose -f docker/compose.yaml up --build
#
# All settings are optional. Set them in the environment or in the file docker/.env:
#   ATOLL_MANIFEST_FILE   absolute path of your signed manifest ($PWD/run.toml); without it, the bootstrap peer creates
#                         a small demo run
#   ATOLL_TEXT            absolute path of the training text (a folder or file), if the manifest trains on text
#   ATOLL_ROUNDS          number of rounds of the demo run
#   ATOLL_ANNOUNCE        addresses at which nodes reach the bootstrap peer, separated by spaces
#   ATOLL_PUBLISH         host address on which the bootstrap peer's port is published (default: 127.0.0.1)
#   ATOLL_HEALTHY_WITHIN  a node is unhealthy after this many seconds without a commit
#   ATOLL_DEVICE, ATOLL_THREADS   see `atoll node --help`
#   PIP_INDEX_URL, PIP_EXTRA_INDEX_URL, PIP_FIND_LINKS, TORCH_INDEX_URL, CUDA   build arguments of the image
name: atoll

x-atoll: &atoll
  image: atoll:local
  # An init process forwards signals and reaps orphaned child processes.
  init: true
  stop_grace_period: 30s
  read_only: true
  tmpfs:
    - /tmp:size=64m,mode=1777
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *atoll
  # The bootstrap service builds the image. It is local, so the nodes must not look for it in a registry.
  pull_policy: never
  command: [node]
  # A node exits with code 0 when its run is over, and then stays down. After any other code Docker restarts it within a
  # minute, even if the error needs a person (docs/troubleshooting.md). Nodes also exit with code 0 when the machine shuts
  # down, so run `docker compose up -d` after a reboot.
  restart: on-failure
  depends_on:
    bootstrap:
      condition: service_healthy
  environment: &node-environment
    ATOLL_ADDRESS_FILE: /run/atoll/address
    ATOLL_DEVICE: ${ATOLL_DEVICE:-auto}
    ATOLL_THREADS: ${ATOLL_THREADS:-1}
    ATOLL_HEALTHY_WITHIN: ${ATOLL_HEALTHY_WITHIN:-300}
    ATOLL_DATA: ${ATOLL_TEXT:+/text}${ATOLL_TEXT:-}

# The path in the container ends with the path on the host, because the manifest pins the name of a single file.
# Without ATOLL_TEXT, the mount is an empty file that is never read.
x-text: &text
  type: bind
  source: ${ATOLL_TEXT:-/dev/null}
  target: /text${ATOLL_TEXT:-/none}
  read_only: true
  bind:
    create_host_path: false

services:
  bootstrap:
    <<: *atoll
    # Only this service builds the image, because parallel builds of the same tag can fail.
    build:
      context: ..
      dockerfile: docker/Dockerfile
      args:
        PIP_INDEX_URL: ${PIP_INDEX_URL:-}
        PIP_EXTRA_INDEX_URL: ${PIP_EXTRA_INDEX_URL:-}
        PIP_FIND_LINKS: ${PIP_FIND_LINKS:-}
        TORCH_INDEX_URL: ${TORCH_INDEX_URL:-}
        CUDA: ${CUDA:-}
    command: [bootstrap]
    # The bootstrap peer exits with code 0 only when it is stopped, as in a reboot. New nodes still need it afterwards.
    restart: unless-stopped
    environment:
      ATOLL_LISTEN: /ip4/0.0.0.0/tcp/31330
      ATOLL_ANNOUNCE: ${ATOLL_ANNOUNCE:-/dns4/bootstrap/tcp/31330}
      ATOLL_ADDRESS_FILE: /run/atoll/address
      ATOLL_ROUNDS: ${ATOLL_ROUNDS:-60}
    volumes:
      - bootstrap:/state
      - address:/run/atoll
      # Without ATOLL_MANIFEST_FILE this is an empty file, which the entrypoint treats as no manifest.
      # A path that does not exist is an error; Docker must not create a folder there.
      - type: bind
        source: ${ATOLL_MANIFEST_FILE:-/dev/null}
        target: /etc/atoll/manifest.toml
        read_only: true
        bind:
          create_host_path: false
    ports:
      - "${ATOLL_PUBLISH:-127.0.0.1}:31330:31330"
    healthcheck:
      # Checks that libp2p answers, the run address is written, and the event log was updated recently.
      test: [CMD, atoll-entrypoint, probe, 127.0.0.1, "31330", --written, /run/atoll/address, --fresh, /state/events.jsonl]
      interval: 10s
      timeout: 10s
      start_period: 120s
      retries: 3

  node-1:
    <<: *node
    environment:
      <<: *node-environment
      ATOLL_NAME: node-1
    volumes: [node-1:/state, address:/run/atoll:ro, *text]

  node-2:
    <<: *node
    environment:
      <<: *node-environment
      ATOLL_NAME: node-2
    volumes: [node-2:/state, address:/run/atoll:ro, *text]

  node-3:
    <<: *node
    environment:
      <<: *node-environment
      ATOLL_NAME: node-3
    volumes: [node-3:/state, address:/run/atoll:ro, *text]

volumes:
  bootstrap:
  node-1:
  node-2:
  node-3:
  # The bootstrap peer writes the run address here, and the nodes read it.
  address:
