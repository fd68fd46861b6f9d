# Addax: one name per need. `make help` lists them.
CARGO ?= cargo
SEEDS ?= 0..2000
FLEET_SEEDS ?= 0..200
SECONDS ?= 60
DELTA_MIB ?= 10240
CASES ?= 1000
AT_ONCE ?= 3
FUZZ_INPUTS ?= 5000000
FUZZ_PDUS ?= 500000
FUZZ_KEYS ?= 1000000
FUZZ_SEED ?= 0
BUILDER ?= podman
REGISTRY ?= localhost
RUN ?= tests/kubelet/flow.sh
VERSION = $(shell sed -n 's/^appVersion: //p' deploy/Chart.yaml)
TARGET = $${CARGO_TARGET_DIR:-$(CURDIR)/target}
# Tests are chosen by their names, out of the whole workspace: each other choice of packages has other features, and would build
# all dependencies once more.
TEST = $(CARGO) test --workspace
# End-to-end tests run by module, as BINARY.MODULE. The longest start first, so that none of them runs alone at the end.
LONG = controllers faults.crash_table guest.guest_nvme faults.snapshot_deaths faults.manager_faults
MODULES = $(shell cd tests/tests && grep -o '^mod [a-z0-9_]*' */main.rs | grep -vE '^(controllers|csi)/' | sed 's|/main.rs:mod |.|')
E2E = $(LONG) csi $(filter-out $(LONG),$(MODULES))
# These download what they need on first use.
FETCHING = controllers guest.% kubernetes.% csi engine.lvol_rpc engine.raid_rpc engine.rpc_client
SIMULATIONS = sim model store
OTHERS = schema apiserver agent auth blob_tool format mirror wire hugepages fallback_warning perf step

.PHONY: help setup build programs demo test e2e properties lint fmt docs guest k8s sim fleet model lvol-crash fuzz bench bench-pause bench-rebuild bench-node-loss delta soak instructions csi-sanity csi-guest \
	simulations bench-control bench-attach bench-qos bench-attack fuzz-nvme faults deaths coverage guest-latest static images deb generated kubelet

help: ## this list
	@grep -E '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed 's/:.*## /\t/' | sort | expand -t 14

setup: ## install what the tests need (Debian; only what is missing)
	tests/setup.sh

build: ## the three programs, under target/release
	$(CARGO) build --release -p addax -p addax-engine -p addax-perf

static: ## addax and addax-engine without any shared library, under target/*-linux-gnu/release
	OPENSSL_STATIC=1 RUSTFLAGS='-C target-feature=+crt-static' \
		$(CARGO) build --locked --release --target $$(rustc --print host-tuple) -p addax -p addax-engine

images: ## the two images, as REGISTRY=localhost/NAME:VERSION, by BUILDER=podman (or docker, buildah)
	for image in addax addax-node; do \
		$(BUILDER) build -f deploy/images/Containerfile --target $$image -t $(REGISTRY)/$$image:$(VERSION) . || exit 1; done

deb: ## the Debian package, under target/debian
	$(CARGO) build --locked --release -p addax -p addax-engine -p addax-perf
	deploy/debian/package.sh $(TARGET)/release $(TARGET)/debian

generated: programs ## make deploy/manifests.yaml and docs/reference anew
	ADDAX_RECORD=1 $(TEST) --test release generated::

demo: build ## the main job end to end on this machine, cleaned up afterwards
	target/release/addax demo

programs: # all programs as the tests build them; naming a test makes it the tests' features
	$(CARGO) build --workspace --bins --test schema

# Tests on real processes mostly wait, and simulations only compute: these get the time that those leave.
test: setup programs ## everything the project can show about itself on one machine
	$(TEST) --lib
	ADDAX_ENGINE=$(TARGET)/debug/addax-engine $(TEST) --bins $(addprefix --test ,$(OTHERS))
	$(TEST) --doc
	$(TEST) --no-run
	nice -n 19 $(MAKE) simulations >$(TARGET)/simulations.log 2>&1 & $(MAKE) e2e; real=$$?; \
		wait $$!; simulated=$$?; cat $(TARGET)/simulations.log; exit $$((real | simulated))

simulations: ## the bounded share of the simulators and models, and the counts of instructions
	$(CARGO) run --release -p engine-sim -- --seeds $(SEEDS)
	$(MAKE) instructions
	$(CARGO) test --release -p engine-fleet
	$(TEST) $(addprefix --test ,$(SIMULATIONS))

e2e: setup programs ## the tests on real processes alone, AT_ONCE=3 programs at a time (make e2e E2E="cluster.clone cluster.expand")
	$(TEST) --no-run
	$(MAKE) --no-print-directory --keep-going --jobs $(AT_ONCE) --output-sync=target $(addprefix e2e-,$(E2E))

e2e-%:
	$(if $(filter $(FETCHING),$*),,tests/apart.sh) $(TEST) --test $(basename $*) -- --test-threads=1 \
		$(if $(suffix $*),--exact $$($(TEST) -q --test $(basename $*) -- --list | sed -n 's/^\($(subst .,,$(suffix $*))::.*\): test$$/\1/p'))

properties: ## the plans in a model of a cluster, over CASES=1000 random histories for each property
	PROPTEST_CASES=$(CASES) $(TEST) --lib world::

instructions: ## instructions and calls per I/O against their record (ADDAX_RECORD=1 records anew)
	$(CARGO) build --release -p engine-step
	ADDAX_STEP=$(TARGET)/release/step \
		$(TEST) --test step instructions:: -- --nocapture

lint: ## formatting, clippy, licences and sources, generated files
	$(CARGO) fmt --all -- --check
	$(CARGO) clippy --workspace --all-targets --target-dir $(TARGET)/clippy -- -D warnings
	$(CARGO) deny --log-level error check bans licenses sources
	$(TEST) --test schema

fmt: ## format the sources
	$(CARGO) fmt --all

docs: ## the API documentation, under target/doc
	$(CARGO) doc --workspace --no-deps

guest: setup programs ## the real-Linux-kernel tests alone
	$(TEST) --test guest -- --test-threads=1

guest-latest: setup programs build ## TLS and frontends on Debian's latest kernel, with what 6.12 cannot do
	ADDAX_LATEST_KERNEL=1 ADDAX_BIN_DIR=$(TARGET)/release $(TEST) --test guest -- guest_tls:: guest_frontends:: --test-threads=1 --include-ignored

csi-sanity: setup programs ## CSI conformance alone: on simulated machines, then with a real Linux kernel
	$(TEST) --test csi -- sanity_passes --include-ignored --nocapture --test-threads=1

csi-guest: setup programs ## the CSI node plugin on a real Linux kernel: file systems, encryption, deaths, moves, ublk and NBD
	$(TEST) --test csi -- --ignored --skip sanity_passes --nocapture --test-threads=1

k8s: setup programs ## the suites on a real kube-apiserver alone
	$(TEST) --test kubernetes --test controllers -- --test-threads=1

kubelet: setup programs build ## the chart on a real kubelet in the guest, with the sidecars (RUN=tests/kubelet/flow.sh; root, micromamba, CSI_PROGRAMS)
	ADDAX_BIN_DIR=$(TARGET)/release ADDAX_KUBELET_RUN=$(RUN) $(TEST) --test guest kubelet:: -- --ignored --nocapture

sim: ## the mirror's simulator over SEEDS (make sim SEEDS=0..20000)
	$(CARGO) run --release -p engine-sim -- --seeds $(SEEDS)

fleet: ## whole engines on simulated machines over FLEET_SEEDS=0..200
	$(CARGO) run --release -p engine-fleet -- --seeds $(FLEET_SEEDS)

model: ## every state of the mirror's protocol model, all scenarios
	$(CARGO) run --release -p mirror-model
	$(CARGO) test --release -p mirror-model --test model product:: -- --include-ignored

lvol-crash: ## power cut after every write and flush of random programs on lvolstores, in full
	LVOL_TESTS=full $(CARGO) test -p lvol-core --test store -- --nocapture

fuzz: ## every fuzzer for SECONDS (needs cargo-fuzz and a nightly toolchain)
	cd spdk-engine/wire && for target in pdu sqe connect identify; do \
		$(CARGO) +nightly fuzz run $$target -- -max_total_time=$(SECONDS) || exit 1; done
	cd spdk-engine/format && for target in super_block page image raid; do mkdir -p fuzz/corpus/$$target && \
		$(CARGO) +nightly fuzz run $$target fuzz/corpus/$$target fuzz/seeds/$$target -- \
			-max_total_time=$(SECONDS) || exit 1; done
	cd spdk-engine/auth && for target in keys identity chap hello records; do mkdir -p fuzz/corpus/$$target && \
		$(CARGO) +nightly fuzz run $$target fuzz/corpus/$$target fuzz/seeds/$$target -- \
			-max_total_time=$(SECONDS) || exit 1; done

fuzz-nvme: ## FUZZ_INPUTS mutated inputs for each parser of NVMe/TCP, FUZZ_KEYS for those of keys and proofs, and FUZZ_PDUS for a live target, from FUZZ_SEED; on a stable toolchain
	ADDAX_FUZZ_SEED=$(FUZZ_SEED) ADDAX_FUZZ_INPUTS=$(FUZZ_INPUTS) $(TEST) --test wire fuzzed:: -- --nocapture
	ADDAX_FUZZ_SEED=$(FUZZ_SEED) ADDAX_FUZZ_PDUS=$(FUZZ_PDUS) $(TEST) --lib nvmf::tests::fuzz:: -- --nocapture
	ADDAX_FUZZ_INPUTS=$(FUZZ_KEYS) $(TEST) --test auth fuzz:: -- --nocapture

bench: ## data-plane benchmark, against a stock SPDK when SPDK_DIR is set; report under target/bench (BENCH="--help" for options)
	$(CARGO) build --release -p addax-engine -p addax-perf
	$${CARGO_TARGET_DIR:-target}/release/addax-perf bench \
		--engine $${ADDAX_ENGINE_BIN:-$${CARGO_TARGET_DIR:-target}/release/addax-engine} $(BENCH)

bench-pause: setup programs build ## how long I/O pauses when a replica or an engine dies; report under target/bench
	ADDAX_BIN_DIR=$(TARGET)/release $(TARGET)/debug/pauses

bench-rebuild: programs build ## what a rebuild costs its hosts, and its speed without any; report under target/bench
	ADDAX_BIN_DIR=$(TARGET)/release $(TARGET)/debug/rebuilds

bench-node-loss: programs build ## LOSS_VOLUMES=1000 lose a node: time until they are safe, writes to the API; report under target/bench
	ADDAX_BIN_DIR=$(TARGET)/release $(TARGET)/debug/node_loss

bench-control: ## three managers among 100 nodes and up to 10000 volumes; report under target/bench (BENCH="--help" for options)
	$(CARGO) build --release -p addax -p addax-engine -p addax-perf -p control-sim
	$(TARGET)/release/bench-control --addax $(TARGET)/release/addax --out $(TARGET)/bench $(BENCH)

bench-attach: programs build ## from a volume's declaration, and from the loss of its node, until a host writes; report under target/bench
	ADDAX_BIN_DIR=$(TARGET)/release $(TARGET)/debug/attach_times

bench-qos: programs build ## what hosts get beside their limits; report under target/bench
	ADDAX_BIN_DIR=$(TARGET)/release $(TARGET)/debug/qos

bench-attack: programs build ## the share of its I/O that a host keeps under each attack; report under target/bench
	ADDAX_BIN_DIR=$(TARGET)/release $(TARGET)/debug/attack

faults: setup programs ## faults of managers and of the API server under load, with stops of a whole minute
	ADDAX_FAULT_SECONDS=60 $(TEST) --test faults manager_faults:: -- --nocapture

deaths: setup programs ## revert, delete and clone with a death at each of their steps
	ADDAX_DEATHS_FROM=1 $(TEST) --test faults snapshot_deaths:: -- --nocapture --test-threads=1

coverage: ## lines of the plans that their own tests run; fails below 95 % (LLVM_BIN: llvm-cov and llvm-profdata of rustc's LLVM)
	tests/coverage.py

delta: build ## what crosses the wire when a replica of a volume of DELTA_MIB=10240 was away
	ADDAX_DELTA_MIB=$(DELTA_MIB) ADDAX_DELTA_AWAY_SECONDS=60 ADDAX_ENGINE_BIN=$(TARGET)/release/addax-engine \
		$(TEST) --test faults delta_blocks:: -- --nocapture --test-threads=1

soak: setup programs ## chaos on a cluster with SOAK_VOLUMES=10 under verify load for SOAK_MINUTES=30, by SOAK_SEED
	$(TARGET)/debug/soak
