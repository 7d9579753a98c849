# A complete swarm on one machine: a bootstrap peer, three nodes and an observer, running the same commands as on
# separate machines. The run's web page is at http://127.0.0.1:8080/.
#
#   docker compose -f docker/compose.yaml up --build
#   docker compose -f docker/compose.yaml up --scale node=2           (adds two nodes)
#   docker compose -f docker/compose.yaml --profile monitoring up     (adds Prometheus and Grafana)
#
# All settings are optional. Set them in the environment or in the file docker/.env:
#   ATOLL_MANIFEST_FILE   absolute path of your signed manifest ($PWD/run.toml); without it, the bootstrap peer creates
#                         a small demo run, which is private if one of its ports is published beyond 127.0.0.1
#   ATOLL_TEXT            absolute path of the training text (a folder or file), if the manifest trains on text
#   ATOLL_ADMIT           `open` lets anybody join the demo run, wherever it is published
#   ATOLL_ROUNDS          number of rounds of the demo run
#   ATOLL_ANNOUNCE        addresses at which nodes reach the bootstrap peer, separated by spaces
#   ATOLL_PUBLISH         host address on which the bootstrap peer's port is published (default: 127.0.0.1)
#   ATOLL_HTTP_PUBLISH    host address and port of the web page (default: 127.0.0.1:8080)
#   ATOLL_HEALTHY_WITHIN  a node is unhealthy after this many seconds without a commit of its work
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
    # With this and ATOLL_COMPOSE_SERVICE, a node's last line says how to get the model out of its volume.
    ATOLL_COMPOSE_PROJECT: ${COMPOSE_PROJECT_NAME:-atoll}

# /state is the state folder of a named node, so it mounts the shared cache elsewhere.
x-named-environment: &named-environment
  <<: *node-environment
  HOME: /cache
  ATOLL_CACHE: /cache/cache/atoll
  HF_HOME: /cache/cache/huggingface
  TORCHINDUCTOR_CACHE_DIR: /cache/cache/inductor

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
      ATOLL_HTTP: 0.0.0.0:8080
      ATOLL_ADMIT: ${ATOLL_ADMIT:-}
      ATOLL_PUBLISHED_AT: ${ATOLL_PUBLISH:-127.0.0.1} ${ATOLL_HTTP_PUBLISH:-127.0.0.1:8080}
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
      - "${ATOLL_HTTP_PUBLISH:-127.0.0.1:8080}:8080"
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
      <<: *named-environment
      ATOLL_NAME: node-1
      ATOLL_COMPOSE_SERVICE: node-1
    volumes: [node-1:/state, cache:/cache, address:/run/atoll:ro, *text]

  node-2:
    <<: *node
    environment:
      <<: *named-environment
      ATOLL_NAME: node-2
      ATOLL_COMPOSE_SERVICE: node-2
    volumes: [node-2:/state, cache:/cache, address:/run/atoll:ro, *text]

  node-3:
    <<: *node
    environment:
      <<: *named-environment
      ATOLL_NAME: node-3
      ATOLL_COMPOSE_SERVICE: node-3
    volumes: [node-3:/state, cache:/cache, address:/run/atoll:ro, *text]

  # Further nodes: `--scale node=2` adds node-4 and node-5.
  node:
    <<: *node
    deploy:
      replicas: 0
    depends_on:
      bootstrap: {condition: service_healthy}
      node-1: {condition: service_started}
      node-2: {condition: service_started}
      node-3: {condition: service_started}
    environment:
      <<: *node-environment
      # The three named nodes are not replicas, because one container cannot belong to two services.
      # Each replica takes the first free state folder in here, and is named after it.
      ATOLL_NODES_FOLDER: /nodes
      ATOLL_FIRST_NODE: "4"
      ATOLL_COMPOSE_SERVICE: node
    volumes: [cache:/state, nodes:/nodes, address:/run/atoll:ro, *text]

  # The observer computes the validation loss that the page shows.
  observer:
    <<: *node
    command: [observe]
    volumes: [observer:/state, address:/run/atoll:ro, *text]

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v2.53.0
    restart: unless-stopped
    volumes:
      - ./monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    ports: ["127.0.0.1:9090:9090"]

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:11.1.0
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/atoll/dashboard.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
    volumes:
      - ./monitoring/grafana-datasource.yml:/etc/grafana/provisioning/datasources/atoll.yml:ro
      - ./monitoring/dashboard.json:/etc/atoll/dashboard.json:ro
    ports: ["127.0.0.1:3000:3000"]

volumes:
  bootstrap:
  observer:
  nodes:
  node-1:
  node-2:
  node-3:
  # The nodes share their downloads and compiled kernels.
  cache:
  # The bootstrap peer writes the run address here, and the nodes read it.
  address:
  prometheus:
