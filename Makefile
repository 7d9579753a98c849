# Commands for trying and developing atoll. Run `make` without a target to list them.
#
# Requires make and the Python of .python-version with its venv module. Set variables as in `make swarm NODES=6`:
#   PYTHON   the interpreter that creates the environment (default: the first suitable one on the PATH)
#   VENV     the folder of the environment (default: .venv)
#   NODES    the number of nodes in `make swarm` (default: 4)
#   ARGS     extra arguments for `atoll swarm`; with `make test`, pytest runs with these instead of the usual selection
#   PARTS    the parts of `make test-slow` and `make test-long` (default: other simulated real, for the latter also luck bench alone)
#   REPORTS  the folder for the tests' JUnit reports (default: .reports)
#   LOCK     the versions to install (default: constraints.txt); a new environment with LOCK=/dev/null gets the newest ones
# pip's own settings (PIP_INDEX_URL, PIP_FIND_LINKS, PIP_CERT, ...) apply.

PYTHON ?=
VENV ?= .venv
NODES ?= 4
ARGS ?=
PARTS ?= other simulated real $(if $(filter test-long,$@),luck bench alone)
REPORTS ?= .reports
LOCK ?= constraints.txt

SHELL := /bin/sh
# Otherwise every process would compile the modules that the installation has not compiled.
unexport PYTHONDONTWRITEBYTECODE
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
.SUFFIXES:

# make or the shell would split or expand a name with these characters, and then write to or delete the wrong folder.
UNSAFE := : ; = | % & < > ( ) * ? [ ] ~ \# $$ \ " ' `
ifneq ($(strip $(words x$(VENV)x) $(foreach c,$(UNSAFE),$(findstring $c,$(value VENV)))),1)
$(error VENV='$(value VENV)': make cannot handle a name that contains a space or any of $(UNSAFE); choose another name)
endif
ifeq ($(VENV),)
$(error VENV is empty; name a folder, or leave it out to use .venv)
endif

NEEDED := $(shell cat .python-version)
BIN := $(VENV)/bin
STAMP := $(VENV)/.atoll-installed
# This file exists during an installation. If a later run finds it, that installation was interrupted.
UNDER_WAY := $(VENV)/.atoll-installing
# This file marks an environment that this Makefile created. Other environments are never emptied or removed.
MADE := $(VENV)/.atoll-made
# A .venv from an older Makefile has no such mark, and is recognised by the command in its pyvenv.cfg.
OURS = { [ -e "$(MADE)" ] || { [ "$(VENV)" = .venv ] && { [ -e "$(STAMP)" ] || [ -e "$(UNDER_WAY)" ]; } && \
    grep -q '^command = .* -m venv --clear ' "$(VENV)/pyvenv.cfg" 2>/dev/null; }; }
SOURCES := src protocol node organiser bootstrap cli tests bench

.PHONY: help
help: ## list these targets
	@echo "usage: make TARGET"
	@echo
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  %-13s %s\n", $$1, $$2 }' Makefile

.PHONY: install
install: $(STAMP) ## create the environment with atoll and the development tools (other targets do this when needed)

.PHONY: swarm
swarm: $(STAMP) ## train a model with four nodes on this machine, which takes a few minutes
	@# Exit code 130 is a clean shutdown after Ctrl-C, not an error.
	$(info $(BIN)/atoll swarm --nodes $(NODES) $(ARGS))@trap : INT; \
	$(BIN)/atoll swarm --nodes $(NODES) $(ARGS) || [ $$? -eq 130 ]

# Its markers assign every test to exactly one of the next three targets. The report lists each test's duration.
PYTEST = $(BIN)/python -m pytest --durations=15 --junit-xml=$(REPORTS)/$@$(if $1,-$1).xml
PER_CORE := -n logical --maxprocesses 4

.PHONY: test
test: $(STAMP) ## run the quick tests of every package and one real swarm
ifeq ($(ARGS),)
	$(PYTEST) $(PER_CORE) -m quick
else
	$(PYTEST) $(ARGS)
endif

# Real processes spend half of their time waiting for each other, so three such tests share two cores.
BENCHMARKS := tests/real/test_bench.py::test_a_benchmark_runs
# A server audits at a low priority, so beside other tests it would take too long to catch a cheat.
AUDITED := tests/real/hosting/test_audited_homes.py \
    tests/real/hosting/test_earned_seats.py::test_the_server_admits_an_honest_stranger_and_removes_a_lazy_one
# The 32 nodes leave no memory for other tests on a machine with 24 GB.
PART_alone := $(AUDITED) tests/real/test_large_swarm.py
PART_real := -n 3 --dist loadgroup tests/real $(addprefix --deselect ,$(BENCHMARKS) $(PART_alone))
PART_bench := -n 3 --dist loadgroup $(BENCHMARKS)
# These tests use only a virtual clock, so they pass however little CPU time they get. The harness's tests start processes.
PART_simulated := $(PER_CORE) --dist worksteal tests/simulated --ignore tests/simulated/harness
# The quick and slow simulations again, with other run ids and other random numbers. Of two -m, pytest takes the last.
PART_luck := $(PART_simulated) --luck 1 -m 'quick or not long'
PART_other := $(PER_CORE) --dist worksteal tests/unit tests/cuda tests/gpu tests/simulated/harness
# A part runs even if an earlier one fails.
EACH_PART = @code=0; set -x; \
    $(foreach part,$(PARTS),$(call PYTEST,$(part)) -m $1 $(or $(PART_$(part)),$(error PARTS: there is no part '$(part)')) || code=$$?;) \
    exit $$code

.PHONY: test-slow
test-slow: $(STAMP) ## run the slow tests: simulations, Hugging Face models, and real processes for each capability
	$(call EACH_PART,'slow and not quick and not long')

.PHONY: test-long
test-long: $(STAMP) ## run the long variants, which must pass before every release
	$(call EACH_PART,'long and not quick')

# lm-eval needs an older python-dateutil and chardet than the lock has.
.PHONY: install-long
install-long: $(STAMP) ## add lm-eval to the environment, without which a long test is skipped
	grep -v -e '^python-dateutil==' -e '^chardet==' "$(LOCK)" >$(VENV)/long-constraints.txt || true
	$(BIN)/python -m pip install --disable-pip-version-check --quiet --no-compile -c $(VENV)/long-constraints.txt \
	    lm-eval 'python-dateutil<3'

.PHONY: test-gpu
test-gpu: $(STAMP) ## check this machine's GPU within 25 minutes, and print a table for a bug report
	$(BIN)/python -m tests.gpu $(ARGS)

# This environment has only torch's CUDA build, and finds all other packages in the usual one, inside which it lies.
NULL_GPU := $(VENV)/null-gpu
SITE_PACKAGES := -c 'import sysconfig; print(sysconfig.get_path("purelib"))'

.PHONY: test-null-gpu
test-null-gpu: $(NULL_GPU)/.installed ## run torch's CUDA build (2.7 GB) on a driver that computes nothing
	$(NULL_GPU)/bin/python -m tests.null_gpu $(ARGS)

# Three equals signs exclude a build with a suffix, such as +cpu.
$(NULL_GPU)/.installed: $(STAMP)
	$(BIN)/python -m venv --without-pip $(NULL_GPU)
	$(BIN)/python -m pip --python $(NULL_GPU)/bin/python install --disable-pip-version-check --quiet --no-compile \
	    -c constraints.txt "torch===$$(sed -n 's/^torch==//p' constraints.txt)"
	echo "import site; site.addsitedir('$$($(BIN)/python $(SITE_PACKAGES))')" \
	    >"$$($(NULL_GPU)/bin/python $(SITE_PACKAGES))/atoll.pth"
	touch $@

ARM := $(VENV)/arm

.PHONY: test-arm
test-arm: $(ARM)/.installed ## check the test vectors and a mixed run on an emulated ARM processor (Debian only)
	ARM_PYTHON="$(abspath $(ARM))/bin/python" $(PYTEST) --verbose --timeout=0 tests/arm/checks.py $(ARGS)

$(ARM)/.installed: tests/arm/build $(STAMP)
	tests/arm/build $(BIN)/python $(ARM)
	touch $@

.PHONY: test-install
test-install: wheel ## install from the wheel, a git URL and a zip archive, and check each installation
	.ci/install_tests $(BIN)/python dist/*.whl

CHURN = $(BIN)/python -m tests.churn --jobs $$($(BIN)/python -c 'from atoll.protocol.base.host_limits import cores; print(cores())')
EVERY_FAULT = $(CHURN) --tickets --archive --unequal --peers 4..5 --rounds 8 --step-time 0.5 --vary --computing 2 \
    --faults all,hang,lost-disk,full-disk
CHANGES = $(CHURN) --changes 2 --unequal --peers 4 --vary --step-time 0.5
UNPLANNED = $(CHURN) --unplanned --rounds 25 --step-time 0.5 --vary

.PHONY: churn
churn: $(STAMP) ## simulate swarms under every kind of fault, with a fixed set of seeds
	$(CHURN) --scenario ordinary --rounds 4 --seed 6
	$(EVERY_FAULT) --seed 3
	$(CHANGES) --seed 3
	$(UNPLANNED) --peers 4..8 --overlap 20 --fragments 4 --seed 1

.PHONY: churn-long
churn-long: $(STAMP) ## simulate the larger swarms and further fixed seeds, which must pass before every release
	$(CHURN) --scenario 150m --rounds 4 --strict
	$(CHURN) --scenario slow-links --rounds 4 --strict
	$(CHURN) --scenario day-and-night --rounds 1 --strict
	$(CHURN) --peers 4..6 --rounds 6 --step-time 0.5 --seeds 1,3,4
	$(EVERY_FAULT) --seed 4
	$(CHANGES) --seed 5
	$(CHURN) --peers 16 --planned 2 --rounds 2 --step-time 0.5 --faults= --seed 1 --strict
	$(CHURN) --peers 3 --planned 8 --rounds 4 --seed 1
	$(CHURN) --unplanned --changes 3 --peers 4..5 --vary --seed 4
	$(UNPLANNED) --peers 3..8 --seeds 1..4
	$(UNPLANNED) --peers 4..8 --overlap 20 --fragments 4 --seed 2

# The seeds of one night are the date followed by three digits, so no two nights share one.
FRESH = $(CHURN) --peers 4..6 --rounds 12 --step-time 0.5 --vary --faults all,hang,lost-disk,full-disk --archive --unequal
.PHONY: churn-fresh
churn-fresh: $(STAMP) ## simulate swarms with new seeds, and print how to replay each failure
	@code=0; day=$$(date -u +%y%m%d); set -x; \
	$(FRESH) --tickets --seeds $${day}001..$${day}150 || code=$$?; \
	for conduct in empty huge copy; do $(FRESH) --dishonest $$conduct --seeds $${day}201..$${day}215 || code=$$?; done; \
	for name in 150m slow-links qlora day-and-night; do \
	    $(CHURN) --scenario $$name --faults crash,power,cut --seed $${day}301 || code=$$?; \
	done; \
	exit $$code

.PHONY: pictures
pictures: $(STAMP) ## remake the pictures of the web page and of the demo from real runs (needs Chromium)
	$(BIN)/python -m bench.finetune facts --picture docs/img/monitor.png
	@set -ex; out=$$(mktemp -d); trap 'rm -rf "$$out"' EXIT; \
	$(BIN)/atoll swarm --out "$$out/run"; cp "$$out/run/loss.png" docs/img/swarm.png

# Sphinx repeats no warning for a page that it has kept, so every build starts afresh.
.PHONY: docs
docs: $(VENV)/.atoll-docs ## build the searchable manual in build/manual; any warning is an error
	rm -rf build/manual
	$(BIN)/python -m sphinx --quiet --fail-on-warning --fresh-env --conf-dir docs/site --doctree-dir build/doctrees \
	    . build/manual
	@echo "atoll: open build/manual/index.html"

# Naming the extra would install atoll again, under the tests that .ci/run has running at the same time.
DOCS_EXTRA := import tomllib; print(*tomllib.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["docs"])

$(VENV)/.atoll-docs: $(STAMP)
	$(BIN)/python -m pip install --disable-pip-version-check --quiet --no-compile -c "$(LOCK)" \
	    $$($(BIN)/python -c '$(DOCS_EXTRA)')
	touch $@

.PHONY: lint
lint: $(STAMP) ## check the style and the formatting with ruff
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

.PHONY: types
types: $(STAMP) ## check the types of the source with mypy
	$(BIN)/mypy

.PHONY: format
format: $(STAMP) ## format the code and apply ruff's automatic fixes
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

.PHONY: wheel
wheel: $(STAMP) ## build the source archive and the wheel in dist/, and check the wheel
	rm -rf dist
	$(BIN)/python -m build --outdir dist .
	$(BIN)/python tests/check_wheel.py dist/*.whl

.PHONY: lock
lock: ## bring constraints.txt and atoll[tested] up to date with uv; ARGS=--upgrade takes the newest versions
	@# The environment is not updated first, because the old lock may not fit the new ranges.
	@[ -x "$(BIN)/python" ] || $(MAKE) install
	$(BIN)/python .ci/lock.py --resolve $(ARGS)

.PHONY: clean
clean: ## remove build products and caches, but not the environment or the results of runs
	rm -rf build dist src/*.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .reports
	find $(SOURCES) -name __pycache__ -type d -prune -exec rm -rf {} +

.PHONY: distclean
distclean: clean ## remove the environment too
	@[ ! -e "$(VENV)" ] || $(OURS) || { \
	    echo "atoll: '$(VENV)' was not made by this Makefile; remove it yourself if you no longer need it" >&2; exit 1; }
	rm -rf "$(VENV)"

# pip would compile all 300 MB of sources on one core. This skips about half of them, which Python compiles on import.
RARELY_IMPORTED := /site-packages/(.*/tests?|transformers/models/[^/]+|torch/(testing|_inductor|onnx)|pip|fontTools|networkx|pygments|wandb|torchmetrics|playwright|mypyc?)/

# Creates or updates the environment. The stamp is written last, so an interrupted installation is repeated (from scratch
# if this Makefile created the environment). An environment that is only out of date is updated in place.
# The MADE mark is written first, because the user may press Ctrl-C during any of the later steps.
# The installed metadata has the version, which is in __init__.py.
$(STAMP): .python-version pyproject.toml constraints.txt $(wildcard src/atoll/__init__.py)
	@set -eu; \
	suitable() { "$$1" -c 'import sys; sys.exit("%d.%d" % sys.version_info[:2] != "$(NEEDED)")' >/dev/null 2>&1; }; \
	python='$(PYTHON)'; \
	if [ -n "$$python" ]; then \
	    command -v "$$python" >/dev/null 2>&1 || { \
	        echo "atoll: there is no '$$python' (PYTHON=$$python); name a Python $(NEEDED)" >&2; exit 1; }; \
	    suitable "$$python" || { \
	        echo "atoll needs Python $(NEEDED); '$$python' is $$("$$python" --version 2>&1 | head -n 1)." >&2; \
	        echo "Name another one: make PYTHON=/path/to/python$(NEEDED)" >&2; exit 1; }; \
	else \
	    for candidate in python$(NEEDED) python3 python; do \
	        if suitable "$$candidate"; then python=$$candidate; break; fi; \
	    done; \
	    if [ -z "$$python" ]; then \
	        found=$$(python3 --version 2>&1) || found="none"; \
	        echo "atoll needs Python $(NEEDED); found on the PATH: $$found." >&2; \
	        echo "Install one, or name it: make PYTHON=/path/to/python$(NEEDED)" >&2; exit 1; \
	    fi; \
	fi; \
	if [ -d "$(VENV)" ] && [ ! -e "$(VENV)/pyvenv.cfg" ] && [ ! -e "$(MADE)" ] && [ -n "$$(find "$(VENV)" ! -type d | head -n 1)" ]; then \
	    echo "atoll: '$(VENV)' exists but is not a Python environment; remove it or name another: make VENV=..." >&2; exit 1; \
	fi; \
	lacks=; \
	if ! suitable "$(BIN)/python"; then lacks="a Python $(NEEDED) that runs"; \
	elif ! "$(BIN)/python" -m pip --version >/dev/null 2>&1; then lacks="pip ($(BIN)/python -m ensurepip adds it)"; fi; \
	if [ -n "$$lacks" ] && [ -e "$(VENV)/pyvenv.cfg" ] && ! $(OURS); then \
	    echo "atoll: '$(VENV)' was not made by this Makefile, so it is left unchanged. It lacks $$lacks." >&2; \
	    echo "Repair it, remove it, or name another one: make VENV=..." >&2; exit 1; \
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
	echo "atoll: installing the versions in $(LOCK) (the first installation downloads PyTorch)"; \
	"$(BIN)/python" -m pip install --disable-pip-version-check --quiet --no-compile -c "$(LOCK)" -e '.[dev]'; \
	"$(BIN)/python" -m compileall -qq -j 0 -x '$(RARELY_IMPORTED)' "$(VENV)"/lib/python*/site-packages || true; \
	rm -f "$(UNDER_WAY)"; : >"$@"
