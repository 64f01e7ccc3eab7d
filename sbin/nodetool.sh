#!/usr/bin/env bash
# Inspects and administers a cluster: nodetool.sh [-h HOST] [-p PORT] COMMAND; nodetool.sh help
exec "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")/run" "$0" nodetool "$@"
