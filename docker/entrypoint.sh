#!/bin/sh
# The entrypoint of the atoll image. The first argument selects what to start:
#
#   bootstrap [OPTIONS]   a bootstrap peer. It serves the manifest at ATOLL_MANIFEST, or else the one mounted at
#                         /etc/atoll/manifest.toml, or else a demo manifest that it creates and signs on its first start.
#   node [OPTIONS]        a training node. It joins ATOLL_ADDRESS, or waits for an address in ATOLL_ADDRESS_FILE.
#   probe HOST PORT ...   the health check of a bootstrap peer.
#   anything else         a program, or an atoll command (status, manifest, generate, ...).
#
# Nearly every option of node, observe and bootstrap has an ATOLL_ variable; `atoll node --help` lists them.
set -eu

state=${ATOLL_STATE:-/state}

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

make_manifest() {
    echo "atoll: no manifest was given; creating and signing a demo manifest with ${ATOLL_ROUNDS:-60} rounds" >&2
    # The file gets its final name only after it is signed.
    draft=$state/.manifest.part.toml
    rm -f "$draft"
    atoll manifest new --name compose --rounds "${ATOLL_ROUNDS:-60}" -o "$draft" >/dev/null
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
        fi
        export ATOLL_MANIFEST
    fi
    exec atoll bootstrap "$@"
    ;;
node)
    if [ "$#" -gt 0 ]; then shift; fi
    if [ -z "${ATOLL_ADDRESS:-}" ] && [ -n "${ATOLL_ADDRESS_FILE:-}" ]; then
        wait_for_address
        export ATOLL_ADDRESS="@$ATOLL_ADDRESS_FILE"
    fi
    exec atoll node "$@"
    ;;
probe)
    shift
    exec python3 /usr/local/lib/atoll-probe.py "$@"
    ;;
*)
    # Run the program of that name if there is one, and an atoll command otherwise.
    if command -v "$1" >/dev/null 2>&1; then exec "$@"; fi
    exec atoll "$@"
    ;;
esac
