# `make help` lists the targets. CONTRIBUTING.md describes the test tiers.
CARGO ?= cargo
MDBOOK ?= mdbook
LYCHEE ?= lychee
TIER ?= fast
JOBS ?= 3
SECONDS ?= 60
PROFILE ?= release
BUILDER ?= podman
REGISTRY ?= localhost
COMMA = ,
VERSION = $(shell sed -n 's/^appVersion: //p' deploy/Chart.yaml)
TARGET = $(abspath $(or $(CARGO_TARGET_DIR),target))

# Cargo derives the features of dependencies from the selected packages, and rebuilds them for each new selection. Every build except
# the demo therefore selects the whole workspace, and names only targets. Optimized builds exclude the test harness and its test features.
DEBUG = $(CARGO) build --workspace $(CONFIG:%=--config %)
# Optimized dependencies double the first build. That pays off only in CI and in targets that run clusters.
CONFIG = $(if $(or $(CI),$(filter-out fast,$(TIER)),$(filter-out demo test lint generated,$(MAKECMDGOALS))),.cargo/optimized.toml)
RELEASE = $(CARGO) build --locked --profile $(PROFILE) --workspace --exclude e2e --exclude bench --exclude soak
SPDK = $(CARGO) build --locked --profile $(PROFILE) --package addax-spdk --features link
OPTIMIZED = $(TARGET)/$(PROFILE)
RUNNER = $(TARGET)/debug/test-runner $(TARGET)/test-binaries.json $(TIER:all=--all) --jobs $(JOBS) $(CONFIG:%=--cargo-config %) $(FILTER:%=--filter %) $(SKIP:%=--skip %)

TRIPLE_amd64 = x86_64-unknown-linux-gnu
TRIPLE_arm64 = aarch64-unknown-linux-gnu
TRIPLE = $(if $(ARCH),$(or $(TRIPLE_$(ARCH)),$(error ARCH=$(ARCH) is not supported; use amd64 or arm64)),$(shell rustc --print host-tuple))
# Other machines build for arm64 with the Debian packages that `deploy/release.sh --packages` lists.
CROSS_arm64 = $(if $(filter aarch64,$(shell uname -m)),,CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
	AARCH64_UNKNOWN_LINUX_GNU_OPENSSL_LIB_DIR=/usr/lib/aarch64-linux-gnu AARCH64_UNKNOWN_LINUX_GNU_OPENSSL_INCLUDE_DIR=/usr/include)

.PHONY: help prerequisites demo-prerequisites setup build static ui spdk programs images images-spdk deb deb-spdk release generated demo test test-all test-arm64 guest k8s csi-sanity \
	cluster-up cluster-down sim fuzz coverage soak bench bench-control bench-backup lint fmt docs

help: ## List the targets
	@grep -E '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | expand -t 15

prerequisites: ## Check that this machine can build Addax and run the fast tests
	@CARGO='$(CARGO)' tests/support/scripts/prerequisites.sh

demo-prerequisites:
	@CARGO='$(CARGO)' tests/support/scripts/prerequisites.sh --demo

setup: ## Install the tools that the slower test tiers need (Debian; needs root)
	tests/support/scripts/setup.sh

build: ## Build the three binaries into target/release (PROFILE=profiling keeps debug information; STATIC=1 links statically, for ARCH=amd64 or arm64)
ifdef STATIC
	$(CROSS_$(ARCH)) OPENSSL_STATIC=1 RUSTFLAGS='-C target-feature=+crt-static' \
		$(RELEASE) --target $(TRIPLE) --bin addax --bin addax-engine --bin addax-perf
else
	$(RELEASE) --bin addax --bin addax-engine --bin addax-perf
endif

# Tests that need optimized binaries use those that a release would contain.
static:
	$(MAKE) build STATIC=1
	mkdir -p $(OPTIMIZED) && ln -f $(addprefix $(TARGET)/$(TRIPLE)/$(PROFILE)/,addax addax-engine addax-perf) $(OPTIMIZED)

ui: ## Build the web UI into target/release/ui, where `addax` finds it (needs Node.js 20)
	cd control/ui && npm ci --no-audit --no-fund && npm run build
	rm -rf $(OPTIMIZED)/ui && mkdir -p $(OPTIMIZED) && cp -r control/ui/dist $(OPTIMIZED)/ui

# bindgen changes the features of build dependencies, so this selection has its own artifacts in any case.
spdk: ## Build addax-spdk into target/release from SPDK_DIR, a built SPDK 26.05 to 26.09 (needs libclang)
	$(SPDK)

# Naming a test makes Cargo use the same features as `make test`.
programs: ## Build all binaries into target/debug
	$(DEBUG) --bins --test schema

images: ## Build the two container images as REGISTRY=localhost/NAME:VERSION with BUILDER=podman, docker or buildah
	for image in addax addax-node; do \
		$(BUILDER) build $(BUILDER_ARGS) -f deploy/images/Containerfile --target $$image -t $(REGISTRY)/$$image:$(VERSION) . || exit 1; done

deb: build ui ## Build the Debian package into target/debian
	deploy/debian/package.sh $(OPTIMIZED) $(TARGET)/debian

images-spdk: build ui spdk ## Build the container image addax-spdk from SPDK_DIR and the libraries of this Debian machine
	rm -rf $(TARGET)/image-spdk
	deploy/images/roots.sh $(OPTIMIZED) $(TARGET)/image-spdk "$(SPDK_DIR)"
	$(BUILDER) build -f deploy/images/Containerfile.spdk -t $(REGISTRY)/addax-spdk:$(VERSION) $(TARGET)/image-spdk/addax-spdk

deb-spdk: deb spdk ## Build the Debian packages addax and, from SPDK_DIR, addax-spdk into target/debian
	deploy/debian/package-spdk.sh $(OPTIMIZED) $(TARGET)/debian "$(SPDK_DIR)"

release: ## Build all files of a release into target/dist (ARCHES='amd64 arm64'; SPDK_DIR adds addax-spdk)
	deploy/release.sh

generated: programs ## Regenerate docs/reference and the generated parts of deploy/
	$(DEBUG) --example crdgen && $(TARGET)/debug/examples/crdgen
	ADDAX_RECORD=1 ADDAX_BIN_DIR=$(TARGET)/debug $(CARGO) test --workspace $(CONFIG:%=--config %) --test release generated:: -- --ignored

# The demo optimizes only the data plane and the load generator, and omits the feature `full` and the dependencies of the tests.
# The programs find each other in the directory of their executable, so symbolic links would not do.
demo: demo-prerequisites $(if $(filter spdk,$(subst $(COMMA), ,$(DATA_PLANE))),spdk) ## Run a replicated volume through failures on a temporary local cluster (DATA_PLANE=spdk or spdk,builtin,spdk)
	$(CARGO) build --locked --no-default-features --config .cargo/demo.toml $(foreach name,addax addax-engine addax-perf,--package $(name) --bin $(name))
	mkdir -p $(TARGET)/demo
	ln -f $(addprefix $(TARGET)/debug/,addax addax-engine addax-perf) $(if $(filter spdk,$^),$(OPTIMIZED)/addax-spdk) $(TARGET)/demo
	$(TARGET)/demo/addax demo $(DATA_PLANE:%=--data-plane %)

test: prerequisites ## Run the fast tier, or TIER='cluster guest'; FILTER and SKIP select tests by parts of their names or of their reasons to be ignored
	@mkdir -p $(TARGET)
	$(DEBUG) $(addprefix --bin ,addax addax-engine addax-perf test-runner) --tests --message-format json-render-diagnostics >$(TARGET)/test-binaries.json
	$(if $(filter all simulation,$(TIER)),$(RELEASE) --bin mirror-sim --bin dataplane-sim --bin io-cost)
	builds=$$($(RUNNER) --print-builds) && for build in $$builds; do $(MAKE) $$build || exit 1; done
	$(if $(and $(SPDK_DIR),$(filter all spdk,$(TIER))),$(SPDK) && ln -sf $(OPTIMIZED)/addax-spdk $(TARGET)/debug/)
	$(RUNNER)

POSTGRESQL = test -d /usr/lib/postgresql || apt-get install -y -qq --no-install-recommends postgresql
test-all: setup ## Run every tier except the manual one
	command -v chromium || apt-get install -y -qq --no-install-recommends chromium
	$(POSTGRESQL)
	$(MAKE) test TIER=all

# The emulator has no io_uring. The other skipped modules search thousands of crash points, which takes too long under emulation.
ARM64_CRATES = addax-engine addax-hugepages blobstore-format engine-app engine-bdev engine-reactor engine-rpc engine-tls lvol-core mirror-core \
	nvme-auth nvme-initiator nvme-target nvme-transport nvme-wire
ARM64_NEEDS_RING = uring::tests::on_old_kernels tests::nvmf:: bdev::nvme::tests:: $(addprefix bdev::lvol::tests::,calls:: data:: life:: storm::)
ARM64_TOO_SLOW = bdev::lvol::tests::seeded::
test-arm64: ## Run the data plane's unit tests for arm64 under qemu-aarch64-static (needs the packages of `make release`)
	$(CROSS_arm64) CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=qemu-aarch64-static \
		$(CARGO) test --locked --no-fail-fast --target $(TRIPLE_arm64) --lib $(ARM64_CRATES:%=--package %) -- \
		$(addprefix --skip ,$(ARM64_NEEDS_RING) $(ARM64_TOO_SLOW) $(SKIP)) $(FILTER)

guest: setup ## Run the tests with a real Linux kernel as the host
	$(POSTGRESQL)
	$(MAKE) test TIER=guest

k8s: setup ## Run the tests on a real kube-apiserver
	$(MAKE) test TIER=kubernetes

cluster-up: setup $(if $(ADDAX_BIN_DIR),,programs) ## Start Kubernetes with NODES=3 on this machine, install the chart, and leave it running (needs root; HELM_OPTIONS='--set ...')
	tests/interop/kubelet/cluster.sh up $(HELM_OPTIONS)

cluster-down: ## Stop that cluster, and delete its volumes
	tests/interop/kubelet/cluster.sh down

csi-sanity: setup ## Run the CSI conformance suite on simulated machines and on a real Linux kernel
	$(MAKE) test TIER='kubernetes guest' FILTER=sanity_passes

# Selects the seeds of a simulator, given their default number. The simulator chooses the first seed of a count, and prints it.
SEED_OPTION = $(if $(SEED),--seeds $(SEED),$(if $(findstring ..,$(SEEDS)),--seeds $(SEEDS),--count $(or $(SEEDS),$(1))))
sim: ## Run the mirror simulator over SEEDS=2000 seeds from a random start (0 if CI is set), SEEDS=A..B or one SEED; SIM=fleet simulates whole engines, SIM=model checks the protocol model
ifeq ($(SIM),model)
	$(RELEASE) --bin mirror-model
	$(OPTIMIZED)/mirror-model
else ifeq ($(SIM),fleet)
	$(RELEASE) --bin dataplane-sim
	$(OPTIMIZED)/dataplane-sim --jobs $(JOBS) $(call SEED_OPTION,200)
else
	$(if $(SIM),$(error SIM=$(SIM) is not a simulator; use fleet or model, or leave it unset))
	$(RELEASE) --bin mirror-sim
	$(OPTIMIZED)/mirror-sim $(call SEED_OPTION,2000)
endif

fuzz: ## Run every fuzzer for SECONDS=60 (needs cargo-fuzz and nightly Rust); FUZZER=mutation runs seeded mutations on stable Rust
ifeq ($(FUZZER),mutation)
	ADDAX_FUZZ_INPUTS=$(or $(FUZZ_INPUTS),5000000) $(CARGO) test --workspace --test wire fuzzed:: -- --nocapture
	ADDAX_FUZZ_PDUS=$(or $(FUZZ_PDUS),500000) $(CARGO) test --workspace --lib tests::nvmf::fuzz:: -- --nocapture
	ADDAX_FUZZ_INPUTS=$(or $(FUZZ_KEYS),1000000) $(CARGO) test --workspace --test auth fuzz:: -- --nocapture
else
	cd spdk-engine/nvme/wire && for target in pdu sqe connect identify; do \
		$(CARGO) +nightly fuzz run $$target -- -max_total_time=$(SECONDS) || exit 1; done
	cd spdk-engine/lvstore/format && for target in super_block page image; do mkdir -p fuzz/corpus/$$target && \
		$(CARGO) +nightly fuzz run $$target fuzz/corpus/$$target fuzz/seeds/$$target -- \
			-max_total_time=$(SECONDS) || exit 1; done
	cd spdk-engine/nvme/auth && for target in keys identity chap hello records; do mkdir -p fuzz/corpus/$$target && \
		$(CARGO) +nightly fuzz run $$target fuzz/corpus/$$target fuzz/seeds/$$target -- \
			-max_total_time=$(SECONDS) || exit 1; done
endif

coverage: ## Measure the planner's line coverage, and fail below 95 % (LLVM_BIN: directory of llvm-cov and llvm-profdata)
	tests/support/scripts/coverage.py

soak: setup programs ## Overlap operations and faults on a cluster, and check every replica (SOAK_MINUTES=30, SOAK_VOLUMES=6, SOAK_LARGE_GIB=0, SOAK_SEED, SOAK=--help)
	ADDAX_BIN_DIR=$(or $(ADDAX_BIN_DIR),$(TARGET)/debug) $(TARGET)/debug/soak $(SOAK_MINUTES:%=--minutes %) $(SOAK_VOLUMES:%=--volumes %) $(SOAK_LARGE_GIB:%=--large-gib %) $(SOAK_SEED:%=--seed %) $(SOAK)

bench: programs build $(if $(SPDK_DIR),spdk) ## Benchmark large volumes into target/bench (needs 55 GB in TMPDIR; BENCH=--help lists the options and the values of SUITE)
	ADDAX_BIN_DIR=$(OPTIMIZED) $(TARGET)/debug/bench $(SUITE) $(BENCH)

bench-control: build ## Benchmark three managers with 100 nodes and up to 10000 volumes into target/bench (BENCH=--help)
	$(RELEASE) --bin bench-control
	$(OPTIMIZED)/bench-control --addax $(OPTIMIZED)/addax --out $(TARGET)/bench $(BENCH)

bench-backup: ## Compare backup and restore with Longhorn's library in target/bench (needs Go and 5 GiB; RUNS=5)
	$(RELEASE) --bin bench-backup
	mkdir -p $(TARGET)/bench
	cd tests/interop/longhorn && go build -mod=readonly -buildvcs=false -o $(TARGET)/bench/longhorn .
	$(OPTIMIZED)/bench-backup $(TARGET)/bench/longhorn $(TARGET)/bench $(or $(RUNS),5)

lint: ## Check formatting, code guidelines, Clippy, licenses, dependency sources and the generated CRDs
	$(CARGO) fmt --all -- --check
	tests/support/scripts/typed-errors.sh
	tests/support/scripts/bindings.py
	tests/support/scripts/layers.py
	$(CARGO) clippy --workspace --all-targets --target-dir $(TARGET)/clippy -- -D warnings
	$(CARGO) clippy --package addax --no-default-features --target-dir $(TARGET)/clippy -- -D warnings
	$(if $(SPDK_DIR),$(CARGO) clippy --package addax-spdk --features link --target-dir $(TARGET)/clippy -- -D warnings)
	$(CARGO) deny --log-level error check bans licenses sources
	$(CARGO) test --workspace $(CONFIG:%=--config %) --test schema

fmt: ## Format the sources
	$(CARGO) fmt --all

# The design notes are a second book with its own table of contents. Both books share a directory, so that their links work.
# Rustdoc reuses the dependencies that Clippy has checked. Selecting the examples makes Cargo use the same features as `make lint`.
docs: ## Check the links of all Markdown files, and build the book into target/book and the API documentation into target/clippy/doc (needs lychee and mdbook)
	$(LYCHEE) --offline --include-fragments --no-progress --extensions md --exclude-path '(^|/)(target|node_modules)/' .
	tests/guides/run.sh --check
	$(MDBOOK) build docs -d $(TARGET)/book
	rm -rf $(TARGET)/internals && cp -r docs $(TARGET)/internals && cp docs/internals.md $(TARGET)/internals/SUMMARY.md
	$(MDBOOK) build $(TARGET)/internals -d $(TARGET)/internals/book && cp -rn $(TARGET)/internals/book/. $(TARGET)/book
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --keep-going --workspace --no-deps --lib --examples --target-dir $(TARGET)/clippy
