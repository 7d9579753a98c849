#!/bin/sh
# The entrypoint of the atoll image. The first argument selects what to start:
#
#   bootstrap [OPTIONS]   a bootstrap peer. It serves the manifest at ATOLL_MANIFEST, or else the one mounted at
#                         /etc/atoll/manifest.toml, or else a demo manifest that it creates and signs on its first start.
#   node [OPTIONS]        a training node. It joins ATOLL_ADDRESS, or waits for an address in ATOLL_ADDRESS_FILE.
#                         With ATOLL_NODES_FOLDER, it takes the first free state folder there (node-1, node-2, ...),
#                         counting from ATOLL_FIRST_NODE.
#   observe [OPTIONS]     an observer. It finds the run in the same way as a node.
#   health                the health check of a node or an observer.
#   probe HOST PORT ...   the health check of a bootstrap peer.
#   anything else         a program, or an atoll command (status, manifest, generate, ...).
#
# Nearly every option of node, observe and bootstrap has an ATOLL_ variable; `atoll node --help` lists them.
set -eu

state=${ATOLL_STATE:-/state}
# This file names the state folder that this container has taken from ATOLL_NODES_FOLDER.
claim=${TMPDIR:-/tmp}/atoll-state-folder

# torch creates this folder while it is imported. With `docker run --user` that fails, so torch has to choose another.
if ! { mkdir -p "${TORCHINDUCTOR_CACHE_DIR:-}" && [ -w "$TORCHINDUCTOR_CACHE_DIR" ]; } 2>/dev/null; then
    unset TORCHINDUCTOR_CACHE_DIR
fi

# The bootstrap peer writes the run address once it is ready, and a node may start before that.
wait_for_address() {
    limit=${ATOLL_ADDRESS_WAIT:-300}
    waited=0
    while [ ! -s "$ATOLL_ADDRESS_FILE" ]; do
        if [ "$waited" -ge "$limit" ]; then
            echo "atoll: error: no run address in $ATOLL_ADDRESS_FILE after $limit s; is the bootstrap peer up?" >&2
            exit 4
        fi
        if [ "$waited" -eq 0 ]; then echo "atoll: waiting for a run address in $ATOLL_ADDRESS_FILE" >&2; fi
        sleep 1
        waited=$((waited + 1))
    done
}

# Replicas of a Compose service are identical, so each one locks a state folder of its own. The node inherits the lock
# as file descriptor 9, and the system releases it when the container ends.
claim_state_folder() {
    number=$((${ATOLL_FIRST_NODE:-1} - 1))
    while :; do
        number=$((number + 1))
        ATOLL_STATE=$ATOLL_NODES_FOLDER/node-$number
        mkdir -p "$ATOLL_STATE"
        exec 9>>"$ATOLL_STATE.claim"
        code=0
        flock --nonblock --conflict-exit-code 100 9 || code=$?
        if [ "$code" -eq 0 ]; then break; fi
        if [ "$code" -ne 100 ]; then
            echo "atoll: error: cannot lock $ATOLL_STATE.claim; ATOLL_NODES_FOLDER must be on a local disk" >&2
            exit 6
        fi
    done
    echo "$ATOLL_STATE" >"$claim"
    export ATOLL_STATE ATOLL_NAME="${ATOLL_NAME:-node-$number}"
    device=$(printenv "ATOLL_DEVICE_$number" || true)
    if [ -n "$device" ]; then export ATOLL_DEVICE="$device"; fi
}

# `command -v` would also find the shell's own `export` and `eval`, which are atoll commands too.
is_program() (
    case $1 in */*) exit 0 ;; esac
    IFS=:
    for folder in $PATH; do
        if [ -f "$folder/$1" ] && [ -x "$folder/$1" ]; then exit 0; fi
    done
    exit 1
)

# Compose states where it publishes the bootstrap peer's two ports.
is_on_loopback() {
    case ${ATOLL_PUBLISHED_AT:-} in
    127.*" "127.*) return 0 ;;
    *) return 1 ;;
    esac
}

# A demo that was created on loopback is open, and must not reach the network by mistake.
check_demo() {
    if [ -z "${ATOLL_PUBLISHED_AT:-}" ] || is_on_loopback || [ "${ATOLL_ADMIT:-}" = open ]; then return; fi
    if grep -q '^admit *= *"open"' "$ATOLL_MANIFEST"; then
        echo "atoll: error: anybody could join this run at the published ports; start a private one after" \
            "\`docker compose down --volumes\`, or set ATOLL_ADMIT=open" >&2
        exit 2
    fi
}

make_manifest() {
    echo "atoll: no manifest was given; creating and signing a demo manifest with ${ATOLL_ROUNDS:-60} rounds" >&2
    # The file gets its final name only after it is signed.
    draft=$state/manifest.part
    rm -f "$draft"
    admit=link
    if is_on_loopback; then admit=open; fi
    admit=${ATOLL_ADMIT:-$admit}
    atoll manifest new --name compose --rounds "${ATOLL_ROUNDS:-60}" --admit "$admit" -o "$draft" >/dev/null
    atoll manifest sign "$draft" --key "$state/owner.key" >/dev/null
    mv "$draft" "$ATOLL_MANIFEST"
}

case "${1:-node}" in
bootstrap)
    shift
    if [ -z "${ATOLL_MANIFEST:-}" ]; then
        # Compose mounts an empty file when the user gives no manifest.
        if [ -s /etc/atoll/manifest.toml ]; then
            ATOLL_MANIFEST=/etc/atoll/manifest.toml
        else
            ATOLL_MANIFEST=$state/manifest.toml
            if [ ! -e "$ATOLL_MANIFEST" ]; then make_manifest; fi
            check_demo
        fi
        export ATOLL_MANIFEST
    fi
    # The address of a private run admits nodes, so it stays out of the log if a file has it.
    if [ -n "${ATOLL_ADDRESS_FILE:-}" ]; then exec >/dev/null; fi
    exec atoll bootstrap "$@"
    ;;
node | observe)
    command=${1:-node}
    if [ "$#" -gt 0 ]; then shift; fi
    if [ "$command" = node ] && [ -n "${ATOLL_NODES_FOLDER:-}" ]; then claim_state_folder; fi
    if [ -z "${ATOLL_ADDRESS:-}" ] && [ -n "${ATOLL_ADDRESS_FILE:-}" ]; then
        wait_for_address
        export ATOLL_ADDRESS="@$ATOLL_ADDRESS_FILE"
    fi
    exec atoll "$command" "$@"
    ;;
health)
    if [ -n "${ATOLL_NODES_FOLDER:-}" ] && [ -s "$claim" ]; then state=$(cat "$claim"); fi
    exec atoll status --state "$state" --max-age "${ATOLL_HEALTHY_WITHIN:-300}"
    ;;
probe)
    shift
    exec python3 /usr/local/lib/atoll-probe.py "$@"
    ;;
*)
    # Run the program of that name if there is one, and an atoll command otherwise.
    if is_program "$1"; then exec "$@"; fi
    exec atoll "$@"
    ;;
esac
