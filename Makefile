# One target for each task; `make help` lists them. Each works from a fresh clone.
SHELL := /bin/bash
PY := .venv/bin/python
CLIENT_VENV := .venv-client
DOCS_VENV := .venv-docs
PYTEST := $(PY) -m pytest --dist loadfile --no-loadscope-reorder --fork-nodes
NAME :=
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
FRESH_SEED := $(shell date +%s)
export PYTHONPATH := $(CURDIR)
unexport PYTHONDONTWRITEBYTECODE  # tests start hundreds of processes: they must share compiled bytecode

TARGETS := $(shell sed -nE 's/^([a-z][a-z-]*):.*/\1/p' Makefile)
EVERYDAY := test ci test-full release lint check format docs bench soak env help
# A check is a target, followed by the variables that shorten it. LONG=1 runs each at its own default size instead.
SIMULATED_CHECKS := fresh-seeds,SEEDS=30 sim-installation,SEEDS=20 sim-outages,SEEDS=4 sim-links,SEEDS=6 \
	sim-restores,SEEDS=6 sim-corrections,SEEDS=4 sim-zones,NODES=12 powercut,STEP=37 bitflips,FLIPS=200 \
	storage-model,N=100 raft-oracle,N=5000
GENERATED_CHECKS := agree,N=1000 agree-grants,STATEMENTS=300 agree-postgres,QUERIES=500 agree-rules,QUERIES=200 \
	agree-statements,STATEMENTS=500 agree-types,CASES=3000 fuzz fuzz-sql,N=2000 fuzz-postgres,N=2000
COMPATIBILITY_CHECKS := conformance upgrade compare-releases test-clients test-newest-clients
LATENCY_CHECKS := failover,TRIALS=5,PAUSE=20 soak-membership soak-steady,MINUTES=7 soak-fleet,MINUTES=9 \
	soak-mixed,MINUTES=15 soak-mqtt,MINUTES=2 soak-gray,NODES=3,FAULTS=hung:0 soak-links,MINUTES=2
RELEASE_CHECKS := check-figures mutants $(SIMULATED_CHECKS) $(GENERATED_CHECKS) $(COMPATIBILITY_CHECKS) \
	$(LATENCY_CHECKS)
.PHONY: $(TARGETS)
names = $(sort $(patsubst $(1)-%,%,$(filter $(1)-%,$(TARGETS))))
comma := ,
check_named = $(filter $(1) $(1)$(comma)%,$(RELEASE_CHECKS))
UNKNOWN_CHECKS = $(strip $(foreach name,$(CHECKS),$(if $(call check_named,$(name)),,$(name))))

help:            ## this list; NAME=history shows the options of one target
	@for target in $(if $(NAME),$(NAME) bench-$(NAME) soak-$(NAME),$(EVERYDAY)); do \
		sed -nE "s/^($$target):.*## /\1 \t/p" Makefile; done | expand -t 11 | fold -s
	@$(if $(NAME),true,printf '%s\n' 'Benchmarks: $(call names,bench)' 'Soak tests: $(call names,soak)' \
		'Other targets: $(sort $(filter-out $(EVERYDAY) bench-% soak-% catch-up,$(TARGETS)))' | fold -s)

bench: bench-$(or $(NAME),requests) ## run the benchmark NAME=requests; see bench/README.md

soak: soak-$(or $(NAME),steady) ## run the soak test NAME=steady

catch-up: bench-catch-up

docs:            ## build the manual into build/site; fails on a broken link
	@cmp -s requirements/docs.txt $(DOCS_VENV)/.installed || { \
		$(or $(PYTHON),python3) -m venv --clear $(DOCS_VENV) && \
		$(DOCS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-input --no-compile \
			--requirement requirements/docs.txt && \
		cp requirements/docs.txt $(DOCS_VENV)/.installed; }
	@rm -rf build/pages && mkdir -p build/pages
	@cp --parents README.md CONTRIBUTING.md LICENSE NOTICE bench/*.md tests/README.md docs/*.* docs/design/*.* build/pages
	$(DOCS_VENV)/bin/python -m mkdocs build --config-file docs/site/mkdocs.yml
	@echo "To read and search it: python3 -m http.server --bind 127.0.0.1 --directory build/site"

env:             ## create the virtual environments for the tests
	@sbin/env.sh --dev
	@cmp -s requirements/newest-client.txt $(CLIENT_VENV)/.installed || { \
		echo "env: installing the newest Python client in $(CLIENT_VENV)" >&2 && \
		$(PY) -m venv --clear $(CLIENT_VENV) && \
		$(CLIENT_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-input --no-compile \
			--requirement requirements/newest-client.txt && \
		cp requirements/newest-client.txt $(CLIENT_VENV)/.installed; }

test: env        ## the fast tests and a smoke test on three nodes: about 2 minutes
	.ci/with-tools test $(PYTEST) -n 2 --tier test

ci: env          ## what CI runs: lint, test, and each property of the slow tests once
	$(MAKE) -j 2 lint test
	$(MAKE) test-slow

test-full: ci    ## ci, and all other tests
	$(MAKE) test-rest

release: test-full ## test-full, mutants, fresh seeds, long comparisons and soak tests
	$(MAKE) release-checks FRESH_SEED=$(FRESH_SEED)

release-checks: env ## the checks that release adds to test-full; CHECKS="agree powercut"; FRESH_SEED=n; LONG=1
	$(if $(UNKNOWN_CHECKS),$(error $(UNKNOWN_CHECKS): not among the Makefile's RELEASE_CHECKS))
	@echo "To repeat these seeds, add FRESH_SEED=$(FRESH_SEED)"
	@status=0; for check in $(if $(CHECKS),$(foreach name,$(CHECKS),$(call check_named,$(name))),$(RELEASE_CHECKS)); do \
		SECONDS=0; outcome=passed; \
		.ci/with-tools release $(MAKE) $(if $(LONG),$${check%%$(comma)*},$${check//$(comma)/ }) SKIP_BASELINE=1 \
			SEED=$(FRESH_SEED) START=$(FRESH_SEED) JOBS=$(if $(filter file,$(origin JOBS)),2,$(JOBS)) \
			|| { outcome=FAILED; status=1; }; \
		report+=("$$outcome in $$SECONDS s: $${check%%,*}"); \
	done; printf '%s\n' "$${report[@]}"; exit $$status

figures: env     ## measure the manual's figures that this release lacks, or PARTS="queries views meters installation occasional plant versus hold"; FROM=file records a saved output
	@$(if $(FROM),true,$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps --requirement requirements/shapes.txt)
	$(PY) -m bench.figures $(if $(FROM),record "$(FROM)",measure $(PARTS))

check-figures: env ## fail unless all benchmark results in the manual are of this release
	$(PY) -m bench.figures check

coverage: env    ## branch coverage of the tests of ci, nodes included, in build/coverage/html; TESTS=tests/storage
	@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --requirement requirements/coverage.txt
	@rm -rf build/coverage
	status=0; for tests in $(if $(TESTS),"$(TESTS)",--tier=test --tier=ci); do \
		.ci/with-tools ci $(PY) -m coverage run -m pytest -q -n 2 --dist loadfile --timeout=1200 $$tests || status=1; \
	done; $(PY) -m coverage combine --quiet && $(PY) -m coverage html && exit $$status

# Three workers, because many of these tests wait for timeouts.
test-slow: env   ## the tests that ci adds to test
	.ci/with-tools ci $(PYTEST) -n 3 --tier ci

test-rest: env   ## the tests that test-full adds to ci
	.ci/with-tools full $(PYTEST) -n 3 --tier full

durations: env   ## write tests/durations.txt from the latest runs of test, test-slow and test-rest
	$(PY) -m tests.support.durations

fresh-seeds: env ## SEEDS=1000 seeds of sim and 30 % as many of sim-membership, from START
	$(MAKE) sim SEEDS=$(or $(SEEDS),1000)
	$(MAKE) sim-membership SEEDS=$$(((3 * $(or $(SEEDS),1000) + 9) / 10))

package: env     ## build the package, install it into a separate environment, and test it with the stock client
	$(PY) -m pytest -q -s tests/cli/test_installed_package.py

test-clients: env ## the stock Java, Go and Python clients against a cluster (those whose toolchain is installed)
	$(PY) -m tests.clients.run

test-newest-clients: env ## the Java, Go and Python programs with the newest IoTDB clients in Maven Central, the Go proxy and PyPI
	$(PY) -m tests.clients.run registry-java registry-go registry-python

lint: env        ## formatting, lint and types
	$(PY) -m ruff format --check .
	$(PY) -m ruff check .
	$(PY) -m mypy

check: lint      ## lint, import rules, generated documents, mutant patches
	$(PY) -m pytest -q tests/repo tests/mutants

format: env      ## format the code
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .

soak-steady: env ## three nodes for MINUTES=30 at 70% of peak throughput: reports latencies, checks that memory, files and tasks do not grow
	$(PY) -m bench.soak.steady --minutes $(or $(MINUTES),30)

soak-fleet: env  ## DEVICES=100000 send a row every 10 s for MINUTES=30: checks query results, and that memory and backlogs do not grow; FLEET=untidy
	$(PY) -m bench.soak.fleet --minutes $(or $(MINUTES),30) --seed $(SEED) $(if $(DEVICES),--devices $(DEVICES)) \
		$(if $(FLEET),--fleet $(FLEET)) $(if $(NODES),--nodes $(NODES))

soak-mixed: env  ## three nodes of 1 GiB under collectors, queries and misbehaving clients for MINUTES=20: nothing valid fails, memory levels off
	$(PY) -m bench.soak.mixed --minutes $(or $(MINUTES),20) --seed $(SEED)

soak-gray: env   ## one of NODES="3 5" gets a slow disk, CPU or network: clients of the others must not notice; FAULTS="hung:0 cpu:400"; needs root
	$(PY) -m bench.soak.gray $(if $(NODES),--nodes $(NODES)) $(if $(FAULTS),--faults $(FAULTS))

soak-links: env  ## a link between two clusters is cut and their nodes are killed for MINUTES=10: the exports of both ends must be equal
	$(PY) -m bench.soak.links --minutes $(or $(MINUTES),10) --seed $(SEED)

soak-mqtt: env   ## DEVICES=10000 publish by MQTT to three nodes for MINUTES=10, and one is killed: checks latency, recovery and every row
	$(PY) -m bench.soak.mqtt --minutes $(or $(MINUTES),10) --seed $(SEED) $(if $(DEVICES),--devices $(DEVICES))

raft-oracle: env ## N random directives through our Raft core and etcd's, comparing the output (needs Go); JOBS=n processes
	$(PY) -m tests.raft.oracle --n $(N) --seed $(SEED) $(if $(JOBS),--jobs $(JOBS))

sim: env         ## deterministic simulation of nodes, clients and faults: SEED=n for one seed; SEEDS=m START=n JOBS=2; PRECISION=us, ns
	$(PY) -m iotdb_cluster.simulation $(if $(TABLES),--tables) $(if $(ROLLUPS),--rollups) $(if $(CORRECTIONS),--corrections) $(if $(SIGNALS),--signals) $(if $(MISTAKES),--mistakes) $(if $(OUTAGES),--outages) --jobs $(JOBS) --precision $(PRECISION) $(if $(SEEDS),--seeds $(SEEDS) --seed $(START),--seed $(SEED))

sim-membership: env ## random sequences of joins and leaves with crashes, simulated: SEED=n for one; SEEDS=m START=n JOBS=2; PRECISION=us, ns
	$(PY) -m iotdb_cluster.simulation --growth $(if $(ROLLUPS),--rollups) $(if $(CORRECTIONS),--corrections) $(if $(SIGNALS),--signals) --jobs $(JOBS) --precision $(PRECISION) $(if $(SEEDS),--seeds $(SEEDS) --seed $(START),--seed $(SEED))

sim-installation: env ## a whole installation against one model: 300 seeds; SEEDS=m or MINUTES=m, START=n JOBS=2 NODES=3; PROCESSES=1 real nodes
	$(PY) -m tests.installation --pairs $(if $(PROCESSES),--processes,--reduce) --jobs $(JOBS) --seed $(START) \
		$(if $(MINUTES),--minutes $(MINUTES),--seeds $(or $(SEEDS),300)) $(if $(NODES),--nodes $(NODES))

sim-links: env   ## an edge and its center with faults, outages and restores, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(PY) -m tests.installation --preset links --jobs $(JOBS) --seeds $(or $(SEEDS),200) --seed $(START)

sim-outages: env ## nodes that miss more than the log retains, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(PY) -m tests.installation --preset outages --jobs $(JOBS) --seeds $(or $(SEEDS),200) --seed $(START)

sim-corrections: env ## UPDATE and DELETE under faults, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(MAKE) sim CORRECTIONS=1 SEEDS=$(or $(SEEDS),200)

sim-restores: env   ## restores with deletes, expiry, slot moves and faults, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(PY) -m tests.installation --preset restores --jobs $(JOBS) --seeds $(or $(SEEDS),200) --seed $(START)

sim-zones: env   ## NODES=48 simulated nodes in three zones form a cluster, grow, and lose a zone; SEED=n
	$(PY) -m iotdb_cluster.simulation --zones $(or $(NODES),48) --precision $(PRECISION) --seeds 1 --seed $(SEED)

soak-membership: env ## nodes join, leave and die under load: MINUTES=1 at random, SCRIPT=1 the release's script
	$(PY) -m tests.cluster.membership.soak --minutes $(or $(MINUTES),1) --seed $(SEED) $(if $(SCRIPT),--script)

failover: env    ## write downtime when a node is killed or paused: TRIALS=100 kills, PAUSE=60 seconds; HOSTS=1: whole hosts
	$(PY) -m tests.cluster.failover --trials $(TRIALS) --pause-s $(PAUSE) --seed $(SEED) $(if $(HOSTS),--hosts)

upgrade: env     ## a rolling upgrade of six nodes from 0.2.0 through 0.8.0, under queries, materialized views and backups
	$(PY) -m pytest -q tests/released/upgrade_six_nodes.py

compare-releases: env ## the same inputs on releases and the working tree: each difference needs a reason; PARTS="commands lenient statements writes files"; ARGS=--help
	$(PY) -m tests.released.compare --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(ARGS)

mutants: env     ## mutation tests: each patch must fail the suite that it names; ONLY="name ...", JOBS=n, SKIP_BASELINE=1
	$(PY) -m tests.mutants.run --jobs $(JOBS) $(if $(SKIP_BASELINE),--skip-baseline) $(if $(ONLY),--only $(ONLY))

mutations: env   ## how many of COUNT=100 generated one-line bugs the tests of ci find; SEED=n, JOBS=n, ONLY="id ..."; ARGS=--help
	.ci/with-tools ci $(PY) -m tests.mutations $(ARGS) --seed $(SEED) --jobs $(JOBS) $(if $(COUNT),--count $(COUNT)) \
		$(if $(ONLY),--only $(ONLY))

bench-catch-up: env ## a follower that was down while MB=2048 MiB were written catches up by snapshots: memory, digests
	$(PY) -m bench.cluster.catch_up --mb $(MB) --seed $(SEED)

bench-occasional: env ## MQTT devices that publish every ten seconds, on three nodes, compared with etcd: SEED=1; ARGS=--help
	$(PY) -m bench.senders.occasional --seed $(SEED) $(ARGS)

bench-senders: env ## small writes of many senders, compared with InfluxDB: SENDERS=200 SEED=1; ONLY="lines rest"; PREVIOUS=<checkout> for the lone sender
	$(PY) -m bench.senders --seed $(SEED) $(if $(SENDERS),--senders $(SENDERS)) $(if $(ONLY),--only $(ONLY)) $(if $(PREVIOUS),--previous $(PREVIOUS))

bench-versus: env ## the stock Java client's writes and queries, compared with Apache IoTDB: DEVICES=800 SERIES=48; SMALL=1; ONLY=here; ARGS=--help
	$(PY) -m bench.versus --seed $(SEED) $(if $(DEVICES),--devices $(DEVICES)) $(if $(SERIES),--series $(SERIES)) \
		$(if $(SMALL),--rows 800 --scale 0.05) $(if $(ONLY),--only $(ONLY)) $(ARGS)

bench-fleet: env ## device fleets, compared with VictoriaMetrics: DEVICES=10000 TICKS=30 SEED=1; SMALL=1; SCALE="devices ticks nodes" or all; ONLY=here
	$(PY) -m bench.fleet --seed $(SEED) $(if $(DEVICES),--devices $(DEVICES)) $(if $(TICKS),--ticks $(TICKS)) \
		$(if $(SMALL),--small) $(if $(SCALE),--scale $(SCALE)) $(if $(ONLY),--only $(ONLY)) $(if $(FLEET),--fleets $(FLEET))

bench-live: env ## dashboards while meters write, compared with QuestDB: QUESTDB_JAR=file; PARTS="rest questdb postgres nodes history unflushed"; ARGS=--help
	$(PY) -m bench.live --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(ARGS)

bench-rush: env ## more requests than three nodes can serve: throughput, cheap panels and elections; PARTS="wall backlog reconnect"; ARGS=--help
	$(PY) -m bench.rush --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(ARGS)

bench-shapes: env ## sparse, wide, text and short-lived data, compared with ClickHouse and QuestDB: QUESTDB_JAR=file; SHAPES="wide trips"; ARGS=--help
	@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps --requirement requirements/shapes.txt
	$(PY) -m bench.shapes --seed $(SEED) $(if $(SHAPES),--shapes $(SHAPES)) $(ARGS)

bench-large: env ## billions of points, compared with ClickHouse: DATA=dir; TABLES="plant vehicles utility"; PARTS="load queries cold zones fields writing view operations undo tree_load tree sweep"; ARGS=--help
	@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps --requirement requirements/shapes.txt
	$(PY) -m bench.large --seed $(SEED) $(if $(DATA),--data $(DATA)) $(if $(TABLES),--tables $(TABLES)) \
		$(if $(PARTS),--parts $(PARTS)) $(ARGS)

bench-links: env ## replication from sites to a center: lag, CPU time and bytes; PARTS="live clocks idle sites backfill outage shapes poor_lines"; ARGS=--help
	$(PY) -m bench.links --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(ARGS)

bench-files: env ## the CPU time of importing and exporting CSV and Parquet: ROWS=4000000; PREVIOUS=checkout; ARGS=--help
	$(PY) -m bench.shapes.files --seed $(SEED) $(if $(ROWS),--rows $(ROWS)) $(if $(PREVIOUS),--previous $(PREVIOUS)) $(ARGS)

bench-hold: env ## HOLD over a year of 10,000 signals, against DuckDB and a plain avg: ARGS="--days 28"
	$(PY) -m bench.history.hold $(ARGS)

bench-time-groups: env ## Grafana's and Superset's time groups cost at most 1.2 times date_bin: METERS=100
	$(PY) -m bench.history.time_groups $(if $(METERS),--meters $(METERS))

bench-stream: env ## 100,000 devices that keep sending, with their views: PARTS="queries views meters backups installation"; ARGS=--help
	@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps --requirement requirements/shapes.txt
	$(PY) -m bench.stream --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(ARGS)

bench-years: env ## years of history against a young installation: DATA=dir; PARTS="delete drop_column stalls increment memory restart latest scenario"; ARGS=--help
	$(PY) -m bench.years --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(if $(DATA),--data $(DATA)) $(ARGS)

bench-rollup: env ## the CPU time that an hourly materialized view adds to a load: WEEKS=52; ARGS=--help
	$(PY) -m bench.history.rollup --seed $(SEED) $(if $(WEEKS),--weeks $(WEEKS)) $(ARGS)

bench-history: env ## years of data and analytic queries, compared with DuckDB: PARTS="history tree nodes short untidy analytics corrections billion"; QUERIES; DATA=dir; SMALL=1; ARGS=--help
	$(PY) -m bench.history --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(if $(QUERIES),--queries $(QUERIES)) \
		$(if $(METERS),--meters $(METERS)) $(if $(WEEKS),--weeks $(WEEKS)) $(if $(DATA),--data $(DATA)) $(if $(SMALL),--small) $(ARGS)

bench-postgres: env ## ROWS=10000000 into pandas through ADBC, compared with a real PostgreSQL; DATA=dir keeps the data
	$(PY) -m bench.requests.postgres_export $(if $(ROWS),--rows $(ROWS)) $(if $(DATA),--data $(DATA))

bench-copy: env ## ROWS=10000000 through COPY in three formats, compared with line protocol, on a node of 1 GiB
	$(PY) -m bench.requests.postgres_copy $(if $(ROWS),--rows $(ROWS))

bench-grants: env ## the cost of grants by tag, and a restart under ACCOUNTS=10000 devices with their own users; PARTS="cost restart secrets passwords previous"; SAMPLE=1000
	$(PY) -m bench.requests.grants $(if $(ACCOUNTS),--accounts $(ACCOUNTS)) $(if $(PARTS),--parts $(PARTS)) \
		$(if $(SAMPLE),--sample $(SAMPLE))

bench-parameters: env ## an INSERT with parameters costs at most twice the same literals, on each interface
	$(PY) -m bench.requests.parameters

bench-join: env  ## a join over POINTS=100000000 of two tables: the result is right, and the node stays within 1 GiB
	$(PY) -m bench.fleet.join --seed $(SEED) $(if $(POINTS),--points $(POINTS))

bench-scale: env ## one database on 1 to 12 nodes against its targets; ROWS="share ingest hourly writes latency ten"; BASE=51cbfc0; SMALL=1
	$(PY) -m bench.cluster.scale $(if $(ROWS),--rows $(ROWS)) $(if $(BASE),--base $(BASE)) $(if $(SMALL),--small)

bench-restart: env ## restart a killed node with MB=1024 MiB of log to replay: recovery time, CPU, memory
	$(PY) -m bench.cluster.restart --mb $(if $(filter file,$(origin MB)),1024,$(MB)) --seed $(SEED)

bench-rebalance: env ## a join of 2 GB under writes, compared with the previous release; the idle log's size; SIDES="previous here"; DATA=dir; REPLICATION=1
	$(PY) -m bench.cluster.rebalance --seed $(SEED) $(if $(SIDES),--sides $(SIDES)) $(if $(DATA),--data $(DATA)) \
		$(if $(PREVIOUS),--previous $(PREVIOUS)) $(if $(REPLICATION),--replication $(REPLICATION)) $(ARGS)

bench-requests: env ## cost of each kind of request compared with BASE=d08a80a, on one node and three; NODES=1, PARTS="reads writes thin", SMALL=1
	$(PY) -m bench.cluster.request_cost $(if $(BASE),--base $(BASE)) $(if $(SMALL),--small) $(if $(NODES),--nodes $(NODES)) \
		$(if $(PARTS),--parts $(PARTS))

bench-storage: env ## storage engine only: ingest, size, reads, late data, startup, schema; SMALL=1 for a one-minute run (fetches pyarrow)
	-@$(PY) -m pip install --quiet --disable-pip-version-check --no-input --requirement requirements/bench.txt
	$(PY) -m bench.storage $(if $(SMALL),--small)

bench-sparse: env ## storage engine only: aggregate and flush series with a point per week or day; SMALL=1
	$(PY) -m bench.storage.sparse $(if $(SMALL),--small)

bench-load: env  ## send inserts or queries to a running cluster: ARGS="--mode tablet --ports 56560,56561"
	$(PY) -m bench.harness.load $(or $(ARGS),--help)

storage-model: env ## compare the store with a dict model: N=20000 random histories from FIRST=0, JOBS processes
	$(PY) -m tests.storage.histories --n $(N) --first $(or $(FIRST),0) --seed $(SEED) --jobs $(JOBS)

powercut: env    ## power failure at each of the first CALLS=2000 disk operations, on one, two or all nodes; JOBS, STEP=1
	$(PY) -m iotdb_cluster.simulation.powercut --calls $(CALLS) --step $(STEP) --jobs $(JOBS) --seed $(SEED)

bitflips: env    ## FLIPS=2000 flipped bits in every kind of file: each must be detected or harmless
	$(PY) -m tests.corruption.bit_flips --n $(FLIPS) --seed $(SEED)

fuzz: env        ## malformed requests to a test cluster for MINUTES=1: each gets a status code, other clients are unaffected
	$(PY) -m tests.conformance.fuzz --minutes $(or $(MINUTES),1) --seed $(SEED)

fuzz-sql: env    ## N statements generated from the grammars: none may cause an internal error
	FUZZ_STATEMENTS=$(N) FUZZ_SEED=$(SEED) $(PY) -m pytest -s --timeout=0 tests/sql/test_internal_errors.py

fuzz-postgres: env ## N mutated statements and messages to the PostgreSQL port: none may cause an internal error
	FUZZ_MESSAGES=$(N) FUZZ_SEED=$(SEED) $(PY) -m pytest -q --timeout=0 tests/server/postgres -k mutated

agree: env       ## N random queries: a naive model, one node and two sharded clusters must return the same results; PRECISION=us, ns; FLEETS=1: only fleets
	$(PY) -m tests.query.agree --queries $(N) --seed $(SEED) --precision $(PRECISION) $(if $(FLEETS),--fleets)
	$(if $(FLEETS),,$(PY) -m tests.table_sql.agree --queries $$(($(N) / 10)) --seed $(SEED))

bench-backup: env ## backup repositories and restores on four nodes: WEEKS=52; PARTS="snapshots restores cost"; DATA=dir; PREVIOUS=checkout; ARGS=--help
	$(PY) -m bench.backup --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(if $(WEEKS),--weeks $(WEEKS)) \
		$(if $(DATA),--data $(DATA)) $(if $(PREVIOUS),--previous $(PREVIOUS)) $(ARGS)

agree-postgres: env ## QUERIES=10000 random queries must return the same results on the PostgreSQL port and on PostgreSQL 15; ALL_ZONES=1: each in all three zones
	$(PY) -m tests.table_sql.postgres.agree --queries $(or $(QUERIES),10000) --seed $(SEED) --precision $(PRECISION) $(if $(ALL_ZONES),--all-zones)

agree-rules: env ## QUERIES=2000 random table queries must agree with all optimizer rules and with none; RELEASE=dir: also on that source tree
	$(PY) -m tests.table_sql.agree_rules --queries $(or $(QUERIES),2000) --seed $(SEED) $(if $(RELEASE),--release $(RELEASE)) $(ARGS)

agree-statements: env ## STATEMENTS=5000 random queries and changes in both dialects, by two users on fresh nodes, must agree with PostgreSQL 15; FIRST=round
	$(PY) -m tests.table_sql.postgres.rounds --statements $(or $(STATEMENTS),5000) --seed $(SEED) --first-round $(or $(FIRST),0)

agree-grants: env ## STATEMENTS=2000 on all ports: users with grants by tag must get the responses of a copy with only their devices; FIRST=round
	$(PY) -m tests.tables.tag_grants.agree --statements $(or $(STATEMENTS),2000) --seed $(SEED) --first-round $(or $(FIRST),0)

agree-types: env ## CASES=50000 random typed expressions and aggregates of table SQL must agree with a Python model
	$(PY) -m tests.table_sql.differential --cases $(or $(CASES),50000) --seed $(SEED)

migration-check: env ## fill the empty IoTDB 2.0 at SOURCE=HOST:PORT with POINTS, migrate it, import its directory DATA, compare queries
	$(PY) -m tests.cli.migrate.check_real --source $(SOURCE) --data $(DATA) --points $(or $(POINTS),20000000)

conformance: env ## replay the transcripts of Apache IoTDB 0.12.5 on every node, with and without flushes; PRECISION=us, ns
	$(PY) -m tests.conformance.run --long --precision $(PRECISION)
	TABLE_NODES=3 $(PY) -m pytest -q tests/conformance/test_newest_client.py::test_table_model_responses_match_iotdb_transcripts
