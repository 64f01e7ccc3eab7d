# One target for each task; `make help` lists them. Each works from a fresh clone.
SHELL := /bin/bash
PY := .venv/bin/python
CLIENT_VENV := .venv-client
DOCS_VENV := .venv-docs
STUBS := .venv/stubs
PYTEST := $(PY) -m pytest --dist loadfile --no-loadscope-reorder --fork-nodes
INSTALL_CLICKHOUSE := $(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-deps \
	--requirement requirements/shapes.txt
NAME :=
SEED ?= 1
TRIALS ?= 100
PAUSE ?= 60
N ?= 20000
JOBS ?= 1
CALLS ?= 2000
STEP ?= 1
FLIPS ?= 2000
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
COST_CHECKS := bench-catch-up,MB=512 bench-grants,PARTS=cost bench-idle bench-links,PARTS=outage bench-parameters,MARGIN=1.2 \
	bench-loads,PARTS=cost,MARGIN=1.2 bench-rush,PARTS=wall,MARGIN=1.2 bench-scale,ROWS=share bench-years,PARTS=delete
LATENCY_CHECKS := failover,TRIALS=5,PAUSE=20 soak-membership,MINUTES=1 soak-steady,MINUTES=7 \
	soak-fleet,MINUTES=9 soak-mixed,MINUTES=15 soak-mqtt,MINUTES=2 soak-gray,NODES=3,FAULTS=hung:0 soak-links,MINUTES=2
RELEASE_CHECKS := check-figures mutants $(SIMULATED_CHECKS) $(GENERATED_CHECKS) $(COMPATIBILITY_CHECKS) \
	$(COST_CHECKS) $(LATENCY_CHECKS)
.PHONY: $(TARGETS)
names = $(sort $(patsubst $(1)-%,%,$(filter $(1)-%,$(TARGETS))))
comma := ,
check_named = $(filter $(1) $(1)$(comma)%,$(RELEASE_CHECKS))
UNKNOWN_CHECKS = $(strip $(foreach name,$(CHECKS),$(if $(call check_named,$(name)),,$(name))))

help:            ## this list; NAME=large shows the options of one target
	@for target in $(if $(NAME),$(NAME) bench-$(NAME) soak-$(NAME),$(EVERYDAY)); do \
		sed -nE -e "s/^($$target): RUN = [^ ]+ (.*)## (.*)/\1 \t\3. Variables: \2ARGS/p" \
			-e "s/^($$target):.*## /\1 \t/p" Makefile; done | expand -t 11 | fold -s
	@$(if $(NAME),true,printf '%s\n' 'Benchmarks: $(call names,bench)' 'Soak tests: $(call names,soak)' \
		'Other targets: $(sort $(filter-out $(EVERYDAY) bench-% soak-%,$(TARGETS)))' | fold -s)

bench: $(if $(NAME),bench-$(NAME),help) ## run the benchmark NAME; see bench/README.md

soak: soak-$(or $(NAME),steady) ## run the soak test NAME=steady

docs:            ## build the manual into build/site; fails on a broken link
	@cmp -s requirements/docs.txt $(DOCS_VENV)/.installed || { \
		$(or $(PYTHON),python3) -m venv --clear $(DOCS_VENV) && \
		$(DOCS_VENV)/bin/python -m pip install --quiet --disable-pip-version-check --no-input --no-compile \
			--requirement requirements/docs.txt && \
		cp requirements/docs.txt $(DOCS_VENV)/.installed; }
	@rm -rf build/pages && mkdir -p build/pages
	@cp --parents README.md CONTRIBUTING.md LICENSE NOTICE bench/*.md tests/README.md tests/conformance/README.md docs/*.* docs/design/*.* build/pages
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

figures: env     ## measure the manual's figures that this release lacks, or PARTS="queries views alerts meters installation occasional plant versus hold"; FROM=file records a saved output
	@$(if $(FROM),true,$(INSTALL_CLICKHOUSE))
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
	@cmp -s requirements/stubs.txt $(STUBS)/.installed || { rm -rf $(STUBS) && \
		$(PY) -m pip install --quiet --disable-pip-version-check --no-input --no-compile --no-deps \
			--target $(STUBS) --requirement requirements/stubs.txt && \
		cp requirements/stubs.txt $(STUBS)/.installed; }
	$(PY) -m mypy

check: lint      ## lint, import rules, generated documents, mutant patches
	$(PY) -m pytest -q tests/repo tests/mutants

format: env      ## format the code
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .

raft-oracle: env ## N random directives through our Raft core and etcd's, comparing the output (needs Go); JOBS=n processes
	$(PY) -m tests.raft.oracle --n $(N) --seed $(SEED) $(if $(JOBS),--jobs $(JOBS))

sim: env         ## deterministic simulation of nodes, clients and faults: SEED=n for one seed; SEEDS=m START=n JOBS=2; PRECISION=us, ns
	$(PY) -m tests.simulator $(if $(TABLES),--tables) $(if $(ROLLUPS),--rollups) $(if $(CORRECTIONS),--corrections) $(if $(SIGNALS),--signals) --jobs $(JOBS) --precision $(PRECISION) $(if $(SEEDS),--seeds $(SEEDS) --seed $(START),--seed $(SEED))

sim-membership: env ## random sequences of joins and leaves with crashes, simulated: SEED=n for one; SEEDS=m START=n JOBS=2; PRECISION=us, ns
	$(PY) -m tests.simulator --growth $(if $(ROLLUPS),--rollups) $(if $(CORRECTIONS),--corrections) $(if $(SIGNALS),--signals) --jobs $(JOBS) --precision $(PRECISION) $(if $(SEEDS),--seeds $(SEEDS) --seed $(START),--seed $(SEED))

sim-installation: env ## a whole installation against one model: 450 seeds; SEEDS=m or MINUTES=m, START=n JOBS=2 NODES=3; PROCESSES=1 real nodes
	$(PY) -m tests.installation --pairs $(if $(PROCESSES),--processes,--reduce) --jobs $(JOBS) --seed $(START) \
		$(if $(MINUTES),--minutes $(MINUTES),--seeds $(or $(SEEDS),450)) $(if $(NODES),--nodes $(NODES))

sim-links: env   ## an edge and its center with faults, outages and restores, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(PY) -m tests.installation --preset links --jobs $(JOBS) --seeds $(or $(SEEDS),200) --seed $(START)

sim-outages: env ## nodes that miss more than the log retains, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(PY) -m tests.installation --preset outages --jobs $(JOBS) --seeds $(or $(SEEDS),200) --seed $(START)

sim-mistakes: env ## mistyped TTLs and stepped clocks, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(PY) -m tests.installation --preset mistakes --jobs $(JOBS) --seeds $(or $(SEEDS),200) --seed $(START)

sim-corrections: env ## UPDATE and DELETE under faults, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(MAKE) sim CORRECTIONS=1 SEEDS=$(or $(SEEDS),200)

sim-restores: env   ## restores with deletes, expiry, slot moves and faults, simulated: 200 seeds; SEEDS=m START=n JOBS=2
	$(PY) -m tests.installation --preset restores --jobs $(JOBS) --seeds $(or $(SEEDS),200) --seed $(START)

sim-zones: env   ## NODES=48 simulated nodes in three zones form a cluster, grow, and lose a zone; SEED=n
	$(PY) -m tests.simulator --zones $(or $(NODES),48) --precision $(PRECISION) --seeds 1 --seed $(SEED)

failover: env    ## write downtime when a node is killed or paused: TRIALS=100 kills, PAUSE=60 seconds; HOSTS=1: whole hosts
	$(PY) -m tests.cluster.failover --trials $(TRIALS) --pause-s $(PAUSE) --seed $(SEED) $(if $(HOSTS),--hosts)

upgrade: env     ## a rolling upgrade of six nodes from the previous release, under queries, materialized views and backups
	$(PY) -m pytest -q tests/released/upgrade_six_nodes.py

compare-releases: env ## the same inputs on the previous release and the working tree: each difference needs a reason; PARTS="commands lenient statements writes files"; ARGS=--help
	$(PY) -m tests.released.compare --seed $(SEED) $(if $(PARTS),--parts $(PARTS)) $(ARGS)

mutants: env     ## mutation tests: each patch must fail the suite that it names; ONLY="name ...", JOBS=n, SKIP_BASELINE=1
	$(PY) -m tests.mutants.run --jobs $(JOBS) $(if $(SKIP_BASELINE),--skip-baseline) $(if $(ONLY),--only $(ONLY))

mutations: env   ## how many of COUNT=100 generated one-line bugs the tests of ci find; SEED=n, JOBS=n, ONLY="id ..."; ARGS=--help
	.ci/with-tools ci $(PY) -m tests.mutations $(ARGS) --seed $(SEED) --jobs $(JOBS) $(if $(COUNT),--count $(COUNT)) \
		$(if $(ONLY),--only $(ONLY))

storage-model: env ## compare the store with a dict model: N=20000 random histories from FIRST=0, JOBS processes
	$(PY) -m tests.storage.histories --n $(N) --first $(or $(FIRST),0) --seed $(SEED) --jobs $(JOBS)

powercut: env    ## power failure at each of the first CALLS=2000 disk operations, on one, two or all nodes; JOBS, STEP=1
	$(PY) -m tests.simulator.powercut --calls $(CALLS) --step $(STEP) --jobs $(JOBS) --seed $(SEED)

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

# Benchmarks and soak tests. RUN is a module, followed by the variables that it takes: PARTS="a b" becomes --parts a b,
# and SMALL=1 becomes --small. ARGS has any other options.
bench-alerts: RUN = bench.stream.alert_limits PARTS ## alerts with long histories, without rows, and with millions of episodes
bench-catch-up: RUN = bench.cluster.catch_up SEED MB ## a follower that missed MB=2048 MiB catches up by snapshots
bench-devices: RUN = bench.requests.devices ## a query or UPDATE of one device costs the same in a large table
bench-grants: RUN = bench.requests.grants ACCOUNTS PARTS SAMPLE ## the cost of grants by tag, and of ACCOUNTS=10000
bench-hold: RUN = bench.history.hold ## HOLD over a year of 10,000 signals, compared with DuckDB
bench-interfaces: RUN = bench.requests.interfaces PARTS ## executemany, ASOF JOIN and the shell's printing, beside peers
bench-idle: RUN = bench.cluster.idle ## the CPU time of three idle nodes, compared with release 0.9.0
bench-joins: RUN = bench.history.joins PARTS ## materialized views with joins: their fill, a changed fact, a live fleet
bench-large: RUN = bench.large SEED DATA TABLES PARTS ## billions of points, compared with ClickHouse
bench-links: RUN = bench.links SEED PARTS ## replication from sites to a center: lag, CPU time and bytes
bench-load: RUN = bench.harness.load ## send inserts or queries to a running cluster
bench-loads: RUN = bench.requests.loads PARTS MARGIN ## import, COPY and INSERT ... SELECT, compared with the previous release
bench-occasional: RUN = bench.senders.occasional SEED ## MQTT devices that publish every ten seconds, compared with etcd
bench-parameters: RUN = bench.requests.parameters MARGIN ## an INSERT with parameters costs at most twice the same literals
bench-rush: RUN = bench.rush SEED PARTS MARGIN ## more requests than three nodes can serve
bench-scale: RUN = bench.cluster.scale ROWS BASE SMALL ## one database on 1 to 12 nodes
bench-stream: RUN = bench.stream SEED PARTS ## 100,000 devices that keep sending, with their views
bench-versus: RUN = bench.versus SEED DEVICES SERIES ONLY SMALL ## the stock Java client, compared with Apache IoTDB
bench-years: RUN = bench.years SEED PARTS DATA ## years of history, compared with a young installation
soak-fleet: RUN = bench.soak.fleet MINUTES SEED DEVICES FLEET NODES ## 100,000 devices send a row every 10 s
soak-gray: RUN = bench.soak.gray NODES FAULTS ## one node gets a slow disk, CPU or network; needs root
soak-links: RUN = bench.soak.links MINUTES SEED ## a link between two clusters is cut, and their nodes are killed
soak-membership: RUN = tests.cluster.membership.soak MINUTES SEED SCRIPT ## nodes join, leave and die under load
soak-mixed: RUN = bench.soak.mixed MINUTES SEED ## collectors, queries and misbehaving clients on three nodes of 1 GiB
soak-mqtt: RUN = bench.soak.mqtt MINUTES SEED DEVICES ## 10,000 MQTT devices publish to three nodes, and one is killed
soak-steady: RUN = bench.soak.steady MINUTES ## three nodes at 70 % of their peak throughput

option = --$(shell echo $(1) | tr A-Z a-z) $(if $(filter SMALL SCRIPT,$(1)),,$($(1)))
options = $(foreach name,$(wordlist 2,$(words $(RUN)),$(RUN)),$(if $($(name)),$(call option,$(name))))

$(filter bench-% soak-%,$(TARGETS)): %: env
	$(if $(filter bench-large bench-stream,$@),@$(INSTALL_CLICKHOUSE))
	$(PY) -m $(strip $(firstword $(RUN)) $(options)) $(ARGS)
