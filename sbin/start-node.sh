#!/usr/bin/env bash
# Runs nodes in the foreground: start-node.sh [--processes N|auto] [-c CONF_DIR] [overrides]; see docs/tools.md
exec "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/run" "$0" node "$@"
