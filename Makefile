# `make` alone lists the targets. Containers, namespaces and CRIU are real, so a user needs sudo, which only those steps use.

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
MAKEFLAGS += --no-builtin-rules --no-print-directory

# Under `sudo make` in a user's checkout, the recipes run as that user, who has the Rust toolchain and owns target/.
ifdef SUDO_USER
ifeq ($(shell id -u) $(shell stat -c %U .),0 $(SUDO_USER))
export HOME := $(shell getent passwd $(SUDO_UID) | cut -d : -f 6)
export USER := $(SUDO_USER)
PATH := $(HOME)/.cargo/bin:$(PATH)
SHELL := /usr/bin/setpriv --reuid $(SUDO_UID) --regid $(SUDO_GID) --init-groups /bin/bash
endif
endif
AS_ROOT := deploy/host/as-root.sh
# Refuses an unsupported machine, or one without $(1) GB of disk for the build and $(2) GB for the clusters, and asks for sudo's password.
preflight = deploy/host/preflight.sh $(1) $(2) $$PPID

TOOLS := $(CURDIR)/target/tools
# A Python environment with the clients that test the API.
API_TOOLS := $(TOOLS)/api
export PATH := $(TOOLS)/node/bin:$(PATH):$(TOOLS)/bin:$(API_TOOLS)/bin:$(HOME)/.cargo/bin:/usr/sbin:/sbin
INSTALL_VENV := test -x $(API_TOOLS)/bin/pip || python3 -m venv $(API_TOOLS) \
	|| { deploy/host/install-tools.sh python3-venv && python3 -m venv $(API_TOOLS); }
INSTALL_BUF := command -v buf >/dev/null || { { $(INSTALL_VENV); } && $(API_TOOLS)/bin/pip install --quiet buf-bin==1.75.0; }
# Installs conda-forge's package $(1) into the prefix $(2), with micromamba or else with py-rattler.
conda_install = if command -v micromamba >/dev/null; then micromamba create --quiet --yes --prefix $(2) --channel conda-forge $(1); \
	else { $(INSTALL_VENV); } && $(API_TOOLS)/bin/pip install --quiet py-rattler==0.30.2 && $(API_TOOLS)/bin/python deploy/host/install-conda-package.py $(1) $(2); fi
# Installs the command $(1) from the package of that name, unless it is on the PATH, and links it into $(2) or $(TOOLS)/bin.
from_conda = command -v $(1) >/dev/null \
	|| { $(call conda_install,$(1),$(TOOLS)/$(1)) && mkdir -p $(TOOLS)/bin && ln -srf $(TOOLS)/$(1)/bin/$(1) $(or $(2),$(TOOLS)/bin); }

# Where the traces for `make replay` are. They are not part of the repository.
TRACES ?= ../shared/traces

# The protos as they were last released. They are a copy, so that `make lint` needs neither tags nor history.
RELEASED_PROTOS := tests/formats/protos

# The commit from whose binaries `make test-upgrade` starts: the last release, or its candidate.
UPGRADE_FROM ?= 2fe7c21087f650bfb554e58250e2bcccecb35823

# What the end-to-end tests start. Every build names the whole workspace, because cargo would select other features of the
# dependencies for single packages, and compile them again.
BINARIES := --workspace $(addprefix --bin ,dray-scheduler dray-node-agent clusterctl dray-hollow dray-load dray-client dray-state dray-talk)
# What `make demo` runs, and no more: it is the first thing that somebody builds.
DEMO := --bin dray-scheduler --bin dray-node-agent --bin clusterctl --bin dray-demo

# Makes targets side by side. After a failure it makes them in turn, so that the error is the last thing printed.
overlap = $(MAKE) --jobs $(1) || $(MAKE) $(1)

.PHONY: packages crates test-stock demo-binaries demo-files test-binaries test-files test-unit
.PHONY: help setup api-tools console console-tools images caddy demo dist sim soak fuzz test test-all test-criu campaigns test-api test-upgrade test-vm programs lint record-protos lint-docs check check-macos bench replay book clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-12s %s\n", $$1, $$2 }' Makefile

setup: ## prepare this machine: packages, a CRIU that works here (deploy/setup-host.sh)
	deploy/setup-host.sh

# What the compiler needs.
packages:
	deploy/setup-host.sh --packages

crates:
	cargo fetch --locked --target host-tuple

api-tools: ## install the clients that test the API: curl, buf, grpcurl and clients/python
	deploy/host/install-tools.sh curl jq
	$(INSTALL_VENV)
	$(INSTALL_BUF)
	$(call from_conda,grpcurl,$(API_TOOLS)/bin)
	$(API_TOOLS)/bin/pip install --quiet ./clients/python

.PHONY: node
node:
	node -e 'process.exit(+(parseInt(process.versions.node) < 26))' 2>/dev/null || $(call conda_install,nodejs=26,$(TOOLS)/node)

console: node ## build the web console in target/share/dray/console; installs Node.js 26 in target/tools if the machine's is older
	cd ctl/console && { [ node_modules/.package-lock.json -nt package-lock.json ] || npm ci --loglevel error; } && node build.mjs

console-tools: console ## install what the tests of the console need: Chromium
	deploy/host/install-chromium.sh $(TOOLS)

images: setup ## build the example images in target/images
	examples/images/build.sh busybox redis postgres nginx python

caddy: setup ## build an image of Caddy from conda-forge, for the tests of the ingress
	$(call from_conda,caddy)
	examples/images/build.sh caddy

demo: ## live migration of Redis and PostgreSQL under load, a leader failover, load balancing and a rolling reboot (RELEASE=1 optimizes, KEEP=1 leaves the cluster up)
	@$(call preflight,5,8)
	+$(call overlap,demo-binaries demo-files)
	$(AS_ROOT) target/$(if $(RELEASE),release,debug)/dray-demo $(if $(KEEP),--keep)

demo-binaries: packages crates
	cargo build --locked $(if $(RELEASE),--release) --workspace $(DEMO)

# One at a time, because apt is locked while it installs.
demo-files: packages
	$(MAKE) --jobs=1 images console
	$(MAKE) --assume-old=setup caddy || echo "the demo will pull Caddy's official image"

dist: setup console ## a release in target/dist: packages, tarballs, notices and an apt repository (DRAY_SIGNING_KEY=FINGERPRINT signs it, PROFILE=dev for a quick build)
	command -v cargo-deb >/dev/null || cargo install --locked --root $(TOOLS) cargo-deb
	deploy/host/install-tools.sh lintian dpkg-shlibdeps:dpkg-dev apt-ftparchive:apt-utils gpg gpg-agent python3
	$(AS_ROOT) deploy/dist.sh $(PROFILE)
	deploy/repository.sh target/dist
	ls -1sh target/dist

.PHONY: test-dist
test-dist: dist ## install and upgrade from the apt repository, in a throwaway root and with a throwaway key
	$(AS_ROOT) tests/dist.sh

sim: ## ten thousand runs of the simulated cluster (SEEDS=N, FIRST=SEED for others)
	cargo build --locked --release --workspace --bin dray-sim
	target/release/dray-sim --first $(or $(FIRST),1) --seeds $(or $(SEEDS),10000)

soak: images caddy ## migrations of mixed workloads, each with a random fault (N=MIGRATIONS, FIRST=SEED, ENGINE=criu); or UNATTENDED=MINUTES of failing machines
	cargo build --locked --release $(BINARIES) --bin dray-soak
	$(AS_ROOT) target/release/dray-soak --engine $(or $(ENGINE),auto) --migrations $(or $(N),50) --first $(or $(FIRST),1) $(if $(UNATTENDED),--unattended $(UNATTENDED))

fuzz: ## fuzz the parsers of untrusted input (MINUTES=N for each target, TARGETS=NAMES)
	command -v cargo-fuzz >/dev/null || cargo install --locked --root $(TOOLS) cargo-fuzz
	tests/fuzz/run.sh $(or $(MINUTES),2) $(TARGETS)

test: ## unit, simulation and end-to-end tests, with a short run of each campaign (SLOW=1 adds tests/slow.txt; so do TIER=crates, and TIER=end-to-end with PART=K/N)
	@$(call preflight,10,20)
	+$(call overlap,test-binaries test-files)
	$(AS_ROOT) tests/run.sh $(if $(SLOW)$(TIER),--with-slow) $(TIER) $(PART)

test-binaries: packages crates
	cargo build --locked --workspace --bins --tests

test-files: packages
	$(MAKE) --jobs=1 images caddy api-tools console-tools
	$(call from_conda,cargo-nextest)
	deploy/host/install-tools.sh gpgv restic docker-registry skopeo buildah podman runc openssl sshd:openssh-server htpasswd:apache2-utils prometheus journalctl:systemd pebble pgrep:procps

test-unit: ## the tests of the decisions, the API's types and the libraries, and the simulation; needs no root and installs nothing
	tests/run.sh --unit

.PHONY: test-release
test-all: ## every kind of test, in parts of under an hour; continues where it has stopped (PARTS=NAMES runs only those; tests/README.md)
	@$(call preflight,10,20)
	tests/parts.sh $(or $(PARTS),--all)

test-release: ## `make test-all`, and the parts that only a release needs
	@$(call preflight,10,20)
	tests/parts.sh --release

test-criu: test-binaries test-files ## the end-to-end tests of migrations again, with CRIU for each `clusterctl migrate` that names no engine
	DRAY_TEST_ENGINE=criu $(AS_ROOT) cargo nextest run --locked --workspace --profile criu

campaigns: test-files ## hundreds of migrations of workloads that check their own data; stale replicas; backups through outages; runbooks; the console's views; fault coverage of the simulation (PART=K/N)
	deploy/host/install-tools.sh mkfs.xfs:xfsprogs
	cargo build --locked --release $(BINARIES)
	$(AS_ROOT) cargo nextest run --locked --release --workspace --test seeds --test e2e --run-ignored only --test-threads 1 \
		$(if $(PART),--partition slice:$(PART)) campaign_

test-api: images api-tools ## the Go example, and schemathesis against the OpenAPI file
	deploy/host/install-tools.sh go:golang-go protoc-gen-go protoc-gen-go-grpc golang-google-grpc-dev golang-github-golang-protobuf-1-5-dev
	$(API_TOOLS)/bin/pip install --quiet 'schemathesis>=4,<5'
	cargo build --locked $(BINARIES)
	$(AS_ROOT) cargo test --locked --workspace --test e2e -- --ignored api::

test-upgrade: images ## upgrade a running cluster from the last release (or UPGRADE_FROM=COMMIT) and restore what that has stored; upgrade to a simulated next release
	deploy/host/install-tools.sh restic
	cargo build --locked $(BINARIES)
	DRAY_EARLIER_BINARIES=$$(tests/build-commit.sh $(UPGRADE_FROM)) && export DRAY_EARLIER_BINARIES \
		&& $(AS_ROOT) cargo test --locked --workspace --test upgrade -- --test-threads 1

test-vm: images caddy ## whole machines in QEMU: Debian 12 and 13 with their kernels, soft-dirty, power loss, reboots (TIER=kernel, cluster or reboot; DEBIAN=12 or 13; PART=K/N of the kernel tier)
	$(AS_ROOT) tests/vm/run.sh $(TIER) $(if $(DEBIAN),--debian $(DEBIAN)) $(if $(PART),--part $(PART))

test-stock: packages ## `make demo` and `make test` as a user of minimal Debian systems and a simulated Ubuntu (QUICK=1 compiles nothing; SYSTEMS=debian12, debian13 or ubuntu)
	$(AS_ROOT) tests/stock.sh $(if $(QUICK),--quick) $(SYSTEMS)

programs: caddy ## migrate real applications under load, ten times each (docs/internals/tested-software.md; images of 180 MB)
	$(AS_ROOT) examples/images/build.sh --all
	cargo build --locked --release $(BINARIES)
	$(call from_conda,cargo-nextest)
	$(AS_ROOT) cargo nextest run --locked --release --workspace --test programs --profile programs --no-fail-fast

lint: packages console lint-scripts ## formatting, spelling, retired words, protos, scripts, TypeScript and clippy, with warnings denied
	command -v typos >/dev/null || { { $(INSTALL_VENV); } && $(API_TOOLS)/bin/pip install --quiet typos; } \
		|| cargo install --locked --root $(TOOLS) typos-cli
	typos
	$(INSTALL_BUF)
	buf lint proto
	buf breaking proto --against $(RELEASED_PROTOS)
	cd ctl/console && npm run --silent check
	cargo fmt --all --check
	cargo clippy --locked --workspace --all-targets -- -D warnings

.PHONY: lint-scripts
lint-scripts: node ## shellcheck, ruff, ty and oxlint, on the scripts that are newer than release 1.0
	$(call from_conda,shellcheck)
	$(INSTALL_VENV)
	$(API_TOOLS)/bin/pip install --quiet --disable-pip-version-check ruff==0.17.9 ty==1.6.0
	npm install --prefix $(TOOLS)/oxlint --prefer-offline --no-audit --no-fund --loglevel error oxlint@1.101.0 >/dev/null
	PATH=$(API_TOOLS)/bin:$(TOOLS)/oxlint/node_modules/.bin:$$PATH tests/lint.sh

record-protos: ## at a release, record the protos that `make lint` compares later ones with
	rm -rf $(RELEASED_PROTOS)
	mkdir $(RELEASED_PROTOS)
	cp -r proto/dray $(RELEASED_PROTOS)
	find $(RELEASED_PROTOS) -name '*.proto' -exec sed -i -e '\|^ *//|d' -e '/^$$/d' {} +

lint-docs: packages ## rustdoc, with warnings denied
	RUSTDOCFLAGS='-D warnings -A rustdoc::private_intra_doc_links' cargo doc --locked --workspace --no-deps --document-private-items

check: lint lint-docs ## both lints, the licences and sources of dependencies, and the GitHub workflows
	$(call from_conda,cargo-deny)
	cargo deny --locked check bans licenses sources
	$(call from_conda,actionlint)
	actionlint .github/workflows/*.yml

# Not part of `make check`, because it needs GitHub, and its result changes without a commit.
.PHONY: advisories
advisories: ## check the crates against RustSec's advisories (OFFLINE=1 uses the copy in ~/.cargo/advisory-dbs)
	$(call from_conda,cargo-deny)
	cargo deny --locked check $(if $(OFFLINE),--disable-fetch) advisories

check-macos: ## check that clusterctl compiles for macOS; links and runs nothing
	tests/check-macos.sh

bench: images caddy ## benchmarks against plain CRIU, podman, runc and etcd; generates docs/measured.md (FLAGS="--runs 10 --budget 15" is shorter)
	deploy/host/install-tools.sh runc podman docker-registry dockerd:docker.io dnsmasq:dnsmasq-base etcd:etcd-server etcdctl:etcd-client h2load:nghttp2-client perf:linux-perf
	examples/images/build.sh openjdk gunicorn
	cargo build --locked --profile release-lto $(BINARIES) --bin dray-bench
	$(AS_ROOT) target/release-lto/dray-bench $(FLAGS)
	$(MAKE) replay

replay: ## the balancer on traces of real clusters (TRACES=DIRECTORY), and the time of a round with 5,000 nodes
	cargo build --locked --release --workspace --bin dray-replay
	target/release/dray-replay $(TRACES)

book: ## render docs/ into target/book
	command -v mdbook >/dev/null || cargo install --locked --root $(TOOLS) mdbook
	mdbook build

clean: ## remove what was built
	cargo clean
