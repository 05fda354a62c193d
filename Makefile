# Quarterdeck. `make help` lists the targets; every target does the set-up it needs.
SHELL := /bin/bash
.DEFAULT_GOAL := help
PYTHON ?= python3
REPLICAS ?= 3
NODES ?= 3
PORT_BASE ?= 7400
TLS ?= on
STORE ?= embedded
# The clusters and machines that tests and experiments create use this store, too.
ifeq ($(STORE),etcd)
export QD_STORE = etcd
endif
HOSTS ?= loopback
CLUSTER_FILE := $(or $(QD_FOLDER),.quarterdeck)/cluster.json
# `make cluster` applies its example only once, because a second time would undo the user's changes.
HAS_EXAMPLE := $(or $(QD_FOLDER),.quarterdeck)/has-example
# That of the cluster that is there.
RUNTIME ?= $(if $(shell grep -s '"runtime": "cri"' $(CLUSTER_FILE)),cri,process)
# Tests run the sources as they are, and CI makes nothing in the background.
NATIVE ?= $(if $(CI),off,auto)
SEEDS ?= 200
VENV := .venv
BIN := $(VENV)/bin
# The packages with compiled modules (tools/native.py): local clusters run them, and whoever has this in PYTHONPATH.
COMPILED := $(VENV)/native
# Only what was said, in the environment or after make: the rest is that of the cluster that is there.
said = $(if $(filter file,$(origin $(1))),,$(2))
LOCAL_UP = $(call said,REPLICAS,--replicas $(REPLICAS)) $(call said,NODES,--nodes $(NODES)) $(call said,PORT_BASE,--port-base $(PORT_BASE)) $(call said,STORE,--store $(STORE)) $(call said,HOSTS,--hosts $(HOSTS)) $(call said,TLS,$(if $(filter off,$(TLS)),--no-tls,--tls))
# What a new cluster needs for its links to be cut: hosts of their own if this machine can have them, else relays.
NEW_LINKS = $(if $(and $(filter 0,$(shell id -u)),$(shell command -v ip),$(shell command -v nft)),netns,$(if $(filter embedded,$(STORE)),links))
# The cluster that is there can be given relays, unless etcd is its store or it has more than 20 nodes.
ADDED_LINKS = $(shell grep -qs '"hosts": "loopback"' $(CLUSTER_FILE) && ! grep -qE '"(etcd-1|node-21)"' $(CLUSTER_FILE) && echo links)
CHAOS_UP = $(LOCAL_UP) $(if $(filter file,$(origin HOSTS)),$(addprefix --hosts ,$(if $(wildcard $(CLUSTER_FILE)),$(ADDED_LINKS),$(NEW_LINKS))))
# The locks are whole: --no-deps, or pip, asked for a package with an extra, looks past its pin at what is newest.
PIP = $(BIN)/python -m pip --disable-pip-version-check --quiet
SOURCES := controlplane node chaos quarterdeck tests tools examples/grpc examples/agent
# Container images often set it; each process of a cluster would then compile its sources anew, for most of a second.
unexport PYTHONDONTWRITEBYTECODE

# These goals run the processes of a cluster. Other systems learn this before the set-up, not after it.
SYSTEM := $(shell uname -s)
LINUX_GOALS := $(filter cluster down demo prometheus agent chaos soak bench scale overload dr-drill conformance e2e image test test-all test-unit test-sim test-promises test-clusters test-slice test-long coverage release-check rotation,$(MAKECMDGOALS))
ifneq ($(SYSTEM),Linux)
$(if $(LINUX_GOALS),$(error make $(firstword $(LINUX_GOALS)) needs Linux, but this system is $(subst Darwin,macOS,$(SYSTEM)); use a Linux virtual machine or container))
endif

.PHONY: help setup setup-dev native cluster status prometheus down clean demo chaos soak restores test test-all test-unit test-sim durations test-promises test-clusters test-etcd test-slice test-long coverage release-check rotation results mutations test-native go-operator test-go grpc-examples grpc-python grpc-go grpc-node agent check fix lint types layers gen gen-check docs sim fuzz counts clients api-diff rights-diff controller-diff kubelet-diff calibrate ageing kube-apiserver conformance e2e kubernetes transcripts bench scale overload dr-drill picture lock dist image lowest pythons

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14) and "Quarterdeck needs Python 3.14 or newer; this is %s. Try make PYTHON=python3.14 ..., or see docs/operating/install.md" % sys.version.split()[0])'
	@[ -f $(VENV)/pyvenv.cfg ] || [ -z "$$(ls -A $(VENV) 2>/dev/null)" ] || { echo "$(VENV) is not a virtual environment, and the set-up would empty it. Move it away."; exit 1; }
	@echo "set-up: making the virtual environment in $(VENV)"
	@$(PYTHON) -m venv --clear $(VENV) || { echo "The venv module is incomplete; install its package, such as python3.14-venv."; rm -rf $(VENV); exit 1; }

# The import refuses a virtual environment with an older Python, before pip changes it.
$(VENV)/.runtime: requirements/runtime.txt pyproject.toml | $(BIN)/python
	@$(BIN)/python -c 'import controlplane'
	@echo "set-up: installing the locked dependencies (once, about half a minute)"
	@$(PIP) install --no-deps --use-pep517 --require-hashes -r requirements/runtime.txt
	@$(PIP) install --no-deps --no-build-isolation -e .
	@touch $@

$(VENV)/.dev: requirements/dev.txt $(VENV)/.runtime
	@echo "set-up: installing the locked development tools"
	@$(PIP) install --no-deps --no-compile --require-hashes -r requirements/dev.txt
	@touch $@

ifeq ($(NATIVE),on)
cluster demo chaos soak scale overload dr-drill: native
else ifneq ($(NATIVE),auto)
export QD_NATIVE := off
endif

# Hints then name what make takes (controlplane/qd/local_cluster/hints.py).
cluster status prometheus down clean demo chaos soak scale: export QD_RUN_BY_MAKE := 1

##@ Start here

cluster: setup ## Start a cluster on this computer, with an example web service
## REPLICAS=3 NODES=3      its size
## PORT_BASE=7400          its first port
## STORE=embedded|etcd     keep the state in the replicas, or in etcd
## TLS=on|off              encrypt and authenticate connections
## HOSTS=loopback          links, or netns (root), allows network faults
## RUNTIME=process|cri     cri runs pods on containerd (root)
## QD_FOLDER=.quarterdeck  the folder of its files
	@$(BIN)/qd local up $(LOCAL_UP) $(call said,RUNTIME,--runtime $(RUNTIME)) $(if $(wildcard $(HAS_EXAMPLE)),,--apply examples/$(if $(filter cri,$(RUNTIME)),images.yaml,web.yaml))
	@touch "$(HAS_EXAMPLE)"
ifeq ($(NATIVE),auto)
	@$(BIN)/python tools/native.py --beside $(or $(QD_FOLDER),.quarterdeck)
endif

status: setup ## Show the cluster's control-plane replicas, nodes and pods
	@$(BIN)/qd status

demo: setup ## Show no downtime, scaling and recovery, each with a verdict
## It takes the variables of make cluster, except RUNTIME, as chaos and soak do.
## VERBOSE=1               also print every step and every check
	@$(BIN)/qd chaos demo $(LOCAL_UP) $(if $(filter-out 0 off no,$(VERBOSE)),--verbose)

down: setup ## Stop the cluster, and keep its data
	@$(BIN)/qd local down

# Only qd can tell a cluster's files from the user's, so a cluster needs the set-up even here.
KILLED_RUNS := $(wildcard .quarterdeck/machines/network .quarterdeck/app/disposable)
BUILT := dist/quarterdeck-*.{whl,tar.gz,tar}
clean: $(if $(wildcard $(BIN)/qd),,$(if $(KILLED_RUNS)$(wildcard .quarterdeck/cluster.json),setup))
clean: ## Delete the cluster, .venv, built packages and caches
## YES=1                   also delete volumes without a question
	@[ "$${QD_FOLDER-.quarterdeck}" = .quarterdeck ] || [ "$$(realpath -m "$$QD_FOLDER")" = "$$(realpath -m .quarterdeck)" ] || { \
	  echo "make clean deletes ./.quarterdeck, but QD_FOLDER names another folder. Unset it, or run: qd local down --destroy"; exit 2; }
	@$(if $(KILLED_RUNS),$(BIN)/qd chaos heal)
	@if [ -f .quarterdeck/cluster.json ]; then QD_YES=1 $(BIN)/qd local down --destroy $(if $(filter 1 on yes,$(YES)),--yes); \
	  elif [ -d .quarterdeck ] && [ -x $(BIN)/qd ]; then $(BIN)/python -m tools.clean .quarterdeck; fi
	@if [ -f $(VENV)/pyvenv.cfg ]; then rm -rf $(VENV); fi
	@rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache $(BUILT)
	@rmdir .quarterdeck dist 2>/dev/null || true
	@find . -name .quarterdeck -prune -o -name __pycache__ -type d -prune -exec rm -rf {} +

# The text comes from this file: `##@` starts a group, `##` after a target describes it, and `##` below it adds a line.
help: ## Show this list
	@awk -F ':.*## ' '/^##@ / { printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } \
	  /^## / { printf "%24s%s\n", "", substr($$0, 4) } \
	  /^[a-z0-9-]+:.*## / { printf "  make %-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

##@ Watch and use the running cluster

prometheus: setup ## Run Prometheus, and print the address of a graph
	@$(BIN)/qd prometheus --run

GRPC := examples/grpc
$(GRPC)/bin/client: $(addprefix $(GRPC)/,client.go go.mod deployment.json service_config.json) $(wildcard proto/k8s/*.proto) proto/quarterdeck/v1/api.proto
	@command -v go >/dev/null || { echo "This example needs Go 1.27: https://go.dev/dl/"; exit 1; }
	@echo "set-up: generating and building the Go client (about a minute the first time)"
	@cd $(GRPC) && go generate && go build -buildvcs=false -o bin/client . && touch bin/client

$(GRPC)/node_modules/.package-lock.json: $(GRPC)/package-lock.json
	@command -v npm >/dev/null || { echo "This example needs Node.js 26: https://nodejs.org/en/download"; exit 1; }
	@cd $(GRPC) && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error >/dev/null

# The shell's KUBECONFIG may name a cluster in production.
ON_LOCAL_CLUSTER := KUBECONFIG="$(or $(QD_FOLDER),.quarterdeck)/kubeconfig"
grpc-python: setup ## Run the example gRPC client in Python
## WRITES=15               how many changes it makes
	@$(ON_LOCAL_CLUSTER) $(BIN)/python -u $(GRPC)/client.py $(WRITES)
grpc-go: $(GRPC)/bin/client ## Run the same client in Go (needs Go)
	@$(ON_LOCAL_CLUSTER) $< $(WRITES)
grpc-node: $(GRPC)/node_modules/.package-lock.json ## Run the same client in Node (needs npm)
	@$(ON_LOCAL_CLUSTER) node $(GRPC)/client.js $(WRITES)

grpc-examples: $(GRPC)/bin/client $(GRPC)/node_modules/.package-lock.json ## Build the Go and Node clients without running them

AGENT_MODULES := $(abspath $(VENV))/agent-modules
agent: setup-dev ## Run the example node agent, which joins with a token
	@mkdir -p "$(AGENT_MODULES)"
	@cd proto && "$(abspath $(BIN))/python" -m grpc_tools.protoc -I . --python_out="$(AGENT_MODULES)" \
	  --grpc_python_out="$(AGENT_MODULES)" quarterdeck/v1/*.proto k8s/*.proto
	@$(BIN)/python -m tools.local_join "$(or $(QD_FOLDER),.quarterdeck)" \
	  env PYTHONPATH="$(AGENT_MODULES)" "$(abspath $(BIN))/python" -u "$(CURDIR)/examples/agent/agent.py"

##@ Break a cluster, and measure it

chaos: setup ## Run the standard chaos experiments; about 10 minutes
## ONLY="NAME ..."         only these experiments
## REPEAT=N                trials of each experiment
## SEED=N                  repeat the faults of an earlier run
## PROMETHEUS=1            also judge the alerts and metrics
## RULES="FILE ..."        the same, with your own rules
	@$(foreach name,$(ONLY),$(BIN)/qd chaos describe $(name) >/dev/null &&) true
	@$(BIN)/qd local up $(CHAOS_UP) --apply examples/web.yaml
	@$(BIN)/qd chaos run --verbose $(or $(ONLY),--standard) $(if $(SEED),--seed $(SEED)) $(if $(REPEAT),--repeat $(REPEAT)) $(if $(filter-out 0 off no,$(PROMETHEUS)),--prometheus) $(RULES:%=--rules %)

soak: setup ## Inject random faults until a check fails; takes SEED too
## HOURS=1                 the longest duration
## MACHINES=1              break links, disks and processes of test machines (root)
	@$(BIN)/qd chaos soak $(if $(filter-out 0 off no,$(MACHINES)),--machines $(LOCAL_UP),$(CHAOS_UP)) --hours $(or $(HOURS),1) $(if $(SEED),--seed $(SEED))

restores: setup ## Change settings and restore at random (root, restic); takes SEED, STORE
## COUNT=20 JOBS=3         the number of histories, and how many run at a time
## RELEASE=0.10.0          test this earlier release
## BREAK=local|machines    instead, break such a cluster, and follow the printed advice
	@$(BIN)/python -m chaos.owner $(BREAK:%=--break %) $(COUNT:%=--histories %) $(JOBS:%=--jobs %) $(SEED:%=--seed %) $(RELEASE:%=--release %)

bench: setup-dev ## Compare speed with etcd and Kubernetes; about 45 minutes (needs Go)
## BENCH=--help            options, such as --quick
## BENCH="--release REF"   compare with an earlier release instead
ifneq ($(QD_NATIVE),off)
	@$(BIN)/python tools/native.py --if-possible
endif
	@$(BIN)/python -m tools.bench --out docs/reference/benchmarks.md $(BENCH)

scale: setup ## Fill a cluster with simulated nodes and pods, and kill its leader
## NODES=100 PODS=1000     its size
## STORE=embedded|etcd     keep the state in the replicas, or in etcd 3.7 (needs Go)
## SCALE=--help            more options
	@$(BIN)/python -m tools.bench.scale $(call said,NODES,--nodes $(NODES)) $(if $(PODS),--pods $(PODS)) $(call said,STORE,--store $(STORE)) $(call said,PORT_BASE,--port-base $(PORT_BASE)) $(SCALE)

overload: setup ## Throttle the replicas, and time their recovery from five triggers (root); takes ONLY, REPEAT
## OVERLOAD=--help         more options
	@$(BIN)/python -m tools.bench.overload $(ONLY:%=--only %) $(REPEAT:%=--repeat %) $(call said,PORT_BASE,--port-base $(PORT_BASE)) $(OVERLOAD)

dr-drill: setup-dev ## Rehearse disasters and time each recovery; about 22 minutes
## DRILL=--help            options
	@$(BIN)/python -m tools.drill $(DRILL)

##@ Install and package

setup: $(VENV)/.runtime ## Install Quarterdeck into .venv; other targets do this when needed
## PYTHON=python3          the interpreter, 3.14 or newer
setup-dev: $(VENV)/.dev ## Also install the tools for tests and checks
native: $(VENV)/.runtime ## Compile the modules that make writes faster (needs a C compiler)
## NATIVE=auto             make cluster compiles them in the background (off in CI)
## NATIVE=on|off           compile them before a start, or never use them
	@$(BIN)/python tools/native.py

dist: setup ## Build the source archive, a portable wheel and a compiled wheel in dist/
	@rm -f $(BUILT)
	@QD_NATIVE=off $(BIN)/python -m hatchling build
ifneq ($(QD_NATIVE),off)
	@$(BIN)/python tools/native.py --if-possible
	@QD_NATIVE=on $(BIN)/python -m hatchling build --target wheel
endif

image: setup ## Build a container image in dist/ (needs apt, but no root or Docker)
	@$(BIN)/python -m tools.image

##@ Change Quarterdeck: test

# See tests/conftest.py.
TWO_WORKERS := -n 2 --dist loadgroup --no-loadscope-reorder
# Tests run in a random order, but in CI always in the same one, so that a failure there can be repeated.
TWO_WORKERS += $(if $(CI),--randomly-seed=1)

PYTEST = $(BIN)/python -m pytest $(if $(CI),--junitxml=reports/ci/$@.xml)
UNIT_FOLDERS := tests/unit tests/tidy
SIM_FOLDERS := tests/sim tests/controller_diff
PROMISE_TESTS := tests/e2e/test_promises.py

test: setup-dev ## Run the quick tests: unit tests, 20 simulations and one real cluster
	@$(PYTEST) -m "not slow and not long" $(TWO_WORKERS)
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.sim --seeds $(if $(call said,SEEDS,yes),$(SEEDS),20)

test-all: ## Run the next five targets; about half an hour
	@$(MAKE) --no-print-directory --jobs=1 --keep-going test-unit test-sim test-native test-promises test-clusters

# Many of these tests wait, so four workers fill two cores.
test-unit: setup-dev ## Run the slow unit tests
	@PYTHONHASHSEED=0 $(PYTEST) -m "slow and not long" $(TWO_WORKERS) -n 4 $(UNIT_FOLDERS)

# Each command runs even if an earlier one has failed. CI gives them only idle time, so a test may pause for minutes.
test-sim: setup-dev ## Run the slow tests of simulated clusters, and more simulations
	@trap 'exit 130' INT; failed=0; export PYTHONHASHSEED=0; \
	  $(PYTEST) -m "slow and not long" $(TWO_WORKERS) --timeout=1500 -o faulthandler_timeout=0 $(SIM_FOLDERS) || failed=1; \
	  $(BIN)/python -m tests.sim --first 21 --seeds $(if $(call said,SEEDS,yes),$(SEEDS),60) || failed=1; \
	  $(BIN)/python -m tests.sim.volumes --seeds $(if $(call said,SEEDS,yes),$(SEEDS),100) || failed=1; \
	  exit $$failed

test-native: export PYTHONPATH := $(abspath $(COMPILED)):$(CURDIR)
# Or the sources in this folder would come first.
test-native: export PYTHONSAFEPATH := 1
test-native: setup-dev native ## Test the compiled modules
	@$(BIN)/python -c 'from controlplane.store import store; assert store.__file__.endswith(".so"), store.__file__'
	@$(PYTEST) $(TWO_WORKERS) --import-mode=append -m "not interpreted" $(addprefix tests/unit/,store raft transport etcd) \
	  $(addprefix tests/unit/,api/flow api/patches/test_codec.py base/test_gaps.py kube/test_quantity.py) \
	  $(addprefix tests/unit/api/stored/,test_byte_limited_cache.py test_versions.py) \
	  $(addprefix tests/unit/rest/,test_deletion.py test_flow.py test_request_parsing.py) \
	  tests/integration/test_histories_under_faults.py

test-promises: setup-dev ## Run the README's four experiments; needs an idle machine (root)
## SLACK=2                 the factor for their time limits
	@QD_PROMISE_SLACK=$(or $(SLACK),2) $(PYTEST) -p no:randomly -m "not long" $(PROMISE_TESTS)

test-clusters: setup-dev ## Run the tests that start processes and clusters
	@$(PYTEST) -m "slow and not long" $(TWO_WORKERS) $(addprefix --ignore=,$(UNIT_FOLDERS) $(SIM_FOLDERS) $(PROMISE_TESTS))

test-etcd: setup-dev ## Test etcd as the store, on the installed etcd and on 3.7 (needs Go)
## INSTALLED=off           only on 3.7
	@current=$$($(BIN)/python -c 'from tools.bench.go_programs import current_etcd; print(current_etcd(None, str))') && \
	for path in $(if $(filter 0 off no,$(INSTALLED)),,"$$PATH") "$${current%/*}:$$PATH"; do \
	  PATH=$$path $(PYTEST) -o faulthandler_timeout=0 tests/integration/test_etcd_mirror.py \
	    tests/integration/test_etcd_bad_days.py tests/e2e/test_store_move.py tests/e2e/test_store_etcd.py \
	    tests/e2e/test_local_undo.py tests/integration/test_backup.py || exit; \
	done

# Many of these tests take longer than faulthandler_timeout, which would print their stacks as if they hung.
test-long: setup-dev ## Run all long tests; takes hours (root)
	@$(BIN)/python -m pytest -m long -o faulthandler_timeout=0
	@$(MAKE) --no-print-directory clients lowest pythons sim

test-slice: setup-dev kube-apiserver ## Run a short rotation of the steps test-long (root)
## SLICE=COMMIT            chooses among steps whose results are equally old (default: HEAD)
## SLICE_S=300             the time limit in seconds
	@$(BIN)/python -m tools.release_check --rotate $(or $(SLICE_S),300) $(SLICE:%=--order %) test-long

mutations: setup-dev ## Apply each deliberate fault to a copy of the source, and show which test catches it
## ONLY="NAME ..."         only these faults
	@$(BIN)/python -m tests.mutations $(ONLY)

durations: setup-dev ## Renew tests/durations.txt after .ci/run
	@$(BIN)/python -m tests.durations

# Tests with a time limit may fail while they are measured, so their failures do not stop the report.
coverage: export COVERAGE_ROOT := $(CURDIR)
coverage: setup-dev ## Measure the branch coverage of the tests, with their subprocesses
	@rm -rf reports/coverage && mkdir -p reports/coverage && chmod a+rwx reports/coverage
	-@COVERAGE_PROCESS_START=$(CURDIR)/.coveragerc $(PYTEST) -m "not long and not promise" $(TWO_WORKERS) -o faulthandler_timeout=0
	@$(BIN)/coverage combine --quiet && $(BIN)/coverage html --quiet --directory reports/coverage/html
	@for package in controlplane/*/ node/ chaos/ quarterdeck/; do [[ $$package == */pb/ || $$package == */__pycache__/ ]] || \
	  printf '%3s %% %s\n' "$$($(BIN)/coverage report --format=total --include="$$package*")" "$$package"; done
	@echo "each line and branch: reports/coverage/html/index.html"

sim: setup-dev ## Simulate clusters with faults in virtual time
## SEEDS=200               how many simulations
## SEED=N                  replay one simulation
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.sim $(if $(SEED),--seed $(SEED),--seeds $(SEEDS))
	@$(if $(SEED),,PYTHONHASHSEED=0 $(BIN)/python -m tests.sim.volumes --seeds $(SEEDS))

fuzz: setup-dev ## Fuzz our own parsers; installs atheris
## ONLY="NAME ..."         only these targets of tests/fuzz
## FUZZ_S=60               the time in seconds for each target
	@$(PIP) install --no-deps --require-hashes -r requirements/fuzz.txt
	@$(BIN)/python -m tests.fuzz --seconds $(or $(FUZZ_S),60) $(ONLY)

counts: setup-dev ## Count the work of common operations, and compare it with the record
## OPERATION=NAME          show one operation by module and function
## RECORD=1                save the counts as the new record
	@$(BIN)/python -m tests.work $(OPERATION) $(if $(filter-out 0 off no,$(RECORD)),--record)

# Without debug information, a first build is faster.
go-operator test-go: export GOFLAGS := -buildvcs=false -gcflags=all=-dwarf=false -ldflags=-w
go-operator: | $(BIN)/python ## Build examples/go-operator and its tests (needs Go)
	@cd examples/go-operator && go build -o $(abspath $(BIN))/go-operator . && go test -vet=off -run '^$$' ./... >/dev/null

test-go: setup go-operator ## Run that operator's envtest suite on Quarterdeck
	@variables=$$($(BIN)/qd envtest env --dir $(VENV)/envtest) && eval "$$variables" && cd examples/go-operator && \
	  KUBEBUILDER_CONTROLPLANE_START_TIMEOUT=90s go test -vet=off -count=1 ./...

##@ Change Quarterdeck: check and generate

check: lint types layers gen-check breaking ## Run the next five checks

lint: setup-dev ## Check style and formatting
	@$(BIN)/ruff check $(SOURCES)
	@$(BIN)/ruff format --check $(SOURCES)

types: setup-dev ## Check types
	@$(BIN)/mypy
	@$(BIN)/mypy examples/grpc/client.py

layers: setup-dev ## Check that imports follow the layers
	@$(BIN)/lint-imports --no-logo

gen-check: setup-dev ## Check that controlplane/pb matches proto/
	@tmp=$$(mktemp -d) && trap 'rm -rf "$$tmp"' EXIT && mkdir -p "$$tmp" && $(MAKE) --no-print-directory gen-into OUT="$$tmp" && \
	  diff -r -x __pycache__ -x __init__.py "$$tmp/controlplane/pb" controlplane/pb >"$$tmp/diff" || \
	  { head -20 "$$tmp/diff"; echo "controlplane/pb is not what proto/ says: run make gen and commit"; exit 1; }

# Each file has the descriptors of one release, so this needs no git history.
breaking: setup-dev ## Check that proto/ is compatible with every release
	@for release in tests/golden/proto/*.binpb.gz; do $(BIN)/buf breaking proto --against $$release || \
	  { echo "proto/ breaks the clients and data of $$(basename $$release .binpb.gz): add fields, but change none"; exit 1; }; done

fix: setup-dev ## Format the code, and apply the fixes of the linter
	@$(BIN)/ruff check --fix $(SOURCES)
	@$(BIN)/ruff format $(SOURCES)

# protoc derives a Python module's name from its file's name. So it gets a copy of proto/ in which every file, and
# every import of one, is below controlplane/pb. Descriptors and server reflection have these longer names too.
define PROTOC
cp -r proto $(1)/proto
find $(1)/proto -name '*.proto' -exec sed -i '/^import "google\//!s|^import "|&controlplane/pb/|' {} +
$(BIN)/python -m grpc_tools.protoc -Icontrolplane/pb=$(1)/proto --python_out=$(1) --grpc_python_out=$(1) \
	--plugin=$(BIN)/protoc-gen-mypy --plugin=$(BIN)/protoc-gen-mypy_grpc --mypy_out=quiet:$(1) --mypy_grpc_out=quiet:$(1) \
	$$(cd proto && find . -name '*.proto' | LC_ALL=C sort | sed 's|^\./|controlplane/pb/|')
grep -L 'class .*Stub' $$(find $(1)/controlplane/pb -name '*_pb2_grpc.py') | while read -r f; do rm -f "$$f" "$${f}i"; done
find $(1)/controlplane/pb -mindepth 1 -type d -not -name __pycache__ -exec touch {}/__init__.py \;
endef

gen: setup-dev ## Generate controlplane/pb from proto/
	@tmp=$$(mktemp -d) && trap 'rm -rf "$$tmp"' EXIT && $(MAKE) --no-print-directory gen-into OUT="$$tmp" && \
	  cp -r "$$tmp/controlplane/pb/." controlplane/pb/

docs: setup-dev ## Generate the reference pages of the manual
	@$(BIN)/python -m tests.manual.reference

.PHONY: breaking gen-into
gen-into:
	@$(call PROTOC,$(OUT))

picture: setup-dev ## Take the screenshots of the manual (needs chromium-driver)
	@$(BIN)/python -m tests.e2e.console docs

kubernetes: setup ## Update the API schemas to a Kubernetes release, and list what is new
## VERSION=1.38            the release (required)
	@$(BIN)/python tools/kubernetes_schemas.py $(VERSION)

lock: setup-dev ## Update the locked versions in requirements/ (needs uv)
	@uv pip compile pyproject.toml --group build --universal --python-version 3.14 --upgrade --generate-hashes -q -o requirements/runtime.txt
	@uv pip compile pyproject.toml --group build --group dev --universal --python-version 3.14 --upgrade --generate-hashes -q -o requirements/dev.txt
	@uv pip compile --group compile --constraint requirements/dev.txt --universal --python-version 3.14 --upgrade --generate-hashes -q -o requirements/compile.txt
	@uv pip compile --group fuzz --universal --python-version 3.14 --upgrade --generate-hashes -q -o requirements/fuzz.txt

##@ Maintainers: compare with Kubernetes and etcd, and release

clients: setup-dev ## Run the test suites of etcd's Python clients on Quarterdeck
	@$(BIN)/python -m tests.clients

api-diff: setup-dev ## Compare answers with kube-apiserver's; about 15 minutes (Go); takes SEED
## RECORD=1                only renew the recorded answers with which CI compares
	@$(BIN)/python -m tests.api_diff $(if $(RECORD),--record,--cases 16000 --seed $(or $(SEED),1) --report docs/reference/api-agreement.md)

rights-diff: setup-dev ## Compare what each caller and default role may do with kube-apiserver; 2 minutes (Go)
## RECORD=1                also renew the list of allowed requests with which CI compares
	@$(BIN)/python -m tests.rights_diff $(if $(RECORD),--record)

controller-diff: setup-dev ## Compare controllers and scheduler with Kubernetes', then under faults (Go)
## HISTORIES=0-500         the seeds; a hundred take about a minute
	@$(BIN)/python -m tests.controller_diff $(or $(HISTORIES),0-500)
	@$(BIN)/python -m tests.controller_diff $(or $(HISTORIES),0-500) --faults

kubelet-diff: setup-dev ## Compare our agent with a real kubelet (root, Go); takes HISTORIES
## FAULTS=restarts|upgrade meanwhile kill and stop the agents, or upgrade them
	@$(BIN)/python -m tests.kubelet_diff $(or $(HISTORIES),0-200) $(FAULTS:%=--faults %)

calibrate: setup-dev ## Count the wrong verdicts of qd chaos app (root, Go); takes SEEDS=A-B, JOBS
## REAL=1                  judge Redis, PostgreSQL and three more programs instead; takes ONLY
	@$(BIN)/python -m tests.calibration$(if $(filter-out 0 off no,$(REAL)),.real $(ONLY), $(if $(call said,SEEDS,yes),$(SEEDS))) $(JOBS:%=--jobs %)

ageing: setup-dev ## Age a replica by a year in virtual time, and report what keeps growing
	@$(BIN)/python -m tests.ageing

# It is not put on PATH, where tests would find Kubernetes' other programs too.
kube-apiserver: setup ## Install Kubernetes 1.34 for the tests that CI runs (needs micromamba)
	@[ -x $(VENV)/kubernetes/bin/kube-apiserver ] || micromamba create --yes --quiet --prefix $(abspath $(VENV))/kubernetes \
	  --channel conda-forge kubernetes-server=1.34.3 >/dev/null

# The shell gets the focus from the environment, so that it may have any characters.
e2e: export QD_FOCUS := $(value FOCUS)
e2e: setup-dev ## Run Kubernetes' own test suite; about an hour (root, Go); takes RUNTIME, STORE
## TESTS=conformance|other the set of tests
## FOCUS=REGEX             only the tests with a matching name
## FAILED_IN=FOLDER        only the tests that failed in an earlier run
## FAULTS=kills|restarts   meanwhile kill leaders, or restart all replicas in turn
## IMAGES=registry.k8s.io  use the real images instead of stand-ins
## JOBS=12                 how many tests run at a time; fewer with FAULTS
	@$(BIN)/python -m tests.upstream $(call said,RUNTIME,--runtime $(RUNTIME)) --store $(STORE) $${QD_FOCUS:+"--focus=$$QD_FOCUS"} \
	  $(TESTS:%=--tests %) $(FAILED_IN:%=--failed-in %) $(FAULTS:%=--faults %) $(IMAGES:%=--images %) $(JOBS:%=--jobs %)

conformance: setup-dev ## Run our own, quicker conformance tests (root); takes RUNTIME
## ONLY="TEXT ..."         only behaviours whose name contains one of these
## SLICE=COMMIT            only the few behaviours that this commit chooses
	@$(BIN)/python -m tests.conformance $(call said,RUNTIME,--runtime $(RUNTIME)) $(if $(SLICE),--slice $(SLICE)) $(ONLY)

transcripts: setup-dev ## Record what etcdctl and etcd's Python clients print, in reports/
	@$(BIN)/python -m tests.clients.transcripts --port-base $(PORT_BASE)

lowest: setup ## Test the wheel with the oldest allowed libraries
	@$(BIN)/python tools/pythons.py --lowest

pythons: setup ## Test the wheel on Python 3.14 and 3.15
	@$(BIN)/python tools/pythons.py

# The shell gets the excuse from the environment, so that it may have any characters.
release-check: export QD_EXCUSE := $(value EXCUSE)
release-check: setup-dev kube-apiserver ## Run CI and then the blocking set; about two hours (root, Go)
## STEPS="NAME ..."        only these steps or sets, such as blocking
## EXCUSE="TEXT"           why the last failure of these steps was no fault of the code
	@$(BIN)/python -m tools.release_check --excuse="$$QD_EXCUSE" $(STEPS)

rotation: setup-dev kube-apiserver ## Run all other checks, the oldest result first (root, Go); takes STEPS
## MINUTES=60              the time limit
	@$(BIN)/python -m tools.release_check --rotate $(or $(MINUTES),60)m $(STEPS)

results: setup-dev ## Show each step's last result, commit and age, and what blocks a release; takes STEPS
	@$(BIN)/python -m tools.release_check --results $(STEPS)
