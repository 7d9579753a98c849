# atoll: everything a developer or a first-time user runs. `make` alone lists it.
#
# Needs Python 3.11 or newer with its venv module, and make. Variables, given as `make swarm NODES=6`:
#   PYTHON   the interpreter that creates the environment (default: the first suitable one on the PATH)
#   VENV     where the environment is (default: .venv)
#   NODES    node processes of `make swarm` (default: 4)
#   ARGS     more arguments for `atoll swarm`, or for pytest in `make test`
# pip's own settings (PIP_INDEX_URL, PIP_FIND_LINKS, PIP_CERT, ...) are honoured.

PYTHON ?=
VENV ?= .venv
NODES ?= 4
ARGS ?=

SHELL := /bin/sh
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.SUFFIXES:

# make and the shell would take such a name for several, or for something else, and write or delete there.
STRANGE := : ; = | % & < > ( ) * ? [ ] ~ \# $$ \ " ' `
ifneq ($(strip $(words x$(VENV)x) $(foreach c,$(STRANGE),$(findstring $c,$(value VENV)))),1)
$(error VENV='$(value VENV)': make cannot take a name with a blank or any of $(STRANGE); choose another one)
endif
ifeq ($(VENV),)
$(error VENV is empty; name a folder, or leave it out for .venv)
endif

BIN := $(VENV)/bin
STAMP := $(VENV)/.atoll-installed
# Stands while an installation is under way. Found by the next run, it means that the last one was interrupted.
UNDER_WAY := $(VENV)/.atoll-installing
# Stands in an environment that was made here. No other one is ever emptied or removed: it may hold somebody's work.
MADE := $(VENV)/.atoll-made
# Those of earlier versions have no such mark: under the usual name, how it was made stands in its pyvenv.cfg.
OURS = { [ -e "$(MADE)" ] || { [ "$(VENV)" = .venv ] && { [ -e "$(STAMP)" ] || [ -e "$(UNDER_WAY)" ]; } && \
    grep -q '^command = .* -m venv --clear ' "$(VENV)/pyvenv.cfg" 2>/dev/null; }; }
SOURCES := src protocol node bootstrap tests bench

.PHONY: help
help: ## list these targets
	@echo "usage: make TARGET"
	@echo
	@awk -F ':.*## ' '/^[a-z]+:.*## / { printf "  %-10s %s\n", $$1, $$2 }' Makefile

.PHONY: install
install: $(STAMP) ## create the environment with atoll and the development tools (the others do so when needed)

.PHONY: swarm
swarm: $(STAMP) ## train a model with four nodes on this machine, about four minutes after installation
	@# Ctrl-C (130) ends it in order, which is no error of make's.
	$(info $(BIN)/atoll swarm --nodes $(NODES) $(ARGS))@trap : INT; \
	$(BIN)/atoll swarm --nodes $(NODES) $(ARGS) || [ $$? -eq 130 ]

.PHONY: test
test: $(STAMP) ## all tests: unit, simulated swarm, real processes; about 25 minutes on two cores
ifeq ($(ARGS),)
	@# What only computes needs a core each; real processes wait for one another half of the time.
	@# If some of the first fail, the others are run all the same.
	@code=0; set -x; \
	$(BIN)/python -m pytest -n logical --maxprocesses 4 --durations=15 tests/unit tests/simulated || code=$$?; \
	$(BIN)/python -m pytest -n 3 --durations=15 tests/real || code=$$?; \
	exit $$code
else
	$(BIN)/python -m pytest --durations=15 $(ARGS)
endif

CHURN = $(BIN)/python -m tests.churn --jobs $$($(BIN)/python -c 'from atoll.node.training.host_limits import cores; print(cores())')
.PHONY: churn
churn: $(STAMP) ## simulated swarms under every kind of fault, a fixed set of seeds, half a minute on two cores
	$(CHURN) --peers 3..8 --rounds 25 --step-time 0.5 --vary --seeds 1..12
	$(CHURN) --peers 4..8 --rounds 25 --step-time 0.5 --vary --overlap 20 --fragments 4 --seeds 1..8
	$(CHURN) --peers 6..8 --rounds 25 --step-time 0.5 --vary --computing 2 --max-group 4 --stale shorten \
	    --faults all,hang,lost-disk --seeds 1..4
	$(CHURN) --peers 2..6 --rounds 25 --step-time 0.5 --vary --faults full-disk,crash,cut --seeds 1..6
	$(CHURN) --peers 8 --rounds 40 --faults crash,power,freeze --seed 1
	$(CHURN) --peers 32 --rounds 4 --step-time 2 --every 15 --back 20 --seed 3

# seeds that once found something (docs/churn.md)
FOUND = 5024,6045,6046,20085,22149,23372,25082,25263,42271,42639,42842,43335,60089
.PHONY: found
found: $(STAMP) ## the same with the seeds that once found something, and with transfers that take their time
	$(CHURN) --peers 8..12 --rounds 100 --step-time 0.5 --vary --seeds $(FOUND)
	$(CHURN) --peers 8..12 --rounds 100 --step-time 0.5 --vary --computing 2 --seeds 80073,80361,80980,81675,101167,102328,102461
	$(CHURN) --peers 4..8 --rounds 25 --step-time 0.5 --vary --computing 30 --overlap 20 --fragments 3 --seeds 115
	$(CHURN) --peers 8 --rounds 70 --inner-steps 150 --step-time 0.1 --max-group 2 --stale shorten --faults '' --seed 0
	$(CHURN) --peers 4..6 --rounds 15 --inner-steps 10 --step-time 1 --vary --params 32768 \
	    --averaging 10..50 --faults all,lost-disk --seeds 4,9,20,29

.PHONY: lint
lint: $(STAMP) ## ruff: rules and formatting
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

.PHONY: types
types: $(STAMP) ## mypy, strict for protocol/
	$(BIN)/mypy

.PHONY: format
format: $(STAMP) ## rewrite the sources in the project's format
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

.PHONY: wheel
wheel: $(STAMP) ## build dist/*.tar.gz and, from it, dist/*.whl
	rm -rf dist
	$(BIN)/python -m build --outdir dist .
	$(BIN)/python tests/check_wheel.py dist/*.whl

.PHONY: clean
clean: ## remove what was built and cached (not the environment, not the results of runs)
	rm -rf build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find $(SOURCES) -name __pycache__ -type d -prune -exec rm -rf {} +

.PHONY: distclean
distclean: clean ## remove the environment too
	@[ ! -e "$(VENV)" ] || $(OURS) || { \
	    echo "atoll: '$(VENV)' was not made by this Makefile; remove it yourself if you need it no more" >&2; exit 1; }
	rm -rf "$(VENV)"

# The environment. The stamp is the last thing written, so an installation that was interrupted is redone: from nothing
# where the environment was made here. One that is merely older than its two inputs is brought up to date in place.
# The mark comes first, for all that follows takes seconds, in which somebody may press Ctrl-C.
$(STAMP): pyproject.toml constraints.txt
	@set -eu; \
	suitable() { "$$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; }; \
	python='$(PYTHON)'; \
	if [ -n "$$python" ]; then \
	    command -v "$$python" >/dev/null 2>&1 || { \
	        echo "atoll: there is no '$$python' (PYTHON=$$python); name a Python 3.11 or newer" >&2; exit 1; }; \
	    suitable "$$python" || { \
	        echo "atoll needs Python 3.11 or newer; '$$python' is $$("$$python" --version 2>&1 | head -n 1)." >&2; \
	        echo "Name another one: make PYTHON=/path/to/python3.11" >&2; exit 1; }; \
	else \
	    for candidate in python3.11 python3 python3.12 python3.13 python3.14 python; do \
	        if suitable "$$candidate"; then python=$$candidate; break; fi; \
	    done; \
	    if [ -z "$$python" ]; then \
	        found=$$(python3 --version 2>&1) || found="none"; \
	        echo "atoll needs Python 3.11 or newer; found on the PATH: $$found." >&2; \
	        echo "Install one, or name it: make PYTHON=/path/to/python3.11" >&2; exit 1; \
	    fi; \
	fi; \
	if [ -d "$(VENV)" ] && [ ! -e "$(VENV)/pyvenv.cfg" ] && [ ! -e "$(MADE)" ] && [ -n "$$(find "$(VENV)" ! -type d | head -n 1)" ]; then \
	    echo "atoll: '$(VENV)' is there and is no Python environment; remove it or name another: make VENV=..." >&2; exit 1; \
	fi; \
	lacks=; \
	if ! suitable "$(BIN)/python"; then lacks="a Python 3.11 or newer that runs"; \
	elif ! "$(BIN)/python" -m pip --version >/dev/null 2>&1; then lacks="pip ($(BIN)/python -m ensurepip adds it)"; fi; \
	if [ -n "$$lacks" ] && [ -e "$(VENV)/pyvenv.cfg" ] && ! $(OURS); then \
	    echo "atoll: '$(VENV)' was not made by this Makefile, which leaves it as it is. It lacks $$lacks." >&2; \
	    echo "Mend it, remove it, or name another one: make VENV=..." >&2; exit 1; \
	fi; \
	if [ -n "$$lacks" ] || { [ -e "$(UNDER_WAY)" ] && $(OURS); }; then \
	    echo "atoll: creating $(VENV) with $$("$$python" --version 2>&1)"; \
	    mkdir -p "$(VENV)"; : >"$(MADE)"; \
	    find "$(VENV)" -mindepth 1 -maxdepth 1 ! -name "$(notdir $(MADE))" -exec rm -rf {} +; \
	    { "$$python" -m venv --without-pip "$(VENV)" && \
	        "$(BIN)/python" -Im ensurepip --upgrade --default-pip >/dev/null; } || { \
	        echo "atoll: '$$python' cannot create an environment; it lacks the venv module." >&2; \
	        echo "On Debian and Ubuntu: apt-get install $$("$$python" -c 'import sys; print("python%d.%d" % sys.version_info[:2])')-venv" >&2; \
	        exit 1; }; \
	fi; \
	: >"$(UNDER_WAY)"; rm -f "$@"; \
	echo "atoll: installing with the versions of constraints.txt (the first time downloads PyTorch)"; \
	"$(BIN)/python" -m pip install --disable-pip-version-check --quiet -c constraints.txt -e '.[dev]'; \
	rm -f "$(UNDER_WAY)"; : >"$@"
