# `make demo` and `make test` need only Python 3.15 or newer with its venv module.
# docs/internals/testing.md describes the test targets.
PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
# The packages for `make demo` and `make test`, and all development packages.
BASIC := $(VENV)/.ready-test
READY := $(VENV)/.ready
ARGS ?=
BASE ?=
ONLY ?=
# SHARD=2/6 runs the second of six parts of a test target.
export TEST_SHARD = $(SHARD)
EACH := $(MAKE) --no-print-directory --keep-going --jobs=1
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help demo up test test-changed test-full explore test-deps lint changed check test-ci bench docs format package clean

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

test: $(BASIC) ## run the quick tests, without root
	@$(BIN)/python -m tests.run quick $(ARGS)

test-changed: $(READY) ## before a commit: lint, and run the tests that relate to your changes (BASE=commit)
	@$(EACH) lint changed

test-full: $(READY) ## as root: run every test, or resume on the same commit; SHARD=2/6 runs the second of six parts
	@$(BIN)/python -m tests.full

explore: $(READY) ## run randomized tests with a fresh seed, and then check that the tests detect planted bugs
	@SIM_SECONDS=$${SIM_SECONDS:-180} FUZZ_EXAMPLES=$${FUZZ_EXAMPLES:-200} $(BIN)/python -m tests.run explore $(ARGS)
	@$(BIN)/python -m tests.mutations
	@$(BIN)/python -m tests.mutations --guards

test-deps: $(READY) ## as root: install the system packages that the tests need; ONLY=ci omits those of `test-full`
	@./tools/test-deps "$(VENV)" $(ONLY)

# The steps of the targets above and of .ci/run.
lint: $(READY)
	@$(BIN)/ruff format --check services tests
	@$(BIN)/ruff check services tests
	@$(BIN)/python -m tests.tidy.javascript
	@$(BIN)/mypy
	@$(BIN)/mkdocs build --strict

changed: $(READY)
	@TEST_BASE="$(BASE)" $(BIN)/python -m tests.run changed $(ARGS)

check: lint
	@$(BIN)/python -m tests.run check $(ARGS)

test-ci: $(READY)
	@TEST_FEW_EXAMPLES=1 $(BIN)/python -m tests.run ci $(ARGS)

bench: $(READY) ## run the benchmarks, with comparable software if it can be installed
	@$(BIN)/python -m tests.bench

docs: $(READY) ## regenerate the pages that are generated from the code
	@$(BIN)/python -m tests.tidy.pages

format: $(READY) ## format the code and apply automatic lint fixes
	@$(BIN)/ruff format services tests
	@$(BIN)/ruff check --fix services tests

package: $(READY) ## build the wheel, the sdist, and a self-contained Debian package in dist/
	@rm -rf dist && $(BIN)/python -m hatchling build -d dist >/dev/null
	@./packaging/deb $(BIN)/python dist/*.whl dist

clean: ## remove the virtual environment and caches
	@rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache dist site
