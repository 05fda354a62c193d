# Quarterdeck. `make help` lists the targets; every target does the set-up it needs.
SHELL := /bin/bash
.DEFAULT_GOAL := help
PYTHON ?= python3
REPLICAS ?= 3
NODES ?= 3
PORT_BASE ?= 7400
TLS ?= on
STORE ?= embedded
HOSTS ?= loopback
CLUSTER_FILE := $(or $(QD_FOLDER),.quarterdeck)/cluster.json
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
SOURCES := controlplane node chaos quarterdeck tests tools deploy examples/grpc
# Container images often set it; each process of a cluster would then compile its sources anew, for most of a second.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup setup-dev native cluster status prometheus down clean demo chaos soak test test-all test-long release-check test-native go-operator test-go grpc-examples grpc-python grpc-go grpc-node check fix lint types layers gen gen-check docs sim clients api-diff kube-apiserver conformance kubernetes transcripts bench scale dr-drill picture lock dist image lowest pythons

help: ## List the targets
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | awk -F'\t' '{printf "  make %-11s %s\n", $$1, $$2}'
	@echo; echo "  Variables: REPLICAS=$(REPLICAS) NODES=$(NODES) PORT_BASE=$(PORT_BASE) STORE=$(STORE)|etcd TLS=$(TLS)|off HOSTS=$(HOSTS)|links|netns (make cluster, make demo), RUNTIME=$(RUNTIME)|cri (make cluster), SEED= SEEDS=$(SEEDS) (make sim), BENCH=--quick|--help (make bench), NODES=100 PODS=1000 SCALE=--help (make scale)"
	@echo "  NATIVE=auto: clusters run compiled modules if they are of these sources, and make cluster compiles them in the"
	@echo "    background the first time (not where CI is set); on: compile before; off: never use nor make them"

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11) and "Quarterdeck needs Python 3.11 or newer; this is %s. Try: make PYTHON=python3.12 ..." % sys.version.split()[0])'
	@echo "set-up: making the virtual environment in $(VENV)"
	@$(PYTHON) -m venv $(VENV) || { echo "The venv module is incomplete; on Debian install python3-venv."; rm -rf $(VENV); exit 1; }

$(VENV)/.runtime: requirements/runtime.txt pyproject.toml | $(BIN)/python
	@echo "set-up: installing the locked dependencies (once, about half a minute)"
	@$(PIP) install --no-deps --require-hashes -r requirements/runtime.txt
	@$(PIP) install --no-deps --no-build-isolation -e .
	@touch $@

$(VENV)/.dev: requirements/dev.txt $(VENV)/.runtime
	@echo "set-up: installing the locked development tools"
	@$(PIP) install --no-deps --require-hashes -r requirements/dev.txt
	@touch $@

setup: $(VENV)/.runtime ## Make .venv with the locked dependencies
setup-dev: $(VENV)/.dev ## The same, with the tools for tests and checks
native: $(VENV)/.runtime ## Compile what every write passes, if these sources are not yet (needs a C compiler)
	@$(BIN)/python tools/native.py

ifeq ($(NATIVE),on)
cluster demo chaos soak scale dr-drill: native
else ifneq ($(NATIVE),auto)
export QD_NATIVE := off
endif

# Hints then name what make takes (controlplane/local/hints.py).
cluster status prometheus down clean demo chaos soak scale: export QD_RUN_BY_MAKE := 1

cluster: setup ## Start a local cluster, run examples/web.yaml on it, leave it running
	@$(BIN)/qd local up $(LOCAL_UP) $(call said,RUNTIME,--runtime $(RUNTIME)) --apply examples/$(if $(filter cri,$(RUNTIME)),images.yaml,web.yaml)
ifeq ($(NATIVE),auto)
	@$(BIN)/python tools/native.py --beside $(or $(QD_FOLDER),.quarterdeck)
endif

status: setup ## Show replicas, nodes and pods of the running cluster
	@$(BIN)/qd status

prometheus: setup ## Run Prometheus for the running cluster, and print the address of a graph
	@$(BIN)/qd prometheus --run

down: setup ## Stop the cluster; its data stays in .quarterdeck
	@$(BIN)/qd local down

clean: ## Stop the cluster and remove .quarterdeck, .venv and caches
	@if [ -x $(BIN)/qd ] && [ -f .quarterdeck/machines/network ]; then $(BIN)/qd chaos heal; fi
	@if [ -x $(BIN)/qd ] && [ -f .quarterdeck/cluster.json ]; then $(BIN)/qd local down --destroy; fi
	@rm -rf .quarterdeck $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache dist
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

demo: setup ## The mission in five acts, with a verdict
	@$(BIN)/qd chaos demo $(LOCAL_UP)

chaos: setup ## Every experiment that matters, about 10 minutes; ends in a table and reports
	@$(BIN)/qd chaos all $(CHAOS_UP) $(if $(SEED),--seed $(SEED)) $(if $(REPEAT),--repeat $(REPEAT)) $(foreach name,$(ONLY),--only $(name))

soak: setup ## Random faults for HOURS hours, a verdict every few minutes
	@$(BIN)/qd chaos soak $(CHAOS_UP) --hours $(or $(HOURS),1) $(if $(SEED),--seed $(SEED))

# See tests/conftest.py.
TWO_WORKERS := -n 2 --dist loadgroup --no-loadscope-reorder
# Tests run in a random order, but in CI always in the same one, so that a failure there can be repeated.
TWO_WORKERS += $(if $(CI),--randomly-seed=1)

test: setup-dev ## The quick tests: units, 20 simulated seeds, and one cluster; about 5 minutes
	@$(BIN)/python -m pytest -m "not slow and not long" $(TWO_WORKERS)
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.sim --seeds $(if $(call said,SEEDS,yes),$(SEEDS),20)

test-all: setup-dev ## All other tests that CI runs, about 20 minutes
	@$(BIN)/python -m pytest -m "slow and not long" $(TWO_WORKERS)
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.sim --seeds $(if $(call said,SEEDS,yes),$(SEEDS),80)
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.sim.volumes --seeds $(if $(call said,SEEDS,yes),$(SEEDS),100)
	@$(MAKE) --no-print-directory test-native

# Many of these tests take longer than faulthandler_timeout, which would print their stacks as if they hung.
test-long: setup-dev ## Tests that CI has no time for: applications, drills, Kubernetes' own programs, etcd's clients (root)
	@$(BIN)/python -m pytest -m long -o faulthandler_timeout=0
	@$(MAKE) --no-print-directory clients lowest pythons sim

release-check: setup-dev kube-apiserver ## Everything that CI has no time for, before a release; hours (root). STEPS= chooses some
	@$(BIN)/python -m tools.release_check $(STEPS)

test-native: export PYTHONPATH := $(abspath $(COMPILED)):$(CURDIR)
# Or the sources in this folder would come first.
test-native: export PYTHONSAFEPATH := 1
test-native: setup-dev native ## The tests of the compiled modules, on them, and histories of replicas that run them
	@$(BIN)/python -c 'from controlplane.store import store; assert store.__file__.endswith(".so"), store.__file__'
	@$(BIN)/python -m pytest $(TWO_WORKERS) --import-mode=append -m "not interpreted" $(addprefix tests/unit/,store raft transport etcd) \
	  $(addprefix tests/unit/,api/flow api/patches/test_codec.py base/test_gaps.py kube/test_quantity.py) \
	  $(addprefix tests/unit/rest/,test_deletion.py test_flow.py test_parameters.py) \
	  tests/integration/test_histories_under_faults.py

# Without debug information, a first build is faster.
go-operator test-go: export GOFLAGS := -buildvcs=false -gcflags=all=-dwarf=false -ldflags=-w
go-operator: | $(BIN)/python ## Build examples/go-operator as .venv/bin/go-operator, and compile its tests (needs Go)
	@cd examples/go-operator && go build -o $(abspath $(BIN))/go-operator . && go test -vet=off -run '^$$' ./... >/dev/null

test-go: setup go-operator ## The envtest suite of that operator, on Quarterdeck
	@variables=$$($(BIN)/qd envtest env --dir $(VENV)/envtest) && eval "$$variables" && cd examples/go-operator && \
	  KUBEBUILDER_CONTROLPLANE_START_TIMEOUT=90s go test -vet=off -count=1 ./...

GRPC := examples/grpc
$(GRPC)/bin/client: $(addprefix $(GRPC)/,client.go go.mod deployment.json service_config.json) $(wildcard proto/k8s/*.proto) proto/quarterdeck/v1/api.proto
	@command -v go >/dev/null || { echo "This example needs Go: https://go.dev/dl/"; exit 1; }
	@echo "set-up: generating and building the Go client (about a minute the first time)"
	@cd $(GRPC) && go generate && go build -buildvcs=false -o bin/client . && touch bin/client

$(GRPC)/node_modules/.package-lock.json: $(GRPC)/package-lock.json
	@command -v npm >/dev/null || { echo "This example needs Node and npm; on Debian install npm."; exit 1; }
	@cd $(GRPC) && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error >/dev/null

grpc-examples: $(GRPC)/bin/client $(GRPC)/node_modules/.package-lock.json ## Download and build what grpc-go and grpc-node need

# The shell's KUBECONFIG may name a cluster in production.
grpc-python grpc-go grpc-node: override export KUBECONFIG := $(or $(QD_FOLDER),.quarterdeck)/kubeconfig
grpc-python: setup ## Run the gRPC client in examples/grpc on the running cluster; WRITES=15
	@$(BIN)/python -u $(GRPC)/client.py $(WRITES)
grpc-go: $(GRPC)/bin/client ## The same in Go
	@$< $(WRITES)
grpc-node: $(GRPC)/node_modules/.package-lock.json ## The same in Node
	@node $(GRPC)/client.js $(WRITES)

sim: setup-dev ## Simulate SEEDS seeds, or replay one: make sim SEED=7
	@PYTHONHASHSEED=0 $(BIN)/python -m tests.sim $(if $(SEED),--seed $(SEED),--seeds $(SEEDS))
	@$(if $(SEED),,PYTHONHASHSEED=0 $(BIN)/python -m tests.sim.volumes --seeds $(SEEDS))

clients: setup-dev ## The Python clients of etcd (aetcd, etcd3, etcd3gw) run their own tests against us
	@$(BIN)/python -m tests.clients

api-diff: setup-dev ## Compare our answers with those of a real kube-apiserver, about 15 minutes; writes docs/reference/api-agreement.md
	@$(BIN)/python -m tests.api_diff --cases 16000 --seed $(or $(SEED),1) --report docs/reference/api-agreement.md

# It is not put on PATH, where tests would find Kubernetes' other programs too.
kube-apiserver: setup ## Install the kube-apiserver for api-diff in .venv, from conda-forge (needs micromamba)
	@[ -x $(VENV)/kubernetes/bin/kube-apiserver ] || micromamba create --yes --quiet --prefix $(abspath $(VENV))/kubernetes \
	  --channel conda-forge kubernetes-server=1.34.3 >/dev/null

conformance: setup-dev ## Kubernetes' published behaviours, on a cluster with containers (root); writes docs/reference/conformance.md
	@$(BIN)/python -m tests.conformance $(call said,RUNTIME,--runtime $(RUNTIME)) $(ONLY)

kubernetes: setup ## Serve the API of another Kubernetes release, and list what is new: make kubernetes VERSION=1.38
	@$(BIN)/python tools/kubernetes_schemas.py $(VERSION)

transcripts: setup-dev ## Every sub-command of etcdctl, and the Python clients, against us; writes reports/transcripts.md
	@$(BIN)/python -m tests.clients.transcripts --port-base $(PORT_BASE)

bench: setup-dev ## Compare with etcd 3.7 and Kubernetes on this machine (needs Go); writes docs/reference/benchmarks.md
ifneq ($(QD_NATIVE),off)
	@$(BIN)/python tools/native.py --if-possible
endif
	@$(BIN)/python -m tools.bench --out docs/reference/benchmarks.md $(BENCH)

scale: setup ## Grow a cluster of NODES simulated nodes and PODS pods, kill its leader, with a verdict
	@$(BIN)/python -m tools.bench.scale $(call said,NODES,--nodes $(NODES)) $(if $(PODS),--pods $(PODS)) $(call said,PORT_BASE,--port-base $(PORT_BASE)) $(SCALE)

dr-drill: setup-dev ## Lose everything on purpose and bring it back, beside a real etcd; about 15 minutes
	@$(BIN)/python -m tools.drill $(DRILL)

picture: setup-dev ## Make docs/console.png and docs/report.png anew: a cluster whose leader is killed (needs chromium-driver)
	@$(BIN)/python -m tests.e2e.console docs

check: lint types layers gen-check breaking ## Lint, types, layers, generated code fresh, proto/ compatible

lint: setup-dev
	@$(BIN)/ruff check $(SOURCES)
	@$(BIN)/ruff format --check $(SOURCES)

types: setup-dev
	@$(BIN)/mypy
	@$(BIN)/mypy examples/grpc/client.py

layers: setup-dev
	@$(BIN)/lint-imports --no-logo

fix: setup-dev ## Format, and mend what the linter can mend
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

docs: setup-dev ## Generate the pages of docs/reference from the code
	@$(BIN)/python -m tests.manual.reference

gen-check: setup-dev
	@tmp=$$(mktemp -d) && trap 'rm -rf "$$tmp"' EXIT && mkdir -p "$$tmp" && $(MAKE) --no-print-directory gen-into OUT="$$tmp" && \
	  diff -r -x __pycache__ -x __init__.py "$$tmp/controlplane/pb" controlplane/pb >"$$tmp/diff" || \
	  { head -20 "$$tmp/diff"; echo "controlplane/pb is not what proto/ says: run make gen and commit"; exit 1; }

# Each file has the descriptors of one release, so this needs no git history.
breaking: setup-dev
	@for release in tests/golden/proto/*.binpb.gz; do $(BIN)/buf breaking proto --against $$release || \
	  { echo "proto/ breaks the clients and data of $$(basename $$release .binpb.gz): add fields, but change none"; exit 1; }; done

.PHONY: breaking gen-into
gen-into:
	@$(call PROTOC,$(OUT))

dist: setup ## Build dist/: the source archive, the wheel for any machine, and a faster one for machines as this
	@rm -rf dist
	@QD_NATIVE=off $(BIN)/python -m hatchling build
ifneq ($(QD_NATIVE),off)
	@$(BIN)/python tools/native.py --if-possible
	@QD_NATIVE=on $(BIN)/python -m hatchling build --target wheel
endif

image: setup ## Build dist/quarterdeck-VERSION-image.tar, a container image; needs apt, but no root and no Docker
	@$(BIN)/python -m tools.image

lowest: setup ## Try the wheel on the oldest libraries that pyproject.toml allows
	@$(BIN)/python tools/pythons.py --lowest

pythons: setup ## Try the wheel on Python 3.11 to 3.14, as far as they are here or micromamba brings them
	@$(BIN)/python tools/pythons.py

lock: setup-dev ## Resolve requirements/*.txt anew (needs the uv command)
	@uv pip compile pyproject.toml --group build --universal --python-version 3.11 --generate-hashes -q -o requirements/runtime.txt
	@uv pip compile pyproject.toml --group build --group dev --universal --python-version 3.11 --generate-hashes -q -o requirements/dev.txt
	@uv pip compile --group compile --constraint requirements/dev.txt --universal --python-version 3.11 --generate-hashes -q -o requirements/compile.txt
