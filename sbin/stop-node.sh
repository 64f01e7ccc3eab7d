#!/usr/bin/env bash
# Stops a node: stop-node.sh [CONF_DIR] [-p PORT] [-t SECONDS]
exec "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/run" "$0" stop-node "$@"
