# Every target installs what it needs into .venv.
# .python-version names 3.14, because the tests need Ray, which has no build for 3.15.
# Without 3.14, everything else runs on python3.
PREFERRED_PYTHON := python$(shell cat .python-version)
PYTHON ?= $(shell $(PREFERRED_PYTHON) --version >/dev/null 2>&1 && echo $(PREFERRED_PYTHON) || echo python3)
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
INSTALL := $(BIN)/uv pip install --quiet --constraint constraints.txt
# Distribute whole files, so that module fixtures such as worker processes start only once.
PYTEST := $(BIN)/python -m pytest -n 2 --dist loadfile --no-loadscope-reorder $(PYTEST_OPTIONS)
export OMP_NUM_THREADS ?= 1
# The tests start hundreds of processes, which would each compile shoal again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: install demo demo-leader study bench docs lint clean mutation coverage ci budget nightly release-check
.PHONY: test test-slow test-install test-frameworks test-frameworks-core test-tools test-oldest test-versions
.PHONY: test-newest-python test-gpu test-slurm test-kubernetes

install: $(STAMP)

# uv links the files of all environments to one cache, so they share torch's several GB.
$(STAMP): pyproject.toml constraints.txt .python-version
	$(BIN)/python -c 'import sys; assert sys.version_info >= (3, 12)' 2>/dev/null || $(PYTHON) -m venv --clear $(VENV)
	$(BIN)/python -m pip install --quiet --constraint constraints.txt uv
	$(INSTALL) --python $(VENV) --editable '.[report,examples,study,dev]'
	touch $@

demo: install
	$(BIN)/python examples/demo.py

demo-leader: install
	$(BIN)/python examples/demo_leader.py

study: install
	$(BIN)/shoal study run examples/study_quick.toml --open

test: install
	$(PYTEST) --suite fast

# The fault campaign runs by itself, because its dozens of workers leave other tests almost no CPU time.
CAMPAIGN := tests/faults/test_campaign.py

# These tests often wait for processes, so three at a time fill two cores.
test-slow: install
	$(PYTEST) -n 0 --suite slow $(CAMPAIGN)
	$(PYTEST) -n 3 --suite slow --ignore $(CAMPAIGN)

# These frameworks stay off the other tests' path, because other libraries would import them.
$(VENV)/%/site-packages: tests/frameworks/requirements-%.txt | $(STAMP)
	$(INSTALL) --python $(VENV) --no-deps --target $@ --requirement $<
	touch $@

# CELLS selects cells by name, as `pytest -k` does.
test-frameworks: install $(VENV)/trl/site-packages $(VENV)/deepspeed/site-packages
	$(PYTEST) --dist worksteal --suite frameworks tests/frameworks -k "$(CELLS)"

CORE_CELLS := ddp-unedited-kill_all ddp-ported-shrink trl_sft-ported-kill lightning_fit-unedited-signal
EXTRA_LIBRARIES := trl omegaconf bitsandbytes
test-frameworks-core: install $(EXTRA_LIBRARIES:%=$(VENV)/%/site-packages)
	$(BIN)/python -m pytest --suite frameworks $(CORE_CELLS:%='tests/frameworks/test_scenarios.py::test_cell[%]')
	PYTHONPATH=$$(printf '%s:' $(EXTRA_LIBRARIES:%=$(VENV)/%/site-packages))$${PYTHONPATH:-.} \
		$(BIN)/python -m pytest tests/_support/test_private_names.py tests/fleet/state/test_bitsandbytes.py \
		-k "trl or omegaconf or bitsandbytes"

# Each tool pins its own libraries, and some of those do not work after Python 3.12.
$(VENV)/tool-%/.installed: tests/tools/requirements-%.txt pyproject.toml | $(STAMP)
	python3.12 -m venv --clear --without-pip $(@D)
	$(BIN)/uv pip install --quiet --python $(@D) --requirement $< --editable '.[transformers]'
	touch $@

# TOOLS selects tools by name, as `pytest -k` does. The tests need unshare and nsenter.
TOOL_VENVS := $(patsubst tests/tools/requirements-%.txt,$(VENV)/tool-%/.installed,$(wildcard tests/tools/requirements-*.txt))
test-tools: install $(VENV)/trl/site-packages $(VENV)/sentence-transformers/site-packages $(TOOL_VENVS)
	$(BIN)/python -m pytest --suite tools tests/tools tests/spot -k "$(TOOLS)"

test-install: install
	$(BIN)/python -m pytest --suite install tests/install

# The other torch comes first on the path, and the test dependencies stay those of .venv.
TORCH_VERSIONS ?= $(shell sed -n 's/^torch==//p' tests/install/requirements-*.txt)
test-versions: install
	set -e; for version in $(TORCH_VERSIONS); do \
		$(BIN)/python -m pytest --suite versions tests/install -k torch-$$version; \
		PYTHONPATH=$(CURDIR)/$(VENV)/torch-$$version/torch-only/site-packages $(PYTEST) --suite fast; done

OLDEST_VENV := $(VENV)/oldest-transformers
test-oldest: install
	$(BIN)/python -m venv --without-pip $(OLDEST_VENV)
	$(BIN)/uv pip install --quiet --python $(OLDEST_VENV) $$(grep '^torch==' constraints.txt) \
		transformers==5.6.0 accelerate==1.11.0 \
		--editable '.[transformers,report]' pytest pytest-timeout pytest-xdist hypothesis
	$(OLDEST_VENV)/bin/python -m pytest --suite slow tests/trainers/test_transformers.py

# These tests cover the code that reads frames, bytecode or reference counts, forks, or adds audit hooks.
INTERPRETER_TESTS := tests/_support/test_heap.py tests/_support/test_rank_reads.py \
	tests/data/test_isolation.py tests/fleet/strategies/test_balance.py \
	tests/fleet/plain_loop/test_batch_counter.py tests/fleet/state/test_omitted_state.py tests/fleet/plain_loop/test_plain_loop.py \
	tests/check/variables/test_variables.py tests/fleet/variables/test_watch.py tests/launcher/forking \
	tests/fleet/optim/test_optimizer_state.py::test_a_kept_gradient_is_not_overwritten \
	tests/launcher/test_setup_files.py tests/study/test_fingerprints.py \
	tests/workloads/test_study_workload.py
NEWEST_VENV := $(VENV)/python3.15

test-newest-python: install
	$(MAKE) test VENV=$(NEWEST_VENV) PYTHON=python3.15
	$(NEWEST_VENV)/bin/python -m pytest -n 2 --dist loadfile $(INTERPRETER_TESTS)

test-gpu: install
	$(BIN)/python -m pytest -m gpu tests/gpu --tb=short

# torch's CUDA build, on a stand-in for CUDA and NCCL that needs g++. Each version takes about 6 GB.
CUDA_TORCH ?= $(shell sed -n 's/^torch==//p' constraints.txt)
CUDA_VENV := $(VENV)/cuda-$(CUDA_TORCH)
CUDA_PYTEST := $(CUDA_VENV)/bin/python -m tests.cuda.stand_in --gpus 4 python -m pytest
.PHONY: test-cuda test-cuda-core

$(CUDA_VENV)/.installed: pyproject.toml constraints.txt | $(STAMP)
	test -x $(CUDA_VENV)/bin/python || $(BIN)/python -m venv --without-pip $(CUDA_VENV)
	grep -vE '^torch(vision)?==' constraints.txt > $(CUDA_VENV)/constraints.txt
	$(BIN)/uv pip install --quiet --constraint $(CUDA_VENV)/constraints.txt --python $(CUDA_VENV) \
		torch==$(CUDA_TORCH) torchvision --editable '.[report,examples,study,lightning,transformers]' \
		pytest pytest-timeout pytest-xdist hypothesis
	touch $@

$(CUDA_VENV)/trl/site-packages: $(addprefix tests/frameworks/requirements-,trl.txt bitsandbytes.txt) | $(CUDA_VENV)/.installed
	$(INSTALL) --python $(CUDA_VENV) --target $@ datasets pycocotools
	$(INSTALL) --python $(CUDA_VENV) --target $@ --no-deps peft $(addprefix --requirement ,$^)
	touch $@

# SCENARIOS selects tests by name, as `pytest -k` does.
test-cuda: $(CUDA_VENV)/.installed $(CUDA_VENV)/trl/site-packages
	$(CUDA_PYTEST) -n 2 --dist worksteal -m "cuda or gpu" tests/cuda tests/gpu -k "$(SCENARIOS)"

test-cuda-core: $(CUDA_VENV)/.installed
	$(CUDA_PYTEST) -n 2 --dist worksteal --suite cuda tests/cuda -m cuda_core

# These need root, and fetch their scheduler. SCENARIOS names the ones to run, by default all.
test-slurm test-kubernetes: test-%: install
	$(BIN)/python -m tests.schedulers $* $(SCENARIOS)

# SkyPilot's requirements conflict with those of .venv.
.PHONY: test-schemas
test-schemas: install
	$(BIN)/uv pip install --quiet --python $(VENV) --target $(VENV)/schemas -r tests/examples/schemas/requirements.txt
	PYTHONPATH=$(VENV)/schemas $(BIN)/python -S tests/examples/schemas/validate.py

# .ci/run calls this.
ci:
	rm -rf build/cpu-seconds
	$(MAKE) timed-install
	$(MAKE) timed-test
	$(MAKE) --jobs=2 --output-sync=target timed-test-frameworks-core timed-test-install timed-lint
	$(MAKE) timed-demo
	$(BIN)/python tests/examples/check_demo.py
	$(MAKE) timed-test-cuda-core
	$(MAKE) timed-test-slow
	$(MAKE) timed-budget
	$(BIN)/python -m tests.budget report

budget: install
	$(BIN)/python -m tests.budget check

# `make timed-lint` runs `make lint` and notes its CPU time. A dry run notes nothing.
IS_DRY_RUN := $(findstring n,$(firstword -$(MAKEFLAGS)))
timed-%:
	$(if $(IS_DRY_RUN),,$(PYTHON) -m tests.budget.counter $*) $(MAKE) $*

# Each part takes under an hour on two cores. PARTS names those to run, by default all.
LONG_PARTS := long-launcher long-checks long-recipes long-adapters long-studies long-training
RELEASE_PARTS := $(LONG_PARTS) campaign frameworks-torch frameworks-hugging-face tools \
	cuda-2.14.1 cuda-2.16.0 torch-oldest torch-newest libraries slurm kubernetes
PARTS ?= $(RELEASE_PARTS)
HUGGING_FACE_CELLS := trainer_peft or trl_sft or accelerate
read_torch_version = $(shell sed -n 's/^torch==//p' tests/install/requirements-$(1).txt)
.PHONY: $(RELEASE_PARTS:%=release-%)

release-check:
	.ci/setup $(MAKE) --keep-going --jobs=1 $(PARTS:%=release-%)

$(LONG_PARTS:%=release-%): release-%: install
	$(PYTEST) --dist worksteal --suite $* --ignore $(CAMPAIGN) --durations 20

release-campaign: install
	$(PYTEST) -n 0 --suite long-training $(CAMPAIGN)

release-frameworks-torch:
	$(MAKE) test-frameworks CELLS="not ($(HUGGING_FACE_CELLS))"

release-frameworks-hugging-face:
	$(MAKE) test-frameworks CELLS="$(HUGGING_FACE_CELLS)"

release-cuda-2.14.1 release-cuda-2.16.0: release-cuda-%:
	$(MAKE) test-cuda CUDA_TORCH=$*

release-torch-oldest release-torch-newest: release-torch-%:
	$(MAKE) test-versions TORCH_VERSIONS=$(call read_torch_version,$*)

release-libraries: test-newest-python test-oldest test-schemas
release-tools: test-tools
release-slurm: test-slurm
release-kubernetes: test-kubernetes

# No round of new seeds starts after MINUTES.
MINUTES ?= 60
nightly:
	.ci/setup $(MAKE) install
	.ci/setup $(BIN)/python -m tests.nightly $(MINUTES)

# The branch coverage of CI's tests, in all of their processes. COVERED names the targets to measure.
# Some tests fail while they are traced (see docs/contributing.md), which must not leave out the rest.
COVERED ?= test test-frameworks-core test-slow
coverage: install
	$(INSTALL) --python $(VENV) coverage
	.ci/setup $(BIN)/python tests/branch_coverage.py \
		$(MAKE) --ignore-errors $(COVERED) PYTEST_OPTIONS="--timeout 900"

# AREAS names those of tests/mutation/areas.toml to run, by default all.
mutation: install
	$(INSTALL) --python $(VENV) --editable '.[mutation]'
	$(BIN)/python -m tests.mutation $(AREAS)

# Whole jobs use the build of torch that pip installs. OPTIONS go to the benchmark, such as --rows ddp.
.PHONY: bench-whole-job
bench-whole-job: $(CUDA_VENV)/.installed $(CUDA_VENV)/trl/site-packages
	PYTHONPATH=$(CURDIR)/$(CUDA_VENV)/trl/site-packages $(CUDA_VENV)/bin/python -m benchmarks whole-job $(OPTIONS)

bench: install $(VENV)/trl/site-packages
	$(INSTALL) --python $(VENV) --editable '.[bench,lightning,transformers]'
	$(MAKE) bench-whole-job
	$(BIN)/python -m benchmarks resize
	PYTHONPATH=$(CURDIR)/$(VENV)/trl/site-packages $(BIN)/python -m benchmarks elastic
	$(BIN)/python -m benchmarks study
	$(BIN)/python -m benchmarks sync
	$(BIN)/python -m benchmarks recipes
	$(BIN)/python -m benchmarks adapters
	$(BIN)/python -m benchmarks goodput --rows torchrun,ray

docs: install
	$(BIN)/python docs/generate.py
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict

# CI's suites do not import the files of the release check, so collecting all tests shows that they load.
lint: install
	$(BIN)/ruff check src tests benchmarks examples docs/*.py
	$(BIN)/ruff format --check src tests benchmarks examples docs/*.py
	$(BIN)/lint-imports --no-cache
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict
	$(BIN)/pyright
	output=$$($(BIN)/python -m pytest --collect-only -qq) || { echo "$$output"; exit 1; }

clean:
	rm -rf $(VENV) runs studies .pytest_cache .hypothesis .ruff_cache
