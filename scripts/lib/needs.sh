# shellcheck shell=bash
# Functions for the other scripts, which read this file with `.`.

# need PROGRAM ADVICE: if PROGRAM is not installed, prints ADVICE and ends the script.
need() {
    command -v "$1" >/dev/null 2>&1 && return
    echo "$(basename "$0"): $1 is missing. $2" >&2
    exit 1
}

need_rust() {
    need cargo "Install Rust from https://rustup.rs, then open a new shell."
    need cc "Install a C compiler (Debian and Ubuntu: build-essential; Fedora: gcc): the TLS library has parts in C."
}

need_node() {
    need node "Install Node.js 26 from https://nodejs.org."
    (($(node --print 'parseInt(process.versions.node)') >= 26)) && return
    echo "$(basename "$0"): Node.js $(node --version) is too old. Install Node.js 26 from https://nodejs.org." >&2
    exit 1
}

# Huge pages, which rustc's allocator uses only on request, make a build faster.
run_cargo() {
    MALLOC_CONF=${MALLOC_CONF:-thp:always} cargo "$@"
}

# Succeeds if the tests that need root can run. Root in a container often may not make namespaces, and then counts as an ordinary user.
has_root() {
    ((EUID == 0)) && unshare --mount --net true 2>/dev/null
}

# Prints the absolute path of the build folder, which CARGO_TARGET_DIR can change. The current folder must be the root of the checkout.
target_folder() {
    case "${CARGO_TARGET_DIR:-target}" in
        /*) echo "$CARGO_TARGET_DIR" ;;
        *) echo "$PWD/${CARGO_TARGET_DIR:-target}" ;;
    esac
}

# install_once FOLDER CONTENT COMMAND...: creates FOLDER. COMMAND fills a temporary folder, which it gets as its last argument. Only a
# complete folder gets its name. CONTENT lists the packages and is stored in the folder. If it changes, the folder is made again.
install_once() {
    local folder=$1 content=$2 made
    shift 2
    [[ "$(cat "$folder/installed" 2>/dev/null)" != "$content" ]] || return 0
    echo "installing $content"
    mkdir -p "$(dirname "$folder")"
    made=$(mktemp -d "$folder.XXXXXX")
    if ! "$@" "$made" >"$made.log" 2>&1; then
        cat "$made.log" >&2
        rm -rf "$made" "$made.log"
        echo "$(basename "$0"): cannot install $content. The reason is above." >&2
        return 1
    fi
    echo "$content" >"$made/installed"
    rm -rf "$folder" "$made.log"
    mv "$made" "$folder"
}

# install_debian FOLDER PACKAGE...: unpacks Debian packages into FOLDER, unless they are there. Their programs are then in FOLDER/bin.
install_debian() {
    install_once "$1" "${*:2}" scripts/lib/unpack-debian "${@:2}"
}

# Puts the programs below target/clients into PATH.
use_clients() {
    local clients
    clients=$(target_folder)/clients
    PATH=$clients/debian/bin:$clients/nextest/bin:$PATH:$clients/keepers/bin
    export no_proxy=127.0.0.1,localhost,${no_proxy:-${NO_PROXY:-}}
}

run_buf() {
    node "$(target_folder)/clients/node-grpc/node_modules/@bufbuild/buf/bin/buf" "$@"
}

# Selects every test target, including those with `test = false`, which `cargo test` omits. Do not add `--tests` or
# `--all-targets`: cargo would then silently ignore `--test`.
# shellcheck disable=SC2034
all_tests=(--lib --bins --test '*')

# Prints the commit of the last release, from which tests upgrade clusters and charts.
last_release() {
    cat "$(dirname "${BASH_SOURCE[0]}")/../../tests/released/last"
}

# Builds cargo-nextest, which runs the tests, below target/clients if the machine does not have it.
need_nextest() {
    cargo nextest --version >/dev/null 2>&1 && return
    echo "cargo-nextest, which runs the tests, is missing. Building it takes some minutes, but only this once."
    cargo install --locked --root "$(target_folder)/clients/nextest" --no-default-features --features default-no-update \
        cargo-nextest@0.9.143
}

# Installs mdBook below target/clients: from conda-forge, or from source without micromamba.
need_mdbook() {
    local version=0.5.2
    install_once "$(target_folder)/clients/mdbook" "mdbook $version" install_mdbook "$version"
}

install_mdbook() {
    if command -v micromamba >/dev/null; then
        install_conda "mdbook=$1" "$2"
    else
        cargo install --locked --debug --root "$2/files" --no-default-features --features search "mdbook@$1"
    fi
}

# Installs Kubernetes, Helm and CoreDNS from conda-forge below target/clients, and puts them into PATH.
use_kubernetes() {
    local programs packages=(kubernetes-{server,node,client}"=1.34" kubernetes-helm=4.2 etcd coredns)
    need micromamba "Install it from https://mamba.readthedocs.io."
    programs=$(target_folder)/clients/kubernetes
    install_once "$programs" "${packages[*]}" install_conda "${packages[@]}"
    PATH=$programs/files/bin:$PATH
}

# install_conda PACKAGE... FOLDER
install_conda() {
    micromamba create --yes --quiet --prefix "${!#}/files" --override-channels --channel conda-forge "${@:1:$#-1}"
}

# Prints the path of the binary for CINNABAR_PROFILE. The default `dev` builds quickly. `dist` is the build for users and for benches.
cinnabar_binary() {
    local folder=${CINNABAR_PROFILE:-dev}
    [[ "$folder" != dev ]] || folder=debug
    echo "$(target_folder)/$folder/cinnabar"
}

# Builds that binary. Before the first build, it says how long that takes.
build_cinnabar() {
    need_rust
    if [[ ! -x "$(cinnabar_binary)" ]]; then
        case "${CINNABAR_PROFILE:-dev}" in
            dev) echo "== building Cinnabar for the first time. On two cores, this takes about 7 minutes." >&2 ;;
            *) echo "== building Cinnabar with all optimisations. On two cores, this takes about half an hour." >&2 ;;
        esac
    fi
    run_cargo build --profile "${CINNABAR_PROFILE:-dev}" --locked --package cinnabar --bin cinnabar >&2
}

# build_bench PROGRAM: builds a program of the crate `bench`, beside that binary. Selecting `cinnabar` too gives the libraries the same
# features, so Cargo reuses them.
build_bench() {
    need_rust
    cargo build --profile "${CINNABAR_PROFILE:-dev}" --locked --package cinnabar --package bench --bin "$1" >&2
}

# Prints the path of the client for CINNABAR_PROFILE. It has a build directory of its own, so that it never replaces the full binary.
client_binary() {
    CARGO_TARGET_DIR=$(target_folder)/client-only cinnabar_binary
}

build_client() {
    need_rust
    cargo build --profile "${CINNABAR_PROFILE:-dev}" --locked --package cinnabar --bin cinnabar \
        --no-default-features --target-dir "$(target_folder)/client-only" >&2
}

# stage NAME COMMAND...: runs COMMAND, and prints its name and time. If the command fails, this returns 1, which ends the script.
stage() {
    local name=$1 start=$SECONDS
    shift
    echo "== $name"
    if ! "$@"; then
        echo "== $name failed after $((SECONDS - start)) s" >&2
        return 1
    fi
    echo "== $name: $((SECONDS - start)) s"
}
