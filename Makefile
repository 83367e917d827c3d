# Two commands do everything on a fresh machine: `make train` and `make test`.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --constraint constraints.txt

.PHONY: train test ci-packages coverage lint clean

train: $(VENV)/.demo
	$(BIN)/gosgd train digits --workers 4 run.dir=runs/digits-$$(date +%Y%m%d-%H%M%S)

# Three processes even on two cores, because many tests wait for processes and time limits.
test: $(VENV)/.dev
	$(BIN)/python -m pytest --numprocesses 3 --dist worksteal

# Weights & Biases and MLflow, without which `make test` skips their tests.
ci-packages: $(VENV)/.ci

# What the tests run of every line, in all the processes that they start: each leaves a file, which are put together.
coverage: export COVERAGE_FILE := $(CURDIR)/build/coverage/data
coverage: $(VENV)/.dev
	rm -rf build/coverage
	mkdir -p build/coverage
	$(BIN)/coverage run -m pytest --numprocesses 3 --dist worksteal; failed=$$?; \
	$(BIN)/coverage combine --quiet && $(BIN)/coverage report; exit $$failed

lint: $(VENV)/.dev
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports

$(VENV)/.demo: setup.py pyproject.toml constraints.txt
	test -x $(BIN)/pip || { \
	$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "Python 3.11 is needed: add PYTHON=python3.11")' \
	&& $(PYTHON) -m venv $(VENV); }
	$(INSTALL) --editable '.[demo]'
	touch $@

$(VENV)/.dev: $(VENV)/.demo
	$(INSTALL) --editable '.[dev]'
	touch $@

$(VENV)/.ci: $(VENV)/.dev
	$(INSTALL) --editable '.[ci]'
	touch $@

clean:
	rm -rf $(VENV) build *.egg-info src/*.egg-info .pytest_cache .mypy_cache .ruff_cache .hypothesis .import_linter_cache
