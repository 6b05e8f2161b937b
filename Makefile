# Build, test and install Quorate. `make help` lists the targets.

CARGO ?= cargo
TARGET_DIR := $(or $(CARGO_TARGET_DIR),target)
BIN := $(TARGET_DIR)/debug
RELEASE := $(TARGET_DIR)/release
PREFIX ?= /usr/local
# The simulator's seeds in `make test`.
SEEDS ?= 1..50
# Its runs with a sick minority: each ailment once.
GRAY_SEEDS ?= 1..30
# Its runs with HA and rolling updates, and its sweep of faults at their steps: quick, full, or empty for none.
SERVICE_SEEDS ?= 1..5
SWEEP ?= quick
# The seed of the property tests that set none themselves. Other values try other cases.
export PROPTEST_RNG_SEED ?= 1
# Tests with whole nodes mostly wait, so more of them run at a time than there are cores.
NODE_THREADS ?= 5

FLAGS := --workspace --locked
# The packages whose integration tests run whole nodes.
NODE_PACKAGES := cluster-tests compat-tests faults guest-tests interop-tests
space := $(subst ,, )
NODES := kind(test) & package(/^($(subst $(space),|,$(NODE_PACKAGES)))$$/)
# Those of them that need both cores. Even a compiler at the lowest priority slows down the other thread of its core.
ALONE := test(thirty_two_of_ours) | test(/^ha::with_two_node/)
# The tests that `make cluster` selects.
CLUSTER ?= all()
# Tests that only compute: they use no process, socket or real clock.
PURE := package(/^(simulator|quorate-fuzz|(config-store|ha|membership|migration|quorum)-core)$$/) | (package(faults) & kind(lib))
# The tests that `make unit` selects.
UNIT ?= all()
# The packages that `make docs` documents. `make test` takes the public API, `make test-long` all.
DOCUMENTED ?= --workspace
HAS_NEXTEST = $(shell PATH="$(PATH)" $(CARGO) nextest --version >/dev/null 2>&1 && echo yes)

export PATH := $(PATH):$(HOME)/.cargo/bin

.PHONY: help demo install package check test test-long programs build release deps deps-demo deps-lint deps-test format \
    lint unit quick-unit docs licences simulate suites python ecosystem browser monitoring kernel cluster interop test-package test-install \
    test-build background test-demo bench bench-short web clean

help: ## List the targets
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/\1\t\2/p' $(MAKEFILE_LIST) | expand -t 14

demo: programs ## Run three nodes on this host through a cluster's life cycle, each step checked
	@scripts/install-deps demo || echo "The demo runs without its guest."
	$(BIN)/playground demo

install: release ## Install the release build below PREFIX (default /usr/local), staged in DESTDIR if set
	PREFIX="$(PREFIX)" DESTDIR="$(DESTDIR)" scripts/install $(RELEASE)

package: release ## Build the Debian package into the target directory
	@scripts/install-deps package
	scripts/package

check: ## The quick check: format, lints, unit tests, a few seeds
	$(MAKE) -j1 format lint quick-unit simulate SEEDS=1..10 GRAY_SEEDS=1..4 SERVICE_SEEDS=1..3 SWEEP=

test: deps-test ## Everything that a change must pass
	$(MAKE) -j1 format build test-build
	$(MAKE) -j1 -o build unit UNIT='not ($$(PURE))'
	$(if $(HAS_NEXTEST),$(MAKE) -j1 -o build -o deps-test cluster CLUSTER='$$(ALONE)')
	$(MAKE) -j2 --output-sync=target --keep-going -o build -o deps-test cluster background CLUSTER='not ($$(ALONE))'
	$(MAKE) suites

test-build: build
	$(CARGO) test $(FLAGS) --tests --no-run

# The tests with whole nodes mostly wait. Work without deadlines fills their idle time at the lowest priority.
background:
	NEXTEST_PROFILE=background nice -n 19 $(MAKE) -j1 -o build simulate lint docs licences \
	    DOCUMENTED='-p quorate-proto -p workspace-features' \
	    $(if $(HAS_NEXTEST),unit UNIT='$$(PURE)')

test-long: build deps-test ## Long seeds and chaos runs, the rolling upgrade, the release build, benchmarks
	$(MAKE) -j1 docs simulate SEEDS=1..5000 GRAY_SEEDS=1..581 SERVICE_SEEDS=1..1001 SWEEP=full
	$(MAKE) interop INTEROP_ROUNDS=100
	integration/compat/build-release
	$(CARGO) test $(FLAGS) --exclude kernel-tests --tests -- --ignored --test-threads 1 --skip soak:: long_
	CARGO=$(CARGO) integration/kernel/run-tests --long
	integration/web/run-tests --linux
	$(MAKE) release
	QUORATE_BIN_DIR="$(abspath $(RELEASE))" $(CARGO) test --locked -p cluster-tests --test main -- --ignored soak::
	package="$$(scripts/package)" && integration/systemd/run-tests "$$package" && integration/systemd/run-cluster-tests "$$package"
	$(MAKE) bench

# workspace-features makes these the artifacts that the tests use as well.
programs: deps ## Build the programs of a node (dev profile)
	$(CARGO) build --locked -p quorate -p workspace-features

build: deps ## Build the programs and the test tools (dev profile)
	$(CARGO) build $(FLAGS)

release: deps ## Build the programs of a node (release profile)
	$(CARGO) build --locked --release -p quorate

deps: ## Install or name what the build needs
	@scripts/install-deps
	@CARGO=$(CARGO) scripts/build-rocksdb

deps-lint:
	@scripts/install-deps lint

deps-test: ## Install or name what the tests need
	@scripts/install-deps test

format: ## Check the format
	$(CARGO) fmt --all --check

lint: deps deps-lint ## Run clippy, buf, tsc, shellcheck, ruff, mypy and biome; warnings are errors
	$(CARGO) clippy $(FLAGS) --all-targets -- -D warnings
	scripts/lint

unit: build ## Run all tests but those with whole nodes or the kernel VM
	$(if $(HAS_NEXTEST), \
	    $(CARGO) nextest run $(FLAGS) --no-fail-fast -E '($(UNIT)) & not ($(NODES)) & not package(kernel-tests)', \
	    $(CARGO) test $(FLAGS) --tests $(addprefix --exclude ,$(NODE_PACKAGES) kernel-tests) && \
	    $(CARGO) test --locked --lib $(addprefix -p ,$(NODE_PACKAGES)))

# The tests beside the code, and the style tests. Those of faults search long histories.
quick-unit: deps
	$(if $(HAS_NEXTEST), \
	    $(CARGO) nextest run $(FLAGS) --lib --exclude faults --test-threads 4, \
	    $(CARGO) test $(FLAGS) --lib --exclude faults)
	$(CARGO) test --locked -p style-tests -p checklist --test '*'

docs: deps ## Run the doc tests and build the API documentation; broken links are errors
	$(CARGO) test $(FLAGS) --doc
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked $(DOCUMENTED) --no-deps

licences: deps ## Check licences, sources and banned crates; with cargo-deny, too, if it is installed
	$(CARGO) test --locked -p style-tests --test main licences::
	if $(CARGO) deny --version >/dev/null 2>&1; then \
	    $(CARGO) deny --locked check licenses bans sources; \
	fi

simulate: build ## Run seeds of the simulator: make simulate SEEDS=1..1000
	$(BIN)/simulate --seeds $(SEEDS)
	$(BIN)/simulate --gray --seeds $(GRAY_SEEDS)
	$(BIN)/simulate --services --seeds $(SERVICE_SEEDS)
	$(if $(SWEEP),$(BIN)/simulate --sweep $(SWEEP))

cluster: build deps-test ## Run the tests with whole nodes: crashes, partitions, guests, corosync, old data
	$(if $(HAS_NEXTEST), \
	    $(CARGO) nextest run $(FLAGS) --no-fail-fast -E '($(CLUSTER)) & $(NODES)' --test-threads $(NODE_THREADS), \
	    $(CARGO) test --locked $(addprefix -p ,$(NODE_PACKAGES)) --test '*' --no-fail-fast -- --test-threads 2)

interop: build deps-test ## Of these, only the rings with corosync, as root: make interop INTEROP_ROUNDS=200
	$(CARGO) test --locked -p interop-tests --test main --no-fail-fast -- --test-threads 2

# The longest start first. The kernel VM runs alone: its emulated daemons miss their deadlines without two cores.
suites: build deps-test
	$(MAKE) -j3 --output-sync=target --keep-going -o build -o deps-test \
	    browser ecosystem bench-short python test-package monitoring test-demo test-install
	$(MAKE) -o build -o deps-test kernel

python: build deps-test ## Test the Python client and the trace sink against real nodes
	integration/python/run-tests

ecosystem: build deps-test ## Test proxmoxer, Ansible and other clients of Proxmox VE against real nodes, as root
	integration/ecosystem/run-tests

browser: build deps-test ## Test the web UI in a real browser against real nodes, as root
	integration/web/run-tests

monitoring: build deps-test ## Test alerts and dashboards with a real Prometheus
	integration/monitoring/run-tests

kernel: build deps-test ## Run the tests that need Debian's kernel in a VM: LVM, VLANs, NFS, softdog, cgroups
	CARGO=$(CARGO) integration/kernel/run-tests

test-package: build deps-test ## Package the dev build, run lintian, and test it under a real systemd
	export COMPRESSION=none; integration/systemd/run-tests "$$(QUORATE_BIN_DIR=$(BIN) scripts/package $(BIN))"

test-install: build
	integration/install/run-tests $(BIN)

test-demo: build deps-test
	$(BIN)/playground demo

bench: release deps-test ## Benchmark the release build beside corosync, etcd and QEMU, as root: make bench PARTS=migration
	$(CARGO) build --locked --release -p quorate -p bench
	integration/bench/run $(PARTS)

bench-short: build deps-test
	if unshare --net true 2>/dev/null; then \
	    QUORATE_BIN_DIR="$(abspath $(BIN))" integration/bench/run --short; \
	else \
	    . integration/skip.sh && not_tested bench "network namespaces need root"; \
	fi

web: deps-lint ## Rebuild the web UI's committed bundle from services/gateway/web and the protos
	cd services/gateway/web && npm ci --no-audit --no-fund --ignore-scripts && npm run build

clean: ## Remove what was built
	$(CARGO) clean
