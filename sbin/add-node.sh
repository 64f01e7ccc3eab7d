#!/usr/bin/env bash
# Joins a running cluster: add-node.sh [--processes N|auto] [--replace NODE [--accept-loss]] [-c CONF_DIR] [overrides]
exec "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/run" "$0" node -a "$@"
