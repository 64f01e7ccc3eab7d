#!/usr/bin/env bash
# Creates the virtual environment .venv on first use, or updates it. `env.sh --dev` adds the test dependencies.
# Prints a line for each step, and nothing if the environment is current. On failure, prints the reason and exits 1.
set -euo pipefail
root=$(dirname "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")")
venv=${IOTDB_VENV:-$root/.venv}
venv=${venv%/}
lock=server
[ "${1:-}" = --dev ] && lock=dev

say() { printf 'env: %s\n' "$*" >&2; }
die() { printf 'env: %s\n' "$*" >&2; exit 1; }
trap 'exit 130' INT  # an interruption is not a failure

stamp=$venv/.installed-$lock
unfinished=$venv.unfinished  # exists during an installation, so that an interrupted one is redone

is_current() {
  [ ! -e "$unfinished" ] || return 1
  [ "$lock" = server ] || cmp -s "$venv/.installed-clients" "$root/requirements/clients.txt" || return 1
  cmp -s "$stamp" "$root/requirements/$lock.lock" && return 0
  [ "$lock" = server ] && cmp -s "$venv/.installed-dev" "$root/requirements/dev.lock"
}
is_current && exit 0

mkdir -p "$(dirname "$venv")"
exec 9<"$(dirname "$venv")"
if command -v flock >/dev/null; then flock 9; fi  # another script may be installing
is_current && exit 0

is_supported() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null; }

python=${PYTHON:-}
if [ -z "$python" ]; then
  for name in python3.14 python3 python3.15; do # some dependencies have no wheels for 3.15 yet
    if is_supported "$name"; then
      python=$name
      break
    fi
  done
fi
[ -n "$python" ] || die "Python 3.14 or later is needed and was not found: see docs/deployment.md, Python"
is_supported "$python" || die "$python is older than Python 3.14: see docs/deployment.md, Python"
"$python" -c 'import venv, ensurepip' 2>/dev/null ||
  die "$python lacks venv or pip: apt install python3.14-venv"

is_usable() { is_supported "$venv/bin/python" && "$venv/bin/python" -m pip --version &>/dev/null; }
if [ -e "$unfinished" ] || { [ -e "$venv" ] && ! is_usable; }; then
  rm -rf "$venv"
fi
touch "$unfinished"
if [ ! -x "$venv/bin/python" ]; then
  say "creating a virtual environment in $venv with $("$python" --version)"
  "$python" -m venv "$venv" || die "could not create it: see above"
fi
say "installing the pinned packages of requirements/$lock.lock (once; about half a minute)"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input --require-hashes \
  --requirement "$root/requirements/$lock.lock" || die "could not install them: see above"
if [ "$lock" = dev ]; then
  say "installing the stock client for the tests"
  # Its own pins allow neither this Python nor numpy 2: install it without them; the lock file has its dependencies.
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-input --no-deps \
    --requirement "$root/requirements/clients.txt" || die "could not install it: see above"
  cp "$root/requirements/clients.txt" "$venv/.installed-clients"
fi
cp "$root/requirements/$lock.lock" "$stamp"
rm "$unfinished"
say "ready"
