# Two commands do everything on a fresh machine: `make train` and `make test`.
PYTHON ?= python3

# The versions of the dependencies: pinned and oldest have a file of constraints; unpinned takes what pip finds.
VERSIONS ?= pinned
ifeq ($(VERSIONS),pinned)
VENV := .venv
CONSTRAINTS := constraints.txt
else ifneq ($(filter oldest unpinned,$(VERSIONS)),)
VENV := .venv-$(VERSIONS)
CONSTRAINTS := $(if $(filter oldest,$(VERSIONS)),constraints-oldest.txt)
else
$(error got VERSIONS=$(VERSIONS), expected pinned, oldest or unpinned)
endif

# The stand-in for CUDA and the findings of the linters are checked with the pinned versions on Python 3.14.
IS_REFERENCE := $(filter pinned-3.14.%,$(VERSIONS)-$(lastword $(shell $(PYTHON) --version)))
SELECTION := $(if $(IS_REFERENCE),,--deselect tests/test_code_style.py::test_linters_and_the_type_checker_report_nothing)

COMMA := ,
BIN := $(VENV)/bin
# PIP_CONSTRAINT replaces any constraints in pip's configuration, such as a cap on torch, which would contradict ours.
INSTALL := PIP_CONSTRAINT=/dev/null $(BIN)/python -m pip install --quiet --disable-pip-version-check \
	$(addprefix --constraint ,$(CONSTRAINTS))

.PHONY: train test test-slow test-cuda test-all cuda-stand-in ci-packages coverage lint docs clean

train: $(VENV)/.demo
	$(BIN)/gosgd train digits --workers 4 run.dir=runs/digits-$$(date +%Y%m%d-%H%M%S)

# Four processes even on two cores, because many tests wait for processes and time limits.
PYTEST := -m pytest --processes=4

# Only test-all runs the tests with the marker `nightly`.
IN_CI := and not nightly

# TESTS holds additional arguments for pytest, such as a folder.
test: $(VENV)/.dev
	$(BIN)/python $(PYTEST) -m 'not slow $(IN_CI)' $(SELECTION) $(TESTS)

test-slow: $(VENV)/.dev
	$(BIN)/python $(PYTEST) -m 'slow $(IN_CI)' --durations 10 $(SELECTION)

# The tests with the marker `gpu`, on four GPUs of the stand-in for CUDA. Only this target needs a C++ compiler.
STAND_IN := $(CURDIR)/build/cuda_stand_in
# The longest files come first, so that all processes end together.
LONGEST_GPU_TESTS := tests/gpu/test_scripts_on_gpus.py tests/gpu/test_gpu_nodes.py
GPU_TESTS = $(LONGEST_GPU_TESTS) $(filter-out $(LONGEST_GPU_TESTS),$(shell grep -rl --include 'test_*.py' 'mark\.gpu' tests))
test-cuda: cuda-stand-in
	PYTHONPATH=$(STAND_IN) STANDIN_GPUS=4 GOSGD_TEST_GPU=1 $(BIN)/python $(PYTEST) -m 'gpu $(IN_CI)' $(GPU_TESTS) $(SELECTION)

test-all: IN_CI :=
test-all: test test-slow $(if $(IS_REFERENCE),test-cuda)

cuda-stand-in: $(VENV)/.dev
	$(MAKE) --no-print-directory --directory tests/cuda_stand_in PYTHON=$(CURDIR)/$(BIN)/python BUILD=$(STAND_IN)

# Weights & Biases and MLflow, without which `make test` skips their tests.
ci-packages: $(VENV)/.ci

# What the tests run of every line, in all the processes that they start: each leaves a file, which are put together.
coverage: export COVERAGE_FILE := $(CURDIR)/build/coverage/data
coverage: $(VENV)/.dev
	rm -rf build/coverage
	mkdir -p build/coverage
	$(BIN)/coverage run $(PYTEST); failed=$$?; \
	$(BIN)/coverage combine --quiet && $(BIN)/coverage report; exit $$failed

lint: $(VENV)/.dev
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports

docs: $(VENV)/.dev
	rm -rf build/docs
	$(BIN)/python -m sphinx --fail-on-warning --quiet --conf-dir docs . build/docs

# Each environment contains those above it, and takes one call of pip. pip would compile every module on one core:
# compileall uses all cores, and leaves out the libraries' own tests and the hundreds of models of transformers.
# It fails on modules for other versions of Python, which are never imported.
$(VENV)/.demo: EXTRAS := demo
$(VENV)/.dev: EXTRAS := demo,dev
$(VENV)/.ci: EXTRAS := demo,dev,ci
$(VENV)/.demo $(VENV)/.dev $(VENV)/.ci: setup.py pyproject.toml $(CONSTRAINTS)
	test -x $(BIN)/pip || { \
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "Python 3.14 or newer is needed: add PYTHON=python3.14")' \
	&& $(PYTHON) -m venv $(VENV); }
	$(INSTALL) --no-compile --editable '.[$(EXTRAS)]'
	$(BIN)/python -W ignore -m compileall -qq -j 0 -x '/tests/|/transformers/models/(?!auto/)' $(VENV)/lib || true
	touch $(VENV)/.$(subst $(COMMA), $(VENV)/.,$(EXTRAS))

clean:
	rm -rf .venv .venv-* build *.egg-info src/*.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
