# Verbs of this project. `make demo` and `make test` also set up what they need.

# Tests start hundreds of interpreters, each of which would otherwise compile what it imports.
unexport PYTHONDONTWRITEBYTECODE

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.ready
DEMO_STAMP := $(VENV)/.ready-for-demo
PROTOS := $(wildcard proto/adpsgd_node/wire/v1/*.proto)
# Generated code runs with the protobuf that it is of and with later ones: the compiler is that of the oldest we take.
PROTOC_FOLDER := build/protoc-1.71.2
PROTOC := PYTHONPATH=$(PROTOC_FOLDER) $(BIN)/python -m grpc_tools.protoc -Iproto
# The generated check of protobuf's version would make early releases of protobuf 6 warn in every process, for each file.
# pip checks that version instead.
WITHOUT_VERSION_CHECK := sed -i '/import runtime_version/d; /^_runtime_version.Validate/,/^)/d'

.PHONY: help setup demo test test-extended test-ci test-slow test-all campaign rehearsal programs chaos preemption fuzz mutation sanitized check check-code check-pythons check-lowest check-newest check-manifests check-image e2e-kube proto proto-check rules figures speed-up time-to-loss gpu gpu-wheels docs clean

# Install this project, editable, with every dependency at its tested version.
setup: $(STAMP)

# List the verbs, each with the first sentence of its comment.
help:
	@awk '/^# / { text = text substr($$0, 2) } \
	  /^[a-z][a-z0-9-]*:/ { sub(/:.*/, ""); sub(/\. .*/, ".", text); printf "%-16s%s\n", $$0, text } \
	  /^$$/ { text = "" }' Makefile

# pip would compile every module, on one processor. Of those that match this, tests import few or none; Python
# compiles these when they are imported.
UNUSED := /(tests|transformers/models|databricks|fontTools|mypy|mypyc|pygments|sympy/physics|torch/testing)/
$(STAMP): EXTRA := dev
$(DEMO_STAMP): EXTRA := examples
$(STAMP) $(DEMO_STAMP): pyproject.toml constraints.txt adpsgd_node/kernels/fused.c
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "Python 3.11 or newer is needed: make PYTHON=python3.11 ...")'
	@test -e $@ || echo "Installs PyTorch and what else is needed into $(VENV), once: a few minutes, without a word meanwhile."
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt -e '.[$(EXTRA)]'
	$(BIN)/python -W ignore -m compileall -qq -j0 -x '$(UNUSED)' $(VENV)/lib || true # some files are for other Pythons
	$(BIN)/python -m compileall -q adpsgd_node cli
	touch $@

# Train handwritten digits on four nodes of this machine; ends by itself. It installs no tools for development, and
# nothing where `make setup` has.
demo: $(if $(wildcard $(STAMP)),$(STAMP),$(DEMO_STAMP))
	$(BIN)/adpsgd-node demo

# Four workers suit two processors: two run real nodes, and two run the other tests while those nodes wait
# (tests/support/order.py). WORKERS=8 suits a larger machine.
# A worker that crashes ends the run: xdist would try its test again.
WORKERS ?= 4
PYTEST = $(BIN)/python -m pytest -q -n $(WORKERS) --no-loadscope-reorder --max-worker-restart=0 \
  --durations=20 --durations-min=10 --junitxml=build/tests/$@.xml
IN_CI := not slow and not campaign

# The fast tests of all layers, with a few runs on real nodes. They need no git history.
test: $(STAMP)
	$(PYTEST) --dist loadfile -m "not extended and $(IN_CI)"

# The rest of what GitHub runs for each change: the other tests with real nodes, the files that take longest, and the tests with earlier
# releases, which need the git history. ONLY_TESTS: further arguments of pytest, such as folders.
test-extended: $(STAMP)
	$(PYTEST) --dist loadfile -m "extended and $(IN_CI)" $(ONLY_TESTS)

# The fast tests and the essential ones of the extended, which are all that .ci/run has time for.
test-ci: $(STAMP)
	$(PYTEST) --dist loadfile -m "essential and $(IN_CI)"

# Slow tests are shared out one by one, not by files. Those with many nodes then get the machine to themselves, in a run
# without workers. The marks of xdist cannot group them: version 3.8 silently ignores these under pytest 9.2.
define run_slow
	$(PYTEST) --dist loadgroup -m "$(1) and not many_nodes"; first=$$?; \
	  $(PYTEST) -n 0 --junitxml=build/tests/$@-many-nodes.xml -m "$(1) and many_nodes" && exit $$first
endef

# What CI has no time for, and runs weekly: most tests with real nodes, many nodes, long runs, many seeds.
test-slow: $(STAMP)
	$(call run_slow,slow and not campaign)

# Fast, extended and slow tests at once: run it before a change to the product lands.
test-all: $(STAMP)
	$(call run_slow,not campaign)

# The rest of the seeds of which the tests try some: run it after changes to exchanges, membership or run state.
campaign: $(STAMP)
	$(call run_slow,campaign)

# Fine-tune a narrow Llama with real libraries on two nodes, through a late join, a checkpoint and a kill, and count what
# the nodes add. STACKS="full lora qlora torchao device_map": only these; LAYERS: 32, and half as many for comparison;
# DEVICE: cuda, sim or cpu, by default the first that there is. The last line is the result as one JSON object.
rehearsal: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python -m rehearsal $(if $(STACKS),--stacks $(STACKS)) $(if $(LAYERS),--layers $(LAYERS)) \
	  $(if $(DEVICE),--device $(DEVICE))

# Install released public programs, train each with a tiny model alone and on two nodes, and write their rows into
# docs/reference/public-scripts.md. ONLY=a,b: of ultralytics, mmengine-epochs, mmengine-iterations, ignite,
# two-optimizers, nanogpt, litgpt, trl, llamafactory, torchtune, axolotl and ms-swift.
# ENVIRONMENTS=FOLDER keeps the installations for later runs, by default /var/tmp/adpsgd-node-programs-UID.
# UV_TORCH_BACKEND=cpu takes PyTorch's builds for the CPU, which are gigabytes smaller. OpenCV needs Debian's libgl1.
programs:
	@PYTHONPATH=tests $(PYTHON) -m programs $(if $(ONLY),--only=$(ONLY)) $(if $(ENVIRONMENTS),--folder=$(ENVIRONMENTS))

# Hurt NODES real nodes at random for MINUTES while they train; SEED replays a run. FAULTS sets the number of faults, from
# which the minutes follow if they are not given; with FAULTS=0, the nodes train undisturbed, as fast as they can.
# TASK=char_lm trains a language model in place of digits. As root each node has a host of its own, else links cannot be
# cut. AUTHORITY=1 has them prove themselves by certificates, not by the run's key. RANKS=2 gives every second node two
# ranks, which are killed and stopped, too. SET_BACKS=1: a long sleep, a stop of all nodes and a bad learning rate take the
# place of the random faults. SLOW_LINKS=1: exchanges are rare and in int4, and --adascale makes outer steps.
# AGREEMENTS=1: the scripts train in epochs, and validate the model on which the nodes agree after each. Progress
# goes to stderr; the last line of stdout is the result as one JSON object.
NODES ?= 8
chaos: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python -m chaos --nodes $(NODES) $(if $(MINUTES),--minutes $(MINUTES)) \
	  $(if $(FAULTS),--faults $(FAULTS)) $(if $(TASK),--task $(TASK)) $(if $(SEED),--seed $(SEED)) \
	  $(if $(AUTHORITY),--authority) $(if $(RANKS),--ranks $(RANKS)) $(if $(SET_BACKS),--set-backs) \
	  $(if $(SLOW_LINKS),--slow-links) $(if $(AGREEMENTS),--agreements)

# Stop, kill, rename, add and remove the machines of 100 runs at random, in about ten minutes: the best model that a script
# has saved must stay in a file, and each run must finish. It goes on where it has stopped. SEEDS sets their number;
# DO="--only 17 --keep" runs one seed, and keeps its files.
preemption: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python -m preemption $(if $(SEEDS),--seeds $(SEEDS)) $(DO)

# Send a node a million wrong messages while it trains; then feed damaged texts to every parser and odd vectors to the
# compiled arithmetic for MINUTES. SANITIZE=1 does the second part alone, in a process whose compiled code ends it at the
# first access beyond its memory and the first undefined operation.
fuzz: $(STAMP) $(if $(SANITIZE),sanitized)
	@$(if $(SANITIZE),cd $(SANITIZED) && $(WATCHED)) PYTHONPATH=$(CURDIR)/tests $(CURDIR)/$(BIN)/python -m fuzz \
	  $(if $(MINUTES),--minutes $(MINUTES)) $(if $(SEED),--seed $(SEED)) $(if $(SANITIZE),--messages 0)

# Seed 60 one-line faults into the committed product, and see which of them the tests of CI find; takes about an hour.
# DO="--before COMMIT" fails if the tests of that commit find a fault that those of HEAD miss. DO=--help says more.
mutation: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python -m mutation $(DO)

# Copy the package, and compile its kernels with sanitizers, for `make fuzz SANITIZE=1`.
SANITIZED := build/sanitized
WATCHED = LD_PRELOAD="$$(gcc -print-file-name=libasan.so) $$(gcc -print-file-name=libubsan.so)" ASAN_OPTIONS=detect_leaks=0
sanitized: $(STAMP)
	@rm -rf $(SANITIZED) && mkdir -p $(SANITIZED) && cp -r adpsgd_node $(SANITIZED)/
	@gcc -shared -fPIC -g -O1 -ffp-contract=off -fno-trapping-math -fsanitize=address,undefined -fno-sanitize-recover \
	  $$($(BIN)/python -c 'import sysconfig; print("-I" + sysconfig.get_path("include"))') \
	  adpsgd_node/kernels/fused.c -o $(SANITIZED)/adpsgd_node/kernels/_fused.abi3.so

# What must hold besides the tests: style, types, layers, generated code; and that deployments fit those they go to.
# The manifests have tools of their own, so they are checked while .venv is installed. .ci/run names both parts.
check:
	@$(MAKE) --no-print-directory --output-sync=line -j2 check-code check-manifests

# Check style, types, layers and generated code.
check-code: $(STAMP) build/types/adpsgd_cli
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	MYPYPATH=build/types $(BIN)/mypy
	$(BIN)/lint-imports
	$(MAKE) --no-print-directory proto-check

# Install the wheel into environments that users have, and train examples/regression.py on two nodes in each; needs
# micromamba.
# ONLY=a,b: of conda-3.11, conda-3.14, torch-2.4, uv-3.13, colab and runpod. ENVIRONMENTS=FOLDER keeps them for
# later runs, by default /var/tmp/adpsgd-node-pythons-UID; delete it to get newer versions.
# FULL=1: with all of the script's data.
check-pythons:
	@PYTHONPATH=tests $(PYTHON) -m pythons $(if $(ONLY),--only=$(ONLY)) $(if $(ENVIRONMENTS),--folder=$(ENVIRONMENTS)) \
	  $(if $(FULL),--full)

# Whether the oldest versions that pyproject.toml allows still do, and the newest. The oldest get the torch of
# constraints.txt, and the newest get the newest torch; TORCH=2.4.1 tries another. TORCH_INDEX_URL names an index for torch
# alone, such as that of PyTorch's builds for the CPU, which are gigabytes smaller.
LOWEST := build/lowest
check-lowest:
	mkdir -p build
	$(PYTHON) tests/support/lowest.py $(TORCH) >$(LOWEST).txt
	$(call check_versions,$(LOWEST),examples)

# Whether the newest versions of the dependencies do.
NEWEST := build/newest
check-newest:
	mkdir -p build
	echo 'torch$(if $(TORCH),==$(TORCH))' >$(NEWEST).txt
	$(call check_versions,$(NEWEST),examples$(COMMA)frameworks,datasets webdataset,tests/unit/auto tests/unit/integrations)

COMMA := ,
# Its arguments are the environment's folder, the extras to install, further packages, and further folders of tests.
define check_versions
	$(PYTHON) -m venv --clear $(1)
	$(if $(TORCH_INDEX_URL),$(1)/bin/python -m pip install --quiet --disable-pip-version-check -c $(1).txt --no-deps \
	  --index-url $(TORCH_INDEX_URL) torch)
	$(1)/bin/python -m pip install --quiet --disable-pip-version-check -c $(1).txt -e '.[$(2)]' \
	  pytest pytest-asyncio pytest-timeout pytest-xdist hypothesis $(3)
	$(1)/bin/python -m pip freeze --disable-pip-version-check --exclude-editable >$(1)-installed.txt
	$(1)/bin/adpsgd-node up --help >/dev/null
	$(1)/bin/python -m pytest -q -m "$(IN_CI)" -n auto --maxprocesses=8 tests/conformance tests/unit/checkpoint tests/unit/cli \
	  tests/unit/daemon tests/unit/net tests/unit/trainer tests/unit/wire $(4); without=$$?; \
	$(1)/bin/python -m pytest -q -m "$(IN_CI)" -n 3 --dist worksteal --ignore=tests/integration/test_status_page.py \
	  tests/integration && exit $$without
endef

# What Kubernetes and the container build are given: strict schemas of two versions, policies, the Dockerfile's linter.
check-manifests:
	PYTHON=$(PYTHON) k8s/check

# Look into the image IMAGE and run it; CONTAINERS is what runs containers here: docker or podman.
IMAGE ?= adpsgd-node:0.9.0
CONTAINERS ?= docker
check-image:
	@CONTAINERS="$(CONTAINERS)" $(PYTHON) k8s/check_image.py $(IMAGE)

# The dev overlay on the cluster that kubectl points to, which must have the image: deleted pods, scaling, rolling. Then an
# unchanged script on 3, 4 and 2 pods, beside a Prometheus; PROMETHEUS_IMAGE names another image for that.
e2e-kube: $(STAMP)
	@PYTHONPATH=tests $(BIN)/python k8s/e2e

# mypy finds packages by folder name; the folder cli/ installs as adpsgd_cli.
build/types/adpsgd_cli:
	mkdir -p build/types
	ln -sfn ../../cli $@

$(PROTOC_FOLDER):
	$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --target $@ grpcio-tools==1.71.2

# Generate the protobuf code anew; it is committed.
proto: $(STAMP) $(PROTOC_FOLDER)
	$(PROTOC) --python_out=. --pyi_out=. $(PROTOS)
	$(WITHOUT_VERSION_CHECK) adpsgd_node/wire/v1/*_pb2.py

# Give the Prometheus operator the rules as they are in rules.yml. DOCS=https://... is where your people read docs/: the
# links of alerts lead there.
DOCS ?= docs
rules:
	sed -i '/^spec:/q' deploy/monitoring/prometheusrule.yaml
	sed 's/^./  &/; s|runbook_url: docs/|runbook_url: $(DOCS)/|' deploy/monitoring/rules.yml >>deploy/monitoring/prometheusrule.yaml

# The committed protobuf code must be what the .proto files give.
proto-check: $(STAMP) $(PROTOC_FOLDER)
	@set -e; folder=$$(mktemp -d); trap 'rm -rf "$$folder"' EXIT; \
	$(PROTOC) --python_out="$$folder" --pyi_out="$$folder" $(PROTOS); \
	$(WITHOUT_VERSION_CHECK) "$$folder"/adpsgd_node/wire/v1/*_pb2.py; \
	diff -r -x __init__.py -x __pycache__ "$$folder/adpsgd_node/wire/v1" adpsgd_node/wire/v1 \
	  || { echo "generated protobuf code is stale: run make proto"; exit 1; }; \
	echo "generated protobuf code is up to date"

# Measure the tables of docs/reference/performance.md and benchmarks/README.md that have no result of this commit in
# build/figures yet, and write them into these pages. PARTS=a,b: only these; AGAIN=1: also those that have one; STORED=1:
# write the stored results, and measure nothing; SMALL=1: tiny sizes, which leave the pages as they are.
figures: $(STAMP)
	@PATH="$(abspath $(BIN)):$$PATH" PYTHONPATH=benchmarks $(BIN)/python -m figures $(if $(PARTS),--parts=$(PARTS)) \
	  $(if $(AGAIN),--again) $(if $(STORED),--stored) $(if $(SMALL),--small)

# Measure loss and speed-up of unchanged scripts on 2 to 8 real nodes, compared with one machine: tiny models with
# simulated compute, and pretrained ones. It goes on where it has stopped; delete build/speed-up to measure again.
# DO=--help says what else it does.
speed-up: $(STAMP)
	@PYTHONPATH=benchmarks $(BIN)/python -m speed_up $(DO)

# Measure the time to a loss against one machine, DDP and torchft's DiLoCo; needs root, and some hours. DO=--help says
# what else it does. torchft gets an environment of its own, with an opentelemetry-sdk that it can still import.
TORCHFT_VENV ?= build/torchft
time-to-loss: $(STAMP) $(TORCHFT_VENV)/bin/torchft_lighthouse
	@TORCHFT_VENV=$(TORCHFT_VENV) PYTHONPATH=benchmarks:tests $(BIN)/python -m time_to_loss $(DO)

$(TORCHFT_VENV)/bin/torchft_lighthouse:
	$(PYTHON) -m venv $(TORCHFT_VENV)
	$(TORCHFT_VENV)/bin/python -m pip install --quiet --disable-pip-version-check \
	  $$(grep -E '^(torch|numpy)==' constraints.txt) torchft==0.2.0 'opentelemetry-sdk==1.39.*'

# Prove and measure the GPU path on any machine with a CUDA device and PyTorch; SMALL=1: on the CPU, with tiny models.
# PARTS: of pages, exact, joined, ranks, patterns, habits, speed, loss, events and stacks, each of which ends within eight
# minutes on an H200; ONLY: of their scripts. DO=--help says more. The last line is the result as one JSON object.
# What Python lacks comes from build/wheels, if `make gpu-wheels` has filled that on a machine with a network. The scripts
# also need what large CUDA images have: pip install accelerate lightning peft torchvision transformers
GPU_PYTHON ?= $(firstword $(wildcard $(BIN)/python) $(PYTHON))
gpu:
	@PYTHONPATH=benchmarks $(GPU_PYTHON) -m gpu $(if $(SMALL),--small --device=cpu) $(if $(PARTS),--parts=$(PARTS)) \
	  $(if $(ONLY),--only=$(ONLY)) $(DO)

# Download what `make gpu` needs on a machine without a network. GPU_PYTHON_VERSION: that machine's Python.
GPU_PYTHON_VERSION ?= 3.12
gpu-wheels: $(STAMP)
	$(BIN)/python -m pip download --quiet --disable-pip-version-check -c constraints.txt --only-binary=:all: --no-deps \
	  --python-version $(GPU_PYTHON_VERSION) \
	  -d build/wheels aiohttp aiohappyeyeballs aiosignal attrs frozenlist multidict propcache yarl idna dnspython grpcio \
	  typing-extensions ml-dtypes numpy prometheus-client protobuf rich markdown-it-py mdurl pygments safetensors typer xxhash \
	  click shellingham annotated-doc annotated-types pydantic pydantic-core typing-inspection cryptography cffi pycparser \
	  nvidia-ml-py psutil setuptools bitsandbytes torchao

# Write the generated parts of the documents, settings and Python interface, and check the links of all documents.
docs: $(STAMP)
	PYTHONPATH=tests $(BIN)/python -m support.settings_page
	PYTHONPATH=tests $(BIN)/python -m support.protocol_numbers
	PYTHONPATH=tests $(BIN)/python -m support.metrics_page
	PYTHONPATH=tests $(BIN)/python -m support.api_page
	PYTHONPATH=tests $(BIN)/python -m support.patches_page
	$(BIN)/python -m pytest -q tests/unit/test_docs.py

# Remove the environment, builds and caches. The folder runs/ has your models, and stays.
clean:
	rm -rf $(VENV) build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache demo-output
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
