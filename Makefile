# One command for each intent; `make help` lists them. Each works from a fresh clone.
SHELL := /bin/bash
PY := .venv/bin/python
PYTEST := $(PY) -m pytest --dist loadfile --no-loadscope-reorder --fork-nodes
SEED ?= 1
TRIALS ?= 100
PAUSE ?= 60
N ?= 20000
JOBS ?= 1
CALLS ?= 2000
STEP ?= 1
FLIPS ?= 2000
MB ?= 2048
START ?= 1
PRECISION ?= ms
export PYTHONPATH := $(CURDIR)
unexport PYTHONDONTWRITEBYTECODE  # tests start hundreds of processes: none is to compile the program anew

.PHONY: help env test test-slow test-times package test-clients lint check ci format docs sim sim-membership sim-zones soak soak-fleet soak-membership raft-oracle failover upgrade mutants catch-up bench bench-fleet bench-scale bench-peers bench-restart curves bench-storage storage-model powercut bitflips fuzz fuzz-sql agree conformance

help:            ## this list
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*##/\t/' | expand -t 18

env:             ## the isolated environment with everything that tests need
	@sbin/env.sh --dev

test: env        ## the quick tests of every package, with a real three-node cluster: five to eight minutes on 2 cores
	$(PYTEST) -n 2 -m "not slow"

test-slow: env   ## all other tests; three workers, because many of these tests wait for timeouts
	$(PYTEST) -n 3 -m slow

test-times: env  ## all tests, then the seconds that each directory and each test of 3 s or more took
	$(PYTEST) -n 2 --times --durations 0 --durations-min 3

package: env     ## build the package, install it into an environment of its own, use it with the stock client
	$(PY) -m pytest -q -s tests/cli/test_tools_installed.py

test-clients: env ## the stock Java, Go and Python clients against a cluster (builds what is installed)
	$(PY) tests/clients/run.py

lint: env        ## formatting, lint and types
	$(PY) -m ruff format --check .
	$(PY) -m ruff check .
	$(PY) -m mypy

check: lint      ## lint, import rules, generated documents, mutant patches that still apply
	$(PY) -m pytest -q tests/repo tests/mutants

ci: env          ## what CI runs: lint beside `make test`, then `make test-slow`
	$(MAKE) -j 2 lint test
	$(MAKE) test-slow

format: env      ## format the code
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .

soak: env        ## three nodes for MINUTES=30 at 70 % of the most that they take: latencies; memory, files and tasks stay flat
	$(PY) bench/soak.py --minutes $(or $(MINUTES),30)

soak-fleet: env  ## DEVICES=100000 send a row every 10 s for MINUTES=30: checked queries; memory and backlogs stay flat; FLEET=untidy
	$(PY) bench/fleet_soak.py --minutes $(or $(MINUTES),30) --seed $(SEED) $(if $(DEVICES),--devices $(DEVICES)) \
		$(if $(FLEET),--fleet $(FLEET)) $(if $(NODES),--nodes $(NODES))

raft-oracle: env ## N random directives through our Raft core and etcd's, identical text (needs Go); JOBS=n processes
	$(PY) tests/raft/oracle.py --n $(N) --seed $(SEED) $(if $(JOBS),--jobs $(JOBS))

sim: env         ## whole nodes, clients and faults in the simulated world: SEED=n for one seed; SEEDS=m START=n JOBS=2; PRECISION=us, ns
	$(PY) -m iotdb_cluster.simulation --jobs $(JOBS) --precision $(PRECISION) $(if $(SEEDS),--seeds $(SEEDS) --seed $(START),--seed $(SEED))

sim-membership: env ## random sequences of joins and leaves with crashes, simulated: SEED=n for one; SEEDS=m START=n JOBS=2; PRECISION=us, ns
	$(PY) -m iotdb_cluster.simulation --growth --jobs $(JOBS) --precision $(PRECISION) $(if $(SEEDS),--seeds $(SEEDS) --seed $(START),--seed $(SEED))

sim-zones: env   ## NODES=48 simulated nodes in three zones form a cluster, grow, and lose a zone; SEED=n
	$(PY) -m iotdb_cluster.simulation --zones $(or $(NODES),48) --precision $(PRECISION) --seeds 1 --seed $(SEED)

soak-membership: env ## nodes join, leave and die under load: MINUTES=1 at random, SCRIPT=1 the release's script
	$(PY) tests/cluster/membership.py --minutes $(or $(MINUTES),1) --seed $(SEED) $(if $(SCRIPT),--script)

failover: env    ## how long writes wait when a node is killed or stands still: TRIALS=100 kills, PAUSE=60 seconds away; HOSTS=1: whole hosts
	$(PY) tests/cluster/failover.py --trials $(TRIALS) --pause-s $(PAUSE) --seed $(SEED) $(if $(HOSTS),--hosts)

upgrade: env     ## a rolling upgrade of six nodes from the previous release, under writes and reads of 0.12 and current clients
	$(PY) -m pytest -q tests/released/upgrade_six_nodes.py

mutants: env     ## planted bugs: each must turn the suite that its patch names red; ONLY="name ..." for some of them
	$(PY) tests/mutants/run.py $(if $(ONLY),--only $(ONLY))

catch-up: env    ## a follower that was down while MB=2048 MiB were written catches up by snapshots: memory, digests
	$(PY) bench/catch_up.py --mb $(MB) --seed $(SEED)

bench-peers: env ## the same requests to VictoriaMetrics, InfluxDB and QuestDB, where they are installed; SMALL=1; QUESTDB_JAR=file
	-@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps --requirement requirements/clients.txt
	$(PY) bench/peers.py $(if $(SMALL),--small)

bench-fleet: env ## fleets beside VictoriaMetrics: DEVICES=10000 TICKS=30 SEED=1; SMALL=1; SCALE="devices ticks nodes" or all; ONLY=here
	$(PY) bench/fleet.py --seed $(SEED) $(if $(DEVICES),--devices $(DEVICES)) $(if $(TICKS),--ticks $(TICKS)) \
		$(if $(SMALL),--small) $(if $(SCALE),--scale $(SCALE)) $(if $(ONLY),--only $(ONLY)) $(if $(FLEET),--fleets $(FLEET))

bench-scale: env ## one database on 1 to 12 nodes against its targets; ROWS="share ingest hourly writes latency ten"; BASE=51cbfc0; SMALL=1
	-@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps --requirement requirements/clients.txt
	$(PY) bench/scale.py $(if $(ROWS),--rows $(ROWS)) $(if $(BASE),--base $(BASE)) $(if $(SMALL),--small)

bench-restart: env ## a killed node with MB=1024 MiB of log to replay: seconds until it serves, CPU, memory
	$(PY) bench/restart.py --mb $(if $(filter file,$(origin MB)),1024,$(MB)) --seed $(SEED)

bench: env       ## what each kind of request costs beside BASE=d08a80a, on one node and three; NODES=1, PARTS="reads writes thin", SMALL=1
	-@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps --requirement requirements/clients.txt
	$(PY) bench/request_cost.py $(if $(BASE),--base $(BASE)) $(if $(SMALL),--small) $(if $(NODES),--nodes $(NODES)) \
		$(if $(PARTS),--parts $(PARTS))

curves: env      ## how costs follow clients, series and points, as SVG plots; SMALL=1 for a short form; POINTS=20000000
	-@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps --requirement requirements/clients.txt
	$(PY) bench/curves.py $(if $(POINTS),--points $(POINTS)) $(if $(SMALL),--small)

bench-storage: env ## storage alone: ingest, size, reading, late data, opening, schema; SMALL=1 for a minute's form (fetches pyarrow)
	-@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --requirement requirements/bench.txt
	$(PY) bench/storage.py $(if $(SMALL),--small)

storage-model: env ## the store against a dict: N=20000 random histories, JOBS processes
	$(PY) tests/storage/histories.py --n $(N) --seed $(SEED) --jobs $(JOBS)

powercut: env    ## power cuts at each of the first CALLS=2000 calls of a disk, for one node, two, all; JOBS, STEP=1
	$(PY) -m iotdb_cluster.simulation.powercut --calls $(CALLS) --step $(STEP) --jobs $(JOBS) --seed $(SEED)

bitflips: env    ## FLIPS=2000 flipped bits in every kind of file: noticed or harmless, never a wrong value
	$(PY) tests/damage/flips.py --n $(FLIPS) --seed $(SEED)

fuzz: env        ## nonsense for a cluster of its own, MINUTES=1: no answer but a status, nobody else is disturbed
	$(PY) tests/conformance/fuzz.py --minutes $(or $(MINUTES),1) --seed $(SEED)

fuzz-sql: env    ## N statements generated from the grammars: none ends in an internal error
	FUZZ_STATEMENTS=$(N) FUZZ_SEED=$(SEED) $(PY) -m pytest -s --timeout=0 tests/sql/test_sql_internal_errors.py

agree: env       ## N random queries: a naive model, one node and two sharded clusters give the same answers; PRECISION=us, ns; FLEETS=1: only fleets
	$(PY) tests/query/agree.py --queries $(N) --seed $(SEED) --precision $(PRECISION) $(if $(FLEETS),--fleets)
	$(if $(FLEETS),,$(PY) tests/tables/select/agree.py --queries $$(($(N) / 10)) --seed $(SEED))

.PHONY: migration-check
migration-check: env ## fill the empty IoTDB 2.0 at SOURCE=HOST:PORT with POINTS, migrate it, import its directory DATA, compare queries
	$(PY) tests/cli/migrate/check_real.py --source $(SOURCE) --data $(DATA) --points $(or $(POINTS),20000000)

conformance: env ## every transcript of a real 0.12.5 through every node, also with everything flushed in between; PRECISION=us, ns
	$(PY) tests/conformance/run.py --long --precision $(PRECISION)
	TABLE_NODES=3 $(PY) -m pytest -q tests/conformance/test_conformance_later.py -k table_transcripts
