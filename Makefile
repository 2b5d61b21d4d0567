# Everything starts from Python 3.14 and make: the first target that needs it creates .venv and installs into it.
# With an environment that already has the dependencies: `make check VENV=path/to/it` (nothing is installed then).

VENV ?= .venv
PYTHON ?= $(shell command -v python3.14 || command -v python3 || echo python3)
PY := $(VENV)/bin/python
ARGS ?=

ifeq ($(VENV),.venv)
READY := .venv/.installed
RUNS := .venv/.runs
TESTS := .venv/.tests
LAB := .venv/.lab
else
READY := $(PY)
RUNS := $(PY)
TESTS := $(PY)
LAB := $(PY)
endif

# The tests start hundreds of processes. Without cached bytecode, each would compile the package again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help install demo up lab test test-all test-thorough test-ci test-nightly test-slow test-lowest test-newest test-postgres test-programs test-like-redis test-deploy test-machine attack fuzz check docs reference bench sim likely-seeds model soak coverage notebooks notebooks-save

EVERYDAY := demo up lab check test sim docs test-nightly
DESCRIBE := sed -E 's/^([a-z-]+):.*\#\# (.*)/  make \1\t\2/' | expand -t 24

help:
	@echo "Every day:"
	@for target in $(EVERYDAY); do grep -hE "^$$target:.*## " $(MAKEFILE_LIST); done | $(DESCRIBE)
	@printf '\nNow and then:\n'
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | grep -v $(EVERYDAY:%=-e '^%:') | $(DESCRIBE)

install: $(READY)  ## Install all extras and the tools of developers into .venv.

demo: $(RUNS)  ## Four nodes, one of them lying, writers racing: about 20 seconds.
	$(PY) -m quorumcache.cli demo $(ARGS)

up: $(RUNS)  ## Run a local 4-node cluster until Ctrl-C.
	$(PY) -m quorumcache.cli up $(ARGS)

# Jupyter refuses to run as root unless it is told to, and containers often have no other user.
lab: $(LAB)  ## Install JupyterLab and open the notebooks, beginning with the simulated lab.
	$(PY) -m jupyterlab --allow-root --LabApp.default_url=/lab/tree/notebooks/00_simulated_lab.ipynb $(ARGS)

# Tests with processes wait at times, so three workers keep two cores busy.
# Without root certificates, processes start faster.
PYTEST := SSL_CERT_FILE=/dev/null $(PY) -m pytest -q -n 3 --dist worksteal

test: $(if $(ARGS),$(READY),$(TESTS))  ## Run the quick tests of every folder, or a whole folder: make test ARGS=tests/net
	$(PYTEST) -rfE -m "not slow and not thorough" $(or $(ARGS),--part quick)

test-all: $(READY)  ## Run the tests that make test leaves out, except those marked slow.
	$(PYTEST) -rfE -m "not slow" --part rest $(ARGS)

test-thorough: $(READY)  ## Run the tests marked thorough: more seeds, mutants and searches.
	$(PYTEST) -m "thorough and not slow" $(ARGS)

test-ci: $(READY)  ## Run test and test-all in one go, and fail if redis-server is missing.
	$(PYTEST) -m "not slow" --require-redis $(ARGS)

PARTS := test-ci likely-seeds notebooks test-lowest test-newest

test-nightly:  ## Run the long tests, mutants, notebooks and other versions. For some of these: PARTS="likely-seeds notebooks"
	$(MAKE) --keep-going --jobs 1 $(PARTS)

test-slow: $(READY)  ## Run the tests marked slow: long loads, browsers, PostgreSQL.
	$(PY) -m pytest -q -m slow $(ARGS)

test-lowest: $(READY)  ## Test with the lowest versions of the dependencies, and each extra by itself.
	.ci/lowest $(PY) $(ARGS)

test-newest:  ## Run make test with the newest libraries and the newest Python of conda-forge, in a copy of the checkout. Needs micromamba.
	rm -rf build/newest && mkdir -p build/newest/checkout
	micromamba create --quiet --yes --prefix $(CURDIR)/build/newest/python --override-channels --channel conda-forge python
	git ls-files -z | tar --null -cf - -T - | tar -xf - -C build/newest/checkout
	: > build/newest/checkout/constraints.txt
	build/newest/python/bin/python --version
	CFLAGS=-O0 $(MAKE) -C build/newest/checkout test PYTHON=$(CURDIR)/build/newest/python/bin/python

test-postgres: $(READY)  ## Run the tests that need a PostgreSQL server; it is installed where it is missing.
	$(PY) -m pytest -q -m postgres $(ARGS)

test-deploy: $(READY)  ## Check deploy/ with its linters and a real Prometheus, as far as they are installed.
	$(PY) -m pytest -q tests/deploy $(ARGS)

test-machine: $(READY)  ## Try systemd, Docker, Kubernetes and power cuts in emulated machines. Needs root on Debian 12.
	tests/machine/build $(PY)
	$(PY) -m pytest -v -m machine tests/machine $(ARGS)

test-programs: $(READY)  ## Run Celery, BullMQ and other Redis libraries against a cluster with a liar. Needs Node.js.
	tests/programs/install $(PY)
	$(PY) -m pytest -v tests/programs $(ARGS)

test-like-redis: $(READY)  ## Compare the gateway's replies to random commands with those of redis-server.
	$(PY) -m pytest -q -rs tests/gateway/redis/test_differential*.py $(ARGS)

attack: $(READY)  ## Try all attacks against real sockets, slow ones too (docs/internals/attacks.md).
	$(PY) -m pytest -q -m attack $(ARGS)

fuzz: $(READY)  ## Fuzz the code that parses messages and files, with atheris: make fuzz SECONDS=600 for longer.
	$(PY) -m fuzz --seconds $(or $(SECONDS),60) $(ARGS)

check: $(READY)  ## Format, lint, types, import directions, names of files. Changes nothing.
	$(PY) -m ruff format --check .
	$(PY) -m ruff check .
	$(PY) -m mypy --strict quorumcache sim
	$(VENV)/bin/lint-imports
	$(PY) -m tests.support.structure
	$(PY) -m tests.support.prose

docs: $(READY)  ## Build the manual as a site with search, in build/site. Fails on a broken link.
	rm -rf build/site build/doctrees
	$(PY) -m sphinx --quiet --fail-on-warning --conf-dir docs/_generator --doctree-dir build/doctrees . build/site
	@echo "To read it: $(PY) -m http.server -b 127.0.0.1 -d build/site"

reference: $(READY)  ## Write the generated pages of docs/reference/ again, after a docstring or an option changed.
	$(PY) -m docs._generator.reference

bench: $(READY)  ## Measure the hot path; make bench ARGS=--help lists the other measurements.
	$(PY) -m bench $(or $(ARGS),hotpath)

notebooks: $(READY)  ## Execute the notebooks: they fail if their text is no longer true.
	$(PY) -m pytest -q -m slow $(foreach name,$(notdir $(or $(NOTEBOOKS),$(wildcard notebooks/*.ipynb))),\
	  'tests/repository/test_notebooks.py::test_the_text_is_true[$(basename $(name))]') $(ARGS)

notebooks-save: $(READY)  ## Execute the notebooks and save them with their outputs.
	$(PY) notebooks/save.py $(ARGS)

sim: $(READY)  ## Run seeds of both simulators. make sim AIM=locks aims at one feature, and ARGS="--help" shows more.
ifdef AIM
	$(PY) -m sim.product seeds --aim $(AIM) $(ARGS)
else
	$(PY) -m sim $(or $(ARGS),seeds --count 300 --jobs 2)
	$(if $(ARGS),,$(PY) -m sim.product seeds --count 150 --jobs 2)
	$(if $(ARGS),,$(PY) -m sim.product seeds --workload day --count 30)
	$(if $(ARGS),,for each in recipes hits agents workers-day faulty-day outbox in-use redis-in-use interrupted; do $(PY) -m sim.product seeds --workload $$each --count 10 || exit; done)
endif

likely-seeds: $(READY)  ## Hunt each mutant, fail if one survives, and renew the lists of seeds.
	$(PY) -m tests.sim.likely_seeds --jobs 2 $(ARGS)

soak: $(READY)  ## Run fresh seeds of all scenarios, and kill real nodes under load: make soak MINUTES=60, or SEEDS=10000.
	$(PY) -m tests.soak --page soak.txt $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEEDS),--seeds $(SEEDS)) $(ARGS)

coverage: $(READY)  ## Say which messages, rules and lines 2,000 seeds try: make coverage SEEDS=300 for fewer.
	$(PY) -m tests.soak --seeds-only --details --seed 0 --seeds $(or $(SEEDS),2000) $(ARGS)

model:  ## Check compare-and-set and the freeing of pages in Spin, which is installed if it is missing.
	$(PYTHON) tests/model/run.py $(ARGS)

INSTALL := $(PY) -m pip install --quiet --disable-pip-version-check -c constraints.txt

# Each stamp is written last, so an installation that was cut short is done again.
.venv/.runs: pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { \
	  echo "quorumcache needs Python 3.14 or later, and $(PYTHON) is not. Name one: make PYTHON=/path/to/python3.14" >&2; exit 1; }
	@echo "Installing into .venv, this once: about half a minute."
	@$(PYTHON) -m venv .venv
	@$(INSTALL) --no-compile -e '.[cli,scripts]'
	@touch $@

.venv/.tests: .venv/.runs
	@echo "Installing pytest into .venv, this once: a few seconds."
	@$(INSTALL) --no-compile -e '.[test]'
	@touch $@

.venv/.installed: .venv/.tests
	@echo "Installing the tools of developers into .venv, this once."
	@$(INSTALL) uv
	@$(PY) -m uv pip install --quiet --python $(PY) -c constraints.txt -e '.[all,dev,docs]'
	@touch $@

.venv/.lab: .venv/.runs
	@echo "Installing JupyterLab into .venv, this once: a minute or two."
	@$(INSTALL) --no-compile -e '.[lab]'
	@touch $@
