#!/usr/bin/env bash
# Removes dead or live nodes: remove-node.sh IP META_PORT | host=NAME [-c CONF_DIR]; see docs/tools.md
exec "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/run" "$0" remove "$@"
