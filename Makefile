# `make demo` and `make test` need only Python 3.11 or newer with its venv module.
# docs/internals/testing.md describes the other targets.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
# The packages for `make demo` and `make test`, and all development packages.
BASIC := $(VENV)/.ready-test
READY := $(VENV)/.ready
ARGS ?=
SEED ?=
BASE ?=
ONLY ?=
# SHARD=2/6 runs the second of six parts of a test target.
export TEST_SHARD = $(SHARD)
SECONDS ?= 600
HOURS ?= 24
EACH := $(MAKE) --no-print-directory --keep-going --jobs=1
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo up test test-changed changed lint check test-gate gate test-ci test-rest test-servers test-full \
	test-integration test-deps test-system test-lowest test-conda explore mutations bench oracle \
	sim churn chaos fuzz soak docs format package clean

help: ## list the targets
	@grep -E '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 18

$(BASIC): pyproject.toml requirements-test.lock
	@./tools/bootstrap "$(PYTHON)" "$(VENV)" requirements-test.lock
	@touch $@

$(READY): pyproject.toml requirements.lock
	@./tools/bootstrap "$(PYTHON)" "$(VENV)" requirements.lock
	@touch $@ $(BASIC)

demo: $(BASIC) ## start four local nodes, deploy a service, and kill the leader under load
	@$(BIN)/python -P -m swarmbus.cli.demo

up: $(BASIC) ## run one node in the foreground, with its state in ./.swarm
	@$(BIN)/supervisor up --state-dir .swarm --listen-remote-api 127.0.0.1:4242

test: $(BASIC) ## run unit, golden, and smoke tests, and one short simulation
	@$(BIN)/python -m tests.run quick $(ARGS)

test-changed: $(READY) ## before a commit: lint, and run the tests that relate to your changes (BASE=commit)
	@$(EACH) lint changed

changed: $(READY)
	@TEST_BASE="$(BASE)" $(BIN)/python -m tests.run changed $(ARGS)

lint: $(READY)
	@$(BIN)/ruff format --check services tests
	@$(BIN)/ruff check services tests
	@$(BIN)/python -m tests.tidy.javascript
	@$(BIN)/mypy

check: lint ## check formatting, lint, types, import contracts, and docs
	@$(BIN)/mkdocs build --strict
	@$(BIN)/python -m tests.run check $(ARGS)

test-gate: $(READY) ## as root: run `test`, `check`, all tests without real nodes, and the most important ones with them
	@$(EACH) test check gate

gate: $(READY)
	@$(BIN)/python -m tests.run gate $(ARGS)

test-ci: $(READY) ## as root: run the gate's longer tests, the Compose cluster, and the tests that guard data or permissions
	@$(BIN)/python -m tests.run ci $(ARGS)

test-rest: $(READY) ## as root: run the tests that CI leaves out, except those on virtual machines
	@$(BIN)/python -m tests.run rest $(ARGS)

test-servers: $(READY) ## as root: run the tests on virtual machines
	@$(BIN)/python -m tests.run servers $(ARGS)

test-full: $(READY) ## as root: run every test, or resume on the same commit; SHARD=2/6 runs the second of six parts
	@$(BIN)/python -m tests.full

test-integration: $(READY) ## run tests of real processes, property tests, and driver conformance
	@$(BIN)/python -m tests.run integration $(ARGS)

test-deps: $(READY) ## as root: install the system packages that the tests need; ONLY=ci omits those of `test-full`
	@./tools/test-deps "$(VENV)" $(ONLY)

test-system: $(READY) ## as root: run tests with Docker, overlay networks, ssh, a browser, databases, and faults
	@$(BIN)/python -m tests.run system $(ARGS)

test-lowest: $(READY) ## test with the lowest supported version of each dependency
	@./tools/test-lowest "$(VENV)"

test-conda: $(READY) ## run a two-node cluster and the gateway's tests on conda-forge's Python
	@./tools/test-conda "$(VENV)" $(ARGS)

explore: $(READY) ## run randomized tests with a fresh seed, save failing seeds, then run mutation tests
	@SIM_SECONDS=$${SIM_SECONDS:-180} FUZZ_EXAMPLES=$${FUZZ_EXAMPLES:-200} $(BIN)/python -m tests.run explore $(ARGS)
	@$(MAKE) --no-print-directory mutations

mutations: $(READY) ## check that the tests detect planted bugs
	@$(BIN)/python -m tests.mutations

bench: $(READY) ## run the benchmarks, with comparable software if it can be installed
	@$(BIN)/python -m tests.bench

oracle: $(READY) ## check scheduler plans against reference solvers for 220,000 random groups
	@$(BIN)/python -m tests.run slow tests/property

sim: $(READY) ## run the simulator; SEED=n replays one run
	@$(BIN)/python -m tests.sim $(if $(SEED),--seed $(SEED))

churn: $(READY) ## simulate managers joining and leaving for a day of virtual time (HOURS=24 SEED=1)
	@$(BIN)/python -m tests.sim.churn --hours $(HOURS) $(if $(SEED),--seed $(SEED))

chaos: $(READY) ## kill real processes and whole nodes for 200 rounds (one hour)
	@CHAOS_ROUNDS=200 CHAOS_CONTAINERS=200 $(BIN)/python -m pytest -q -m chaos tests/chaos

fuzz: $(READY) ## fuzz every parser of external input (SECONDS=600)
	@$(BIN)/python -m tests.fuzz --seconds $(SECONDS)

soak: $(READY) ## measure the memory growth of a cluster under load (30 minutes)
	@$(BIN)/python -m tests.chaos.soak

docs: $(READY) ## regenerate the pages that are generated from the code
	@$(BIN)/python -m tests.tidy.pages

format: $(READY) ## format the code and apply automatic lint fixes
	@$(BIN)/ruff format services tests
	@$(BIN)/ruff check --fix services tests

package: $(READY) ## build the wheel, the sdist, and a self-contained Debian package in dist/
	@rm -rf dist && $(BIN)/python -m hatchling build -d dist >/dev/null
	@PATH="$(CURDIR)/$(BIN):$$PATH" ./packaging/deb dist/*.whl dist

clean: ## remove the virtual environment and caches
	@rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache dist site
