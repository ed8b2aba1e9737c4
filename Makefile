# Everything runs in .venv, which `make setup` builds from what pyproject.toml declares.
# Two libraries lack wheels for the newest Python, so the version in .python-version comes first.
PYTHON ?= $(shell for each in python$$(cat .python-version) python3; do $$each -V >/dev/null 2>&1 && break; done; echo $$each)
VENV ?= .venv
BIN := $(VENV)/bin
# Nodes are started hundreds of times here: what Python compiles is kept, even where the environment says not to.
unexport PYTHONDONTWRITEBYTECODE
STAMP := $(VENV)/.installed
DEMO_STAMP := $(VENV)/.installed-for-demo
# Two installations into one environment must not overlap.
.NOTPARALLEL:

.PHONY: setup demo demo-cluster test test-all test-slow test-operations test-transports test-under-load test-long test-console test-console-quick test-http bench-http console-picture test-integrations test-adapters-together test-langgraph-suite test-wheel test-deploy test-image sim same-traces run-programs guards released lint format proto docs check-generated counts bench bench-peers savers-table bench-embedded bench-libraries bench-workflows chaos power fuzz clean

setup: $(STAMP)

# INSTALLER=uv is several times as fast, but it doesn't read the configuration of pip, such as the address of a mirror.
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check
# The demo needs only the product. `make setup` adds the developers' tools to the same environment.
$(DEMO_STAMP): PACKAGE := .
$(STAMP): PACKAGE := .[node,dev]
# An environment is made only once, since making it again with another Python would mix the files of both.
$(STAMP) $(DEMO_STAMP): pyproject.toml
	test -x $(VENV)/bin/pip || $(PYTHON) -m venv $(VENV)
ifeq ($(INSTALLER),uv)
	$(PIP_INSTALL) uv
	$(BIN)/python -m uv --quiet pip install --python $(BIN)/python -e '$(PACKAGE)'
else
	$(PIP_INSTALL) -e '$(PACKAGE)'
endif
	touch $@ $(DEMO_STAMP)

demo: $(DEMO_STAMP)   ## an agent on a folder store is killed, and continues
	@$(BIN)/python examples/restart/demo.py

demo-cluster: setup   ## three examples: a migration under kill -9, a plan through a partition, lease takeover and offline work
	@echo 'Part 1: a migration, during which the leader and then the agent are killed.'
	@$(BIN)/python examples/migration/demo.py $(if $(SOURCE),--source $(SOURCE))
	@printf '\nPart 2: three agents edit one plan through a partition.\n'
	@$(BIN)/python examples/plan/demo.py
	@printf '\nPart 3: a paused agent loses its lease; an offline agent reconciles its writes.\n'
	@$(BIN)/python examples/owners/demo.py

SUBJECTS := $(BIN)/python -m tests.subjects $(ONLY) --
test: setup   ## the quick tests, and a few on real nodes; needs only Python; ONLY=workflows: the quick and slow ones of a subject
ifdef ONLY
	$(SUBJECTS)
else
	$(BIN)/python -m pytest -m 'not slow and not long' tests/cluster/smoke tests/unit tests/simulated/runs tests/simulated/workflows tests/property
endif

test-all: setup   ## the quick and the slow tests
	$(BIN)/python -m pytest

# The simulation and the unit tests cover these subjects too, so their real clusters can wait for the full run.
OPERATIONS := $(addprefix tests/cluster/,access contexts encryption faults kit operations)
test-slow: setup   ## what `test-all` has beyond `test` and `test-operations`
	$(BIN)/python -m pytest -m 'slow and not long' $(addprefix --ignore=,$(OPERATIONS))

test-operations: setup   ## real clusters with access rules, contexts, encryption, faults and changes of members
	$(BIN)/python -m pytest -m 'slow and not long' $(OPERATIONS)

# All other tests with real nodes run only on the default transports (tests/plugins/transports.py).
ON_STREAM_TRANSPORT := smoke/test_failover.py access/test_access_guard.py agents/test_bad_input.py agents/test_reads.py \
	operations/test_rolling_restart.py
ON_OLD_TRANSPORTS := $(ON_STREAM_TRANSPORT) smoke/test_context_board.py access/test_tls.py agents/test_watch.py \
	faults/test_durability.py operations/test_members.py
test-transports: setup   ## some tests with real nodes again, on the older transports
	TEST_TRANSPORTS=old $(BIN)/python -m pytest -m '' $(addprefix tests/cluster/,$(ON_OLD_TRANSPORTS))
	TEST_TRANSPORTS=stream $(BIN)/python -m pytest -m '' $(addprefix tests/cluster/,$(ON_STREAM_TRANSPORT))

test-under-load: setup   ## the tests with real nodes ROUNDS times, while every core is busy; or ONLY=path
	$(BIN)/python -m tests.under_load $(or $(ROUNDS),3) $(or $(ONLY),tests/cluster tests/chaos tests/power)

test-long: setup   ## the long tests alone: searches over seeds, every byte changed; or ONLY=workflows
	$(if $(ONLY),$(SUBJECTS),$(BIN)/python -m pytest) -m long

# The targets below include their long tests, unless you pass MARKS='not long'.
MARKS ?=
test-console: setup   ## the console in a browser, with real nodes; needs chromium
	$(BIN)/python -m pytest -n0 -m '$(MARKS)' tests/console

test-console-quick: setup   ## without the long tests, the dialogs, and the pages of single agents and contexts
	$(BIN)/python -m pytest -n0 tests/console $(addprefix --ignore=tests/console/test_,actions.py agent_faults.py agent_page.py context_page.py)

test-http: setup   ## the HTTP API with curl, a browser, TypeScript and Schemathesis; needs curl, chromium, nginx and npm
	$(BIN)/python -m pytest -n 2 --timeout 600 -m '$(MARKS)' tests/http_clients

console-picture: setup   ## docs/console.png; needs chromium
	$(BIN)/python -m tests.console.picture

test-integrations: setup   ## each framework in an environment of its own, oldest and newest; ONLY=mcp, NEWEST=1 for today's, CONTRACT=1 for one file with the oldest
	$(BIN)/python -m tests.integrations $(ONLY) --versions $(if $(NEWEST),today,$(or $(VERSIONS),both)) $(if $(CONTRACT),--contract) -- -m '$(MARKS)'

test-adapters-together: setup   ## the tests that mix frameworks, in an environment with all adapters
	$(BIN)/python -m tests.integrations.together -m '$(MARKS)'

test-langgraph-suite: setup   ## LangGraph's own tests, from its source package, against the saver and the store
	$(BIN)/python -m tests.integrations.langgraph.upstream

test-deploy: setup   ## the files in deploy/; needs the programs that .ci/run installs
	$(BIN)/python -m pytest -m '$(MARKS)' tests/deploy

test-image: setup   ## builds the container images and runs a node and a worker; needs root, buildah, debootstrap and micromamba
	tests/image/download-inputs $(BIN)/python
	$(BIN)/python -m pytest -n0 tests/image

test-wheel: setup   ## a new environment with the wheel alone has the skill, and runs the program of the README, also after kill -9
	$(BIN)/python -m tests.installed_wheel

SIM := $(BIN)/python -m tests.seeds
NODES ?= 3,5
TIME_LIMIT := $(if $(MINUTES),--minutes $(MINUTES))
sim: setup   ## whole clusters under virtual time and faults: 100 seeds of three nodes, 100 of five; or SEEDS=a..b, NODES=3,5, MINUTES=5
	$(if $(SEEDS),$(SIM) $(SEEDS) --nodes $(NODES) $(TIME_LIMIT),$(SIM) 0..100 --nodes 3 && $(SIM) 100..200 --nodes 5)

same-traces: setup   ## the simulation does exactly what it did at BASE (HEAD by default): for changes that only move code
	$(BIN)/python -m tests.seeds.traces $(or $(BASE),HEAD)

run-programs: setup   ## generated programs, killed at every point: 2,000 seeds, or SEEDS=a..b, MINUTES=5
	$(BIN)/python -m tests.programs $(or $(SEEDS),0..2000) $(TIME_LIMIT)

guards: setup   ## removes each guard of a promise: its stored seed or one of 100 others must fail; NAMES=..., SEEDS=a..b, RENEW=1 stores the seeds
	$(BIN)/python -m tests.mutants $(NAMES) $(if $(SEEDS),--seeds $(SEEDS)) $(if $(RENEW),--renew)

lint: setup   ## style, types, import contracts, plain words, generated code
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports
	$(BIN)/python scripts/check_inspection.py
	$(BIN)/python scripts/check_words.py
	$(BIN)/python scripts/generate.py --check

format: setup
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

proto: setup   ## regenerate the code made from proto/, the blocking client and the reference pages
	$(BIN)/python scripts/generate.py

DOCS_VENV ?= build/docs-venv
$(DOCS_VENV)/.installed: scripts/site/requirements.txt | setup
	$(BIN)/python -m uv --quiet venv --clear --python $(BIN)/python $(DOCS_VENV)
	$(BIN)/python -m uv --quiet pip install --python $(DOCS_VENV)/bin/python -r $<
	touch $@

docs: $(DOCS_VENV)/.installed   ## the manual as a site in build/site, with an environment of its own; a broken link fails
	$(DOCS_VENV)/bin/python -m scripts.build_site

released: setup   ## programs, data and nodes of each release work with this version; needs the whole history
	tests/released/run $(BIN)/python

counts: setup   ## the Python calls, commands, syncs and SQL statements of one run, for each process; CASES=busy
	$(BIN)/python -m tests.benchmarks.counts $(CASES)

BENCH_FLAGS := $(if $(QUICK),--quick) $(if $(WRITE),--write)
bench: setup   ## the figures in docs/reference/measurements.md; WRITE=1 writes them there, QUICK=1 is short
	$(BIN)/python -m tests.benchmarks $(BENCH_FLAGS)
	$(BIN)/python -m tests.benchmarks --contexts $(BENCH_FLAGS)

LIBRARIES ?= build/libraries
$(LIBRARIES)/.installed: pyproject.toml tests/benchmarks/libraries/requirements.txt
	test -x $(LIBRARIES)/bin/pip || $(PYTHON) -m venv $(LIBRARIES)
	$(LIBRARIES)/bin/python -m pip install --quiet --disable-pip-version-check -e . -r tests/benchmarks/libraries/requirements.txt
	touch $@

LANGGRAPH = $$($(BIN)/python -m tests.integrations langgraph --versions newest --install)
bench-peers: setup   ## in turns with etcd, LangGraph's savers and libraries on SQLite; needs etcd-server and postgresql; WRITE=1, QUICK=1, ONLY=writes, SAVERS=pairs-1
	$(if $(SAVERS),,$(BIN)/python -m tests.benchmarks.peers $(BENCH_FLAGS) $(if $(ONLY),--only $(ONLY)))
	$(if $(ONLY),,$(LANGGRAPH) -m tests.benchmarks.savers $(BENCH_FLAGS) $(if $(SAVERS),--only $(SAVERS)))
	$(if $(ONLY)$(SAVERS),,$(MAKE) bench-embedded)

bench-embedded: $(LIBRARIES)/.installed   ## the last part of bench-peers: a folder in turns with DBOS and SqliteSaver; WRITE=1, QUICK=1, ONLY=turns
	$(LIBRARIES)/bin/python -m tests.benchmarks.embedded $(BENCH_FLAGS) $(if $(ONLY),--only $(ONLY))

savers-table: setup   ## LangGraph's savers under faults, for docs/integrations/savers.md; needs postgresql; WRITE=1
	$(LANGGRAPH) -m tests.benchmarks.savers.table $(if $(WRITE),--write)

bench-libraries: $(LIBRARIES)/.installed   ## one agent with Tallystick, DBOS and LangGraph, killed and continued, in an environment of its own
	$(LIBRARIES)/bin/python -m tests.benchmarks.libraries

bench-workflows: $(LIBRARIES)/.installed   ## workflows in turns with DBOS, Restate and Temporal; needs postgresql; WRITE=1, QUICK=1, ONLY='start runs'
	$(LIBRARIES)/bin/python -m tests.benchmarks.workflows $(BENCH_FLAGS) $(if $(ONLY),--only $(ONLY))

bench-http: setup   ## the HTTP API in turns with the Python client, and 1,000 streams; WRITE=1
	$(BIN)/python -m tests.benchmarks.http_api $(if $(WRITE),--write)

chaos: setup   ## random faults under load for MINUTES, every answer judged
	$(BIN)/python -m tests.chaos --minutes $(or $(MINUTES),30) $(if $(SEED),--seed $(SEED)) $(if $(OUT),--out $(OUT))

power: setup   ## power loss of all nodes at once, ROUNDS times; needs root
	$(BIN)/python -m tests.power --rounds $(or $(ROUNDS),50)

fuzz: setup   ## hostile updates against admission and pycrdt: SECONDS=60, or INPUTS=1000000
	$(BIN)/python -m tests.fuzz $(if $(INPUTS),--inputs $(INPUTS),--seconds $(or $(SECONDS),60)) $(if $(SEED),--seed $(SEED)) $(if $(OUT),--out $(OUT))

clean:
	rm -rf $(VENV) .pytest_cache .mypy_cache .ruff_cache build dist
